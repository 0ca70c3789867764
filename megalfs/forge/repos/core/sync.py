"""The decisions of repository sync. forge/repos/sync.py does the requests, downloads and writes.

    a state arrives        -> `react`: keep it, refuse it, store it as proof, or first request its predecessors
    every interval         -> `SyncSchedule`: which followed repositories are due, with backoff after failures
    a repository is due    -> `next_step`: request its state, fetch its bundles, or do nothing
    several peers answered -> `who_is_behind`: the peers that served an older state than another peer

The caller passes in all inputs, including `now`. So the same code runs on a virtual clock in tests/sim.
"""

import enum
from collections.abc import Container, Iterable, Mapping, Sequence

from megalfs.forge.repos.core.announcements import FileBody, RepoBody
from megalfs.forge.repos.core.gossip import Gossip
from megalfs.forge.repos.core.repo_state import SignedState, Verdict, judge
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.syntax.node_key import NodeKey

RETRY_S_MIN, RETRY_S_MAX, BAD_S_MAX = 2.0, 600.0, 86400.0
GAP_MAX = 63  # no node keeps a longer chain of states, so a newer one counts by its signature alone


class Reaction(enum.Enum):
    """The action for a received state."""

    NONE = "the state is already stored"
    REFUSE = "a rollback: record a fault of the sender"
    ASK = "newer, but the states between are not known: request them"
    KEEP = "store it as the newest state"
    PROVE = "store it beside the state that it contradicts, and record a fault of the creator"
    ADOPT = "our own lost state: store it beside those signed since; our next state names both"


_REACTIONS = {
    Verdict.SAME: Reaction.NONE,
    Verdict.OLDER: Reaction.REFUSE,
    Verdict.GAP: Reaction.ASK,
    Verdict.FOLLOWS: Reaction.KEEP,
    Verdict.FORK: Reaction.PROVE,
}


def react(known: Sequence[SignedState], new: SignedState, own: NodeKey) -> Reaction:
    """Chooses the action for a received state. `known` is our newest state, or several that conflict."""
    if new.state.creator == own and new.state.seq > _top(known):
        # A higher state that we signed and no longer have: our table was lost.
        return Reaction.ADOPT if known else Reaction.KEEP
    return Reaction.KEEP if new.state.seq > _top(known) + GAP_MAX else _REACTIONS[judge(known, new)]


def usable(answer: Sequence[SignedState], top: int) -> Sequence[SignedState]:
    """The states of a peer's answer, or only its newest if no chain can lead there from our number `top`."""
    highest = _top(answer)
    is_far = 0 < top < highest - GAP_MAX
    return [each for each in answer if each.state.seq == highest] if is_far else answer


def is_joined(known: SignedState, chain: Iterable[SignedState], new: SignedState) -> bool:
    """Whether the states of `chain`, the oldest first, lead from `known` to `new` without a break."""
    last = known
    for each in [*chain, new]:
        if each.state.seq <= last.state.seq:
            continue
        if judge([last], each) is not Verdict.FOLLOWS:
            break
        last = each
    return last.hash == new.hash


def succession(known: Sequence[SignedState]) -> tuple[int, str | None, tuple[str, ...]]:
    """Sequence number, previous hash and conflicts of the owner's next state."""
    if not known:
        return 1, None, ()
    return (
        known[0].state.seq + 1,
        known[0].hash,
        tuple(each.hash for each in known) if len(known) > 1 else (),
    )


def who_is_behind(top: int, heads: Mapping[NodeKey, SignedState]) -> list[NodeKey]:
    """Peers whose newest state is older than another peer's, but not older than ours (number `top`)."""
    highest = _top(heads.values())
    return [peer for peer, head in heads.items() if top <= head.state.seq < highest]


# --- one repository ------------------------------------------------------------------------------------------


class Step(enum.Enum):
    """The next action for a copy."""

    ASK = "the owner announced a state that has not arrived: ask the peers that may have it"
    WAIT = "no state of the repository is known"
    HOLD = "the creator signed conflicting states: leave the copy unchanged"
    FETCH = "fetch the bundles, and set the refs to those of the state"
    NONE = "nothing"


def next_step(states: Sequence[SignedState], announced: int, copy: Mapping[str, str] | None) -> Step:
    """Chooses the next action for our copy of another node's repository.

    Args:
        states: the newest known states.
        announced: the sequence number that the owner announced; 0 if there is none.
        copy: the copy's current refs; None if there is no copy.
    """
    if announced > _top(states):
        return Step.ASK
    if not states:
        return Step.WAIT
    if len(states) > 1:
        return Step.HOLD
    return Step.NONE if copy == states[0].state.refs else Step.FETCH


def announced_seq(gossip: Gossip, repo: RepoId) -> int:
    """The sequence number that a repository's owner announced last; 0 if there is none."""
    bodies = [each.body for each in gossip.about("repo", str(repo))]
    return max((body.seq for body in bodies if isinstance(body, RepoBody)), default=0)


def withdrawn_seq(gossip: Gossip, repo: RepoId) -> int:
    """The number of the last state before the owner stopped sharing a repository; 0 if it is still shared."""
    bodies = [each.body for each in gossip.about("repo", str(repo))]
    return max((body.seq for body in bodies if isinstance(body, RepoBody) and body.is_removed), default=0)


def holders(gossip: Gossip, repo: RepoId, creator: NodeKey | None, own: NodeKey) -> list[NodeKey]:
    """The other nodes that say they have a repository: its owner first, then those with the newest bundles."""
    files = [
        (each.body.seq, each.key)
        for each in gossip.known("file")
        if isinstance(each.body, FileBody) and each.body.repo == repo
    ]
    owners = [each.key for each in gossip.about("repo", str(repo))]
    keys = [*owners, *filter(None, [creator]), *(key for _, key in sorted(files, reverse=True))]
    return [key for key in dict.fromkeys(keys) if key != own]


# --- all of them ---------------------------------------------------------------------------------------------


class SyncSchedule:
    """Schedules a check of each repository every interval, unless it is up to date or in backoff."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._settled: set[RepoId] = set()
        self._failures: dict[RepoId, tuple[int, float]] = {}  # (failures in a row, time of the next try)

    def is_due(self, now: float, repo: RepoId) -> bool:
        """Whether this round should check the repository."""
        return repo not in self._settled and now >= self._failures.get(repo, (0, now))[1]

    def is_retry(self, repo: RepoId) -> bool:
        """Whether the last check of the repository failed."""
        return repo in self._failures

    def changed(self, repo: RepoId) -> None:
        """Makes a changed repository due, and resets its backoff."""
        self._settled.discard(repo)
        self._failures.pop(repo, None)

    def settled(self, repo: RepoId) -> None:
        """Marks a repository as up to date."""
        self._settled.add(repo)
        self._failures.pop(repo, None)

    def failed(self, now: float, repo: RepoId, *, is_bad: bool = False) -> None:
        """Backs off for 4 s, 8 s and so on, up to ten minutes. After bad data (`is_bad`) the cap is a day."""
        count = self._failures.get(repo, (0, now))[0] + 1
        pause = min(BAD_S_MAX if is_bad else RETRY_S_MAX, RETRY_S_MIN * 2.0 ** min(count, 16))
        self._failures[repo] = (count, now + pause)

    def keep_only(self, repos: Container[RepoId]) -> None:
        """Forgets the retries of removed repositories, which would stay due and shorten every pause."""
        self._failures = {repo: each for repo, each in self._failures.items() if repo in repos}

    def pause_s(self, now: float) -> float:
        """The seconds until the next round or the earliest retry."""
        due = (max(RETRY_S_MIN, at - now) for _, at in self._failures.values())
        return min([self._interval_s, *due])


def _top(states: Iterable[SignedState]) -> int:
    return max((each.state.seq for each in states), default=0)
