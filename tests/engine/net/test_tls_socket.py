"""The TLS connection of our HTTP client: it reads exactly the sent bytes, for any record size and any ending."""

import hashlib
import http.client
import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from certificates import write_certificate

from megalfs.engine.net import reach
from megalfs.engine.net.web.http import HttpConnection, parse_url
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import TemporaryError

BODY = np.random.default_rng(3).bytes((3 << 20) + 17)

Answer = Callable[[ssl.SSLSocket], None]


def head(size: int, *more: bytes) -> bytes:
    return b"\r\n".join((b"HTTP/1.1 200 OK", b"Content-Length: %d" % size, *more, b"", b""))


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., HttpConnection]]:
    """Starts a server that gives one answer to each request of one connection; returns a connection to it."""
    cert, key = write_certificate(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(cert))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    threads = []
    opened: list[HttpConnection] = []

    def start(answers: list[Answer], *, host: str = "127.0.0.1") -> HttpConnection:
        listener = socket.create_server(("127.0.0.1", 0))

        def serve() -> None:
            with listener, listener.accept()[0] as plain:
                try:
                    with context.wrap_socket(plain, server_side=True) as secure:
                        for answer in answers:
                            request = b""
                            while b"\r\n\r\n" not in request:
                                request += secure.recv(4096)
                            answer(secure)
                except OSError:
                    return  # the client refused the certificate, or has gone

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        threads.append(thread)
        port = listener.getsockname()[1]
        reach.name([f"https://{host}:{port}/"])
        opened.append(HttpConnection(parse_url(f"https://{host}:{port}/"), proxies={}))
        return opened[-1]

    yield start
    for connection in opened:
        connection.close()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()


def get(connection: HttpConnection) -> http.client.HTTPResponse:
    return connection.request("GET", connection.parts.geturl(), headers={})


@pytest.mark.parametrize("record", [1000, 16_384, 16_385, len(BODY)])
def test_a_body_arrives_intact_with_any_record_size(
    server: Callable[..., HttpConnection], record: int
) -> None:
    def answer(secure: ssl.SSLSocket) -> None:
        secure.sendall(head(len(BODY)))
        for at in range(0, len(BODY), record):
            secure.sendall(BODY[at : at + record])

    view = memoryview(bytearray(len(BODY)))
    Origin("https://it/", proxies={}).fill_from(get(server([answer])))(view, lambda _count: None)
    assert hashlib.sha256(view).digest() == hashlib.sha256(BODY).digest()


def test_a_connection_is_kept_for_the_next_request(server: Callable[..., HttpConnection]) -> None:
    connection = server(
        [lambda secure, word=word: secure.sendall(head(3) + word) for word in (b"one", b"two")]
    )
    assert [get(connection).read() for _ in range(2)] == [b"one", b"two"]


def test_an_answer_may_end_with_its_connection(server: Callable[..., HttpConnection]) -> None:
    """http.client closes its socket before such a body is read."""
    closing = head(len(BODY), b"Connection: close")
    response = get(server([lambda secure: secure.sendall(closing + BODY)]))
    assert response.read() == BODY


@pytest.mark.parametrize("is_clean", [True, False])
def test_a_truncated_answer_is_reported(server: Callable[..., HttpConnection], *, is_clean: bool) -> None:
    def answer(secure: ssl.SSLSocket) -> None:
        secure.sendall(head(len(BODY)) + BODY[: 1 << 20])
        if is_clean:
            secure.unwrap()
        else:
            os.close(secure.detach())

    response = get(server([answer]))
    with pytest.raises(TemporaryError, match="in the middle"):
        Origin("https://it/", proxies={}).fill_from(response)(
            memoryview(bytearray(len(BODY))), lambda _count: None
        )


def test_a_certificate_for_another_name_is_refused(server: Callable[..., HttpConnection]) -> None:
    with pytest.raises(TemporaryError, match=r"(?i)certificate"):
        get(server([], host="localhost"))


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_https_proxy_is_reached_over_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    """curl's manual, --proxy: with `https://` neither a login nor an address crosses the network in clear."""
    cert, key = write_certificate(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(cert))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    heard: list[bytes] = []

    def serve(listener: socket.socket) -> None:
        """Acts as both the proxy and the server behind it."""
        with listener, listener.accept()[0] as plain, context.wrap_socket(plain, server_side=True) as proxy:
            heard.append(proxy.recv(4096))
            if scheme == "https":
                proxy.sendall(b"HTTP/1.1 200 go on\r\n\r\n")
                incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
                inner = context.wrap_bio(incoming, outgoing, server_side=True)
                heard.append(talk(proxy, incoming, outgoing, inner.do_handshake, lambda: inner.read(4096)))
                inner.write(head(len(BODY)) + BODY)
                proxy.sendall(outgoing.read())
            else:
                proxy.sendall(head(len(BODY)) + BODY)

    listener = socket.create_server(("127.0.0.1", 0))
    thread = threading.Thread(target=serve, args=(listener,), daemon=True)
    thread.start()
    gate = f"https://ann:secret@127.0.0.1:{listener.getsockname()[1]}"
    reach.name([url := f"{scheme}://127.0.0.1:9/m"])
    connection = HttpConnection(parse_url(url), proxies={scheme: gate})
    assert get(connection).read() == BODY
    connection.close()
    thread.join(60)
    assert b"Proxy-Authorization: Basic " in heard[0]
    assert heard[0].startswith(b"CONNECT 127.0.0.1:9 " if scheme == "https" else b"GET http://127.0.0.1:9/m ")


def talk(
    sock: ssl.SSLSocket, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *steps: Callable[[], bytes | None]
) -> bytes:
    """Runs each step of a TLS server tunnelled in another connection. Returns the last step's result."""
    said = None
    for step in steps:
        while True:
            try:
                said = step()
            except ssl.SSLWantReadError:
                if outgoing.pending:
                    sock.sendall(outgoing.read())
                incoming.write(sock.recv(65_536))
            else:
                break
        if outgoing.pending:
            sock.sendall(outgoing.read())
    return said or b""
