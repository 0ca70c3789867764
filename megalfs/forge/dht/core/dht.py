"""The decisions of a client of the BitTorrent DHT (BEP 5, 42, 44). `forge/dht/client.py` sends the packets.

A **target** is a position of 20 bytes in the DHT. The 8 nodes with the nearest ids store what belongs there: the
addresses that were announced, and one item.
"""

import hashlib
import ipaddress
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import zip_longest
from random import Random

from msgspec import Struct

from megalfs.engine.protocol.endpoints import endpoint_fault, is_loopback, is_public
from megalfs.engine.protocol.signing import SigningKey, is_signed_by
from megalfs.errors import UsageError
from megalfs.forge.dht.core import bencode
from megalfs.forge.dht.core.bencode import Bencoded
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

TARGET_BYTES = 20
NEAREST = 8
QUERIES_AT_ONCE = 8
QUERIES_MAX = 64  # of one search
QUERIES_PER_S = 4  # to one node: libtorrent blocks a client that sends more than 5
ITEM_BYTES_MAX = 1000  # bencoded
VALUE_BYTES_MAX = ITEM_BYTES_MAX - len("996:")
SEQ_MAX = (1 << 63) - 1
PEERS_MAX, PEERS_PER_NETWORK = 64, 2  # addresses dialled after one search
TARGETS_MAX = 2000  # targets that one node announces
ANNOUNCE_S = 1800.0  # libtorrent drops an announcement after 45 minutes
STORE_S = 3600.0  # BEP 44 lets an item expire after two hours
RETRY_S = 5.0

_ADDRESS_BYTES = 6
_CONTACT_BYTES = TARGET_BYTES + _ADDRESS_BYTES
_UNKNOWN = 1 << 8 * TARGET_BYTES  # the distance of a start node, whose id is not known yet
_ID_MASK, _ID_BITS = 0x030F3FFF, 21  # BEP 42: these bits of an address decide the first bits of an id
_CRC32C = 0x82F63B78  # Castagnoli's polynomial, reflected

Reply = Mapping[bytes, Bencoded]


def target_of(content: bytes) -> bytes:
    """The SHA-1 by which the DHT places keys and values."""
    return hashlib.sha1(content, usedforsecurity=False).digest()


def commit_target(commit: str) -> bytes:
    """The first 20 bytes of a git object's id."""
    return bytes.fromhex(commit)[:TARGET_BYTES]


class DhtItem(Struct, frozen=True):
    """A value in the DHT. A mutable item has a key, a sequence number and a signature; an immutable one has none."""

    value: bytes
    key: bytes = b""
    seq: int = 0
    signature: bytes = b""

    def __post_init__(self) -> None:
        if (size := len(bencode.encode(self.value))) > ITEM_BYTES_MAX:
            raise UsageError(f"a DHT item of {size} bytes; the limit is {ITEM_BYTES_MAX}")

    @classmethod
    def signed(cls, private: SigningKey, seq: int, value: bytes) -> DhtItem:
        """A mutable item."""
        return cls(value, private.public.raw, seq, private.sign_bare(_signed_text(seq, value)))

    @classmethod
    def from_reply(cls, reply: Reply, target: bytes) -> DhtItem | None:
        """The item in a reply, if it belongs at `target` and its signature is valid."""
        value = reply.get(b"v")
        if not isinstance(value, bytes) or len(value) > VALUE_BYTES_MAX:
            return None
        match reply:
            case {b"k": bytes(key), b"seq": int(seq), b"sig": bytes(signature)}:
                is_placed = len(key) == KEY_BYTES and target_of(key) == target and 0 <= seq <= SEQ_MAX
                if is_placed and is_signed_by(NodeKey(key), _signed_text(seq, value), signature):
                    return cls(value, key, seq, signature)
                return None
            case _:
                return item if (item := cls(value)).target == target else None

    @property
    def target(self) -> bytes:
        """Where the item is stored."""
        return target_of(self.key or bencode.encode(self.value))

    @property
    def fields(self) -> dict[bytes, Bencoded]:
        """The item's fields in a packet."""
        if not self.key:
            return {b"v": self.value}
        return {b"v": self.value, b"k": self.key, b"seq": self.seq, b"sig": self.signature}


def _signed_text(seq: int, value: bytes) -> bytes:
    return b"3:seqi%de1:v%b" % (seq, bencode.encode(value))


def newest_item(items: Iterable[DhtItem | None]) -> DhtItem | None:
    """The item with the highest sequence number; of equal ones, the first."""
    return max(filter(None, items), key=lambda item: item.seq, default=None)


def next_item(private: SigningKey, value: bytes, known: Iterable[DhtItem | None]) -> DhtItem:
    """Our item with this value. Its number grows if the value changed: nodes ignore a new value with an old number."""
    items = list(filter(None, known))
    top = max((item.seq for item in items), default=0)
    is_same = {item.value for item in items if item.seq == top} == {value}
    return DhtItem.signed(private, top if is_same else top + 1, value)


# --- addresses -------------------------------------------------------------------------------------------------


def _address(packed: bytes) -> HostPort:
    return HostPort(str(ipaddress.IPv4Address(packed[:4])), int.from_bytes(packed[4:], "big"))


def _may_name(source: HostPort, named: HostPort) -> bool:
    """Whether a DHT node may send us to an address. Only a DHT on this machine may name this machine."""
    if is_loopback(source.host) and is_loopback(named.host):
        return named.port >= 1024
    return endpoint_fault(named.host, named.port) is None


def _network(address: HostPort) -> str:
    """The /24 of a global address. Private addresses count one by one, since a private DHT may fit into one /24."""
    return address.host.rpartition(".")[0] if is_public(address.host) else str(address)


@lru_cache(maxsize=4096)
def is_bound(node_id: bytes, host: str) -> bool:
    """Whether an id follows from a node's IPv4 address, as BEP 42 demands of public addresses."""
    if not is_public(host):
        return True
    crc = 0xFFFFFFFF
    for octet in (int(ipaddress.IPv4Address(host)) & _ID_MASK | (node_id[-1] & 7) << 29).to_bytes(4, "big"):
        crc ^= octet
        for _ in range(8):
            crc = crc >> 1 ^ (_CRC32C if crc & 1 else 0)
    return (crc ^ 0xFFFFFFFF ^ int.from_bytes(node_id[:4], "big")) >> 32 - _ID_BITS == 0


def peers_to_dial(replies: Mapping[HostPort, Reply], rng: Random) -> list[HostPort]:
    """The announced addresses in random order. Neither one DHT node nor one network can crowd out the others."""
    lists = []
    for source, reply in replies.items():
        values = reply.get(b"values")
        packed = values if isinstance(values, list) else []
        named = [_address(each) for each in packed if isinstance(each, bytes) and len(each) == _ADDRESS_BYTES]
        rng.shuffle(named)
        lists.append([each for each in named if _may_name(source, each)])
    rng.shuffle(lists)
    counts, chosen = Counter[str](), []
    for address in dict.fromkeys(each for row in zip_longest(*lists) for each in row if each is not None):
        network = address.host.rpartition(".")[0]
        counts[network] += 1
        if counts[network] <= PEERS_PER_NETWORK or not is_public(address.host):
            chosen.append((counts[network] > PEERS_PER_NETWORK, address))
    return [address for _, address in sorted(chosen, key=lambda each: each[0])][:PEERS_MAX]


# --- one search ------------------------------------------------------------------------------------------------


class Search:
    """Walks towards a target until its 8 nearest nodes have replied. Takes replies, and returns nodes to query."""

    def __init__(self, target: bytes, start: Sequence[HostPort], known: Mapping[HostPort, bytes]) -> None:
        """
        Args:
            start: nodes to query first, whatever their ids are.
            known: nodes that replied to earlier searches, with their ids.
        """
        self.target = target
        self.replies: dict[HostPort, Reply] = {}
        self._start = list(start[: QUERIES_AT_ONCE // 2])
        self._distances = dict.fromkeys(start, _UNKNOWN)
        self._distances |= {address: self._distance(node_id) for address, node_id in known.items()}
        self._queried: set[HostPort] = set()
        self._open: set[HostPort] = set()

    def to_query(self) -> list[HostPort]:
        """The nodes to query now."""
        room = min(QUERIES_AT_ONCE - len(self._open), QUERIES_MAX - len(self._queried))
        wanted = dict.fromkeys([*self._start, *self._wanted()])
        chosen = [address for address in wanted if address not in self._queried][:room]
        self._queried.update(chosen)
        self._open.update(chosen)
        return chosen

    def replied(self, source: HostPort, reply: Reply | None) -> None:
        """Takes a reply; None if the node was silent or refused."""
        self._open.discard(source)
        if reply is None or (node_id := id_in(reply)) is None:
            del self._distances[source]
            return
        self.replies[source], self._distances[source] = reply, self._distance(node_id)
        nodes = reply.get(b"nodes")
        packed = nodes[: 2 * NEAREST * _CONTACT_BYTES] if isinstance(nodes, bytes) else b""
        for at in range(0, len(packed) - _CONTACT_BYTES + 1, _CONTACT_BYTES):
            address = _address(packed[at + TARGET_BYTES : at + _CONTACT_BYTES])
            if address not in self._queried and _may_name(source, address):
                self._distances.setdefault(address, self._distance(packed[at : at + TARGET_BYTES]))

    @property
    def is_done(self) -> bool:
        """Whether the nearest nodes have all replied, or no query is left."""
        is_spent = len(self._queried) >= QUERIES_MAX and not self._open
        return is_spent or all(address in self.replies for address in self._wanted())

    @property
    def tokens(self) -> dict[HostPort, Bencoded]:
        """The nearest nodes that accept writes, each with its write token. Nodes with unbound ids only fill gaps."""
        writable = [address for address, reply in self.replies.items() if b"token" in reply]
        return {
            address: self.replies[address][b"token"]
            for address in self._nearest(writable, prefers_bound=True)
        }

    @property
    def items(self) -> list[DhtItem]:
        """The valid items in the replies."""
        return [item for reply in self.replies.values() if (item := DhtItem.from_reply(reply, self.target))]

    def _distance(self, node_id: bytes) -> int:
        return int.from_bytes(node_id, "big") ^ int.from_bytes(self.target, "big")

    def _wanted(self) -> list[HostPort]:
        """The nodes to write to, and the nearest of all: clients without BEP 42 write there."""
        return [*self._nearest(self._distances, prefers_bound=True), *self._nearest(self._distances)]

    def _is_unbound(self, address: HostPort) -> bool:
        if (distance := self._distances[address]) == _UNKNOWN:
            return True
        node_id = distance ^ int.from_bytes(self.target, "big")
        return not is_bound(node_id.to_bytes(TARGET_BYTES, "big"), address.host)

    def _nearest(self, addresses: Iterable[HostPort], *, prefers_bound: bool = False) -> list[HostPort]:
        """Returns the nearest nodes, at most one per network, since an attacker can choose any id."""
        found: dict[str, HostPort] = {}
        ranked = sorted(addresses, key=self._distances.__getitem__)
        for address in sorted(ranked, key=self._is_unbound) if prefers_bound else ranked:
            found.setdefault(_network(address), address)
            if len(found) == NEAREST:
                break
        return list(found.values())


def id_in(reply: Reply) -> bytes | None:
    """The id of the node that replied."""
    node_id = reply.get(b"id")
    return node_id if isinstance(node_id, bytes) and len(node_id) == TARGET_BYTES else None


# --- time ------------------------------------------------------------------------------------------------------


class QueryPace:
    """Keeps the queries to each node below `QUERIES_PER_S`."""

    def __init__(self) -> None:
        self._sent: dict[HostPort, deque[float]] = {}

    def delay_s(self, now: float, address: HostPort) -> float:
        """Reserves the next query to a node; returns how long it has to wait."""
        self._sent = {each: times for each, times in self._sent.items() if times[-1] > now - 1}
        times = self._sent.setdefault(address, deque(maxlen=QUERIES_PER_S))
        times.append(max(now, times[0] + 1) if len(times) == QUERIES_PER_S else now)
        return times[-1] - now


class Renewals:
    """When each entry of ours is written again. An entry that is no longer wanted is left to expire."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._due: dict[bytes, tuple[float, float]] = {}  # the time, and the pause after the next failure

    def want(self, entries: Iterable[bytes]) -> None:
        """Sets the entries, the most important first. New ones are due at once."""
        self._due = {entry: self._due.get(entry, (0.0, RETRY_S)) for entry in entries}

    def due(self, now: float) -> list[bytes]:
        """The entries to write now: new ones first, then the most overdue."""
        return sorted((entry for entry, (at, _) in self._due.items() if at <= now), key=self._due.__getitem__)

    def done(self, now: float, entry: bytes, *, is_ok: bool) -> None:
        """Records an attempt. The pause doubles with each failure."""
        pause_s = self._due[entry][1]
        failed = (now + pause_s, min(2 * pause_s, self._interval_s))
        self._due[entry] = (now + self._interval_s, RETRY_S) if is_ok else failed

    @property
    def is_failing(self) -> bool:
        """Whether the last attempt for any entry has failed."""
        return any(pause_s > RETRY_S for _, pause_s in self._due.values())

    def pause_s(self, now: float) -> float:
        """The time until the next entry is due."""
        return max(0.0, min((at - now for at, _ in self._due.values()), default=self._interval_s))
