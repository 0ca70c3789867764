"""deploy/reload_weights.py, run as a node runs its keep_hook.

The stand-in has the routes of vLLM's development server (`vllm/entrypoints/serve`) and of SGLang's
`srt/entrypoints/http_server.py`. No GPU has run the hook.
"""

import asyncio
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler

import pytest
from nodes import until
from processes import REPOSITORY
from scripted_server import serving

from megalfs.keep.hook import run_hook


class Server:
    def __init__(self):
        self.requests, self.failing, self.is_paused = [], [], False
        self.may_load = threading.Event()
        self.may_load.set()

    def answer(self, route, body):
        self.requests.append((route, body))
        if route in self.failing:
            self.failing.remove(route)
            return 500, {"success": False}
        if route == "/collective_rpc":
            assert self.is_paused
            self.may_load.wait(60)
        self.is_paused = {"/pause?mode=keep": True, "/resume": False}.get(route, self.is_paused)
        return 200, {"success": True}

    def hook(self, kind, version, name="policy"):
        command = f"{sys.executable} {REPOSITORY}/deploy/reload_weights.py {kind} {self.url} --name policy"
        return run_hook(command, name=name, path=f"/my models/{version}", old="")

    @property
    def loaded(self):
        return [body["kwargs"]["weights_path"] for route, body in self.requests if route == "/collective_rpc"]


@pytest.fixture
def server():
    made = Server()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            status, answer = made.answer(
                self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            )
            self.send_response(status)
            self.send_header("Content-Length", str(len(body := json.dumps(answer).encode())))
            self.end_headers()
            self.wfile.write(body)

    with serving(Handler) as made.url:
        yield made
        made.may_load.set()


def test_vllm_is_paused_reloaded_and_resumed(server):
    assert not asyncio.run(server.hook("vllm", "v0", name="another"))
    assert not asyncio.run(server.hook("vllm", "v1"))
    assert server.requests == [
        ("/pause?mode=keep", {}),
        ("/collective_rpc", {"method": "reload_weights", "kwargs": {"weights_path": "/my models/v1"}}),
        ("/update_weight_version", {"new_version": "v1"}),
        ("/resume", {}),
    ]


def test_a_failed_reload_resumes_and_fails_the_hook(server):
    server.failing = ["/collective_rpc", "/resume"]
    assert asyncio.run(server.hook("vllm", "v1")) == "exit 1"
    assert not server.is_paused


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_killed_hook_still_resumes_and_does_not_finish_last(server, has_successor):
    async def main():
        server.may_load.clear()
        first = asyncio.create_task(server.hook("vllm", "v1"))
        await until(lambda: server.loaded)
        first.cancel()
        await asyncio.wait({first})
        second = asyncio.create_task(server.hook("vllm", "v2", name="policy" if has_successor else "another"))
        server.may_load.set()
        assert not await second
        await until(lambda: not server.is_paused)

    asyncio.run(main())
    assert server.loaded == ["/my models/v1", "/my models/v2"][: 1 + has_successor]


def test_sglang_loads_from_the_disk(server):
    server.failing = ["/update_weights_from_disk"]
    assert [asyncio.run(server.hook("sglang", "v1")) for _ in range(2)] == ["exit 1", ""]
    assert server.requests[-1][1] == {"model_path": "/my models/v1", "weight_version": "v1"}
