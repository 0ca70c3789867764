"""Sessions opened before they are needed, and what their sockets are tuned to, on real sockets."""

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from functools import partial
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import Struct
from processes import wait_until

from megalfs.config import load
from megalfs.engine.api import http_server
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.net.interfaces import Interface
from megalfs.engine.net.peer import paths, stream
from megalfs.engine.net.peer.connection import Connection
from megalfs.engine.net.peer.tls import TlsCarrier, connect_on
from megalfs.engine.net.sockets import TCP_NOTSENT_LOWAT, SocketOptions, tune
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.messages import Join, PeerAddress, Widen
from megalfs.engine.protocol.relaying import at_relay
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.ingest import publish
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm import peers
from megalfs.engine.swarm.paths import ADDRESSES, Paths
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError, TemporaryError
from megalfs.syntax.hostport import HostPort

NEWCOMERS = 24


def node_in(directory: Path, key: SigningKey = SigningKey(bytes(32))) -> PeerNode:  # noqa: B008 - a value
    """A node that listens on loopback once it is started."""
    store = Store(Root.open(directory, create=True))
    return PeerNode(store, load(flags={}, environ={}), key)


def test_a_silent_expected_peer_does_not_delay_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "megalfs.engine.net.peer.connection.HANDSHAKE_S_MAX", 3600.0
    )  # would outlast the test

    async def run() -> bytes:
        node, loop = node_in(tmp_path), asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as mute:
            mute.setblocking(False)
            place = HostPort("127.0.0.1", mute.getsockname()[1])
            reach.name([place])  # as if the user had typed it
            node.peers.expect([place])
            caller, _ = await loop.sock_accept(mute)
            with caller:
                assert (await loop.sock_recv(caller, 4096))[0] == 0x16  # a TLS handshake record
                async with asyncio.timeout(60):
                    await node.close()
                return await loop.sock_recv(caller, 1)

    assert asyncio.run(run()) == b""


def test_a_peer_with_two_addresses_is_dialled_once_at_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pull asks both addresses for each of its files."""
    dialling = Mock(wraps=peers.connect)
    monkeypatch.setattr(peers, "connect", dialling)

    async def run() -> None:
        here, there = node_in(tmp_path / "here"), node_in(tmp_path / "there")
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        hosts = ["127.0.0.1", "localhost"]
        reach.name([HostPort(host, there.port) for host in hosts])
        assert len({await here.peers.connect(host, there.port) for host in hosts * 3}) == 1
        await here.close()
        await there.close()

    asyncio.run(run())
    assert dialling.call_count == 2


def test_a_silent_peer_is_redialled_but_not_waited_for(tmp_path: Path) -> None:
    """One of two trackers is down, and must not delay each request. It is found when it is back."""

    async def run() -> None:
        here, there = node_in(tmp_path / "here"), node_in(tmp_path / "there")
        with socket.create_server(("127.0.0.1", 0)) as mute:
            place = HostPort("127.0.0.1", mute.getsockname()[1])
            reach.name([place])
            with pytest.raises(TemporaryError):
                await here.peers.connect(place.host, place.port)
            with pytest.raises(TemporaryError):
                await here.peers.connect(place.host, place.port)
            assert here.peers.dialler._dialling, "the second dial goes on"
        await there.start(place, http=http_server)
        while True:
            with contextlib.suppress(TemporaryError):
                assert not (await here.peers.connect(place.host, place.port)).is_closed
                break
        await here.close()
        await there.close()

    asyncio.run(run())


@pytest.mark.parametrize("is_dialler", [True, False])
def test_widened_lanes_open_and_end_without_a_failure(tmp_path: Path, is_dialler: bool) -> None:
    async def run() -> None:
        here, there = node_in(tmp_path / "here"), node_in(tmp_path / "there")
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        ours = await here.peers.connect("127.0.0.1", there.port)
        (theirs,) = there.peers.sessions.values()
        node, receiver, sender = (here, ours, theirs) if is_dialler else (there, theirs, ours)
        node.peers.lanes.want(receiver, 2)
        for counts in [64], [0], [32, 0, 8]:  # the last ones change while lanes connect
            for count in counts:
                receiver.widen_sent = Widen(count, 1 + count // 4)
                receiver.send(receiver.widen_sent)
                node.peers.lanes.arrange(receiver)

            def is_reached(count: int = max(count, 2)) -> bool:
                numbers = len(receiver.receive_lanes), len(sender.send_lanes), sender.pipe.connections_out
                return {*numbers, receiver.pipe.connections} == {count}

            await asyncio.to_thread(wait_until, is_reached, f"{count} lanes")
        assert [(each.lanes_failed, each.is_sealed) for each in (ours, theirs)] == [(0, False)] * 2
        await here.close()
        await there.close()

    asyncio.run(run())


def test_a_stranger_learns_no_address(tmp_path: Path) -> None:
    async def run() -> None:
        here, there = node_in(tmp_path / "here", SigningKey(b"s" * 32)), node_in(tmp_path / "there")
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        with pytest.raises(NotAuthorisedError):
            await here.peers.calls.ask(HostPort("127.0.0.1", there.port), ADDRESSES, Empty())
        await here.close()
        await there.close()

    class Empty(Struct):
        pass

    asyncio.run(run())


@pytest.mark.parametrize("proxy", [None, HostPort("127.0.0.1", 9)])
def test_a_member_behind_socks_names_no_address_and_looks_for_no_path(monkeypatch, proxy) -> None:
    monkeypatch.setattr("megalfs.engine.net.socks.server", lambda: proxy)
    calls, tasks = Mock(), Mock(**{"start.side_effect": lambda work: work.close()})
    Paths(calls, Mock(), tasks, own_hosts=lambda: ["10.0.0.1"], dial=Mock()).search(Mock())
    answer = asyncio.run(calls.serve.call_args.args[-1](Mock(), None))
    assert (answer.hosts, tasks.start.call_count) == (([], 0) if proxy else (["10.0.0.1"], 1))


def test_a_path_does_not_lead_to_another_program_of_this_machine() -> None:
    key = SigningKey(bytes(32))
    with socket.create_server(("127.0.0.77", 0)) as program, pytest.raises(PolicyError):
        asyncio.run(connect_on(paths.Path("127.0.0.1", *program.getsockname()), key, key.public))


@pytest.mark.parametrize(
    ("ours", "theirs", "further"),
    [
        ("0.1 1.1", "0.2 1.2", ["1.1 1.2"]),
        ("0.1 0.3 0.5", "0.6 0.4 0.2", ["0.3 0.6", "0.5 0.4"]),  # cards in one subnet are paired
        ("0.1", "0.2 0.4", ["0.1 0.4"]),
        ("0.1 1.1", "0.2 1.1 7.2", []),  # an address that both have, and one without a route
    ],
)
def test_cards_are_paired_by_their_subnets(monkeypatch, ours: str, theirs: str, further: list[str]) -> None:
    def hosts(text: str) -> list[str]:
        return [f"10.0.{each}" for each in text.split()]

    cards = [Interface("eth", IPv4Interface(f"{each}/24"), True, True) for each in hosts(ours)]
    monkeypatch.setattr(paths, "interfaces", lambda: cards)
    monkeypatch.setattr(paths, "source_towards", lambda _: None)
    named = [*hosts(theirs), "127.0.0.1", "example.org", "fd00::1"]
    found = paths.further_ends(("10.0.0.1", "10.0.0.2"), ours=hosts(ours), theirs=named)
    assert found == [tuple(hosts(each)) for each in further]


def test_an_expected_session_has_a_lane_and_is_the_one_that_connect_gives(tmp_path: Path) -> None:
    async def run() -> None:
        here, there = node_in(tmp_path / "here"), node_in(tmp_path / "there")
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        here.peers.expect([HostPort("127.0.0.1", there.port)])
        await asyncio.to_thread(
            wait_until, lambda: any(each.send_lanes for each in list(there.peers.sessions.values())), "a lane"
        )
        (opened,) = here.peers.sessions.values()
        assert await here.peers.connect("127.0.0.1", there.port) is opened
        here.peers.lanes.want(opened, 1)
        assert opened.lanes_wanted == 1
        await here.close()
        await there.close()

    asyncio.run(run())


def test_a_peer_that_dials_twice_chooses_which_session_stays(tmp_path: Path) -> None:
    """The peer uses another address, or only the peer knows that the first session is dead."""

    async def run() -> None:
        here, there = node_in(tmp_path / "here", SigningKey(b"h" * 32)), node_in(tmp_path / "there")
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        first = await here.peers.connect("127.0.0.1", there.port)
        del here.peers.sessions[first.id]
        again = await here.peers.connect("127.0.0.1", there.port)
        assert again is not first
        await here.announcer.ask(f"http://127.0.0.1:{there.port}", Oid(bytes(32)))
        assert not again.is_closed
        assert await here.peers.connect("localhost", there.port) is again, "one session is enough"
        first.close("the test is over")  # `Peers` no longer lists it, and would wait for its reader
        await here.close()
        await there.close()

    asyncio.run(run())


def test_a_peer_is_identified_by_its_tls_key_not_its_claimed_instance(tmp_path: Path) -> None:
    """A stranger claims another node's instance. It passes no access list, and a ban hits only the stranger."""

    async def run() -> None:
        there, closed = node_in(tmp_path / "there"), node_in(tmp_path / "closed")
        honest, evil = (node_in(tmp_path / name, SigningKey(name.encode() * 8)) for name in ("nice", "evil"))
        evil.peers.instance = honest.peers.instance
        closed.peers.admission.is_allowed = lambda key: key == honest.key.public
        for node in (there, closed):
            await node.start(HostPort("127.0.0.1", 0), http=http_server)
        await evil.peers.connect("127.0.0.1", there.port)
        (session,) = there.peers.sessions.values()
        assert session.key == evil.key.public
        there.peers.admission.ban(session, "lied")
        await asyncio.to_thread(wait_until, lambda: not evil.peers.sessions, "the attacker is disconnected")
        for node in (there, closed):
            with pytest.raises(MegalfsError):
                await evil.peers.connect("127.0.0.1", node.port)
            await honest.peers.connect("127.0.0.1", node.port)
        for node in (there, closed, honest, evil):
            await node.close()

    asyncio.run(run())


def test_a_named_address_is_dialled_even_if_a_peer_claims_it(tmp_path: Path) -> None:
    """The claim may come from another user of that machine, or from a machine with the same address behind NAT."""

    async def run() -> None:
        here, there = node_in(tmp_path / "here"), node_in(tmp_path / "there", SigningKey(b"t" * 32))
        evil = node_in(tmp_path / "evil", SigningKey(b"e" * 32))
        for node in (here, there):
            await node.start(HostPort("127.0.0.1", 0), http=http_server)
        evil.peers.port = there.port
        await evil.peers.connect("127.0.0.1", here.port)
        reach.name([HostPort("127.0.0.1", there.port)])
        found = await here.peers.connect("127.0.0.1", there.port)
        assert found.key == there.key.public
        assert await here.peers.connect("127.0.0.1", there.port) is found
        for node in (here, there, evil):
            await node.close()

    asyncio.run(run())


def test_sessions_of_the_busiest_address_are_evicted_for_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connection, "remote", property(lambda self: (hosts[self.peer], 1)))

    async def run() -> None:
        there = node_in(tmp_path / "there")
        there.peers.admission.sessions_max = 4
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        for node in crowd:
            with contextlib.suppress(TemporaryError):  # the last ones
                await node.peers.connect("127.0.0.1", there.port)
        assert len(there.peers.sessions) == 4
        await honest.peers.connect("127.0.0.1", there.port)
        assert len(there.peers.sessions) == 4
        assert honest.key.public in {session.key for session in there.peers.sessions.values()}
        for node in (there, honest, *crowd):
            await node.close()

    async def make() -> None:
        nonlocal honest, crowd
        crowd = [node_in(tmp_path / f"{number}", SigningKey(bytes([number]) * 32)) for number in range(1, 7)]
        honest = node_in(tmp_path / "honest", SigningKey(b"h" * 32))
        hosts.update({node.key.public: "192.0.2.1" for node in crowd})
        hosts.update({honest.key.public: "192.0.2.2", SigningKey(bytes(32)).public: "127.0.0.1"})
        await run()

    hosts: dict[object, str] = {}
    honest: PeerNode
    crowd: list[PeerNode]
    asyncio.run(make())


def test_idle_streams_from_one_network_do_not_block_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connection, "remote", property(lambda self: (hosts[self.peer], 1)))
    monkeypatch.setattr(stream, "STREAMS_MAX", 4)
    crowd, honest = [SigningKey(bytes([number]) * 32) for number in range(1, 7)], SigningKey(b"h" * 32)
    hosts = {key.public: f"2001:db8::{number}" for number, key in enumerate(crowd)}
    hosts[honest.public] = "2001:db8:1::1"

    async def run() -> None:
        there, links = node_in(tmp_path / "there"), []

        async def answer(asked: stream.Stream) -> None:
            await asked.accept()
            await asked.receive()

        there.peers.streams.serve(RemoteStream("x", Callers.ANYONE), answer)
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        place = HostPort("127.0.0.1", there.port)
        for key in crowd:
            with contextlib.suppress(TemporaryError):  # the last ones
                links.append(await TlsCarrier(key).dial(place, there.key.public))
                await links[-1].open("x")
        links.append(await TlsCarrier(honest).dial(place, there.key.public))
        await links[-1].open("x")
        for link in links:
            await link.close()
        await there.close()

    asyncio.run(run())


def test_a_node_whose_dials_are_slow_lets_others_dial_for_longer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else nodes that share a busy machine dial each other twice, and are busier still."""

    async def run() -> None:
        here, there = node_in(tmp_path / "here"), node_in(tmp_path / "there")
        loop = asyncio.get_running_loop()
        clock, accept, late_s = loop.time, there.peers.accept, 0.0

        def accept_late(*arguments: Any) -> None:
            nonlocal late_s
            late_s = 2.0
            accept(*arguments)

        assert here.peers.dialler.dial_grace_s == 1.0
        monkeypatch.setattr(there.ports.door, "_node", accept_late)
        monkeypatch.setattr(loop, "time", lambda: clock() + late_s)
        await there.start(HostPort("127.0.0.1", 0), http=http_server)
        await here.peers.connect("127.0.0.1", there.port)
        assert here.peers.dialler.dial_grace_s >= 8.0
        await here.close()
        await there.close()

    asyncio.run(run())


def test_nodes_that_join_together_all_learn_of_each_other(tmp_path: Path) -> None:
    file = tmp_path / "blob"
    file.write_bytes(bytes(100_000))

    async def run() -> list[set[int]]:
        first, *others = nodes = [node_in(tmp_path / f"{number}") for number in range(1 + NEWCOMERS)]
        heard: list[set[int]] = []
        for node in nodes:
            published = publish(node.store, file)
            assert published.manifest_id is not None
            heard.append(ports := set())
            node.peer_listeners[published.manifest_id] = partial(note_ports, ports)
            await node.start(HostPort("127.0.0.1", 0), http=http_server)
        sessions = await asyncio.gather(*(node.peers.connect("127.0.0.1", first.port) for node in others))
        for session in sessions:
            session.send(Join(published.manifest_id, published.oid, 1, is_seeder=True))
        all_ports = {node.port for node in others}
        expected = [all_ports - {node.port} for node in others]
        await asyncio.to_thread(wait_until, lambda: heard[1:] == expected, "news of all newcomers")
        for node in nodes:
            await node.close()
        return heard[:1]

    assert asyncio.run(run()) == [set()]  # a node is not told of its connected peers


def test_a_new_relayed_address_is_passed_on_to_other_peers(tmp_path: Path) -> None:
    file, relay = tmp_path / "blob", HostPort("relay.example.org", 9000)
    file.write_bytes(bytes(100_000))

    async def run() -> None:
        first, home, other = nodes = [
            node_in(tmp_path / name, SigningKey(name.encode() * 8)) for name in ("1st.", "home", "othr")
        ]
        heard: list[PeerAddress] = []
        for node in nodes:
            published = publish(node.store, file)
            await node.start(HostPort("127.0.0.1", 0), http=http_server)
        assert published.manifest_id is not None
        other.peer_listeners[published.manifest_id] = heard.extend
        for node in (home, other):
            session = await node.peers.connect("127.0.0.1", first.port)
            session.send(Join(published.manifest_id, published.oid, 1, is_seeder=True))
        await asyncio.to_thread(wait_until, lambda: home.swarms.drivers() and heard, "both take part")
        home.reached._relays = {relay: first.key.public}
        home.reached._changed()
        place = at_relay(relay, home.key.public)
        told = PeerAddress(place.host, place.port, home.peers.instance)
        await asyncio.to_thread(wait_until, lambda: told in heard, "the address by way of the relay")
        for node in nodes:
            await node.close()

    asyncio.run(run())


def note_ports(ports: set[int], peers: Sequence[PeerAddress]) -> None:
    """What a pull would dial."""
    ports |= {peer.port for peer in peers}


def test_the_send_queue_holds_some_whole_segments() -> None:
    """sendfile holds back a segment that is not full, 0.2 s at a time: on loopback a pull took minutes."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sock,
    ):
        tune(sock, SocketOptions())
        segment = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        unsent = sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)
        assert unsent >= 4 * segment
