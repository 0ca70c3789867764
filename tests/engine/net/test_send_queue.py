"""The unsent queue of a lane grows for long runs only."""

import socket

import pytest

from megalfs.engine.net.sockets import (
    NOTSENT_LOWAT_BYTES,
    TCP_NOTSENT_LOWAT,
    SocketOptions,
    longer_send_queue,
    tune,
)


@pytest.mark.skipif(not TCP_NOTSENT_LOWAT, reason="this system has no TCP_NOTSENT_LOWAT")
@pytest.mark.parametrize(
    ("run_bytes", "unsent_bytes"), [(1 << 20, NOTSENT_LOWAT_BYTES), (16 << 20, 2 << 20), (1 << 40, 4 << 20)]
)
def test_the_queue_follows_the_run_and_shrinks_afterwards(run_bytes, unsent_bytes):
    with socket.socket() as sock:
        tune(sock, SocketOptions())
        with longer_send_queue(sock, run_bytes):
            assert sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == unsent_bytes
        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == NOTSENT_LOWAT_BYTES
