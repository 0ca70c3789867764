"""A blob spreads while it arrives from its origin. The origin sends one copy, even if nodes die or hang."""

import os

import pytest
from sim import IS_LONG
from sim.faults import check_ends_well, growing_world
from sim.growing import RATE, Growing
from sim.scenes import silence_s

SEEDS = int(os.environ.get("SIM_SEEDS", "12"))
BATCH = 4
PIECES = 800 if IS_LONG else 100
NODES = [8, 16] if IS_LONG else [6]
BEGIN_S = 0.25  # until the first bytes are there: much of a short pull
seeds = pytest.mark.parametrize("seed", range(1, 6 if IS_LONG else 2))
nodes = pytest.mark.parametrize("nodes", NODES)


@seeds
@nodes
@pytest.mark.parametrize("origin", [1.0, 0.3])
def test_one_copy_leaves_the_origin(nodes: int, seed: int, origin: float) -> None:
    growing = Growing(nodes, PIECES, seed=seed, origin_rate=origin * RATE)
    world = growing.run()
    assert growing.copies <= 1.05
    assert growing.slowest_s() <= 1.1 * growing.bound_s + BEGIN_S
    assert max(map(silence_s, world.nodes)) <= 1.0


@seeds
@nodes
def test_a_dead_importer_is_replaced(nodes: int, seed: int) -> None:
    growing = Growing(nodes, PIECES, seed=seed)
    growing.world.run_until(0.4 * growing.bound_s)
    growing.kill_importer()
    growing.run()
    assert growing.copies <= (1.05 if IS_LONG else 1.15)  # bytes in transit are sent again
    assert growing.slowest_s() <= 1.15 * growing.bound_s + 2 * BEGIN_S


@seeds
@nodes
def test_an_importer_with_a_stalled_origin_is_replaced(nodes: int, seed: int) -> None:
    growing = Growing(nodes, PIECES, seed=seed)
    growing.world.run_until(0.4 * growing.bound_s)
    growing.hang_origin()
    growing.run()
    assert growing.copies <= (1.05 if IS_LONG else 1.15)
    assert growing.slowest_s() <= 1.15 * growing.bound_s + 4.0


@seeds
@pytest.mark.parametrize("nodes", [1, *NODES])
@pytest.mark.parametrize("hangs", [True, False])
@pytest.mark.parametrize("mirror", [0, 1])
def test_a_failed_mirror_is_replaced(nodes: int, seed: int, hangs: bool, mirror: int) -> None:
    growing = Growing(nodes, PIECES, seed=seed, mirrors=2)
    growing.world.run_until(0.4 * growing.bound_s)
    growing.fail_mirror(mirror, hangs=hangs)
    growing.run()
    assert growing.copies <= (1.05 if IS_LONG else 1.15)
    assert growing.slowest_s() <= 1.15 * growing.bound_s + (4.0 if hangs else 2 * BEGIN_S)


@seeds
@nodes
def test_an_importer_with_a_slow_route_is_replaced(nodes: int, seed: int) -> None:
    growing = Growing(nodes, PIECES, seed=seed)
    growing.world.run_until(BEGIN_S)
    growing.thin_way(100)
    growing.run()
    assert growing.copies <= (1.05 if IS_LONG else 1.15)
    assert growing.slowest_s() <= 1.1 * growing.bound_s + 8.0


@nodes
def test_an_origin_that_is_slow_for_all_is_read_once(nodes: int) -> None:
    growing = Growing(nodes, PIECES, origin_rate=0.01 * RATE)
    growing.run()
    assert growing.copies <= 1.05
    assert growing.slowest_s() <= 1.05 * growing.bound_s


def test_a_takeover_from_a_live_importer_costs_no_second_copy() -> None:
    growing = Growing(NODES[0], PIECES, origin_rate=0.3 * RATE)
    growing.world.run_until(0.3 * growing.bound_s)
    growing.wake_late()
    growing.run()
    assert growing.copies <= 1.04


def test_an_origin_that_limits_each_client_is_read_by_several_nodes() -> None:
    growing = Growing(NODES[0], PIECES, client_rate=0.01 * RATE)
    growing.run()
    assert growing.copies <= 1.05
    assert growing.slowest_s() <= 0.5 * growing.bound_s


def test_a_cluster_does_not_wait_for_an_untrusted_importer() -> None:
    growing = Growing(NODES[0], PIECES, over_s=0.5)
    growing.add_silent_stranger()
    growing.run()
    assert growing.copies <= 1.05
    assert growing.slowest_s() <= 1.1 * growing.bound_s + 2 * BEGIN_S


def test_a_seeder_that_comes_later_relieves_the_origin() -> None:
    growing = Growing(NODES[0], PIECES, origin_rate=0.1 * RATE)
    growing.world.run_until(0.2 * growing.bound_s)
    growing.add_seeder()
    growing.run()
    assert growing.copies <= 0.35
    assert growing.slowest_s() <= 0.5 * growing.bound_s


def test_a_slow_importer_that_has_finished_still_spares_the_origin() -> None:
    growing = Growing(2, PIECES)
    growing.world.run_until(BEGIN_S)
    growing.importer().host.up /= 40
    growing.world.run(limit=50 * growing.bound_s)
    assert growing.copies <= 1.001


def test_late_nodes_get_the_beginning_from_peers() -> None:
    growing = Growing(NODES[0], PIECES, over_s=0.01 * PIECES)
    growing.run()
    assert growing.copies <= 1.05
    assert growing.slowest_s() <= 1.3 * growing.bound_s + BEGIN_S


@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_random_growing_swarms_complete_after_faults(first: int) -> None:
    """No swarm stalls under crashes, cuts, loss and hanging origins."""
    for seed in range(first, first + BATCH):
        try:
            check_ends_well(seed, growing_world)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
