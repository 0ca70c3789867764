"""An origin that fails in the middle of a directory."""

import re
import socket
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from urllib.parse import urlsplit

import pytest

import megalfs as library
from megalfs.engine.net import reach
from megalfs.engine.net.web.http import HttpConnection
from megalfs.errors import PartialError

COUNT = 60


@pytest.fixture
def origin(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.engine.pull.blob.stream.RETRY_S", 0.001)
    monkeypatch.setattr("megalfs.engine.pull.blob.stream._failed_at", {})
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
    return lambda: library.pull(link, tmp_path / "got", root=tmp_path / "root", origins=[url], wait_peers=1)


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
    assert len(list((tmp_path / "got").glob("??"))) == COUNT * 3 // 4


def test_a_run_of_broken_files_does_not_block_the_others(tmp_path, origin):
    pull = puller(tmp_path, origin, 1000)
    origin.fails = lambda number: number < 20
    with pytest.raises(PartialError, match=f"20 of {COUNT}"):
        pull()
    assert len(list((tmp_path / "got").glob("??"))) == COUNT - 20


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
