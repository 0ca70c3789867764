"""Links with a cap on each flow, and machines with several cards, are kept full in simulated time."""

from random import Random

import pytest
from sim.cloud import Cloud

from megalfs.engine.protocol.width import Width

MBIT, GBIT = 1e6 / 8, 1e9 / 8
KIB, MIB = 1 << 10, 1 << 20


def test_one_peer_fills_a_link_of_twenty_flows() -> None:
    cloud = Cloud(pieces=4096, piece_bytes=512 * KIB, cards=[GBIT], cap=50 * MBIT)
    assert cloud.run() >= 0.93
    assert max(cloud.lanes) == 64
    assert cloud.lanes.count(32) > 0.6 * len(cloud.lanes)


@pytest.mark.parametrize(("seeders", "usual"), [(1, 2), (3, 1)])
def test_lanes_that_gain_nothing_are_closed_again(seeders: int, usual: int) -> None:
    cloud = Cloud(pieces=2048, piece_bytes=MIB, cards=[500 * MBIT], seeders=seeders)
    assert cloud.run() >= 0.99
    assert max(cloud.lanes) == 4
    assert cloud.lanes.count(usual) > 0.8 * len(cloud.lanes)


def test_a_swarm_fills_capped_links_with_one_copy() -> None:
    cloud = Cloud(
        pieces=1365,
        piece_bytes=192 * KIB,
        cards=[200 * MBIT],
        cap=10 * MBIT,
        leechers=4,
        block_bytes=48 * KIB,
    )
    assert cloud.run() >= 0.85
    assert cloud.copies <= 1.05


def test_trials_cost_a_swarm_without_caps_next_to_nothing() -> None:
    def share(*, widens: bool) -> float:
        return Cloud(pieces=512, piece_bytes=192 * KIB, cards=[50 * MBIT], leechers=6, widens=widens).run()

    assert share(widens=True) >= share(widens=False) - 0.02


@pytest.mark.parametrize(
    ("cards_mbit", "leechers", "used"),
    [([250] * 4, 1, [0, 1, 2, 3]), ([200, 800], 1, [0, 1]), ([10, 500, 500], 2, [1, 2])],
)
def test_cards_add_up_and_a_slow_one_is_left_out(
    cards_mbit: list[int], leechers: int, used: list[int]
) -> None:
    cards = [each * MBIT for each in cards_mbit]
    cloud = Cloud(pieces=3000, piece_bytes=512 * KIB, cards=cards, cap=50 * MBIT, leechers=leechers)
    assert cloud.run() >= 0.85
    assert cloud.cards_used == used


def widths(rate_at, *, round_trip_s: float, seconds: float) -> list[int]:
    """The width at each tenth of a second, on a link whose rate depends on it."""
    width, found = Width(), []
    for tick in range(int(10 * seconds)):
        lanes = 2 * width.value
        sizes = [int(rate_at(width.value) / 10 / lanes)] * lanes
        width.sampled(sizes, span_s=0.1, round_trip_s=round_trip_s, now=tick / 10)
        found.append(width.value)
    return found


@pytest.mark.parametrize("seed", range(20))
def test_a_rate_that_only_varies_is_no_gain(seed: int) -> None:
    random = Random(seed)
    found = widths(lambda _: random.uniform(0.8, 1.2) * GBIT, round_trip_s=0.0002, seconds=12)
    assert max(found) == 2
    assert found.count(1) > 0.7 * len(found)


def test_a_long_link_gets_its_first_trial_late() -> None:
    found = widths(lambda width: min(width, 4) * GBIT, round_trip_s=0.08, seconds=20)
    assert (max(found[:100]), found[-1]) == (1, 4)


@pytest.mark.long
def test_64_machines_at_100_gbit() -> None:
    """Each flow has 5 Gbit/s. Eight upload slots would carry 0.4 of a link."""
    cloud = Cloud(
        pieces=4096, piece_bytes=16 * MIB, cards=[100 * GBIT], cap=5 * GBIT, leechers=63, block_bytes=16 * MIB
    )
    assert cloud.run() >= 0.8
    assert cloud.copies <= 1.1
