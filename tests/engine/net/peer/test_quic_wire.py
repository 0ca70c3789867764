"""QUIC on the wire: it is version 1, works where TCP is blocked, and survives a change of address."""

import asyncio
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from aioquic.asyncio.client import connect
from helpers_p2p import P2pNode, QuicPeer
from udp_proxy import UdpProxy

from megalfs.engine.net.peer import quic
from megalfs.engine.net.peer.stream import FRAME_BYTES_MAX, Stream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.syntax.hostport import HostPort

ALICE, BOB = (SigningKey(bytes([number]) * 32) for number in (1, 2))
QUIC_V1 = 1
INITIAL = 0
FRAMES = 24
SERVICE = "a-name-that-nobody-reads"  # long enough not to come up by chance in 3 MB of random bytes


@contextmanager
def proxied(listen: tuple[str, int], server: tuple[str, int]) -> Iterator[UdpProxy]:
    proxy = UdpProxy(listen, server)
    try:
        yield proxy
    finally:
        proxy.close()


def long_headers(datagrams: list[bytes]) -> list[tuple[int, int]]:
    """Version and packet type of the datagrams that begin with a long header (RFC 9000, 17.2)."""
    return [
        (int.from_bytes(each[1:5], "big"), (each[0] & 0x30) >> 4)
        for each in datagrams
        if each[0] & 0xC0 == 0xC0
    ]


def test_the_wire_is_quic_version_1_and_streams_survive_a_new_address() -> None:
    """The client's port, as the server sees it, changes twice in the middle of a stream both ways."""
    sizes = [FRAME_BYTES_MAX if number % 8 == 0 else 4096 for number in range(FRAMES)]
    frames = [Random(number).randbytes(size) for number, size in enumerate(sizes)]

    async def echo(stream: Stream) -> None:
        await stream.accept()
        while frame := await stream.receive():
            await stream.send(frame)
        await stream.finish()

    async def work() -> UdpProxy:
        carrier = QuicPeer(ALICE)
        listener = await carrier.listen(HostPort("127.0.0.1", 0), echo)
        with proxied(("127.0.0.1", 0), ("127.0.0.1", listener.address.port)) as proxy:
            link = await QuicPeer(BOB).dial(HostPort(*proxy.address), ALICE.public)
            stream = await link.open(SERVICE)
            for number, frame in enumerate(frames):
                if number in {FRAMES // 3, 2 * FRAMES // 3}:
                    proxy.rebind()
                await stream.send(frame)
                assert await stream.receive() == frame
            await stream.finish()
            assert await stream.receive() == b""
            await link.close()
            await listener.close()
            return proxy

    async def bounded() -> UdpProxy:
        async with asyncio.timeout(60):
            return await work()

    proxy = asyncio.run(bounded())
    assert len(proxy.client_ports) == 3
    for datagrams in (proxy.sent, proxy.received):
        headers = long_headers(datagrams)
        assert {version for version, _ in headers} == {QUIC_V1}
        assert INITIAL in {kind for _, kind in headers}
    seen = b"".join(proxy.sent + proxy.received)
    assert frames[0][:64] not in seen
    assert SERVICE.encode() not in seen, "the service is encrypted too"


def test_a_client_that_opens_no_stream_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """One datagram makes a server keep a connection; an attacker can send many."""
    hosts, deadlines = [], []

    def record_deadline(call_later: Any, delay_s: float, callback: Any, *args: Any, **more: Any) -> Any:
        timer = call_later(delay_s, callback, *args, **more)
        if delay_s == quic.FIRST_STREAM_S_MAX:
            deadlines.append((timer, callback))
        return timer

    async def answer(stream: Stream) -> None:
        hosts.append(stream.host)
        await stream.accept()
        await stream.receive()

    async def work() -> None:
        listener = await QuicPeer(ALICE).listen(HostPort("127.0.0.1", 0), answer)
        place = listener.address
        link = await QuicPeer(BOB).dial(place, ALICE.public)
        speaking = await link.open("x")
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(quic, "FIRST_STREAM_S_MAX", 3600.0)
        monkeypatch.setattr(loop, "call_later", partial(record_deadline, loop.call_later))
        configuration = quic._configuration(is_client=True)
        configuration.verify_mode = ssl.CERT_NONE
        async with (
            connect(place.host, place.port, configuration=configuration) as silent,
            asyncio.timeout(60),
        ):
            ((deadline, expire),) = deadlines  # the time is up, and the handshake is complete by now
            assert not deadline.cancelled()
            expire()
            await silent.wait_closed()
        await speaking.send(b"still here")
        await link.close()
        await listener.close()

    asyncio.run(work())
    assert hosts == ["127.0.0.1"]


def test_everything_works_where_only_udp_passes(tmp_path: Path) -> None:
    """The owner is known at an address where nothing listens on TCP, neither for links nor for the swarm."""
    owner = P2pNode(tmp_path / "owner", MEGALFS_ADVERTISE="127.0.0.9:1").start()
    port = int(owner.addr.rpartition(":")[2])
    member = P2pNode(tmp_path / "member")
    try:
        with proxied(("127.0.0.9", port), ("127.0.0.1", port)) as proxy:
            owner.share(owner.repository(commits=3))
            member.start("--bootstrap-node", f"{owner.key}@127.0.0.9:{port}")
            record = member.until("tiny", here=True)  # gossip, then the bundle
            member.git("fsck", "--strict", cwd=Path(str(record["path"])))
            # Meanwhile the member has seen the owner at 127.0.0.1, where TCP works. So the URL forces QUIC.
            target = member.directory / "clone"
            done = member.git("clone", "-q", f"p2p://{owner.key}/tiny.git?via=quic", target)
            assert "is away" not in done.err, "the clone is from the owner's node, not from our copy"
            assert member.head(target) == owner.head(owner.directory / "tiny")
            assert {version for version, _ in long_headers(proxy.sent)} == {QUIC_V1}
    finally:
        member.close()
        owner.close()
