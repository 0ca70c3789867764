"""The gossip protocol: it delivers each announcement to all nodes over any links, and rejects replays.

    flooding      a node relays an announcement to every neighbour but the sender, with the TTL reduced by one
    anti-entropy  neighbours compare one digest per interval. If it differs, they compare one digest per key
                  and request the missing announcements

Flooding is fast. Anti-entropy is reliable: it also reaches nodes that were offline or are beyond the TTL. `Gossip`
takes events with the wall-clock time (seconds since 1970) and returns effects.

An announcement other than a state must be newer than the last one with its key, kind and subject. It must also be at
most an hour old. A replay always fails one of the two checks. States are ordered by sequence number and kept. Two
conflicting states are both relayed, so that every node gets the proof of equivocation.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable

from msgspec import Struct, field

from megalfs.errors import PolicyError, RemoteProtocolError, UsageError
from megalfs.forge.repos.core.announcements import Announcement, Kind, parse_announcement
from megalfs.forge.repos.core.gossip_frames import (
    KEYS_MAX,
    Announce,
    DigestFrame,
    Have,
    Want,
    decode,
    encode,
)
from megalfs.forge.repos.core.repo_state import SignedState, Verdict, judge
from megalfs.syntax.node_key import NodeKey


class TokenBucket(Struct):
    """A rate limit of `rate` tokens per second, with bursts of up to `burst`."""

    rate: float
    burst: float
    tokens: float
    at: float

    @classmethod
    def full(cls, rate: float, burst: float, now: float) -> TokenBucket:
        """A bucket with all its tokens."""
        return cls(rate, burst, burst, now)

    def take(self, now: float, count: float) -> bool:
        """Takes `count` tokens, or returns False if there are too few. A clock set back adds no tokens."""
        self.tokens = min(self.burst, self.tokens + max(0.0, now - self.at) * self.rate)
        self.at = now
        if self.tokens < count:
            return False
        self.tokens -= count
        return True


FUTURE_S_MAX = 600.0  # tolerance for clocks that are wrong
AGE_S_MAX = 3600.0  # announcements other than states expire; nodes renew them at a third of this age
ASK_AGAIN_S = 60.0  # before repeating a request that a neighbour did not answer
INTERVAL_S_MAX = 600.0  # caps the digest interval that a neighbour may state
ORIGINS_MAX = 10_000
SUBJECTS_MAX = 5_000  # per key and kind
KNOWN_BYTES_MAX = 32 << 20  # payloads of all other nodes; they take four times as much memory
ASKED_MAX = 20_000  # keys requested from one neighbour within `ASK_AGAIN_S`
SEEN_MAX = 200_000
PEER_MESSAGES_S, PEER_MESSAGES_BURST = 500.0, 20_000.0
PEER_BYTES_S, PEER_BYTES_BURST = float(1 << 20), float(32 << 20)
ORIGIN_MESSAGES_S, ORIGIN_MESSAGES_BURST = 50.0, 10_000.0
FAULTS_MAX = 16  # a neighbour is dropped after this many bad frames without a valid announcement


class GossipParams(Struct, frozen=True, kw_only=True):
    """What the config can set."""

    ttl: int = 16
    seen_s: float = 300.0
    interval_s: float = 10.0


class SendFrame(Struct, frozen=True):
    """A frame for a neighbour."""

    peer: NodeKey
    frame: bytes


class Learned(Struct, frozen=True):
    """A new announcement, and the neighbour that sent it."""

    announcement: Announcement
    peer: NodeKey


class Drop(Struct, frozen=True):
    """A neighbour that breaks the protocol."""

    peer: NodeKey
    reason: str


Effect = SendFrame | Learned | Drop
Parse = Callable[[bytes, bytes], Announcement]
_REFUSALS = {Verdict.SAME: "duplicate", Verdict.OLDER: "rollback"}


class _GossipPeer(Struct):
    messages: TokenBucket
    octets: TokenBucket
    gifts: TokenBucket  # limits our answers to the bytes that the neighbour would accept
    interval_s: float = 10.0
    faults: int = 0
    asked: dict[tuple[NodeKey, bytes], float] = field(default_factory=dict)


class _Origin(Struct):
    """The announcements of one key. Conflicting states are kept side by side."""

    bucket: TokenBucket
    sender: NodeKey  # the neighbour that first sent us this key
    known: dict[tuple[Kind, str], list[Announcement]] = field(default_factory=dict)
    counts: Counter[Kind] = field(default_factory=Counter)
    size: int = 0  # payload bytes
    digest: bytes | None = None


class Gossip:
    """The gossip of one node."""

    def __init__(self, own: NodeKey, params: GossipParams, parse: Parse = parse_announcement) -> None:
        self.counters: Counter[str] = Counter()
        self._own = own
        self._params = params
        self._parse = parse
        self._peers: dict[NodeKey, _GossipPeer] = {}
        self._origins: dict[NodeKey, _Origin] = {}
        self._size = 0  # payload bytes of other nodes' announcements
        self._seen: dict[bytes, float] = {}
        self._digest: bytes | None = None

    # --- questions -----------------------------------------------------------------------------------------

    @property
    def peers(self) -> tuple[NodeKey, ...]:
        """The neighbours."""
        return tuple(self._peers)

    def interval_of(self, peer: NodeKey) -> float:
        """The seconds between a neighbour's digests."""
        return self._peers[peer].interval_s

    def known(self, kind: Kind) -> list[Announcement]:
        """The newest announcements of one kind, of all keys and subjects."""
        return [
            each
            for origin in self._origins.values()
            for (of, _), announcements in origin.known.items()
            if of == kind
            for each in announcements
        ]

    def about(self, kind: Kind, subject: str) -> list[Announcement]:
        """Like `known`, for one subject."""
        return [each for origin in self._origins.values() for each in origin.known.get((kind, subject), ())]

    def inventory(self, key: NodeKey) -> bytes:
        """The digest of a key's announcements, except the one of kind `node`."""
        origin = self._origins.get(key)
        return _digest_of(origin) if origin is not None else bytes(32)

    @property
    def digest(self) -> bytes:
        """The digest over the inventories of all keys."""
        if self._digest is None:
            parts = sorted((key.raw, self.inventory(key)) for key in self._origins)
            self._digest = hashlib.sha256(b"".join(key + part for key, part in parts if any(part))).digest()
        return self._digest

    # --- what happened ---------------------------------------------------------------------------------------

    def connected(self, now: float, peer: NodeKey) -> list[Effect]:
        """Adds a neighbour, and sends it our digest and all `node` announcements."""
        self._peers[peer] = _GossipPeer(
            TokenBucket.full(PEER_MESSAGES_S, PEER_MESSAGES_BURST, now),
            TokenBucket.full(PEER_BYTES_S, PEER_BYTES_BURST, now),
            TokenBucket.full(PEER_BYTES_S, PEER_BYTES_BURST, now),
        )
        effects: list[Effect] = [SendFrame(peer, self._digest_frame())]
        effects += [SendFrame(peer, _frame(each, ttl=0)) for each in self.known("node")]
        return effects

    def disconnected(self, peer: NodeKey) -> None:
        """A neighbour left."""
        self._peers.pop(peer, None)

    def publish(self, now: float, announcement: Announcement) -> list[Effect]:
        """Stores our own announcement or a state from disk. Sends it to all neighbours if it is new."""
        if refusal := self._keep(now, announcement, self._own):
            self.counters[refusal] += 1
            return []
        self._seen[announcement.id] = now
        frame = _frame(announcement, ttl=self._params.ttl)
        return [SendFrame(peer, frame) for peer in self._peers]

    def clock_set_back(self) -> None:
        """Forgets our own dated announcements. Their successors would count as replays."""
        self._forget(lambda each: each.key == self._own)

    def tick(self, now: float) -> list[Effect]:
        """Runs once per interval: expires old announcements and sends our digest to the neighbours."""
        self._seen = {each: at for each, at in self._seen.items() if 0 <= now - at < self._params.seen_s}
        self._forget(lambda each: not -FUTURE_S_MAX <= now - each.time / 1000 <= AGE_S_MAX)
        frame = self._digest_frame()
        self.counters["sent"] += len(self._peers)
        return [SendFrame(peer, frame) for peer in self._peers]

    def receive(self, now: float, peer: NodeKey, frame: bytes) -> list[Effect]:  # noqa: PLR0911 - a table
        """Handles a frame. Excess, malformed, forged, old and duplicate frames are counted and dropped."""
        state = self._peers.get(peer)
        if state is None:
            return []
        self.counters["received"] += 1
        if not state.messages.take(now, 1) or not state.octets.take(now, len(frame)):
            self.counters["too_many"] += 1
            return []
        try:
            message = decode(frame)
            match message:
                case Announce():
                    return self._announced(now, peer, message)
                case DigestFrame(digest, interval_ms):
                    state.interval_s = min(interval_ms / 1000, INTERVAL_S_MAX)
                    return self._compare(now, peer, state, digest)
                case Have(digests):
                    return self._ask(now, peer, state, digests)
                case Want(keys):
                    return self._send_wanted(now, peer, state, keys)
                case None:
                    return []
        except RemoteProtocolError as error:
            self.counters["oversized" if len(frame) > (48 << 10) else "malformed"] += 1
            return self._blame(peer, state, str(error))
        except PolicyError as error:
            self.counters["forged"] += 1
            return self._blame(peer, state, str(error))
        except UsageError as error:
            self.counters["malformed"] += 1
            return self._blame(peer, state, str(error))

    def _blame(self, peer: NodeKey, state: _GossipPeer, reason: str) -> list[Effect]:
        state.faults += 1
        return [Drop(peer, reason)] if state.faults >= FAULTS_MAX else []

    # --- announcements -----------------------------------------------------------------------------------------

    def _announced(self, now: float, peer: NodeKey, message: Announce) -> list[Effect]:
        name = hashlib.sha256(message.payload).digest()
        if name in self._seen:  # duplicates are common, so they skip the signature check
            self.counters["duplicate"] += 1
            return []
        announcement = self._parse(message.payload, message.signature)
        self._peers[peer].faults = 0
        if len(self._seen) < SEEN_MAX:
            self._seen[name] = now
        if announcement.key == self._own and announcement.kind != "state":
            self.counters["looped"] += 1
            return []
        refusal = self._keep(now, announcement, peer)
        self.counters[refusal or "learned"] += 1
        if refusal:
            return []
        effects: list[Effect] = [Learned(announcement, peer)]
        if message.ttl:
            others = [each for each in self._peers if each != peer]
            self.counters["sent"] += len(others)
            frame = _frame(announcement, ttl=message.ttl - 1)
            effects += [SendFrame(each, frame) for each in others]
        return effects

    def _keep(self, now: float, new: Announcement, sender: NodeKey) -> str | None:
        """Stores an announcement in place of its predecessor. If it is refused, returns the counter's name."""
        age = now - new.time / 1000
        if new.kind != "state" and not -FUTURE_S_MAX <= age <= AGE_S_MAX:
            return "expired" if age > 0 else "future"
        origin = self._origin_of(new.key, sender, len(new.payload), now)
        place = (new.kind, new.subject)
        before = origin.known.get(place, [])
        beside: list[Announcement] = []
        if not before and origin.counts[new.kind] >= SUBJECTS_MAX:
            return "too_many"
        if isinstance(new.body, SignedState):
            verdict = judge([each.body for each in before if isinstance(each.body, SignedState)], new.body)
            if verdict in _REFUSALS:
                return _REFUSALS[verdict]
            if verdict is Verdict.FORK:
                self.counters["equivocation"] += 1
                beside = before
        elif before and new.time <= before[0].time <= (now + FUTURE_S_MAX) * 1000:  # our clock may go back
            return "replayed"
        if not origin.bucket.take(now, 1):
            return "too_many"
        if place not in origin.known:
            origin.counts[new.kind] += 1
        origin.known[place] = [*beside, new]
        self._grow(origin, _size_of(origin.known[place]) - _size_of(before))
        if new.kind != "node":
            origin.digest = self._digest = None
        return None

    def _origin_of(self, key: NodeKey, sender: NodeKey, more_bytes: int, now: float) -> _Origin:
        """Makes room for `more_bytes`, then finds or creates the entry of a key."""
        if self._size + more_bytes > KNOWN_BYTES_MAX:
            self._make_room(lambda origin: origin.size)
        if key not in self._origins:
            if len(self._origins) >= ORIGINS_MAX:
                self._make_room(lambda _: 1)
            self._origins[key] = _Origin(
                TokenBucket.full(ORIGIN_MESSAGES_S, ORIGIN_MESSAGES_BURST, now), sender
            )
        return self._origins[key]

    def _make_room(self, weigh: Callable[[_Origin], int]) -> None:
        """Finds the neighbour whose keys weigh most, and evicts a tenth of that weight.

        The heaviest keys go first, then the oldest. Eviction is per neighbour because an attacker gets keys for free,
        but not connections.
        """
        others = {key: origin for key, origin in self._origins.items() if key != self._own}
        weights: Counter[NodeKey] = Counter()
        for origin in others.values():
            weights[origin.sender] += weigh(origin)
        for most, weight in weights.most_common(1):
            crowd = [key for key, origin in others.items() if origin.sender == most]
            surplus = weight // 10 + 1
            for key in sorted(crowd, key=lambda key: -weigh(others[key])):
                if surplus <= 0:
                    break
                surplus -= weigh(others[key])
                self._drop(key)

    def _drop(self, key: NodeKey) -> None:
        self._size -= self._origins.pop(key).size
        self._digest = None

    def _grow(self, origin: _Origin, size: int) -> None:
        if origin is not self._origins.get(self._own):
            origin.size += size
            self._size += size

    def _forget(self, is_over: Callable[[Announcement], bool]) -> None:
        for key, origin in list(self._origins.items()):
            for place, announcements in list(origin.known.items()):
                if place[0] != "state" and is_over(announcements[0]):
                    del origin.known[place]
                    self._grow(origin, -_size_of(announcements))
                    origin.counts[place[0]] -= 1
                    origin.digest = self._digest = None
            if not origin.known and key != self._own:
                self._drop(key)

    def _digest_frame(self) -> bytes:
        return encode(DigestFrame(self.digest, int(self._params.interval_s * 1000)))

    # --- comparing with a neighbour ----------------------------------------------------------------------------

    def _compare(self, now: float, peer: NodeKey, state: _GossipPeer, digest: bytes) -> list[Effect]:
        if digest == self.digest:
            return []
        digests = [(key, self.inventory(key)) for key in self._origins]
        found = [each for each in digests if any(each[1])]
        if not found:  # we have nothing to offer, and sending no `Have` tells the neighbour so
            return []
        return self._given(now, peer, state, (encode(Have(part)) for part in _pages(found)))

    def _ask(
        self, now: float, peer: NodeKey, state: _GossipPeer, digests: Iterable[tuple[NodeKey, bytes]]
    ) -> list[Effect]:
        state.asked = {each: at for each, at in state.asked.items() if 0 <= now - at < ASK_AGAIN_S}
        missing = [
            (key, digest)
            for key, digest in digests
            if digest != self.inventory(key) and (key, digest) not in state.asked
        ][: ASKED_MAX - len(state.asked)]
        state.asked |= dict.fromkeys(missing, now)
        return [SendFrame(peer, encode(Want(tuple(key for key, _ in part)))) for part in _pages(missing)]

    def _send_wanted(
        self, now: float, peer: NodeKey, state: _GossipPeer, keys: Iterable[NodeKey]
    ) -> list[Effect]:
        """Sends the announcements of these keys with TTL 0. Other nodes request them on their own."""
        given = [
            each
            for key in dict.fromkeys(keys)
            if key in self._origins
            for (kind, _), announcements in self._origins[key].known.items()
            if kind != "node"
            for each in announcements
        ]
        return self._given(now, peer, state, (_frame(each, ttl=0) for each in given))

    def _given(self, now: float, peer: NodeKey, state: _GossipPeer, frames: Iterable[bytes]) -> list[Effect]:
        """Sends requested frames up to the neighbour's rate limit. The neighbour asks again for the rest."""
        effects: list[Effect] = []
        for frame in frames:
            if not state.gifts.take(now, len(frame)):
                self.counters["too_many"] += 1
                break
            effects.append(SendFrame(peer, frame))
        self.counters["sent"] += len(effects)
        return effects


def _size_of(announcements: Iterable[Announcement]) -> int:
    return sum(len(each.payload) for each in announcements)


def _frame(announcement: Announcement, *, ttl: int) -> bytes:
    return encode(Announce(ttl, announcement.signature, announcement.payload))


def _digest_of(origin: _Origin) -> bytes:
    if origin.digest is None:
        ids = sorted(each.id for (kind, _), known in origin.known.items() if kind != "node" for each in known)
        origin.digest = hashlib.sha256(b"".join(ids)).digest() if ids else bytes(32)
    return origin.digest


def _pages(pairs: list[tuple[NodeKey, bytes]]) -> list[tuple[tuple[NodeKey, bytes], ...]]:
    return [tuple(pairs[start : start + KEYS_MAX]) for start in range(0, len(pairs), KEYS_MAX)]
