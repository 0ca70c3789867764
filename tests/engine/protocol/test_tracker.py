"""The tracker's table: which node has which blob, expiry, and resistance to lying peers."""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol import tracker
from megalfs.engine.protocol.endpoints import network_of
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.relaying import at_relay
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.tracker import (
    EXPIRY_S,
    PEERS_PER_OID_MAX,
    PEERS_PER_SOURCE_MAX,
    Listing,
    NameTable,
    TrackedPeer,
    TrackerAnnouncement,
    TrackerTable,
)
from megalfs.errors import UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

OID = Oid(bytes(32))
OTHER = Oid(bytes([1]) * 32)
INSTANCE = bytes(16)


def said(host: str = "", port: int = 7427, *, labels: Labels = Labels()) -> TrackerAnnouncement:  # noqa: B008 - a value
    return TrackerAnnouncement(host=host, port=port, labels=labels, whole=OID.raw)


def node(number: int, announcement: TrackerAnnouncement, *, remote: str) -> TrackedPeer:
    """The announcing node. Each number stands for a key."""
    return announcement.peer(NodeKey(number.to_bytes(32, "big")), INSTANCE, source=remote)


def announce(
    table: TrackerTable,
    number: int,
    *,
    remote: str,
    blobs: Mapping[Oid, bool] = {OID: True},
    now: float = 0.0,
    is_leaving: bool = False,
    **changes: Any,
) -> None:
    peer = node(number, said(**changes), remote=remote)
    table.announce(peer, Listing.of(blobs), now=now, is_leaving=is_leaving)


def sources(table: TrackerTable, *, now: float, limit: int = 50) -> list[str]:
    return [peer.source for peer, _ in table.peers(OID, now=now, limit=limit)]


@pytest.fixture
def table() -> TrackerTable:
    return TrackerTable(rng=Random(1))


def test_an_announced_peer_is_listed_until_it_expires(table: TrackerTable) -> None:
    announce(table, 1, remote="10.0.0.1")
    ((peer, is_complete),) = table.peers(OID, now=EXPIRY_S - 1)
    assert (peer.host, peer.port, is_complete) == ("10.0.0.1", 7427, True)
    assert table.peers(OTHER, now=0.0) == []
    assert table.peers(OID, now=EXPIRY_S) == []


def test_a_new_announcement_replaces_the_previous_one(table: TrackerTable) -> None:
    announce(table, 1, remote="10.0.0.1", blobs={OID: True, OTHER: True})
    announce(table, 1, remote="10.0.0.1", blobs={OTHER: True}, now=1.0)
    assert table.peers(OID, now=2.0) == []
    assert len(table.peers(OTHER, now=2.0)) == 1


def test_leaving_removes_only_the_entries_of_the_same_key(table: TrackerTable) -> None:
    """Instances are public and keys are proven, so an announcement affects only instances of its own key."""
    announce(table, 1, remote="10.0.0.1", blobs={OID: True, OTHER: True})
    announce(table, 2, remote="10.0.0.1", is_leaving=True)
    announce(table, 2, remote="10.0.0.1", port=6666)
    assert {peer.port for peer, _ in table.peers(OID, now=0.0)} == {7427, 6666}
    announce(table, 2, remote="10.0.0.1", is_leaving=True)
    announce(table, 1, remote="10.0.0.1", is_leaving=True)
    assert table.peers(OID, now=0.0) == table.peers(OTHER, now=0.0) == []


def test_a_flood_of_blobs_does_not_evict_other_addresses(
    table: TrackerTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "ENTRIES_MAX", 1000)
    announce(table, 1, remote="10.0.0.1")
    for number in range(2, 50):
        junk = {Oid(number.to_bytes(16, "big") + at.to_bytes(16, "big")): True for at in range(100)}
        announce(table, number, remote=f"10.9.9.{number % 2}", blobs=junk)
    assert sources(table, now=1.0) == ["10.0.0.1"]
    assert 500 < len(table._holders) <= 1000
    table.peers(OTHER, now=EXPIRY_S)  # any query removes expired entries
    assert len(table._holders) == 0


def test_a_node_with_many_blobs_announces_them_in_parts(table: TrackerTable) -> None:
    peer = node(1, said(), remote="10.0.0.1")

    def tell(*parts: Mapping[Oid, bool]) -> None:
        for number, blobs in enumerate(parts):
            assert table.announce(peer, Listing.of(blobs), now=0.0, part=number, parts=len(parts))

    def known() -> list[bool]:
        return [bool(table.peers(oid, now=1.0)) for oid in (OID, OTHER)]

    tell({OID: True}, {OTHER: True})
    assert known() == [True, True]
    tell({OTHER: True}, {OID: True})
    assert known() == [True, True], "a blob that moved to another part stays"
    tell({OTHER: True})
    assert known() == [False, True]
    assert table._entry_count == 1


def test_later_parts_are_evicted_before_first_parts(
    table: TrackerTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "ENTRIES_MAX", 10)
    first, second = (node(number, said(), remote=f"10.0.0.{number}") for number in (1, 2))
    rest = Listing.of({Oid(bytes([number]) * 32): True for number in range(2, 10)})
    one = Listing.of({OID: True})
    assert table.announce(first, one, now=0.0, parts=2)
    assert table.announce(first, rest, now=0.0, part=1, parts=2)
    assert table.announce(second, one, now=0.0, parts=2)
    assert not table.announce(second, rest, now=0.0, part=1, parts=2), "the eviction is reported to the node"
    assert table.announce(second, Listing.of({OID: True, OTHER: True}), now=0.0)
    assert sorted(sources(table, now=0.0)) == ["10.0.0.1", "10.0.0.2"]


def test_the_advertised_address_is_listed(table: TrackerTable) -> None:
    announce(table, 1, remote="172.17.0.2", host="node7.cluster")
    assert table.peers(OID, now=0.0)[0][0].host == "node7.cluster"


def test_only_neighbours_get_the_private_address_of_a_relayed_node() -> None:
    key = NodeKey((1).to_bytes(32, "big"))
    relayed, own = at_relay(HostPort("relay.example.org", 9000), key), HostPort("192.168.1.7", 7427)
    waiting = replace(said(relayed.host, relayed.port), within=str(own))
    peer = node(1, waiting, remote="198.51.100.7")
    assert peer.endpoints("203.0.113.1") == [relayed]
    assert peer.endpoints("198.51.100.7") == [own, relayed]
    with pytest.raises(UsageError):  # a node cannot announce another key's relayed address
        node(2, waiting, remote="198.51.100.7")
    with pytest.raises(UsageError):
        node(1, replace(waiting, within="127.0.0.1:7427"), remote="198.51.100.7")


def test_ten_thousand_fakes_from_one_address_do_not_push_out_the_real_ones(table: TrackerTable) -> None:
    for number in range(8):
        announce(table, number, remote=f"10.0.0.{number + 1}")
    for number in range(10_000):
        announce(table, 1000 + number, remote="10.9.9.9", now=1.0)
    found = sources(table, now=2.0, limit=PEERS_PER_OID_MAX)
    assert found.count("10.9.9.9") == PEERS_PER_SOURCE_MAX
    assert len(found) == 8 + PEERS_PER_SOURCE_MAX


@pytest.fixture
def peers_max(monkeypatch: pytest.MonkeyPatch) -> int:
    """A lower limit of peers per blob. Each eviction looks at all peers of the blob."""
    monkeypatch.setattr(tracker, "PEERS_PER_OID_MAX", 256)
    return 256


def test_a_full_table_evicts_from_the_busiest_address(table: TrackerTable, peers_max: int) -> None:
    announce(table, 1, remote="10.0.0.1")
    for number in range(peers_max + 200):
        announce(table, 1000 + number, remote=f"10.1.{number % 70}.1", now=1.0)
    found = sources(table, now=2.0, limit=2 * peers_max)
    assert len(found) == peers_max
    assert "10.0.0.1" in found


def test_a_full_table_of_nodes_with_addresses_of_their_own_keeps_the_seeder(
    table: TrackerTable, peers_max: int
) -> None:
    announce(table, 0, remote="10.0.0.1")
    for number in range(1, peers_max + 200):
        announce(table, number, remote=f"10.{number >> 8}.{number & 255}.1", now=1.0, blobs={OID: False})
    assert [is_complete for _, is_complete in table.peers(OID, now=2.0, limit=2)] == [True, False]


def test_an_answer_is_bounded_and_mixes_whole_and_partial_holders(table: TrackerTable) -> None:
    for number in range(200):
        announce(table, number, remote=f"10.0.{number}.1", blobs={OID: number % 2 == 0})
    found = table.peers(OID, now=0.0, limit=50)
    assert len(found) == 50
    assert sum(is_complete for _, is_complete in found) == 25


def test_near_peers_come_first(table: TrackerTable) -> None:
    for number in range(60):
        labels = Labels("", "r1" if number == 7 else "r2", "z")
        announce(table, number, remote=f"10.0.{number}.1", labels=labels)
    assert table.peers(OID, now=0.0, labels=Labels("", "r1", "z"), limit=5)[0][0].host == "10.0.7.1"


@pytest.mark.parametrize(
    ("host", "port"),
    [
        ("127.0.0.1", 7427),
        ("169.254.169.254", 7427),
        ("224.0.0.1", 7427),
        ("localhost", 7427),
        ("10.0.0.2", 22),
    ],
)
def test_announcements_of_forbidden_addresses_are_refused(host: str, port: int) -> None:
    with pytest.raises(UsageError):
        node(1, said(host, port), remote="10.0.0.1")


def test_loopback_may_name_loopback() -> None:
    assert node(1, said("127.0.0.1"), remote="127.0.0.1").host == "127.0.0.1"


def test_malformed_announcements_are_refused() -> None:
    with pytest.raises(UsageError):
        node(1, said(labels=Labels("a b")), remote="10.0.0.1")
    with pytest.raises(UsageError):
        _ = replace(said(), partial=bytes(33)).listing


# Names.


def signed(name: str, key: int = 1, *, seq: int = 1) -> SignedName:
    """A record by one of 256 keys."""
    record = NameRecord(name=name, oid=OID, size=0, manifest=None, kind="blob", seq=seq, expires=1 << 40)
    return SignedName.sign(SigningKey(bytes([key]) * 32), record)


def told(table: NameTable, name: str, *, now: float = 0.0, is_any: bool = True) -> Sequence[SignedName]:
    return table.find(name, keys=frozenset(), is_any=is_any, now=now)


def test_a_name_is_listed_until_it_expires_with_requested_keys_first() -> None:
    table, ours, theirs = NameTable(), signed("llama", 1), signed("llama", 2)
    assert table.renew([ours.encode()], now=0.0) == [ours.encode()]
    table.put([theirs, ours], sender="10.0.0.1", now=0.0)
    assert table.renew([ours.encode()], now=EXPIRY_S - 1) == []  # checked once, then only renewed
    assert told(table, "llama", now=1.0) == [theirs, ours]
    assert table.find("llama", keys={ours.key}, is_any=True, now=1.0) == [ours, theirs]
    assert table.find("llama", keys={ours.key}, is_any=False, now=1.0) == [ours]
    assert told(table, "llama", now=1.0, is_any=False) == []
    assert told(table, "llama", now=EXPIRY_S) == [ours]
    table.renew([], now=10 * EXPIRY_S)
    assert len(table) == 0


def test_a_name_does_not_go_back_at_a_tracker() -> None:
    table = NameTable()
    table.put([signed("llama", seq=2), signed("llama", seq=1)], sender="10.0.0.1", now=0.0)
    assert [each.record.seq for each in told(table, "llama")] == [2]
    table.put([signed("llama", seq=3)], sender="10.0.0.2", now=0.0)
    assert [each.record.seq for each in told(table, "llama")] == [3]


@pytest.mark.parametrize(("is_member", "listed"), [(True, 100), (False, tracker.PEERS_PER_SOURCE_MAX)])
def test_members_are_counted_by_key_and_strangers_by_network(is_member: bool, listed: int) -> None:
    table, announcement = (
        TrackerTable(rng=Random(0)),
        TrackerAnnouncement(host="", port=7427, labels=Labels()),
    )
    for number in range(100):
        key, source = NodeKey(bytes([number]) * 32), f"2001:db8::{number + 1}"
        table.announce(announcement.peer(key, b"i", source=source, is_member=is_member), Listing(), now=0.0)
    assert len(table.nodes(now=1.0)) == listed


def test_a_flood_of_names_does_not_evict_other_senders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "NAMES_PER_SENDER_MAX", 30)
    monkeypatch.setattr(tracker, "NAMES_MAX", 40)
    table = NameTable()
    table.put([signed("honest")], sender="10.0.0.1", now=0.0)
    for number in range(8):  # one network: an IPv6 user has any number of addresses
        names = [signed(f"n{number}-{index}") for index in range(10)]
        table.put(names, sender=network_of(f"2001:db8::{number}"), now=1.0)
    assert len(table) == 31
    table.put([signed(f"m{index}") for index in range(20)], sender="10.0.0.2", now=1.0)
    assert len(table) <= 40
    assert len(told(table, "honest", now=2.0)) == 1
