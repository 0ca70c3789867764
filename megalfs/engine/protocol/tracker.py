"""A tracker's tables of expiring entries: which node has which blob, and signed name records.

The tables are soft state. Nodes announce at every interval, so a restarted tracker recovers within one interval.

Announcements are easy to fake, so limits keep one sender from displacing the others. A sender is a member of the
cluster, or else an address. Each may list a limited number of nodes and names, and each blob has a limited number of
peers. A full table evicts entries of the sender that has the most.

The tracker does not vouch for names. A client must know which signing key it trusts.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from random import Random
from typing import Annotated

from msgspec import Meta, Struct, field

from megalfs.engine.formats.ids import DIGEST_BYTES, Oid
from megalfs.engine.protocol.endpoints import is_loopback, network_of
from megalfs.engine.protocol.names import SignedName, mark_of_name
from megalfs.engine.protocol.relaying import split_relayed
from megalfs.engine.protocol.topology import Labels, tier_between
from megalfs.errors import UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

INTERVAL_S = 60.0
# Three missed announcements in a row: one may be lost, two are bad luck.
EXPIRY_S = 3.5 * INTERVAL_S
PEERS_PER_OID_MAX = 4096
# A host with many containers behind one address is real; a thousand nodes behind one are not.
PEERS_PER_SOURCE_MAX = 64
BLOBS_PER_PART_MAX = 10_000  # of one announcement; a node with more sends several
PARTS_MAX = 20
ENTRIES_MAX = 1_000_000  # blobs of all nodes together, some 100 MB
NAMES_PER_PART_MAX = 1_000
NAMES_PER_SENDER_MAX = 10_000
NAMES_MAX = 40_000  # some 60 MB
NAMES_PER_ANSWER_MAX = 64
_LABEL = re.compile(r"[A-Za-z0-9._-]{0,63}\Z")


class TrackedPeer(Struct, frozen=True):
    """One node as a tracker knows it. `source` is the address that the announcement came from.

    Attributes:
        within: a second address for clients with the same source address, such as those behind the same gateway.
        is_member: it has the tracker's cluster secret.
    """

    key: NodeKey
    instance: bytes
    host: str
    port: int
    labels: Labels
    source: str
    within: HostPort | None = None
    is_member: bool = False

    @property
    def sender(self) -> str:
        """What the limits count: a member's key, or a stranger's network. One IPv6 subnet may hold all members."""
        return self.key.raw.hex() if self.is_member else network_of(self.source)

    def endpoints(self, asker: str) -> list[HostPort]:
        """The addresses at which a client from `asker` can reach this node."""
        near = [self.within] if self.within is not None and asker == self.source else []
        return [*near, HostPort(self.host, self.port)]

    def to_json(self, *, is_complete: bool) -> dict[str, object]:
        """As `/v1/peers/<oid>` lists it."""
        return {
            "host": self.host,
            "port": self.port,
            "instance": self.instance.hex(),
            "complete": is_complete,
            "labels": {"host": self.labels.host, "rack": self.labels.rack, "zone": self.labels.zone},
        }


class Listing(Struct, frozen=True):
    """One node's complete and partial blobs, each as concatenated oids."""

    whole: bytes = b""
    partial: bytes = b""

    @classmethod
    def of(cls, blobs: Mapping[Oid, bool]) -> Listing:
        """Builds a listing from a map of oids to whether the blob is complete."""
        whole, partial = (
            b"".join(oid.raw for oid, found in blobs.items() if found is is_whole)
            for is_whole in (True, False)
        )
        return cls(whole, partial)

    def __len__(self) -> int:
        return (len(self.whole) + len(self.partial)) // DIGEST_BYTES

    def blobs(self) -> Iterator[tuple[Oid, bool]]:
        """Yields each oid, and whether the blob is complete."""
        for octets, is_whole in ((self.partial, False), (self.whole, True)):
            yield from ((oid, is_whole) for oid in _oids(octets))


class TrackerAnnouncement(Struct, frozen=True, kw_only=True):
    """One node's announcement: its address, its blobs, and the names that it signed.

    Attributes:
        host: empty for the address that the tracker sees.
        within: `HOST:PORT` in the sender's own network, which outside peers cannot dial.
        whole, partial: the concatenated oids of complete and of partial blobs.
        is_private: only our cluster may read these entries, so the tracker reveals them only to members.
        part, parts: this part's index from 0, and the number of parts. Only for trackers that accept parts.
        digest: of all parts.
        is_renewal: it has no blobs and no names, and repeats the announcement with that digest.
    """

    host: str
    port: Annotated[int, Meta(ge=0, le=65535)]
    labels: Labels
    whole: Annotated[bytes, Meta(max_length=DIGEST_BYTES * BLOBS_PER_PART_MAX)] = b""
    partial: Annotated[bytes, Meta(max_length=DIGEST_BYTES * BLOBS_PER_PART_MAX)] = b""
    names: Annotated[list[bytes], Meta(max_length=NAMES_PER_PART_MAX)] = []
    is_leaving: bool = False
    is_private: bool = False
    within: str = ""
    part: Annotated[int, Meta(ge=0, lt=PARTS_MAX)] = 0
    parts: Annotated[int, Meta(ge=1, le=PARTS_MAX)] = 1
    digest: Annotated[bytes, Meta(max_length=DIGEST_BYTES)] = b""
    is_renewal: bool = False

    def peer(self, key: NodeKey, instance: bytes, *, source: str, is_member: bool = False) -> TrackedPeer:
        """Returns the announcing peer, with the identity that its connection has proven.

        Raises:
            UsageError: peers may not be sent to the address, or a label is invalid.
        """
        labels = self.labels
        if not all(_LABEL.match(label) for label in (labels.host, labels.rack, labels.zone)):
            raise UsageError("an announcement with a bad label")
        address = HostPort.parse(str(HostPort(self.host or source, self.port)))
        at, waiting = split_relayed(address) or (address, key)
        if waiting != key or not is_dialable(at, source):
            raise UsageError(f"{source} may not announce the address {str(address)!r}")
        within = HostPort.parse(self.within) if self.within else None
        if within is not None and not is_dialable(within, source):
            raise UsageError(f"{source} may not announce the address {self.within!r}")
        return TrackedPeer(key, instance, address.host, address.port, labels, source, within, is_member)

    @property
    def listing(self) -> Listing:
        """The blobs; raises UsageError."""
        if len(self.whole) % DIGEST_BYTES or len(self.partial) % DIGEST_BYTES:
            raise UsageError("an announcement with a truncated oid")
        return Listing(self.whole, self.partial)


def _oids(octets: bytes) -> Iterator[Oid]:
    return (Oid(octets[at : at + DIGEST_BYTES]) for at in range(0, len(octets), DIGEST_BYTES))


def is_dialable(address: HostPort, remote: str) -> bool:
    """Whether peers may be sent there. The port must be unprivileged, and loopback needs a local sender."""
    if address.port < 1024:
        return False
    try:
        ip = ipaddress.ip_address(address.host.partition("%")[0])
    except ValueError:
        return address.host.lower() != "localhost" or is_loopback(remote)
    if ip.is_multicast or ip.is_unspecified or ip.is_link_local:
        return False
    return not ip.is_loopback or is_loopback(remote)


class _Node(Struct):
    peer: TrackedPeer
    expires: float
    parts: dict[int, Listing]
    # For each part that was taken whole: the digest of its announcement, and its name records.
    renewable: dict[int, tuple[bytes, Sequence[bytes]]] = field(default_factory=dict)

    def __len__(self) -> int:
        return sum(map(len, self.parts.values()))


_Id = tuple[NodeKey, bytes]  # key and instance: no other key can announce for this process


class TrackerTable:
    """The peers and blobs that one tracker knows. `now` is in seconds on any monotonic clock."""

    def __init__(self, *, rng: Random) -> None:
        self._rng = rng
        self._nodes: dict[_Id, _Node] = {}
        # The holders of each blob. The value is 2 * the announcement's part, plus 1 if the blob is complete.
        self._holders: dict[Oid, dict[_Id, int]] = {}
        self._of_source: dict[str, dict[_Id, None]] = {}
        self._entry_count = 0
        self.evictions = 0  # how often a node's entries were dropped to make room
        self._sweep_at = 0.0

    def announce(
        self,
        peer: TrackedPeer,
        blobs: Listing,
        *,
        now: float,
        is_leaving: bool = False,
        part: int = 0,
        parts: int = 1,
    ) -> bool:
        """Replaces a node's previous announcement; returns whether there was room for the new one.

        Args:
            part: the index of this part of the node's blobs, out of `parts`.
        """
        self._sweep(now)
        node = (peer.key, peer.instance)
        known = self._nodes.get(node)
        if is_leaving or (known is not None and known.peer.sender != peer.sender):
            self._forget(node)
            known = None
        if is_leaving:
            return True
        network = peer.sender
        if known is None:
            if len(self._of_source.get(network, {})) >= PEERS_PER_SOURCE_MAX:
                return False
            known = self._nodes[node] = _Node(peer, now + EXPIRY_S, {})
            self._of_source.setdefault(network, {})[node] = None
        known.peer, known.expires = peer, now + EXPIRY_S
        known.renewable.pop(part, None)
        for number in [number for number in known.parts if number >= parts]:
            self._forget_part(node, number)
        if known.parts.get(part) == blobs:
            return True
        self._forget_part(node, part)
        if part and self._entry_count + len(blobs) > ENTRIES_MAX:
            return False
        while self._entry_count + len(blobs) > ENTRIES_MAX and self._make_room(besides=node):
            self.evictions += 1
        known.parts[part] = blobs
        self._entry_count += len(blobs)
        for oid, is_whole in blobs.blobs():
            holders = self._holders.setdefault(oid, {})
            if len(holders) >= PEERS_PER_OID_MAX and node not in holders:
                self._make_room_for(oid)
            holders[node] = 2 * part + is_whole
        return True

    def allow_renewal(self, peer: TrackedPeer, part: int, digest: bytes, records: Sequence[bytes]) -> None:
        """Notes that all blobs and names of a part were taken."""
        if (known := self._nodes.get((peer.key, peer.instance))) is not None and part in known.parts:
            known.renewable[part] = digest, records

    def renew(self, peer: TrackedPeer, digest: bytes, *, parts: int, now: float) -> list[bytes] | None:
        """Extends an announcement's expiry, and returns its name records. None if the node must send it again."""
        self._sweep(now)
        known = self._nodes.get((peer.key, peer.instance))
        if known is None or known.peer != peer:
            return None
        if [each for each, _ in known.renewable.values()] != [digest] * parts:
            return None
        known.expires = now + EXPIRY_S
        return [record for _, records in known.renewable.values() for record in records]

    def peers(
        self, oid: Oid, *, now: float, labels: Labels | None = None, limit: int = 50
    ) -> list[tuple[TrackedPeer, bool]]:
        """Returns some peers of a blob, and whether each has all of it.

        Near peers come first, and ties are in random order. The result has both seeders and leechers.
        """
        self._sweep(now)
        known = [(self._nodes[node], how) for node, how in self._holders.get(oid, {}).items()]
        found = [(node.peer, bool(how & 1)) for node, how in known if node.expires > now]
        self._rng.shuffle(found)
        if labels is not None:
            found.sort(key=lambda each: tier_between(labels, each[0].labels))
        seeders = [each for each in found if each[1]]
        leechers = [each for each in found if not each[1]]
        share = max(limit // 2, limit - len(leechers))
        return (seeders[:share] + leechers)[:limit]

    def nodes(self, *, now: float) -> list[TrackedPeer]:
        """Every node that announces itself."""
        return [node.peer for node in self._nodes.values() if node.expires > now]

    def _sweep(self, now: float) -> None:
        if now < self._sweep_at:
            return
        self._sweep_at = now + INTERVAL_S
        for node in [each for each, known in self._nodes.items() if known.expires <= now]:
            self._forget(node)

    def _make_room(self, *, besides: _Id) -> bool:
        """Evicts the last part of a multi-part listing, or else the largest node of the busiest address.

        Returns False if `besides` is the only node.
        """
        extended = {node: max(known.parts) for node, known in self._nodes.items() if len(known.parts) > 1}
        if extended:
            longest = max(extended, key=extended.__getitem__)
            self._forget_part(longest, extended[longest])
            return True
        sizes = {
            source: sum(len(self._nodes[node]) for node in nodes if node != besides)
            for source, nodes in self._of_source.items()
        }
        crowd = [node for node in self._of_source[max(sizes, key=sizes.__getitem__)] if node != besides]
        if not crowd:
            return False
        self._forget(max(crowd, key=lambda node: len(self._nodes[node])))
        return True

    def _make_room_for(self, oid: Oid) -> None:
        """Evicts one holder of a blob, from the address that has the most holders."""
        holders = self._holders[oid]
        networks = {node: self._nodes[node].peer.sender for node in holders}
        counts = Counter(networks.values())
        most = max(counts.values())
        crowd = [node for node in holders if counts[networks[node]] == most]
        # Prefer a leecher. With ten thousand honest nodes, evicting the oldest would remove the only seeder.
        del holders[next((node for node in crowd if not holders[node] & 1), crowd[0])]

    def _forget(self, node: _Id) -> None:
        known = self._nodes.get(node)
        if known is None:
            return
        for part in list(known.parts):
            self._forget_part(node, part)
        del self._nodes[node]
        network = known.peer.sender
        of_source = self._of_source[network]
        del of_source[node]
        if not of_source:
            del self._of_source[network]

    def _forget_part(self, node: _Id, part: int) -> None:
        self._nodes[node].renewable.pop(part, None)
        blobs = self._nodes[node].parts.pop(part, None)
        if blobs is None:
            return
        self._entry_count -= len(blobs)
        for oid, _ in blobs.blobs():
            holders = self._holders.get(oid, {})
            if holders.get(node, -1) // 2 == part:  # the node may have moved the blob to another part
                del holders[node]
                if not holders:
                    del self._holders[oid]


class _AnnouncedName(Struct):
    signed: SignedName
    record: bytes
    sender: str
    expires: float


class NameTable:
    """The signed name records announced to a tracker. `now` is in seconds on any monotonic clock."""

    def __init__(self) -> None:
        self._announced: dict[bytes, _AnnouncedName] = {}  # by the record, oldest first
        self._by_name: dict[str, dict[NodeKey, bytes]] = {}
        self._by_mark: dict[bytes, set[str]] = {}
        self._counts: Counter[str] = Counter()
        self._sweep_at = 0.0

    def __len__(self) -> int:
        return len(self._announced)

    def renew(self, records: Iterable[bytes], *, now: float) -> list[bytes]:
        """Extends the expiry of known records; returns the unknown ones, which need a signature check."""
        if now >= self._sweep_at:
            self._sweep_at = now + INTERVAL_S
            for record in [
                record for record, announced in self._announced.items() if announced.expires <= now
            ]:
                self._drop(record)
        unknown = []
        for record in records:
            if (announced := self._announced.get(record)) is not None:
                announced.expires = now + EXPIRY_S
            else:
                unknown.append(record)
        return unknown

    def shared(self, records: Iterable[bytes]) -> list[bytes] | None:
        """The table's own copies of some records, which take no more memory. None if it lacks one."""
        found = [self._announced.get(record) for record in records]
        return [each.record for each in found if each] if all(found) else None

    def put(self, names: Iterable[SignedName], *, sender: str, now: float) -> int:
        """Stores the names of a `TrackedPeer.sender`. Skips a record that is older than its key's known record.

        Returns the number of names that did not fit.
        """
        left = 0
        for signed in names:
            known = self._by_name.get(signed.record.name, {}).get(signed.key)
            if known is None and self._counts[sender] >= NAMES_PER_SENDER_MAX:
                left += 1
                continue
            if known is not None:
                if not signed.record.replaces(self._announced[known].signed.record):
                    continue
                self._drop(known)
            if len(self._announced) >= NAMES_MAX:
                self._make_room()
            record = signed.encode()
            self._announced[record] = _AnnouncedName(signed, record, sender, now + EXPIRY_S)
            self._by_name.setdefault(signed.record.name, {})[signed.key] = record
            self._by_mark.setdefault(mark_of_name(signed.record.name), set()).add(signed.record.name)
            self._counts[sender] += 1
        return left

    def find(self, name: str, *, keys: Set[NodeKey], is_any: bool, now: float) -> list[SignedName]:
        """Returns a name's records signed by `keys`. With `is_any`, some records of other keys follow."""
        known = self._by_name.get(name, {})
        chosen = [known[key] for key in keys if key in known]
        if is_any:
            chosen += [record for key, record in known.items() if key not in keys]
        announced = [self._announced[record] for record in chosen[:NAMES_PER_ANSWER_MAX]]
        return [each.signed for each in announced if each.expires > now]

    def at(self, mark: bytes, *, now: float) -> list[SignedName]:
        """All records of the names that have a mark."""
        records = (record for name in self._by_mark.get(mark, ()) for record in self._by_name[name].values())
        return [each.signed for each in map(self._announced.__getitem__, records) if each.expires > now]

    def _make_room(self) -> None:
        """Evicts the oldest tenth of the busiest address's names, so that eviction is rare at any size."""
        ((most, count),) = self._counts.most_common(1)
        oldest = [record for record, announced in self._announced.items() if announced.sender == most]
        for record in oldest[: count // 10 + 1]:
            self._drop(record)

    def _drop(self, record: bytes) -> None:
        announced = self._announced.pop(record)
        name = announced.signed.record.name
        del self._by_name[name][announced.signed.key]
        if not self._by_name[name]:
            del self._by_name[name]
            self._by_mark[mark := mark_of_name(name)].remove(name)
            if not self._by_mark[mark]:
                del self._by_mark[mark]
        self._counts[announced.sender] -= 1
        if not self._counts[announced.sender]:
            del self._counts[announced.sender]
