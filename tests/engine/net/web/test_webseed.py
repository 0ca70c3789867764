"""Headers and framing of plain HTTP servers: each answer is read according to RFC 9110 and 9112."""

import base64
from collections.abc import Iterator
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler
from urllib.parse import urlsplit

import pytest
from adversaries import Origin as Server
from adversaries import plain_origin
from nodes import read_from
from scripted_server import serving

from megalfs.engine.net import reach
from megalfs.engine.net.web.proxy import Proxy
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import MegalfsError, OriginRefusedError, RemoteProtocolError, UsageError

CONTENT = bytes(range(256)) * 1000


@pytest.fixture
def server() -> Iterator[Server]:
    with plain_origin({"/model": CONTENT}) as made:
        reach.name([made.url("/")])
        yield made


def ranges(server: Server) -> bytes:
    """Reads the whole file in ten requests."""
    origin, size = Origin(server.url("/model"), proxies={}), len(CONTENT) // 10
    view = memoryview(bytearray(len(CONTENT)))
    try:
        for at in range(0, len(CONTENT), size):
            half = at + size // 2
            fill = origin.fill_range(at, size, len(CONTENT))
            fill(view[at:half], lambda _: None)
            fill(view[half : at + size], lambda _: None)
    finally:
        origin.close()
    return bytes(view)


def stream(server: Server, size: int | None) -> bytes:
    origin = Origin(server.url("/model"), proxies={})
    try:
        return read_from(origin, 0, size)
    finally:
        origin.close()


def test_a_connection_is_used_again_after_an_answer_in_chunks(server: Server) -> None:
    server.oddity = "chunked"
    assert ranges(server) == CONTENT
    assert server.called == 1


@pytest.mark.parametrize(
    "word", ["", "identity", "Identity", "x-gzip", "gzip", "BR", "binary", "identity, identity"]
)
def test_a_content_encoding_of_the_stored_file_leaves_it_unchanged(server: Server, word: str) -> None:
    """Apache labels a model.tar.gz as x-gzip (mod_mime, AddEncoding), but sends the file's own bytes."""
    server.headers = {"Content-Encoding": word}
    assert ranges(server) == stream(server, len(CONTENT)) == stream(server, None) == CONTENT


def test_compression_in_transit_is_refused(server: Server) -> None:
    server.oddity = "gzip"
    for read in (ranges, lambda each: stream(each, len(CONTENT))):
        with pytest.raises(RemoteProtocolError, match="compresses"):
            read(server)


@pytest.mark.parametrize("tag", ['W/"one"', ""])
def test_a_weak_or_missing_etag_does_not_count_as_a_change(server: Server, tag: str) -> None:
    """RFC 9110 section 8.8.3.2: the weak comparison ignores W/."""
    origin = Origin(server.url("/model"), proxies={})
    for sent in ('"one"', tag, '"one"'):
        server.headers = {"ETag": sent}
        assert origin.fetch_range(0, 9, len(CONTENT)).read() == CONTENT[:9]
    server.headers = {"ETag": '"two"'}
    with pytest.raises(MegalfsError, match="changed"):
        origin.fetch_range(0, 9, len(CONTENT))
    origin.close()


@pytest.mark.parametrize(("pause_s", "is_retryable"), [(2, True), (20, False), (60, False)])
def test_a_rate_limit_is_final_after_long_pauses(server: Server, monkeypatch, pause_s, is_retryable) -> None:
    server.oddity = "429"
    monkeypatch.setattr("megalfs.engine.net.web.webseed.wanted_pause_s", lambda _: pause_s)
    origin = Origin(server.url("/model"), proxies={})
    monkeypatch.setattr(origin.is_cut, "wait", lambda _: False)
    with pytest.raises(OriginRefusedError) as caught:
        origin.size()
    assert (caught.value.is_retryable, caught.value.exit_code) == (is_retryable, 11)


@pytest.mark.parametrize("status", [403, 618, 500, 498, 503])
def test_a_redirect_is_forgotten_after_any_failure(status: int) -> None:
    """The signed URL of a release asset on GitHub expires with "618 jwt:expired"."""
    asked: list[str] = []

    class Forge(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(302 if self.path == "/model" else status if self.path in asked else 200)
            self.send_header("Location", f"/signed/{len(asked)}")
            self.send_header("Content-Length", "0")
            asked.append(self.path)
            self.end_headers()

    with serving(Forge) as url, closing(Origin(f"{url}/model", proxies={})) as origin:
        assert origin.size() == 0
        duplicate = origin.duplicate()
        if status == 503:  # a busy server gets no second request at once
            with suppress(MegalfsError):
                origin.size()
        assert origin.size() == 0
        assert asked == ["/model", "/signed/0", "/signed/0", "/model", "/signed/3"]
        if status != 503:
            with closing(duplicate):
                assert duplicate.size() == 0
            assert asked[5:] == ["/model", "/signed/5"], "another connection skips the expired URL"


def test_a_resumed_stream_names_the_end_of_its_range(server: Server) -> None:
    """Azure's "Specifying the range header for Blob service operations": open ranges need API version 2011-08-18."""
    with closing(Origin(server.url("/model"), proxies={})) as origin:
        assert read_from(origin, 1000, len(CONTENT)) == CONTENT[1000:]
    assert [each.range for each in server.asked] == [f"bytes=1000-{len(CONTENT) - 1}"]


# A proxy's password may contain any character, and no error shows it.


ORIGIN = urlsplit("http://models.example/m")


@pytest.mark.parametrize("password", ["se/cret", "12#cret", "se?cret", "se[cret", "se@cret", "sé cret"])
def test_a_password_with_special_characters_is_sent_whole(password: str) -> None:
    proxy = Proxy.of(ORIGIN, {"http": f"http://me:{password}@proxy:3128/"})
    assert (proxy.host, proxy.port) == ("proxy", 3128)
    assert base64.b64decode(proxy.headers["Proxy-Authorization"].split()[1]).decode() == f"me:{password}"


@pytest.mark.parametrize("text", ["socks5://me:hidden/x@proxy:1", "me:hidden#x@proxy:port", "me:hidden@[::1"])
def test_an_invalid_proxy_is_named_without_its_password(text: str) -> None:
    with pytest.raises(UsageError) as raised:
        Proxy.of(ORIGIN, {"http": text})
    assert "hidden" not in raised.value.line
