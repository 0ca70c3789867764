"""An origin that fails in the middle of a directory."""

import asyncio
import re
import socket
import threading
from contextlib import closing, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from adversaries import plain_origin
from hub_nodes import oid_of
from nodes import place, publish, running

import megalfs as library
from megalfs.engine.net import reach
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.web.http import HttpConnection
from megalfs.engine.pull.blob.reading import Reading
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import PartialError, SpaceError
from megalfs.syntax.sources import Sources

COUNT = 60


@pytest.fixture
def origin(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.engine.pull.blob.stream.PAUSE_S_MAX", 0.001)
    monkeypatch.setattr("megalfs.engine.net.failing_sources.OF_PROCESS._rows", {})
    monkeypatch.setenv("MEGALFS_DISCOVER", "false")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.asked.add(name := self.path.rpartition("/")[2])
            if server.fails(int(name)):
                self.send_error(503)
                return
            self.send_response(200)
            self.send_header("Content-Length", str(len(content := (tmp_path / "served" / name).read_bytes())))
            self.end_headers()
            self.wfile.write(content)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.asked = set()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def puller(tmp_path, origin, size):
    """The root has the directory's list, and only the origin has its files."""
    for top in ("served", "published"):
        (tmp_path / top).mkdir()
        for number in range(COUNT):
            (tmp_path / top / f"{number:02}").write_bytes(Random(number).randbytes(size))
    link = re.sub(
        r",peer=[^,]+", "", str(library.publish(tmp_path / "published", root=tmp_path / "root").link)
    )
    for path in (tmp_path / "published").iterdir():
        path.unlink()
    url = f"http://127.0.0.1:{origin.server_port}/"
    return lambda: library.pull(link, tmp_path / "got", root=tmp_path / "root", origin=[url], wait_peers=1)


@pytest.mark.parametrize("size", [1000, pytest.param(1_100_000, marks=pytest.mark.long)])
def test_the_remaining_files_do_not_each_wait_for_it(tmp_path, origin, size):
    pull = puller(tmp_path, origin, size)
    origin.fails = lambda _: len(origin.asked) > 5
    with pytest.raises(PartialError, match="503"):
        pull()
    assert len(origin.asked) < COUNT / 2
    origin.fails = lambda _: False
    pull()
    assert len(list((tmp_path / "got").glob("??"))) == COUNT


def test_single_failures_do_not_end_its_use(tmp_path, origin):
    pull = puller(tmp_path, origin, 1000)
    origin.fails = lambda number: not number % 4
    with pytest.raises(PartialError):
        pull()
    assert len(list((tmp_path / "got").glob(".??.*.megalfs-next"))) == COUNT * 3 // 4


def test_a_run_of_broken_files_does_not_block_the_others(tmp_path, origin):
    pull = puller(tmp_path, origin, 1000)
    origin.fails = lambda number: number < 20
    with pytest.raises(PartialError, match=f"20 of {COUNT}"):
        pull()
    assert len(list((tmp_path / "got").glob(".??.*.megalfs-next"))) == COUNT - 20


def test_a_cut_ends_the_wait_for_a_server_without_keep_alive():
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}/"
        reach.name([url])
        with closing(HttpConnection(urlsplit(url), proxies={}, timeout_s=5)) as connection:
            connection.open()
            with server.accept()[0] as accepted:
                accepted.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\n")
                response = connection.request("GET", url, headers={})
                connection.cut()
                assert response.read1(9) == b""


# A reader learns of wrong bytes that a later attempt has replaced in the same file.


CONTENT = Random(1).randbytes(24 << 20)


@pytest.mark.parametrize(
    ("head", "error"),
    [(CONTENT[:5], None), (b"wrong", None), (b"wrong", SpaceError("full"))],
    ids=["right", "wrong", "wrong, and the pull fails"],
)
def test_a_starved_attempt_is_checked_at_the_end(tmp_path, monkeypatch, head, error):
    if error:
        monkeypatch.setattr("megalfs.engine.pull.blob.placing.Placement.commit", Mock(side_effect=error))
    watch = plan.watch

    def leave_growing(view, attempt):
        return plan.GiveUp() if attempt.is_growing and view.ranked else watch(view, attempt)

    monkeypatch.setattr(plan, "watch", leave_growing)
    monkeypatch.setattr(
        "megalfs.engine.chunk.growing.Growing.named", lambda *_, **__: None
    )  # ann joins no growing swarm

    async def run(url):
        async with running(tmp_path / "ann") as ann, running(tmp_path / "bob") as bob:
            publish(ann, tmp_path / "source", CONTENT)
            sources = Sources(origins=(url,), keys=frozenset({ann.key.public}))
            request = PullRequest(
                oid=oid_of(CONTENT), target=tmp_path / "got", name="got", size=len(CONTENT), sources=sources
            )
            reading = Reading(bob, request)
            await reading.wait(0)
            assert reading.read(0, len(head)) == head
            reading._pull._sources.offers.add([place(ann)])
            with pytest.raises(SpaceError) if error else nullcontext():
                await reading.wait(len(CONTENT) - 1)
            refutations = reading.refutations
            await reading.close()
            assert reading.refutations == refutations
            return refutations

    with plain_origin({"/model": head + CONTENT[len(head) :]}) as origin:
        origin.limiter = RateLimiter(1 << 20)
        reach.name([origin.url("/model")])
        assert asyncio.run(run(origin.url("/model"))) == (head == b"wrong")
    if not error:
        assert (tmp_path / "got").read_bytes() == CONTENT
