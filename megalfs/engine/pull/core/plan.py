"""The plan of one pull: it takes the current state, and returns the next step.

`next_step` decides between attempts, and `watch` while an attempt runs. Neither keeps state or reads a clock.
`engine/pull/blob/blob.py` builds the views and performs the steps. All waiting times of a pull are here.
"""

import math
from collections.abc import Mapping, Sequence, Set

from msgspec import Struct, field

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.pull.core.ranking import Candidate, PeerAnswer
from megalfs.syntax.hostport import HostPort

# After the first untrusted offer, other peers get this long to answer.
GATHER_S = 0.5
# Neighbours on a LAN answer one after another, within this time.
LAN_S = 3.0
# A peer that hashes its file gets this long, plus the time for the file's size. That saves a copy from the origin.
HASHING_S = 3.0
HASHING_BYTES_PER_S = 100 << 20
# An attempt that has received nothing for this long looks for other sources.
IDLE_S = 1.0
# After this many failed range requests, one resumable stream does better.
ORIGIN_FAILURES_MAX = 8
# With no other manifest to switch to, silent sources get this many times `switch_s` (60 s in all by default).
STALL_SWITCHES_MAX = 2


class PullView(Struct, frozen=True, kw_only=True):
    """The state of a pull at one moment.

    Attributes:
        wait_peers_s: how long to wait for a first source.
        wait_lost_s: how long to wait for a source that sent pieces and then vanished.
        wait_answered_s: ends the wait for a first source early, if all trackers and peers have answered.
        switch_s: how long an attempt may be idle before another manifest is tried.
        age_s: time since the pull started.
        idle_s: time since the last piece arrived, or since the start.
        offered_s: time since `ranked` got its first entry.
        away_s: time since a peer that had made an offer last failed to confirm it.
        ranked: the manifests that peers offer, best first, without refuted and starved ones.
        compared: the manifests that were compared with each other.
        local: a manifest from this root, a caller or an origin.
        growing: the swarm in which one node reads the origin for all.
        awaits_answer: the LAN, a tracker or a peer has yet to give its first answer, and is not overdue.
        is_locating: a bucket or an LFS server has yet to say if it has the blob.
        has_failed: a manifest or a bucket has failed.
        is_read: a client reads the file while it arrives.
        size: of the blob in bytes; 0 if it is unknown.
    """

    wait_peers_s: float
    wait_lost_s: float
    switch_s: float
    wait_answered_s: float = math.inf
    age_s: float = 0.0
    idle_s: float = 0.0
    offered_s: float = 0.0
    away_s: float = math.inf
    answers: Mapping[HostPort, PeerAnswer] = field(default_factory=dict)
    ranked: Sequence[Candidate] = ()
    compared: Set[ManifestId] = frozenset()
    local: Candidate | None = None
    growing: Candidate | None = None
    awaits_answer: bool = False
    has_origins: bool = False
    has_trackers: bool = False
    is_asking_trackers: bool = False
    uses_lan: bool = False
    is_locating: bool = False
    has_failed: bool = False
    is_read: bool = False
    size: int = 0

    @property
    def is_asking(self) -> bool:
        """Whether a peer has yet to give its first answer."""
        return PeerAnswer.ASKING in self.answers.values()

    @property
    def can_stream(self) -> bool:
        """Whether an origin or a peer may send the blob over HTTP."""
        return self.has_origins or PeerAnswer.OFFERS in self.answers.values()


class AttemptView(Struct, frozen=True, kw_only=True):
    """The state of a running attempt.

    Attributes:
        sessions, origins: how many peers and origins are in the swarm now.
        had_origins: origins joined the swarm, though it may have dropped them since.
        lacks_ranges: an origin has the blob, but sends it only as a stream.
        usable: the dialled peers that are not banned and have not failed too often.
        senders: the addresses of the peers that have sent pieces.
        is_reading_disk: chunks are being copied from local files.
        is_complete: all pieces have arrived, and only the proof is missing.
    """

    candidate: Candidate
    is_growing: bool = False
    sessions: int = 0
    origins: int = 0
    had_origins: bool = False
    lacks_ranges: bool = False
    origin_failures: int = 0
    is_origin_failing: bool = False
    usable: Set[HostPort] = frozenset()
    senders: Set[str] = frozenset()
    is_dialling: bool = False
    is_reading_disk: bool = False
    is_complete: bool = False


class Try(Struct, frozen=True):
    """Join the swarm of this manifest."""

    candidate: Candidate


class Compare(Struct, frozen=True):
    """Find the false ones among these manifests."""

    candidates: Sequence[Candidate]


class StreamBlob(Struct, frozen=True):
    """Fetch the blob over HTTP, without a swarm."""


class Wait(Struct, frozen=True):
    """Wait for more answers."""


class GiveUp(Struct, frozen=True):
    """End the pull, or the running attempt, for lack of sources."""


class Stay(Struct, frozen=True):
    """Continue the attempt.

    Attributes:
        asks_exchanged: ask the peers from peer exchange for their offers; they may have other manifests.
        asks_again: ask the peers that made an offer whether it still holds.
    """

    asks_exchanged: bool = False
    asks_again: bool = False


def small_step(view: PullView) -> StreamBlob | Wait | None:
    """The shortcut for a blob too small to need a manifest. None leaves the blob to `next_step`."""
    if view.ranked and view.ranked[0].is_far and view.ranked[0].seeders and not view.has_origins:
        return None  # a stream needs another connection, which takes two round trips more than the swarm
    if view.can_stream:
        return StreamBlob()
    if view.is_locating or (view.is_asking and view.age_s < view.wait_peers_s):
        return Wait()
    return None


def next_step(view: PullView) -> Try | Compare | StreamBlob | Wait | GiveUp:
    """The step between attempts. It prefers a peer's manifest, then a local one, a growing blob, and a stream."""
    if view.ranked:
        return _choose(view)
    hashing_s = HASHING_S + view.size / HASHING_BYTES_PER_S
    is_hashing = PeerAnswer.NOT_YET in view.answers.values() and view.age_s < hashing_s
    # The origin would send bytes before a peer has had the time to offer them.
    if view.has_origins and (is_hashing or (view.awaits_answer and view.age_s < GATHER_S)):
        return Wait()
    if view.local is not None:
        return _try_untrusted(view, view.local)
    needs_origin = view.has_origins and not view.awaits_answer
    may_get_offer = view.idle_s < view.wait_peers_s and _may_find_peer(view, usable=frozenset())
    if view.is_locating or (may_get_offer and not needs_origin):
        return Wait()
    if view.has_origins and view.growing is not None:
        return Try(view.growing)
    return StreamBlob() if view.can_stream else GiveUp()


def _choose(view: PullView) -> Try | Compare | Wait:
    best = view.ranked[0]
    if best.trusted_by is not None or (view.is_read and best.is_vouched):
        return Try(best)
    if view.is_asking and view.awaits_answer and view.offered_s < GATHER_S:
        return Wait()
    comparable = [each for each in view.ranked if each.has_states]
    if len(comparable) > 1 and any(each.manifest_id not in view.compared for each in comparable):
        return Compare(comparable)
    return _try_untrusted(view, best)


def _try_untrusted(view: PullView, candidate: Candidate) -> Try:
    """A reading client gets the growing blob: under an untrusted manifest it would see nothing before the end."""
    return Try(view.growing if view.is_read and view.growing is not None else candidate)


def recruits(view: PullView, candidate: Candidate, *, is_growing: bool) -> Sequence[HostPort]:
    """The peers to dial. A growing blob takes all known peers, since none can offer what is still at the origin."""
    if is_growing:
        return list(view.answers)
    return next((each for each in view.ranked if each.manifest_id == candidate.manifest_id), candidate).peers


def watch(view: PullView, attempt: AttemptView) -> Stay | GiveUp:
    """The step during an attempt. The attempt ends in four cases:

    1. The blob is growing, and no node reads the origin any more. For a reading client, an outage does not count.
    2. Another manifest is on offer, and this one has no source or has been idle for `switch_s`.
    3. No source is left, and the wait for one is over.
    4. Sources are connected or being dialled, but stay silent. A peer that is away still gets its whole wait.
    """
    is_idle = view.idle_s > IDLE_S
    if attempt.is_reading_disk or attempt.is_complete:
        return Stay(asks_exchanged=is_idle)
    has_sources = bool(attempt.sessions or attempt.origins)
    is_deserted = is_idle and not has_sources and not attempt.is_dialling
    has_other = any(each.manifest_id != attempt.candidate.manifest_id for each in view.ranked)
    patience_s = _patience_s(view, attempt)
    # A stream would reach neither a reading client nor other nodes before its end.
    awaits_origin = view.is_read and attempt.origins > 0 and not has_other
    if (
        (attempt.is_growing and view.has_origins and not awaits_origin and _is_origin_lost(view, attempt))
        or (has_other and (is_deserted or view.idle_s > view.switch_s))
        or (is_deserted and view.idle_s > patience_s and not view.is_asking)
        or view.idle_s > max(STALL_SWITCHES_MAX * view.switch_s, patience_s)
    ):
        return GiveUp()
    return Stay(asks_exchanged=is_idle, asks_again=is_deserted or view.idle_s > view.switch_s)


def _is_origin_lost(view: PullView, attempt: AttemptView) -> bool:
    if attempt.sessions:
        return attempt.is_origin_failing and view.idle_s > view.wait_peers_s
    if not attempt.origins:
        return attempt.had_origins
    is_down = attempt.is_origin_failing and view.idle_s > IDLE_S
    return is_down or attempt.origin_failures > ORIGIN_FAILURES_MAX


def _patience_s(view: PullView, attempt: AttemptView) -> float:
    """The wait for a source. It is longest for a peer that has sent pieces and may return."""
    if attempt.sessions or attempt.origins:
        # The connected peers may be leechers that wait for the same seeder, or that seeder has just returned.
        is_awaited = view.away_s < view.idle_s and not view.has_origins
        return view.wait_lost_s if is_awaited else 0.0
    if attempt.lacks_ranges:
        return IDLE_S
    if attempt.senders - set(map(str, _hopeless(view, attempt.usable))):
        return max(IDLE_S, view.wait_lost_s)
    return max(IDLE_S, view.wait_peers_s) if _may_find_peer(view, attempt.usable) else IDLE_S


def _may_find_peer(view: PullView, usable: Set[HostPort]) -> bool:
    """Whether a source may still appear: a new peer, or a known one that has not answered yet."""
    knows_nothing = not view.answers and not view.has_failed
    is_early = view.age_s < view.wait_answered_s or view.is_asking_trackers
    if (is_early and (knows_nothing or view.has_trackers)) or (view.uses_lan and view.age_s < LAN_S):
        return True
    return len(_hopeless(view, usable)) < len(view.answers)


def _hopeless(view: PullView, usable: Set[HostPort]) -> list[HostPort]:
    """The peers that lack the blob, or that offer it and do not send it."""
    return [
        peer
        for peer, answer in view.answers.items()
        if answer is PeerAnswer.NOT_FOUND or (answer is PeerAnswer.OFFERS and peer not in usable)
    ]
