"""Swarms in simulated time finish near the physical limit, also under mixed conditions."""

import os
from itertools import combinations
from random import Random

import pytest
from sim import IS_LONG
from sim.faults import check_ends_well
from sim.network import Host
from sim.scenes import (
    MBIT,
    Result,
    broadcast,
    cdc_world,
    large_pieces,
    measure,
    origin_and_nodes,
    silence_s,
    two_racks,
)
from sim.world import Node, World

RATE = 100 * MBIT
SEEDS = [1, 2] if IS_LONG else [1]


def finish(world: World, seeder: Node, nodes: list[Node]) -> Result:
    world.run(limit=20 * world.size / RATE)
    result = measure(world, seeder.host, nodes)
    print(result)
    return result


def seconds(node: Node) -> float:
    assert node.finished_at is not None
    return node.finished_at - node.started_at


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("leechers", "rate", "report_s", "efficiency"),
    [(8, RATE, 0.005, 0.95), *[(8, RATE, 0.0, 0.95), (16, 50 * MBIT, 0.0, 0.94)] * IS_LONG],
)
def test_equal_links_reach_the_limit(
    seed: int, leechers: int, rate: float, report_s: float, efficiency: float
) -> None:
    world, seeder, nodes = broadcast(leechers, rate, seed=seed)
    world.report_s = report_s
    result = finish(world, seeder, nodes)
    assert result.efficiency >= efficiency
    assert result.seeder_copies <= 1.06
    assert result.redundant <= 0.01


def test_one_leecher_gets_the_whole_link() -> None:
    result = finish(*broadcast(1, RATE, chunks=200))
    assert result.efficiency >= 0.99
    assert result.seeder_copies == 1.0


def test_a_faster_seeder_is_used() -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=300)
    seeder.host.up *= 4
    assert finish(world, seeder, nodes).efficiency >= 0.93


@pytest.mark.parametrize(("faster", "latency_s"), [(1, 0.001), (5, 0.001), (5, 0.02)])
def test_the_seeder_makes_up_for_slow_leecher_uplinks(faster: int, latency_s: float) -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=600)
    world.network.latency = latency_s
    seeder.host.up *= faster
    for node in nodes:
        node.host.up *= 0.2
    assert finish(world, seeder, nodes).efficiency >= 0.93


@pytest.mark.parametrize(("leechers", "down"), [(2, RATE), (3, RATE), (3, 10 * RATE), (8, RATE)])
def test_leechers_that_never_meet_get_all_the_seeder_can_send(leechers: int, down: float) -> None:
    world = cdc_world(300, seed=1)
    world.checked_one_in = 0
    seeder = world.add_seeder(up=10 * RATE, down=RATE)
    nodes = [world.add(up=RATE, down=down) for _ in range(leechers)]
    for node in nodes:
        world.connect(seeder, node)
    bound_s = max(leechers * world.size / seeder.host.up, world.size / down)
    world.run(limit=20 * bound_s)
    assert max(map(seconds, nodes)) <= bound_s / 0.93


def test_three_seeders_serve_one_leecher_together() -> None:
    world, seeder, (leecher,) = broadcast(1, RATE, chunks=300)
    leecher.host.down = 10 * RATE
    others = [world.add_seeder(up=factor * RATE, down=RATE) for factor in (1, 2)]
    world.connect_all()
    world.run(limit=60)
    assert world.size / (4 * RATE) / seconds(leecher) >= 0.93
    shares = [node.host.sent / world.size for node in (seeder, *others)]
    assert shares == pytest.approx([0.25, 0.25, 0.5], abs=0.05)


def test_a_narrow_seeder_gets_a_share_that_follows_its_capacity() -> None:
    world, narrow, (leecher,) = broadcast(1, 8 * MBIT, chunks=48)
    leecher.host.down = 10 * RATE
    quick = [world.add_seeder(up=32 * MBIT, down=RATE) for _ in range(2)]
    world.connect_all()
    world.run(limit=60)
    assert 0 < 2 * narrow.host.sent < min(node.host.sent for node in quick)


def test_two_seeders_share_the_first_copy() -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=300)
    other = world.add_seeder(up=RATE, down=RATE)
    world.connect_all()
    finish(world, seeder, nodes)
    assert (seeder.host.sent + other.host.sent) / world.size <= 2.0


def test_a_slow_peer_does_not_slow_other_peers() -> None:
    plain = finish(*broadcast(8, RATE, chunks=400))
    world, seeder, nodes = broadcast(8, RATE, chunks=400)
    nodes[3].host.up = nodes[3].host.down = RATE / 5
    finish(world, seeder, nodes)
    others = [seconds(node) for node in nodes if node is not nodes[3]]
    assert max(others) <= 1.1 * plain.last_s
    assert seconds(nodes[3]) <= 1.15 * world.size / (RATE / 5)


def test_a_peer_killed_in_the_middle() -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=400)
    world.run_until(0.5 * world.size / RATE)
    world.kill(nodes[2])
    nodes.pop(2)
    assert finish(world, seeder, nodes).efficiency >= 0.88


def test_a_peer_that_goes_silent_in_the_middle() -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=400)
    world.run_until(0.5 * world.size / RATE)
    silent = nodes.pop(2)
    silent.host.is_stalled = True
    world.nodes.remove(silent)
    assert finish(world, seeder, nodes).efficiency >= 0.85


def test_a_late_joiner_catches_up() -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=400)
    world.run_until(0.5 * world.size / RATE)
    late = world.add(up=RATE, down=RATE)
    world.connect_all()
    finish(world, seeder, nodes)
    assert world.size / RATE / seconds(late) >= 0.8
    assert max(seconds(node) for node in nodes) <= 1.15 * world.size / RATE


def test_a_seeder_may_leave_once_one_copy_is_out() -> None:
    world, seeder, nodes = broadcast(8, RATE, chunks=400)
    copies = world.size
    while sum(node.verified.bits for node in nodes).min() < 1:  # type: ignore[union-attr]
        world.run_until(world.clock.now + 0.1)
    world.kill(seeder)
    assert seeder.host.sent < 1.2 * copies
    world.run(limit=2 * world.size / RATE)


def test_a_thin_link_between_racks_carries_about_one_copy() -> None:
    _, across = two_racks(RATE, RATE / 4, chunks=400, seed=1)
    print(f"copies across: {across:.3f}")
    assert across <= 1.3


def test_an_origin_serves_about_one_copy_to_eight_nodes() -> None:
    world, copies = origin_and_nodes(8, RATE, chunks=400, seed=1)
    print(f"copies by the origin: {copies:.3f}, after {world.clock.now / (world.size / RATE):.2f} x one copy")
    assert copies <= 1.1


def test_a_stalled_seeder_of_three_costs_seconds() -> None:
    world, seeder, (leecher,) = broadcast(1, RATE, chunks=400)
    leecher.host.down = 10 * RATE
    for _ in range(2):
        world.add_seeder(up=RATE, down=RATE)
    world.connect_all()
    world.run_until(1.0)
    seeder.host.is_stalled = True
    world.run(limit=60)
    assert seconds(leecher) <= world.size / (2 * RATE) + 2.5


@pytest.mark.parametrize("is_read", [False, True])
def test_newcomers_at_a_node_that_pulled_the_file_itself(*, is_read: bool) -> None:
    """Every complete node grants. Otherwise all newcomers would request the same pieces from the one holder."""
    pieces = 800 if IS_LONG else 150
    world, rate = large_pieces(pieces, seed=1), 10 * RATE
    seeder, holder = world.add_seeder(up=rate, down=rate), world.add(up=rate, down=rate)
    world.connect_all()
    world.run(limit=60)
    world.kill(seeder)
    sent, newcomers = holder.host.sent, [world.add(up=rate, down=rate) for _ in range(8)]
    for node in newcomers:
        node.swarm.read_along(is_read)
    world.connect_all()
    world.run(limit=600)
    assert max(map(seconds, newcomers)) <= (1.05 if IS_LONG else 1.15) * world.size / rate
    assert holder.host.sent - sent <= 1.15 * world.size


def test_late_clients_read_a_file_while_it_arrives() -> None:
    """The file comes in order, however late its reader, and hardly later than without one."""
    pieces, count, over_s, worst = (800, 16, 15.0, 1.15) if IS_LONG else (200, 8, 2.0, 1.4)
    world, rate, rng = large_pieces(pieces, seed=1), 10 * RATE, Random(1)
    here = [world.add_seeder(up=rate, down=rate)]
    clients = [world.add(up=rate, down=rate) for _ in range(count)]

    def join(node: Node) -> None:
        node.started_at = world.clock.now
        node.swarm.read_along(True)
        for other in here:
            world.connect(node, other)
        here.append(node)

    for node in clients:
        world.clock.at(over_s * rng.random(), join, node)
    world.run(limit=600)
    bound_s = world.size / rate
    assert max(map(seconds, clients)) <= worst * bound_s
    assert max(map(silence_s, clients)) <= 0.3 * bound_s


@pytest.mark.parametrize("seeders", [1, 2])
def test_clients_of_seeders_that_do_not_know_each_other(seeders: int) -> None:
    """Both seeders send the beginning for streaming readers, and still send hardly anything twice."""
    world, rate = large_pieces(200, seed=2), 10 * RATE
    senders = [world.add_seeder(up=rate / seeders, down=rate) for _ in range(seeders)]
    clients = [world.add(up=rate, down=rate) for _ in range(6)]
    for node in clients:
        node.swarm.read_along(True)
    world.connect_all()
    world.run(limit=600)
    bound_s = world.size / rate
    assert max(map(silence_s, clients)) <= 0.3 * bound_s
    assert sum(node.host.sent for node in senders) <= 1.4 * world.size


@pytest.mark.parametrize(("origin", "copies"), [(10.0, 1.0), (1.0, 0.1)])
def test_a_slow_peer_hides_no_fast_origin(origin: float, copies: float) -> None:
    """Both are used where the origin is far faster; else it is tried once, and left alone."""
    world = cdc_world(100, seed=1)
    world.checked_one_in = 0
    world.add_seeder(up=0.1 * RATE, down=RATE)
    leecher = world.add(up=RATE, down=10 * RATE)
    world.connect_all()
    server = Host(0.1 * origin * RATE, RATE)
    world.connect_origin(leecher, server)
    world.run(limit=600)
    bound_s = world.size / (0.1 * RATE)
    assert server.sent <= copies * world.size
    assert (seconds(leecher) < 0.5 * bound_s) == (origin > 1)


@pytest.mark.parametrize("delay_s", [0.03, 0.15])
def test_a_distant_origin_fills_the_link(delay_s: float) -> None:
    world = large_pieces(400, 1)
    world.checked_one_in, world.origin_delay_s = 0, delay_s
    leecher = world.add(up=RATE, down=5 * RATE)
    world.connect_origin(leecher, Host(5 * RATE, RATE))
    world.run(limit=600)
    assert seconds(leecher) <= 1.05 * world.size / (5 * RATE) + 8 * delay_s


@pytest.mark.parametrize("way", ["pulled", "read", "growing"])
@pytest.mark.parametrize(("origin", "seed"), [(1.0, 1), (20.0, 1), (20.0, 2)])
def test_a_slow_peer_hides_no_distant_origin(way: str, origin: float, seed: int) -> None:
    """A run of the first size would arrive no sooner from this origin than from the peer."""
    world = cdc_world(1200, seed) if way != "growing" else large_pieces(400, seed, is_growing=True)
    world.checked_one_in, world.origin_delay_s = 0, 0.2
    world.add_seeder(up=0.3 * RATE, down=RATE)
    leecher = world.add(up=RATE, down=10 * RATE)
    leecher.swarm.read_along(way != "pulled")
    world.connect_all()
    server = Host(0.3 * origin * RATE, RATE)
    world.connect_origin(leecher, server)
    world.run(limit=600)
    if origin > 1:
        assert seconds(leecher) <= 0.125 * world.size / (0.3 * RATE)
    else:
        assert 0 < server.sent <= 0.02 * world.size


@pytest.mark.parametrize("way", ["read", "growing"])
@pytest.mark.parametrize("leechers", [1, 2])
def test_a_fast_peer_spares_even_a_faster_origin(way: str, leechers: int) -> None:
    world = large_pieces(250, 1, is_growing=way == "growing")
    world.add_seeder(up=RATE, down=RATE)
    nodes, server = [world.add(up=RATE, down=10 * RATE) for _ in range(leechers)], Host(10 * RATE, RATE)
    world.connect_all()
    world.run_until(1.0)
    for node in nodes:
        node.swarm.read_along(way == "read")
        world.connect_origin(node, server)
    world.run(limit=600)
    assert server.sent == 0


def test_a_short_blob_leaves_the_seeder_about_once() -> None:
    copies = []
    for seed in range(1, 9):
        world, seeder, leechers = broadcast(4, 100 * MBIT, chunks=7, seed=seed)
        world.run(limit=10)
        copies.append(measure(world, seeder.host, leechers).seeder_copies)
    assert sum(copies) / len(copies) < 1.25


# Hundreds of small swarms with crashes, stalls, cuts, loss, liars: safe always, complete once faults stop.


FAULT_SEEDS = int(os.environ.get("SIM_SEEDS", "120"))  # `make sim` sets it
BATCH = 8  # seeds per test, so that pytest's own time does not count


@pytest.mark.parametrize("first", range(0, FAULT_SEEDS, BATCH))
def test_random_swarms_complete_after_faults(first: int) -> None:
    for seed in range(first, first + BATCH):
        try:
            check_ends_well(seed)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error


@pytest.mark.parametrize("do_meet", [True, False])
def test_a_sparing_seeder_sends_one_copy_unless_its_leechers_stall(do_meet: bool) -> None:
    """Its uplink is idle, as it is for small differences."""
    world = cdc_world(100, 1)
    seeder = world.add_seeder(up=2000 * MBIT, down=2000 * MBIT)
    seeder.swarm.spare(is_on=True)
    leechers = [world.add(up=100 * MBIT, down=100 * MBIT) for _ in range(8)]
    for one, two in combinations([seeder, *leechers], 2):
        if do_meet or one is seeder:
            world.connect(one, two)
    world.run(limit=3 * world.size / (100 * MBIT))
    assert seeder.host.sent / world.size <= (1.15 if do_meet else 8.1)


def test_small_differences_are_relayed_with_far_fewer_messages() -> None:
    messages = {}
    for is_sparing in (False, True):
        world = cdc_world(200, 1)
        seeder = world.add_seeder(up=1000 * MBIT, down=1000 * MBIT)
        leechers = [world.add(up=1000 * MBIT, down=1000 * MBIT) for _ in range(8)]
        for each in (seeder, *leechers):
            each.swarm.spare(is_on=is_sparing)
        world.connect_all()
        world.run(limit=20 * world.size / (1000 * MBIT))
        messages[is_sparing] = sum(each.messages for each in leechers)
    assert messages[True] < messages[False] / 3
