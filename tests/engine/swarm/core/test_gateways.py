"""Far pieces: one rack member requests them, the others wait for its have, and its failure loses nothing."""

import pytest
from sim import IS_LONG
from sim.scenes import MBIT, in_racks
from sim.solo import MANIFEST, Solo

from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.messages import Expecting, HaveRuns
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import Fetch, PeerId
from megalfs.engine.swarm.core.promises import BROKEN_PROMISES_MAX, PROMISES_MAX

RATE = 100 * MBIT
PIECES = 40
# Runs of one piece, all requested at once, with very long timeouts.
ONE = {"run_bytes_initial": 1, "queue_s": 10.0, "depth_max": PIECES, "timeout_s_initial": 1000.0}
GATEWAY_S = 0.1


def member(number: int, *, mates: int, **params: float) -> Solo:
    """One of `mates` members of a rack, all connected, and a far peer 99 that holds all but the last piece."""
    solo = Solo(" " * PIECES, instance=number, **{**ONE, "gateway_s": GATEWAY_S, **params})
    for other in range(mates):
        if other != number:
            solo.join(other, " " * PIECES, tier=Tier.RACK)
    solo.join(98, " " * PIECES, tier=Tier.ZONE)  # a far peer lacks pieces: the order is random
    solo.join(99, "x" * (PIECES - 1) + " ", tier=Tier.ZONE)
    return solo


def asked(solo: Solo, of: int = 99) -> set[int]:
    runs = [Run(fetch.first, fetch.count) for fetch in solo.effects(Fetch) if fetch.peer == of]
    return {piece for run in runs for piece in range(run.first, run.end)}


@pytest.mark.parametrize("mates", [2, 5, 32])
def test_each_far_piece_has_one_gateway(mates: int) -> None:
    first = [asked(member(number, mates=mates)) for number in range(mates)]
    assert sorted(piece for pieces in first for piece in pieces) == list(range(PIECES - 1))


def test_the_only_member_of_a_rack_does_not_wait() -> None:
    assert asked(member(0, mates=1)) == set(range(PIECES - 1))


def test_other_members_request_the_pieces_of_a_dead_gateway() -> None:
    solos = [member(number, mates=4) for number in range(4)]
    dead, alive = solos[0], solos[1:]
    lost = asked(dead)
    for solo in alive:
        asked(solo)
        solo.wait(1.001 * GATEWAY_S)
    second = [asked(solo) & lost for solo in alive]
    assert sorted(piece for pieces in second for piece in pieces) == sorted(lost)


def test_members_wait_for_the_gateways_promised_pieces() -> None:
    solo = member(0, mates=2)
    others = set(range(PIECES - 1)) - asked(solo)
    mate = PeerId(1)
    for piece in others:
        solo.hear(mate, Expecting(MANIFEST, (Run(piece, 1),)))
    solo.wait(50 * GATEWAY_S)
    assert not asked(solo)
    for piece in others:
        solo.hear(mate, HaveRuns(MANIFEST, (Run(piece, 1),)))
    solo.wait(0.0)
    fetches = [fetch for fetch in solo.effects(Fetch) if fetch.first in others]
    assert fetches
    assert {fetch.peer for fetch in fetches} == {mate}


def test_the_pieces_of_a_broken_promise_are_requested() -> None:
    solo = member(0, mates=2, promise_s=2.0)
    others = set(range(PIECES - 1)) - asked(solo)
    for piece in others:
        solo.hear(PeerId(1), Expecting(MANIFEST, (Run(piece, 1),)))
    solo.wait(1.9)
    assert not asked(solo)
    solo.wait(0.2 + 2 * GATEWAY_S)
    assert asked(solo) == others


def test_two_members_that_promised_the_same_piece_do_not_wait_for_each_other() -> None:
    solo = member(0, mates=2)
    run = Run(min(asked(solo)), 1)
    solo.hear(PeerId(1), Expecting(MANIFEST, (run,)))
    solo.swarm.failed(PeerId(99), *run, now=solo.now)
    solo.wait(5 * GATEWAY_S)
    assert run.first in asked(solo)


def test_a_gateway_that_leaves_makes_room_for_the_next() -> None:
    solo = member(0, mates=2)
    others = set(range(PIECES - 1)) - asked(solo)
    assert others
    solo.swarm.disconnected(PeerId(1), now=solo.now)
    assert asked(solo) == others


def test_promises_are_ignored_from_a_peer_that_broke_many() -> None:
    solo = member(0, mates=2, promise_s=0.5)
    for piece in range(PIECES - 1):
        solo.hear(PeerId(1), Expecting(MANIFEST, (Run(piece, 1),)))
    solo.wait(0.5 + 1.001 * GATEWAY_S)
    asked(solo)
    solo.hear(PeerId(1), Expecting(MANIFEST, (Run(PIECES - 1, 1),)))
    solo.hear(PeerId(99), HaveRuns(MANIFEST, (Run(PIECES - 1, 1),)))
    solo.wait(GATEWAY_S * 1.001)
    assert asked(solo, of=99) == {PIECES - 1}


@pytest.mark.parametrize(
    ("count", "wait_s"),
    [pytest.param(BROKEN_PROMISES_MAX, 20.0, id="expired"), pytest.param(PROMISES_MAX, 0.0, id="open")],
)
def test_promises_of_pieces_that_came_from_elsewhere_do_not_count(count: int, wait_s: float) -> None:
    """The member does not announce such pieces, because we hold them."""
    solo = Solo(" " * (count + 1), **{**ONE, "gateway_s": GATEWAY_S})
    mate, far = solo.join(1, " " * (count + 1), tier=Tier.RACK), solo.join(99, " " * (count + 1))
    for piece in range(count):
        solo.hear(mate, Expecting(MANIFEST, (Run(piece, 1),)))
    solo.hear(far, HaveRuns(MANIFEST, (Run(0, count),)))
    solo.swarm.verified(None, 0, count, now=solo.now)
    solo.wait(wait_s)
    solo.hear(mate, Expecting(MANIFEST, (Run(count, 1),)))
    solo.hear(far, HaveRuns(MANIFEST, (Run(count, 1),)))
    solo.wait(50 * GATEWAY_S)
    assert not asked(solo)


@pytest.mark.parametrize(("members", "seed"), [(16, 1), (16, 2)] if IS_LONG else [(8, 1)])
def test_two_racks_fetch_far_pieces_about_once(members: int, seed: int) -> None:
    world, trunks = in_racks("a" * members + "b" * members, RATE, RATE / 2, chunks=100, seed=seed)
    world.run(limit=60)
    assert sum(trunk.carried for trunk in trunks) <= 1.1 * world.size


def test_dead_gateways_cost_no_piece() -> None:
    world, trunks = in_racks("a" * 8 + "b" * 8, RATE, RATE / 2, chunks=100, seed=1)
    for killed, share in ((world.nodes[9], 0.3), (world.nodes[12], 0.5)):
        world.run_until(share * world.size / RATE)
        world.kill(killed)
    world.run(limit=60)
    assert sum(trunk.carried for trunk in trunks) <= 1.3 * world.size
