"""Publishers and searches on a virtual clock, with a DHT in memory that forgets. `tests/real` has the real DHT."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from sim.loop import run

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import TemporaryError
from megalfs.forge.dht import dht_publisher
from megalfs.forge.dht.client import DhtClient
from megalfs.forge.dht.core import bencode
from megalfs.forge.dht.core.dht import DhtItem, commit_target, target_of
from megalfs.forge.dht.dht_calls import HeldRepo, HeldRepos
from megalfs.forge.dht.dht_listing import Listed
from megalfs.forge.dht.dht_publisher import DhtPublisher
from megalfs.forge.dht.finder import Finder, Visit
from megalfs.forge.dht.repo_search import RepoSearch
from megalfs.forge.repos.core.repo_state import RepoState, SignedState
from megalfs.syntax.hostport import HostPort

ANN, BOB, CAROL = (SigningKey(letter * 32) for letter in (b"a", b"b", b"c"))
START, OTHER = HostPort("192.0.2.1", 6881), HostPort("198.51.100.1", 6881)
HOUR = 3600
ANNOUNCEMENT_LIFE_S, ITEM_LIFE_S = 45 * 60, 2 * HOUR  # as in libtorrent and BEP 44
FIRST = RepoState(
    name="tiny",
    root="1" * 40,
    creator=ANN.public,
    seq=1,
    previous=None,
    created=1_790_000_000,
    expires=1_900_000_000,
    branch="refs/heads/main",
    refs={"refs/heads/main": "2" * 40},
    bundles=(),
)


def now() -> float:
    return asyncio.get_running_loop().time()


def packed(address: HostPort) -> bytes:
    return bytes(map(int, address.host.split("."))) + address.port.to_bytes(2)


class MemoryDht:
    """Two nodes with one table. Clients get their replies without a socket."""

    def __init__(self) -> None:
        self.nodes = {START: b"s" * 20, OTHER: b"o" * 20}
        self._peers: dict[tuple[bytes, bytes], float] = {}
        self._items: dict[bytes, tuple[dict, float]] = {}

    def client(self, host: str = "203.0.113.9", known: dict[HostPort, bytes] | None = None) -> DhtClient:
        client = DhtClient([START], known or {})

        def sendto(data: bytes, address: tuple[str, int]) -> None:
            if node_id := self.nodes.get(HostPort(*address)):
                query = bencode.decode(data)
                reply = {b"id": node_id, b"token": b"t"} | self._answer(query[b"q"], query[b"a"], host)
                reply[b"nodes"] = b"".join(name + packed(node) for node, name in self.nodes.items())
                client.datagram_received(
                    bencode.encode({b"t": query[b"t"], b"y": b"r", b"r": reply}), address
                )

        client._transport = Mock(sendto=sendto)
        return client

    def _answer(self, method: bytes, fields: dict, host: str) -> dict:
        if method == b"announce_peer":
            address = packed(HostPort(host, fields[b"port"]))
            self._peers[fields[b"info_hash"], address] = now() + ANNOUNCEMENT_LIFE_S
        elif method == b"put":
            target = target_of(fields.get(b"k") or bencode.encode(fields[b"v"]))
            self._items[target] = fields, now() + ITEM_LIFE_S
        elif method == b"get_peers":
            alive = [entry for entry, end in self._peers.items() if end > now()]
            return {b"values": [address for target, address in alive if target == fields[b"info_hash"]]}
        else:
            item, end = self._items.get(fields[b"target"], ({}, 0))
            return {name: item[name] for name in (b"v", b"k", b"seq", b"sig") if name in item and end > now()}
        return {}


@pytest.fixture
def dht(monkeypatch: pytest.MonkeyPatch) -> MemoryDht:
    """Every publisher has Ann's repository."""
    signed = SignedState.sign(ANN, FIRST)
    listed = Listed(FIRST.repo, (ANN.public.sha1,), tuple(FIRST.refs.values()), (), signed)
    monkeypatch.setattr(dht_publisher, "open_states", lambda _: [(Path(), signed)])
    monkeypatch.setattr(dht_publisher, "listing", lambda *_: [listed])
    monkeypatch.setattr(
        "megalfs.forge.dht.core.dht.endpoint_fault", lambda *_: None
    )  # addresses for examples count too
    return MemoryDht()


def start_publisher(
    key: SigningKey, client: DhtClient, directory: Path, start: HostPort = START
) -> DhtPublisher:
    directory.mkdir(exist_ok=True)
    node = Mock(key=key, now=now, link_port=9000, reached=Mock(relays=(), settle=AsyncMock()))
    node.settings = SimpleNamespace(dht=[start], allow_keys=(), email="", sync_interval_s=30)
    p2p = Mock(key=key.public, options=SimpleNamespace(addr=None, alias=""), own_addresses=list)
    repos = Mock(directory=directory / "repos")
    finder = Finder(node.settings, node.peers, p2p, Mock(), repos)
    finder.dht = client
    publisher = DhtPublisher(node, repos, p2p, finder)
    publisher.start()
    return publisher


def test_an_announcement_expires_only_after_its_node_has_stopped(dht: MemoryDht, tmp_path: Path) -> None:
    async def scene() -> None:
        ann, target = (
            start_publisher(ANN, dht.client("203.0.113.1"), tmp_path / "ann"),
            commit_target("2" * 40),
        )
        for _ in range(18):
            await asyncio.sleep(HOUR / 6)
            assert await dht.client().peers(target) == [HostPort("203.0.113.1", 9000)]
        await ann.close()
        await asyncio.sleep(HOUR)
        assert await dht.client().peers(target) == []

    run(scene())


def test_a_copy_keeps_the_card_of_an_absent_owner_readable(dht: MemoryDht, tmp_path: Path) -> None:
    async def cards() -> set[DhtItem]:
        return set((await dht.client().get(ANN.public.sha1)).items)

    async def scene() -> None:
        ann = start_publisher(ANN, dht.client("203.0.113.1"), tmp_path / "ann")
        await asyncio.sleep(60)
        (card,) = await cards()
        await ann.close()
        await asyncio.sleep(HOUR)
        assert await cards() == {card}
        bob = start_publisher(BOB, dht.client("203.0.113.2"), tmp_path / "bob")
        for _ in range(12):
            await asyncio.sleep(HOUR / 2)
            assert await cards() == {card}
        await bob.close()
        await asyncio.sleep(ITEM_LIFE_S + 1)
        assert not await cards()

    run(scene())


def test_a_card_is_not_carried_to_another_dht(dht: MemoryDht, tmp_path: Path) -> None:
    async def scene() -> None:
        public = MemoryDht()
        for key, name, place, start in (
            (ANN, "ann", dht, START),
            (BOB, "bob", dht, START),
            (BOB, "bob", public, OTHER),
        ):
            publisher = start_publisher(key, place.client(), tmp_path / name, start)
            await asyncio.sleep(60)
            await publisher.close()
        assert not (await public.client().get(ANN.public.sha1)).items
        ann = start_publisher(ANN, public.client(), tmp_path / "ann", OTHER)
        assert ann._finder.card_of(ANN.public), "the owner needs its own card to withdraw it"
        await ann.close()

    run(scene())


def test_known_nodes_replace_a_start_node_that_has_left(dht: MemoryDht) -> None:
    async def scene() -> None:
        bob, target = dht.client(), commit_target("2" * 40)
        assert await bob.peers(target) == []
        await dht.client("203.0.113.1").announce(target, 9000)
        del dht.nodes[START]
        for client in (dht.client(known=bob.known), bob):
            assert await client.peers(target) == [HostPort("203.0.113.1", 9000)]
        with pytest.raises(TemporaryError, match="no node of the DHT answers"):
            await dht.client().peers(target)

    run(scene())


@pytest.mark.parametrize("step", [1, -1], ids=["newest first", "newest last"])
def test_the_highest_valid_number_wins_whatever_the_clocks_say(step: int, tmp_path: Path) -> None:
    old = SignedState.sign(ANN, FIRST)
    refs = {"refs/heads/main": "3" * 40}
    new = SignedState.sign(
        ANN, replace(FIRST, seq=2, previous=old.hash, created=FIRST.created - HOUR, refs=refs)
    )
    forged = new.encode().replace(b"\nseq 2\n", b"\nseq 3\n")
    answers = {ANN.public: new.encode(), BOB.public: old.encode(), CAROL.public: forged}
    holders = {HostPort(f"203.0.113.{n}", 9000): key for n, key in enumerate(list(answers)[::step], 1)}

    async def ask(address: HostPort, *_: object) -> Visit:
        key = holders[address]
        return Visit(key, address, HeldRepos((HeldRepo(FIRST.repo.digest, "tiny", answers[key]),)))

    async def search() -> list[dict]:
        node, repos = Mock(now=now, settings=Mock(dht=[START])), Mock(directory=tmp_path / "repos", all=list)
        p2p = Mock(options=Mock(addr=None), **{"gossip.gossip.known.return_value": ()})
        finder = Finder(node.settings, node.peers, p2p, Mock(), repos)
        finder.dht = Mock(known={}, peers=AsyncMock(return_value=list(holders)))
        finder.card_addresses, finder._ask = AsyncMock(return_value=()), ask
        return await RepoSearch(repos, p2p, finder).run(FIRST.root)

    (found,) = run(search())
    assert (found["seq"], found["latest"], found["timestamp"]) == (2, "3" * 40, FIRST.created - HOUR)
    assert [(each["peerId"], each["hash"]) for each in found["upstreams"]] == [
        (ANN.public.peer_id, "3" * 40),
        (BOB.public.peer_id, "2" * 40),
    ]
