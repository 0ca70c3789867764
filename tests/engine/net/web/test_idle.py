"""Requests share connections and the list of trusted authorities. A shared connection never spoils a response."""

import os
import socket
import ssl
import threading
from contextlib import closing, suppress

import pytest
from certificates import write_certificate
from nodes import read_from
from stand_in_hub import StandInHub

from megalfs.engine.net import reach
from megalfs.engine.net.authorities import system_context
from megalfs.engine.net.web import idle
from megalfs.engine.net.web.http import HttpClient, HttpConnection, parse_url
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import TemporaryError

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
REDIRECT = b"HTTP/1.1 302 Found\r\nLocation: /ok\r\nContent-Length: 5\r\n\r\n"
ANSWERS = {
    "/ok": OK,
    "/half": OK[:-1],
    "/redirect": REDIRECT + b"moved",
    "/redirect-without-body": REDIRECT,
    "/hint": b"HTTP/1.1 103 Early Hints\r\n\r\n",  # the final response has yet to come
    "/closing": OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"),
    "/last": OK,  # the next request on its connection gets no answer
}


class Server:
    """Answers with `ANSWERS`, and keeps every connection open."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.connections: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self.connections.append(connection := self.listener.accept()[0])
                threading.Thread(target=self._answer, args=(connection,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        path = ""
        with connection, suppress(OSError):
            while (request := connection.recv(4096)) and path != "/last":
                path = request.split()[1].decode()
                connection.sendall(ANSWERS[path])

    def get(self, path: str = "/ok", **options) -> bytes:
        return HttpClient(**options).get(self.url + path).body

    def connect(self) -> closing[HttpConnection]:
        return closing(HttpConnection(parse_url(self.url), proxies={}))


@pytest.fixture
def server():
    made = Server()
    reach.name([made.url])
    with made.listener:
        yield made
        made.listener.shutdown(socket.SHUT_RDWR)
    idle.idle.close()


@pytest.mark.parametrize(
    ("path", "connections"),
    [("/ok", 1), ("/redirect", 1), ("/redirect-without-body", 2), ("/closing", 2), ("/last", 2)],
)
def test_a_connection_is_used_again_if_its_response_has_ended(server, path, connections):
    assert server.get(path) == server.get() == b"ok"
    assert len(server.connections) == connections


def test_files_of_an_origin_share_a_connection(server):
    for _ in range(3):
        with closing(Origin(f"{server.url}/redirect", proxies={})) as origin:
            assert read_from(origin, 0, 2) == b"ok"
            origin.cut()  # as at the end of a pull
    assert len(server.connections) == 1


def test_a_connection_with_an_unread_body_is_closed(server):
    with server.connect() as connection:
        assert connection.request("GET", f"{server.url}/half", headers={}).read(1) == b"o"
        sock = connection.http.sock
    assert sock.fileno() < 0


def test_a_connection_that_awaits_a_final_response_is_not_shared(server):
    server.get("/hint")
    assert server.get() == b"ok"
    assert len(server.connections) == 2


def test_what_a_server_sends_to_an_idle_connection_is_no_response(server):
    server.get()
    server.connections[0].sendall(b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n")
    assert server.get() == b"ok"


def test_a_post_gets_a_new_connection_since_it_cannot_be_repeated(server):
    server.get("/last")
    assert HttpClient().post(f"{server.url}/ok", b"").body == b"ok"


def test_a_late_cut_spares_the_next_user(server):
    with server.connect() as first:
        first.request("GET", f"{server.url}/ok", headers={}).read()
    with server.connect() as second:
        response = second.request("GET", f"{server.url}/half", headers={})
        first.cut()
        server.connections[0].sendall(b"k")
        assert response.read() == b"ok"


def test_a_cut_between_two_requests_ends_the_second(server):
    with server.connect() as connection:
        connection.request("GET", f"{server.url}/ok", headers={}).read()
        connection.cut()
        with pytest.raises(TemporaryError):
            connection.request("GET", f"{server.url}/ok", headers={})


def test_a_request_has_its_own_time_out(server):
    server.get("/redirect")
    with server.connect() as connection:
        connection.request("GET", f"{server.url}/half", headers={})
        assert len(server.connections) == 1
        assert connection.http.sock.gettimeout() == connection.http.timeout


def test_a_request_through_a_proxy_takes_no_direct_connection(server):
    server.get()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(TemporaryError, match="proxy"):
            server.get(proxies={"http": f"127.0.0.1:{closed.getsockname()[1]}"})


def test_idle_connections_are_closed_when_they_are_old_or_too_many(monkeypatch):
    pool, pairs = idle.IdleConnections(), [socket.socketpair() for _ in range(3)]
    monkeypatch.setattr(idle, "IDLE_MAX", 2)
    monkeypatch.setattr(idle, "IDLE_S", 0.5)
    for ours, _ in pairs:
        pool.put("way", ours)
    assert pairs[0][0].fileno() < 0
    for _, theirs in pairs:
        with theirs:
            theirs.settimeout(30)
            assert theirs.recv(1) == b""


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_leaves_the_connections_to_its_parent(server):
    server.get()
    if not (pid := os.fork()):
        try:
            server.get()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert server.get() == b"ok"
    assert len(server.connections) == 2


def test_authorities_are_loaded_once_and_again_after_a_change(tmp_path, monkeypatch):
    certificate, key = write_certificate(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with StandInHub(tls=context).running() as hub:
        assert system_context() is system_context()
        for _ in range(2):
            assert HttpClient().get(f"{hub.url}/api/models").body == b"[]"
        assert len(hub.connections) == 1
        write_certificate(tmp_path)
        with pytest.raises(TemporaryError, match=r"certificate of 127\.0\.0\.1 is refused"):
            HttpClient().get(f"{hub.url}/api/models")
