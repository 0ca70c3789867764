"""Peers and other servers stand in for an LFS server that says nothing. A server that answers late is still used."""

import json
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from helpers_lfs import content, new_person, oid_of, requires_git_lfs
from machines import Terminal
from processes import wait_until

__all__ = ["new_person"]

pytestmark = requires_git_lfs
FILES = {f"{size}.bin": content(size, size) for size in (9_000_000, 2_000_000, 70_000, 500)}
OBJECTS = {oid_of(data): data for data in FILES.values()}
OVERDUE = "has not answered in time"


class Handler(BaseHTTPRequestHandler):
    """Downloads as in https://github.com/git-lfs/git-lfs/blob/main/docs/api/batch.md."""

    def do_POST(self):
        server, asked = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        server.may_answer.wait()
        if server.status != 200 and "Authorization" not in self.headers:
            return self.answer(server.status, b'{"message": "not now"}')
        links = [
            each | {"actions": {"download": {"href": f"{server.url}/{each['oid']}"}}, "authenticated": True}
            for each in asked["objects"]
        ]
        return self.answer(200, json.dumps({"objects": links}).encode())

    def do_GET(self):
        data = OBJECTS.get(self.path.rpartition("/")[2])
        self.server.may_send.wait()
        status = 404 if data is None else self.server.storage_status
        self.answer(status, data if status == 200 else b"")

    def answer(self, status, body):
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            if status == 429:
                self.send_header("Retry-After", "1800")
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def new_server():
    """Makes servers that answer no batch request before `may_answer` is set."""

    def make():
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        server.url = f"http://127.0.0.1:{server.server_port}/model.git/info/lfs"
        server.may_answer, server.status = threading.Event(), 200
        server.may_send, server.storage_status = threading.Event(), 200
        server.may_send.set()
        stack.callback(server.may_send.set)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.shutdown)
        stack.callback(server.may_answer.set)
        return server

    with ExitStack() as stack:
        yield make


def cloned(new_person, *servers, has_peer):
    """A clone of pointers, whose only peer has all files or none. No time-out ends a wait for a server."""
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    ann.commit(work, FILES)
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone, peer = bob.directory / "clone", ann if has_peer else new_person("eve").serve("node", "start")
    bob.git("config", "megalfs.peer", peer.address, cwd=clone)
    bob.git("config", "lfs.activitytimeout", "3600", cwd=clone)
    for server in servers:
        bob.git("config", "--add", "megalfs.server", server.url, cwd=clone)
    return bob, clone


def is_complete(clone):
    return all((clone / name).read_bytes() == data for name, data in FILES.items())


def test_git_lfs_takes_files_from_a_peer_while_the_server_hangs(new_person, new_server):
    bob, clone = cloned(new_person, new_server(), has_peer=True)
    bob.git("lfs", "pull", cwd=clone)
    assert is_complete(clone)


@pytest.mark.parametrize("has_peer", [True, False], ids=["peer", "second server"])
def test_a_pull_does_without_a_hanging_server_and_names_it(new_person, new_server, has_peer):
    hanging, second = new_server(), new_server()
    second.may_answer.set()
    bob, clone = cloned(new_person, hanging, *([] if has_peer else [second]), has_peer=has_peer)
    assert bob.ok("pull", ".", cwd=clone).err.count(f"{hanging.url} {OVERDUE}") == 1
    assert is_complete(clone)


FAULTS = {
    "hangs": lambda server: server.may_answer.clear(),
    "asks for a long pause": lambda server: setattr(server, "status", 429),
    "has hanging storage": lambda server: server.may_send.clear(),
    "has busy storage": lambda server: setattr(server, "storage_status", 429),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_git_lfs_uses_the_second_server_while_the_first(new_person, new_server, fault):
    first, second = new_server(), new_server()
    first.may_answer.set()
    second.may_answer.set()
    FAULTS[fault](first)
    bob, clone = cloned(new_person, first, second, has_peer=False)
    bob.git("lfs", "pull", cwd=clone)
    assert is_complete(clone)


@pytest.mark.parametrize("order", [1, -1])
def test_git_lfs_returns_to_a_late_server_if_the_other_lacks_the_files(new_person, new_server, order):
    late, useless = new_server(), new_server()
    useless.status = 404
    useless.may_answer.set()
    bob, clone = cloned(new_person, *[late, useless][::order], has_peer=False)
    node = bob.serve("node", "start")
    with bob.git_running("lfs", "pull", "--exclude=9000000.bin", cwd=clone, environ={}) as git:
        wait_until(lambda: f"{late.url} {OVERDUE}" in node.err, "the server is overdue")
        late.may_answer.set()
        assert git.wait(60) == 0
    assert all((clone / name).read_bytes() == FILES[name] for name in list(FILES)[1:])


@pytest.mark.parametrize("status", [200, 422])
def test_a_pull_waits_for_a_late_server_that_alone_has_the_files(new_person, new_server, status):
    server = new_server()
    server.status = status
    bob, clone = cloned(new_person, server, has_peer=False)
    pull = bob.start("pull", ".", "--wait-peers", "0.1", "--json", cwd=clone)
    wait_until(lambda: sum(bool(each["name"]) for each in pull.records) > 2, "the pull runs")
    server.may_answer.set()
    done = pull.wait()
    assert (done.code == 0) == is_complete(clone) == (status == 200)
    assert done.err.count("not now") == (status != 200)


def test_git_lfs_waits_for_a_late_server_that_alone_has_a_file(new_person, new_server):
    server = new_server()
    bob, clone = cloned(new_person, server, has_peer=False)
    node = bob.serve("node", "start")
    with bob.git_running("lfs", "pull", cwd=clone, environ={}) as git:
        wait_until(lambda: OVERDUE in node.err, "the server is overdue")
        server.may_answer.set()
        assert git.wait(60) == 0
    assert is_complete(clone)


@pytest.mark.parametrize("is_late", [False, True])
def test_progress_does_not_hide_the_prompt_for_a_login(new_person, new_server, is_late):
    server = new_server()
    server.status = 401
    bob, clone = cloned(new_person, server, has_peer=False)
    # git prompts on the controlling terminal, which a new session gets by opening it.
    command = ["sh", "-c", ': <"$(tty)"; exec "$@"', "-", sys.executable, "-m", "megalfs", "pull", "."]
    environ = bob.environ | {"GIT_TERMINAL_PROMPT": "1"}
    terminal = Terminal(command, cwd=clone, environ=environ, columns=200, rows=24)
    try:
        awaited = "looking for" if is_late else "looking"
        wait_until(lambda: awaited in "".join(terminal.lines), "progress shows")
        server.may_answer.set()
        for prompt in ("Username", "Password"):
            wait_until(lambda prompt=prompt: prompt in "".join(terminal.lines), prompt)
            with pytest.raises(subprocess.TimeoutExpired):
                terminal.process.wait(0.5)  # a bar is drawn ten times a second
            assert terminal.lines[-1].startswith(prompt)
            terminal.type("bob\n")
        assert terminal.wait().code == 0
    finally:
        terminal.interrupt()
    assert is_complete(clone)
