"""Long links are kept full, in simulated time, with delay and loss."""

import pytest
from sim.far import Far
from sim.solo import MANIFEST, Solo

from megalfs.engine.protocol.messages import HaveAll, HaveRuns
from megalfs.engine.protocol.pipe import REFUSED_S, ConnectionTrials, Pipe
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import Cancel, Fetch, PeerId
from megalfs.engine.swarm.core.peer import PeerKind


def swarm(mib: int, round_trip_s: float, mbits: list[int], *, starts_s=(0.0,), loss: float = 0.0) -> Far:
    far = Far(mib, round_trip_s=round_trip_s, loss=loss)
    for mbit in mbits:
        far.add_seeder(mbit)
    for after_s in starts_s:
        far.add_leecher(after_s=after_s)
    return far


@pytest.mark.parametrize("loss", [0.0, 0.01])
@pytest.mark.parametrize(
    ("mib", "round_trip_s", "mbits"),
    [
        (64, 0.02, [200]),
        (64, 0.1, [200]),
        (64, 0.24, [200]),
        (256, 0.08, [600]),
        (4, 0.1, [5]),
        (64, 0.1, [70, 70, 70]),
        (64, 0.1, [200, 10]),
        (64, 0.24, [100, 100, 3]),
    ],
)
def test_far_seeders_fill_their_links(mib: int, round_trip_s: float, mbits: list[int], loss: float) -> None:
    far = swarm(mib, round_trip_s, mbits, loss=loss)
    assert far.run() <= (1.1 if min(mbits) == max(mbits) else 1.2) * far.bound_s
    assert far.copies <= 1.05


@pytest.mark.parametrize("starts_s", [(0, 0, 0, 0), (0, 0.05, 0.1, 0.3), (0, 1, 1, 1.2)])
@pytest.mark.parametrize(("round_trip_s", "loss"), [(0.03, 0.0), (0.1, 0.01), (0.24, 0.0)])
def test_four_neighbours_share_one_copy_from_afar(round_trip_s: float, loss: float, starts_s) -> None:
    far = swarm(64, round_trip_s, [200], starts_s=starts_s, loss=loss)
    assert far.run() <= 1.3 * swarm(64, round_trip_s, [200], loss=loss).run()
    assert far.copies <= 1.2


@pytest.mark.parametrize("is_growing", [True, False])
@pytest.mark.parametrize(("round_trip_s", "loss"), [(0.02, 0.0), (0.1, 0.01), (0.24, 0.0)])
def test_an_origin_on_a_full_link_keeps_few_connections(round_trip_s: float, loss: float, is_growing) -> None:
    far = Far(200, round_trip_s=round_trip_s, loss=loss, is_growing=is_growing)
    counts = far.add_origin(far.add_leecher(), 200)
    assert far.run() <= 1.1 * far.bound_s
    assert sorted(counts)[len(counts) // 2] <= counts[0]


@pytest.mark.parametrize("is_growing", [True, False])
@pytest.mark.parametrize("round_trip_s", [0.01, 0.08])
def test_an_origin_that_limits_each_connection_gets_32(round_trip_s: float, is_growing: bool) -> None:
    far = Far(400, round_trip_s=round_trip_s, is_growing=is_growing)
    counts = far.add_origin(far.add_leecher(), 5000, connection_rate=4e6)
    assert far.run() <= far.world.size / (16 * 4e6) + 10 * round_trip_s
    assert max(counts) == 32


@pytest.mark.parametrize("is_growing", [True, False])
def test_the_range_of_a_lagging_connection_is_split(is_growing: bool) -> None:
    far = Far(128, round_trip_s=0.24, is_growing=is_growing)
    far.add_origin(far.add_leecher(), 200)
    far.world.clock.at(1.0, far.spoil_a_connection)
    assert far.run() <= 1.3 * far.bound_s
    assert far.copies <= 1.02


def counts_at(trials: ConnectionTrials, useful: int, start_s: float, end_s: float) -> list[int]:
    """The count in each 10 ms, at a server that gains nothing beyond `useful` connections."""
    counts = []
    for tick in range(int(start_s * 100), int(end_s * 100)):
        for number in range(trials.count):
            trials.arrived(10_000 * (number < useful), busy=trials.count, round_trip_s=0.001, now=tick / 100)
        counts.append(trials.count)
    return counts


def test_connections_that_stop_adding_speed_are_given_up() -> None:
    trials = ConnectionTrials(fewest=4, most=32)
    assert counts_at(trials, 100, 0, 1)[-1] == 32
    later = counts_at(trials, 8, 1, 40)[2000:]
    assert later.count(8) > 0.75 * len(later)


def test_refusals_lower_the_connections_for_a_while() -> None:
    trials = ConnectionTrials(fewest=4, most=32)
    counts_at(trials, 100, 0, 1)
    for _ in range(10):  # of requests that were sent together
        trials.refused(busy=32, asked_at=0.9, now=1.0)
    assert set(counts_at(trials, 100, 1, 1 + REFUSED_S)) == {24}
    assert counts_at(trials, 100, 1 + REFUSED_S, 60)[-1] == 32


def test_guessed_ranges_are_given_up_when_another_leecher_appears() -> None:
    solo, pipe = Solo(" " * 2000), Pipe(round_trip_s=0.1, connections=16)
    solo.swarm.connected(PeerId(9), kind=PeerKind.ORIGIN, tier=Tier.ORIGIN, now=0.0, pipe=pipe)
    small = solo.effects(Fetch)
    assert len(small) == 4
    for first in small:
        solo.swarm.receiving(PeerId(9), first.first, first.count, now=0.0)
        solo.swarm.verified(PeerId(9), first.first, first.count, now=0.0)
    guessed = solo.effects(Fetch)
    solo.join(1, " " * 2000)
    effects = solo.swarm.effects()
    assert len([each for each in effects if isinstance(each, Cancel)]) == len(guessed) == 16
    assert 0 < sum(each.count for each in effects if isinstance(each, Fetch)) < guessed[0].count


def test_a_presumed_seeder_gets_one_request_until_it_announces() -> None:
    solo = Solo(" " * 100)
    solo.swarm.presume_seeder(peer := solo.join(1), now=0.0)
    assert len(solo.effects(Fetch)) == 1
    solo.hear(peer, HaveAll(MANIFEST))
    assert len(solo.effects(Fetch)) == 3
    assert solo.swarm._state.peers[peer].strikes == 0


def test_a_presumed_seeder_may_turn_out_to_be_a_leecher() -> None:
    solo = Solo(" " * 100)
    solo.swarm.presume_seeder(peer := solo.join(1), now=0.0)
    solo.hear(peer, HaveRuns(MANIFEST, ()))
    assert (solo.swarm.leechers, solo.swarm.availability().copies_min) == (1, 0)


def test_a_peer_that_sends_other_blobs_is_not_silent() -> None:
    solo = Solo(" " * 100)
    pipe = solo.swarm._state.peers[solo.join(1, "all")].pipe
    for _ in range(10):
        pipe.heard_at = solo.now
        solo.wait(1)
    assert not solo.effects(Cancel)
    solo.wait(3)
    assert solo.effects(Cancel)
