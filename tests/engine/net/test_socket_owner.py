"""The kernel names the user of a local connection, with and without sock_diag."""

import os
import socket
import struct

import pytest
from processes import free_port

from megalfs.engine.net import socket_owner
from megalfs.engine.net.socket_owner import owner_of

USER = os.getuid() or 54321


def has_sock_diag():
    """Requests the TCP sockets that are in no state. The answer must be NLMSG_DONE without an error."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, 4) as sock:
            sock.send(struct.pack("=IHH8xBB54x", 72, 20, 0x301, socket.AF_INET, socket.IPPROTO_TCP))
            return struct.unpack_from("=4xH10xi", sock.recv(4096)) == (3, 0)
    except OSError:
        return False


@pytest.fixture(params=["_ask_kernel", "_read_tables"], autouse=True)
def without(request, monkeypatch):
    if request.param == "_read_tables" and not has_sock_diag():
        pytest.skip("this kernel has no sock_diag")
    monkeypatch.setattr(socket_owner, request.param, lambda *_: None)


def family_of(host):
    return socket.AF_INET6 if ":" in host else socket.AF_INET


@pytest.fixture(
    params=[
        ("127.0.0.1", "127.0.0.1"),
        ("::1", "::1"),
        ("127.0.0.1", "::ffff:127.0.0.1"),  # as Java connects
        ("::ffff:127.0.0.1", "127.0.0.1"),  # as on a socket from systemd
    ]
)
def connection(request):
    """A client of another user, and the two addresses as the server sees them."""
    listen, dial = request.param
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        if ":" in listen + dial:
            pytest.skip("this machine has no IPv6")
    with socket.socket(family_of(listen)) as server, socket.socket(family_of(dial)) as client:
        server.bind((listen, 0))
        server.listen()
        os.fchown(client.fileno(), USER, -1)
        client.bind((dial, free_port()))
        client.connect((dial, server.getsockname()[1]))
        with server.accept()[0] as accepted:
            yield client, accepted.getpeername(), accepted.getsockname()


def test_each_end_has_its_own_user(connection):
    _, theirs, ours = connection
    assert (owner_of(theirs, ours), owner_of(ours, theirs)) == (USER, os.getuid())


def test_a_client_that_has_finished_sending_keeps_its_user(connection):
    client, theirs, ours = connection
    client.shutdown(socket.SHUT_WR)
    assert owner_of(theirs, ours) == USER


def test_a_closed_client_has_no_user(connection):
    client, theirs, ours = connection
    client.close()
    assert owner_of(theirs, ours) is None


def test_a_server_on_the_port_of_a_former_client_is_not_taken_for_it(connection):
    client, theirs, ours = connection
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    with socket.socket(family_of(theirs[0])) as other:
        other.bind(theirs)
        other.listen()
        assert owner_of(theirs, ours) is None
