"""The decisions of repository sync, one at a time. tests/forge/repos/core/test_sim_sync.py tests them together."""

import pytest

from megalfs.engine.protocol.signing import SigningKey
from megalfs.forge.repos.core.repo_state import RepoState, SignedState
from megalfs.forge.repos.core.sync import (
    RETRY_S_MAX,
    Reaction,
    Step,
    SyncSchedule,
    is_joined,
    next_step,
    react,
    succession,
    who_is_behind,
)

OWNER, PEER, OTHER = (SigningKey(bytes([number]) * 32) for number in (1, 2, 3))
US = SigningKey(bytes([9]) * 32).public
HEAD = "refs/heads/main"


def state(*known: SignedState, text: str = "") -> SignedState:
    """The owner's next signed state. A different `text` gives a different state."""
    seq, previous, conflicts = succession(known)
    record = RepoState(
        name="tiny", root="a" * 40, creator=OWNER.public, seq=seq, previous=previous, conflicts=conflicts,
        created=1, expires=2, branch=HEAD, refs={HEAD: f"{seq:040x}"}, bundles=(), description=text,
    )  # fmt: skip
    return SignedState.sign(OWNER, record)


ONE = state()
TWO = state(ONE)
THREE = state(TWO)
OTHER_TWO = state(ONE, text="another story")
BOTH = state(TWO, OTHER_TWO)


@pytest.mark.parametrize(
    ("known", "new", "reaction"),
    [
        ([], TWO, Reaction.KEEP),
        ([ONE], TWO, Reaction.KEEP),
        ([TWO], TWO, Reaction.NONE),
        ([TWO], ONE, Reaction.REFUSE),
        ([ONE], THREE, Reaction.ASK),
        ([TWO], OTHER_TWO, Reaction.PROVE),
        ([TWO, OTHER_TWO], THREE, Reaction.REFUSE),
        ([TWO, OTHER_TWO], BOTH, Reaction.KEEP),
    ],
)
def test_the_reaction_to_each_received_state(
    known: list[SignedState], new: SignedState, reaction: Reaction
) -> None:
    assert react(known, new, US) is reaction


def test_our_own_lost_state_is_adopted() -> None:
    assert react([], TWO, OWNER.public) is Reaction.KEEP
    assert react([ONE], THREE, OWNER.public) is Reaction.ADOPT
    assert react([TWO], ONE, OWNER.public) is Reaction.REFUSE


def test_a_chain_joins_without_a_break() -> None:
    assert is_joined(ONE, [TWO], THREE)
    assert is_joined(ONE, [ONE, TWO, THREE], THREE)
    assert not is_joined(ONE, [], THREE)
    assert not is_joined(ONE, [OTHER_TWO], THREE)
    assert not is_joined(OTHER_TWO, [TWO], THREE)


def test_the_next_step_for_a_copy() -> None:
    refs = TWO.state.refs
    assert next_step([], 0, None) is Step.WAIT
    assert next_step([], 1, None) is Step.ASK
    assert next_step([TWO], 3, refs) is Step.ASK
    assert next_step([TWO, OTHER_TWO], 0, refs) is Step.HOLD
    assert next_step([TWO], 2, None) is Step.FETCH
    assert next_step([TWO], 2, ONE.state.refs) is Step.FETCH
    assert next_step([TWO], 2, refs) is Step.NONE


def test_a_peer_that_served_an_older_state_is_behind() -> None:
    peer, other = PEER.public, OTHER.public
    assert who_is_behind(1, {peer: ONE, other: TWO}) == [peer]
    # we asked for the states after ours, and the peer has none
    assert who_is_behind(2, {peer: ONE, other: TWO}) == []
    assert who_is_behind(1, {peer: TWO, other: TWO}) == []
    assert who_is_behind(0, {}) == []


def test_the_schedule_skips_settled_repositories_and_backs_off_after_failures() -> None:
    rounds, repo, now = SyncSchedule(60.0), ONE.state.repo, 1000.0
    assert rounds.is_due(now, repo)
    rounds.settled(repo)
    assert not rounds.is_due(now, repo)
    rounds.changed(repo)
    assert rounds.is_due(now, repo)
    pauses = []
    for _ in range(12):
        rounds.failed(now, repo)
        assert not rounds.is_due(now, repo)
        pause = next(each for each in range(1, 10_000) if rounds.is_due(now + each, repo))
        assert rounds.pause_s(now) == min(60.0, pause)
        pauses.append(pause)
        now += pause
    assert pauses == [4, 8, 16, 32, 64, 128, 256, 512, *[RETRY_S_MAX] * 4]
    rounds.changed(repo)
    assert (rounds.is_due(now, repo), rounds.pause_s(now)) == (True, 60.0)


def test_a_removed_repository_does_not_shorten_the_pause() -> None:
    schedule = SyncSchedule(60)
    schedule.failed(0, ONE.state.repo)
    schedule.keep_only({ONE.state.repo})
    assert schedule.pause_s(100) < 60
    schedule.keep_only(())
    assert schedule.pause_s(100) == 60
