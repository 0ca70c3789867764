"""Repository sync on a virtual clock: discovery, requests every minute, back-off, new commits, the owner gone."""

from itertools import pairwise

import pytest
from sim import IS_LONG
from sim.gossip_world import INTERVAL_S
from sim.sync_world import BUNDLE_S, SYNC_S, SyncWorld

from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.core.sync import RETRY_S_MAX

SEEDS = range(6 if IS_LONG else 1)
OWNER, SECOND, THIRD, LATE = range(4)
FLOOD_S = 2.0  # an announcement over a few slow links


@pytest.fixture(params=SEEDS, ids=lambda seed: f"seed{seed}")
def world(request: pytest.FixtureRequest) -> SyncWorld:
    """owner - second - third - late; only the second node follows the owner."""
    seed: int = request.param
    print(f"seed {seed}")
    world = SyncWorld(4, seed=seed, follows={SECOND: [OWNER]})
    for number in range(3):
        world.link(number, number + 1)
    return world


def until(world: SyncWorld, seconds: float, *, number: int, repo: RepoId, seq: int) -> float:
    """Runs until a node is at a state; fails when that takes longer than `seconds`, returns how long it took."""
    start = world.now
    while world.seq(number, repo) != seq:
        assert world.now - start <= seconds, f"node {number} is at {world.seq(number, repo)}, not {seq}"
        world.run(0.5)
    return world.now - start


def test_the_whole_scenario(world: SyncWorld) -> None:
    second = world.syncs[SECOND]
    # Discovery: the owner's node sees the repository within a minute, the second one fetches it at once.
    repo = world.commit(OWNER)
    until(world, SYNC_S + FLOOD_S + BUNDLE_S, number=SECOND, repo=repo, seq=1)
    assert len(second.requests) == 1
    assert repo in world.syncs[THIRD].repos, "a node that follows no owner lists the repository"
    assert world.seq(THIRD, repo) == 0, "that node has no copy"
    # The node checks every minute, and requests nothing that it has.
    looked = len(second.looks)
    world.run(10 * SYNC_S)
    pauses = [after - before for before, after in pairwise(second.looks[looked:])]
    assert max(pauses) <= SYNC_S
    assert len(second.requests) == 1
    # New commits: only the new bundle is asked for.
    for seq in (2, 3, 4):
        world.commit(OWNER)
        until(world, SYNC_S + FLOOD_S + BUNDLE_S, number=SECOND, repo=repo, seq=seq)
        assert len(second.requests) == seq
    # The owner is gone. A late node gets the repository from the copy, at exactly the signed refs.
    world.crash(OWNER)
    world.clone(LATE, repo)
    until(world, 8 * BUNDLE_S + 60, number=LATE, repo=repo, seq=4)
    assert world.syncs[LATE].repos[repo].refs == second.repos[repo].refs
    # When the second node is gone too, the late node serves the third.
    world.link(THIRD, LATE)
    world.run(2 * INTERVAL_S)
    world.crash(SECOND)
    world.clone(THIRD, repo)
    until(world, 8 * BUNDLE_S + 60, number=THIRD, repo=repo, seq=4)


def test_a_failed_fetch_backs_off_and_is_retried_when_the_owner_returns(world: SyncWorld) -> None:
    second = world.syncs[SECOND]
    repo = world.commit(OWNER)
    until(world, SYNC_S + FLOOD_S + BUNDLE_S, number=SECOND, repo=repo, seq=1)
    # The owner announces a state and leaves before its bundle is sent.
    world.commit(OWNER)
    while world.syncs[SECOND].repos[repo].states[0].state.seq < 2:
        world.run(0.05)
    asked = len(second.requests)
    world.crash(OWNER)
    world.run(2 * 3600)
    tries = [at for at, _ in second.requests[asked:]]
    pauses = [after - before for before, after in pairwise(tries)]
    assert 10 < len(tries) < 2 * 3600 / SYNC_S / 2
    assert pauses[0] < 10
    assert all(after > 1.5 * before or after > RETRY_S_MAX - 60 for before, after in pairwise(pauses))
    assert max(pauses) <= RETRY_S_MAX + SYNC_S
    assert world.seq(SECOND, repo) == 1, "the copy is unchanged"
    world.restart(OWNER)
    world.link(OWNER, SECOND)
    until(world, 2 * INTERVAL_S + SYNC_S, number=SECOND, repo=repo, seq=2)


@pytest.mark.parametrize("seed", SEEDS)
def test_all_nodes_reach_the_newest_state_after_faults(seed: int) -> None:
    """Eight nodes follow three owners through loss, crashes and commits. They converge once these stop."""
    print(f"seed {seed}")
    count, owners = 8, (0, 1, 2)
    world = SyncWorld(count, seed=seed, follows=dict.fromkeys(range(count), owners))
    world.random_graph(4)
    graph = [sorted(node.links) for node in world.nodes]
    repos = {owner: world.commit(owner) for owner in owners}
    world.loss = 0.1
    for _ in range(20):
        world.run(world.rng.uniform(5, 90))
        world.commit(world.rng.choice(owners))
        number = world.rng.randrange(count)
        if world.nodes[number].is_up:
            world.crash(number)
        for other in range(count):
            if not world.nodes[other].is_up and world.rng.random() < 0.5:
                world.restart(other)
                for peer in graph[other]:
                    if world.nodes[peer].is_up:
                        world.link(other, peer)
        # safety: no node is ahead of an owner, or at unsigned refs
        for owner, repo in repos.items():
            signed = [each.state.refs for each in world.syncs[owner].repos[repo].history]
            for sync in world.syncs:
                copy = sync.repos.get(repo)
                if copy is not None and copy.refs is not None and sync is not world.syncs[owner]:
                    assert copy.refs in signed
    world.loss = 0.0
    for number in range(count):
        if not world.nodes[number].is_up:
            world.restart(number)
    for number, peers in enumerate(graph):
        for peer in peers:
            world.link(number, peer)
    world.run(RETRY_S_MAX + 4 * SYNC_S)
    for owner, repo in repos.items():
        newest = world.syncs[owner].repos[repo].states[0].state.seq
        assert [world.seq(number, repo) for number in range(count)] == [newest] * count
        assert all(len(sync.repos[repo].states) == 1 for sync in world.syncs), (
            "no owner signed conflicting states"
        )
