"""An attacker gains nothing from others' tickets, tokens and addresses, and no peer is blamed."""

import asyncio
import socket
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from helpers_p2p import TlsPeer

from megalfs.config import Settings, load
from megalfs.engine.api import http_server
from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.peer.lanes import Lane, ReceiveLane
from megalfs.engine.net.peer.plain import is_same_path
from megalfs.engine.net.peer.relayed import AtRelay
from megalfs.engine.net.peer.sealed import Bulk, Mode, Ticket
from megalfs.engine.net.peer.sinks import LaneReporter
from megalfs.engine.net.peer.stream import Stream
from megalfs.engine.net.sockets import dialler
from megalfs.engine.node.node import PeerNode
from megalfs.engine.node.relay import Relay, _Waiting
from megalfs.engine.protocol import relaying
from megalfs.engine.protocol.codec import encode
from megalfs.engine.protocol.messages import Request
from megalfs.engine.protocol.relaying import CALL_MAGIC, RING_MAGIC, is_fit_to_meet
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, NotFoundError, PolicyError, RemoteProtocolError, TemporaryError
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.gossip import NEIGHBOURS_WANTED, GossipDriver
from megalfs.forge.repos.p2p import ADDRESSES_TRIED_MAX, P2p, P2pOptions
from megalfs.forge.repos.table import Repos
from megalfs.syntax.hostport import HostPort

ANN, BOB, EVE = (SigningKey(bytes([number]) * 32).public for number in (1, 2, 3))


def pair(source: str = "127.0.0.1") -> tuple[socket.socket, socket.socket]:
    """Two ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        ours = socket.create_connection(server.getsockname(), source_address=(source, 0))
        theirs, _ = server.accept()
    ours.setblocking(False)
    theirs.setblocking(False)
    return ours, theirs


def node_in(directory: Path, key: SigningKey) -> PeerNode:
    return PeerNode(Store(Root.open(directory, create=True)), Settings(discover=False), key)


@pytest.mark.parametrize(
    ("place", "relay"),
    [
        ("127.0.0.1:7427", "203.0.113.5"),
        ("10.1.2.3:7427", "203.0.113.5"),
        ("198.51.100.7:22", "203.0.113.5"),
        ("224.0.0.251:5353", "203.0.113.5"),
        ("169.254.169.254:8080", "203.0.113.5"),
        ("168.63.129.16:8080", "203.0.113.5"),
        ("[64:ff9b::a01:203]:7427", "203.0.113.5"),
        ("[2002:a01:203::1]:7427", "203.0.113.5"),
        ("[::ffff:10.1.2.3]:7427", "203.0.113.5"),
        ("[fe80::1]:7427", "fe80::2"),
        ("example.org:7427", "203.0.113.5"),
    ],
)
def test_a_relay_cannot_direct_us_to_a_forbidden_address(place: str, relay: str) -> None:
    assert not is_fit_to_meet(HostPort.parse(place), relay)
    assert is_fit_to_meet(HostPort.parse("8.8.8.8:40000"), relay)


@pytest.mark.parametrize("port_min", [1024, 1 << 16])
def test_a_relayed_peer_cannot_direct_the_caller_to_a_forbidden_port(
    monkeypatch: pytest.MonkeyPatch, port_min: int
) -> None:
    """The peer proposes an address for hole punching. A port that no node may have is not dialled."""
    monkeypatch.setattr(relaying, "PORT_MIN", port_min)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as door:
            door.setblocking(False)

            async def answer(stream: Stream) -> None:
                await stream.accept()
                await stream.send(str(HostPort(*door.getsockname())).encode())
                await stream.finish()

            eve = SigningKey(bytes([port_min % 255 + 1]) * 32)
            listener = await TlsPeer(eve).listen(HostPort("127.0.0.1", 0), answer)

            async def reach() -> socket.socket:
                sock = dialler(socket.AF_INET)
                await loop.sock_connect(sock, (listener.address.host, listener.address.port))
                return sock

            met = await AtRelay(reach, eve.public, SigningKey(bytes(32)))._meet()
            assert (met is None) == (port_min > 1024)
            if met is None:
                with pytest.raises(BlockingIOError):
                    door.accept()
            else:
                met.close()
            await listener.close()

    asyncio.run(run())


def test_a_relay_joins_each_call_once_and_only_to_a_waiting_node() -> None:
    async def run() -> None:
        relay, loop = Relay(SigningKey(bytes(32)), is_open=True), asyncio.get_running_loop()
        waiting = _Waiting(cast(Any, SimpleNamespace(peer=BOB)), is_stranger=True)
        relay._waiting[BOB] = waiting

        async def is_hung_up(sock: socket.socket) -> bool:
            with sock:
                async with asyncio.timeout(10):
                    return await loop.sock_recv(sock, 1) == b""

        mine, its = pair()
        relay.call_lane(its, CALL_MAGIC + EVE.raw)  # a node that does not wait
        assert await is_hung_up(mine)
        caller, its = pair()
        relay.call_lane(its, CALL_MAGIC + BOB.raw)
        token = await waiting.rings.get()
        for guess in (bytes(len(token)), token[:-1], token + b"\0"):
            mine, its = pair()
            relay.ring(its, RING_MAGIC + guess)
            assert await is_hung_up(mine)
        answering, its = pair()
        relay.ring(its, RING_MAGIC + token)
        async with asyncio.timeout(10):
            assert await loop.sock_recv(answering, 1)  # the caller and its address
            caller.send(b"x")
            while not (await loop.sock_recv(answering, 256)).endswith(b"x"):
                pass
        ends = [relay._calls[token].caller, its]
        assert [each.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) for each in ends] == [1, 1]
        mine, its = pair()
        relay.ring(its, RING_MAGIC + token)
        assert await is_hung_up(mine)
        caller.close()
        answering.close()
        await relay.close()
        await asyncio.sleep(0)

    asyncio.run(run())


@pytest.mark.parametrize("limit", ["CALLS_MAX", "JOINED_MAX"])
@pytest.mark.parametrize("is_joined", [False, True])
def test_one_address_cannot_take_all_calls_at_a_relay(monkeypatch, limit, is_joined):
    monkeypatch.setattr(f"megalfs.engine.node.relay.{limit}", 3)

    async def run(stack):
        relay, callers, rung = Relay(SigningKey(bytes(32)), is_open=True), [], []
        waiting = relay._waiting[BOB] = _Waiting(SimpleNamespace(peer=BOB), is_stranger=False)
        for host in [*["127.0.0.2"] * 4, "127.0.0.3"]:
            caller, its = pair(host)
            callers.append(stack.enter_context(caller))
            relay.call_lane(its, CALL_MAGIC + BOB.raw)
            rung.append(not waiting.rings.empty())
            if rung[-1] and (token := waiting.rings.get_nowait()) and is_joined:
                answering, its = pair()
                stack.enter_context(answering)
                relay.ring(its, RING_MAGIC + token)
        assert rung == [True, True, True, False, True]
        assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(callers[0], 1), 10) == b""
        await relay.close()
        await asyncio.sleep(0)

    with ExitStack() as stack:
        asyncio.run(run(stack))


def test_pending_calls_are_resent_when_a_waiting_node_reconnects() -> None:
    async def run() -> None:
        relay, told = Relay(SigningKey(bytes(32)), is_open=True), asyncio.Queue[bytes]()
        dead = _Waiting(cast(Any, SimpleNamespace(peer=BOB)), is_stranger=True)
        relay._waiting[BOB] = dead
        mine, its = pair()
        relay.call_lane(its, CALL_MAGIC + BOB.raw)
        stream = SimpleNamespace(peer=BOB, send=told.put, receive=asyncio.Event().wait)
        holding = asyncio.create_task(relay._hold(_Waiting(cast(Any, stream), is_stranger=True)))
        async with asyncio.timeout(10):
            assert await told.get() == dead.rings.get_nowait()
        holding.cancel()
        await asyncio.gather(holding, return_exceptions=True)
        await relay.close()
        mine.close()

    asyncio.run(run())


def test_a_forged_ticket_uses_up_no_count_and_a_late_one_opens_nothing(tmp_path: Path) -> None:
    async def run() -> None:
        here, there = (node_in(tmp_path / str(each), SigningKey(bytes([each]) * 32)) for each in (1, 2))
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        session = await here.peers.connect("127.0.0.1", there.port)
        (other,) = there.peers.sessions.values()
        genuine = Ticket(Bulk.FROM_ANSWERER, Mode.SEALED, session.hello.number, 60).encode(session.root)

        def is_taken(octets: bytes) -> bool:
            ours, theirs = pair()
            with closing(ours):
                before = len(other.send_lanes)
                there.peers.lanes.accept(theirs, octets)
                return len(other.send_lanes) > before

        assert not is_taken(genuine[:-1] + bytes([genuine[-1] ^ 1]))
        assert is_taken(genuine)
        assert not is_taken(genuine)
        other.close("test")
        there.peers._forget(other)
        late = Ticket(Bulk.FROM_ANSWERER, Mode.SEALED, session.hello.number, 61).encode(session.root)
        assert not is_taken(late)
        await here.close()
        await there.close()

    asyncio.run(run())


@pytest.mark.parametrize("is_exposed", [True, False])
def test_no_peer_is_blamed_for_bad_data_on_a_plain_lane(is_exposed: bool) -> None:
    """An on-path attacker can write anything into a plain lane."""
    ours, theirs = socket.socketpair()
    ended: list[MegalfsError | None] = []

    def blamed(*_: object) -> None:
        raise AssertionError

    lane = ReceiveLane(
        Lane(ours, is_exposed=is_exposed),
        sink_of=lambda _: None,
        bases_of=lambda _: None,
        arriving=blamed,
        saved=blamed,
        misled=blamed,
        progress=LaneReporter(blamed, blamed, blamed),
        limiter=RateLimiter(None),
        closed=lambda _, error: ended.append(error),
    )
    theirs.sendall(encode(Request(ManifestId(bytes(32)), 0, 1)) + bytes(100))
    theirs.close()
    lane.run()
    assert type(ended[0]) is (TemporaryError if is_exposed else RemoteProtocolError)
    if is_exposed:
        with pytest.raises(TemporaryError):
            lane._corrupt(ManifestId(bytes(32)), [0])


def test_a_path_is_plain_only_if_both_ends_see_the_same_addresses() -> None:
    assert is_same_path("10.1.0.1 10.1.0.2", "10.1.0.2 10.1.0.1")
    assert not is_same_path("10.1.0.1 10.1.0.2", "192.168.1.2 10.1.0.1")  # NAT
    assert not is_same_path("10.1.0.1 10.1.0.2", "")
    assert not is_same_path("", "")


def test_an_invitation_admits_one_key(tmp_path: Path) -> None:
    repo, other = RepoId(bytes(32)), RepoId(bytes([1]) * 32)
    with closing(Repos(Root.open(tmp_path / "root", create=True))) as repos:
        repos.access.set_readers(repo, [ANN])
        repos.access.invite(repo, b"t" * 32, for_s=60)
        with pytest.raises(NotFoundError):
            repos.access.use_invitation(other, BOB, lambda token: token == b"t" * 32)
        with pytest.raises(NotFoundError):
            repos.access.use_invitation(repo, BOB, lambda token: token == b"u" * 32)
        assert repos.access.use_invitation(repo, BOB, lambda token: token == b"t" * 32)
        assert not repos.access.use_invitation(repo, BOB, lambda token: token == b"t" * 32)
        with pytest.raises(PolicyError):
            repos.access.use_invitation(repo, EVE, lambda token: token == b"t" * 32)
        assert [repos.access.may_read(key, repo) for key in (ANN, BOB, EVE)] == [True, True, False]


# Which nodes and addresses a node dials.


OWN, *OTHERS = (SigningKey(bytes([number]) * 32) for number in range(8))


def test_announced_addresses_do_not_crowd_out_the_others():
    key = OTHERS[0].public
    given, reached, *announced = (HostPort("127.0.0.1", port) for port in range(1, 19))
    p2p = Mock(options=P2pOptions(), _reached={key: reached})
    p2p.nodes.return_value = [Mock(key=key, addresses=announced)]
    p2p._repos.nodes.find().addresses = (given, *announced)
    assert {given, reached, announced[0]} <= set(P2p.addresses_of(p2p, key)[:ADDRESSES_TRIED_MAX])


def test_a_dialled_neighbour_counts_once(monkeypatch):
    async def dial(key):
        return AsyncMock(stream=AsyncMock(peer=key, receive=asyncio.Event().wait))

    async def count():
        settings, known = load(flags={}, environ={}), []
        driver = GossipDriver(OWN, settings, bootstrap=(), dial=dial, describe_self=Mock(), rng=Random(0))
        monkeypatch.setattr(driver.gossip, "known", lambda _: known)
        for other in OTHERS:
            known.append(Mock(key=other.public, signature=bytes(64), payload=b"x"))
            await driver._keep_neighbours()
            for _ in range(5):
                await asyncio.sleep(0)
        found = len(driver.gossip.peers)
        await driver.close()
        return found

    assert asyncio.run(count()) == NEIGHBOURS_WANTED
