"""Random small swarms from a seed. Faults occur for a while, and then every node must finish.

Modelled on TigerBeetle's VOPR. During the faults only safety is checked (the invariants of `world`). Afterwards
liveness is checked too.
"""

from collections.abc import Callable
from random import Random

import numpy as np

from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.swarm.core.params import SwarmParams
from sim.network import Host
from sim.world import Node, World

FAULTS_S = 6.0
HEALED_LIMIT_S = 240.0  # a snub lasts 60 s at most


def random_world(seed: int) -> World:
    """3 to 8 nodes of any speed, a few dozen pieces of any size, and a schedule of faults."""
    rng = Random(seed)
    pieces = rng.randint(1, 60)
    lengths = np.array([rng.randint(1, 200_000) for _ in range(pieces)], dtype=np.uint32)
    world = World(
        lengths,
        seed=seed,
        params=SwarmParams(from_end=rng.random() < 0.3),
        latency=rng.choice([0.0002, 0.005, 0.08]),
        loss=rng.choice([0.0, 0.0, 0.02]),
        block_bytes=32 << 10,
    )
    world.report_s = 0.005 * (seed % 2)  # every other world batches its reports, as lanes do
    rates = [200_000, 2_000_000, 20_000_000]
    seeders = rng.choice([1, 1, 2])
    for _ in range(seeders):
        world.add_seeder(up=rng.choice(rates), down=rng.choice(rates))
    for _ in range(rng.randint(2, 6)):
        have = Bitfield(pieces)
        if rng.random() < 0.3:
            first = rng.randrange(pieces)
            have.add(first, rng.randint(0, pieces - first))
        world.add(up=rng.choice(rates), down=rng.choice(rates), have=have)
    if rng.random() < 0.3:
        world.nodes[-1].is_liar = True
    world.connect_all()
    for _ in range(rng.randint(0, 6)):
        at = rng.random() * FAULTS_S
        world.clock.at(at, inflict, world, Random(rng.random()))
    return world


def growing_world(seed: int) -> World:
    """2 to 7 nodes that begin with nothing, most with an origin of their own to read; it hangs now and then."""
    rng = Random(seed)
    lengths = np.full(rng.randint(1, 60), 100_000, dtype=np.uint32)
    world = World(
        lengths,
        seed=seed,
        latency=rng.choice([0.0002, 0.005, 0.08]),
        loss=rng.choice([0.0, 0.0, 0.02]),
        block_bytes=32 << 10,
        is_growing=True,
    )
    world.origin_delay_s = rng.choice([0.0, 0.05, 0.3])
    rates = [200_000, 2_000_000, 20_000_000]
    for number in range(rng.randint(2, 7)):
        node = world.add(up=rng.choice(rates), down=rng.choice(rates))
        if not number or rng.random() < 0.7:
            node.origin = Host(rng.choice(rates), 1.0)
            world.clock.at(0.2 * rng.random(), world.connect_origin, node, node.origin)
            if seed % 3 == 0:  # a mirror that never answers
                world.clock.at(0.1, world.connect_origin, node, Host(1.0, 1.0, is_stalled=True))
    world.clock.at(0.3 * rng.random(), world.connect_all)
    for _ in range(rng.randint(0, 6)):
        at = rng.random() * FAULTS_S
        world.clock.at(at, inflict, world, Random(rng.random()))
    for node in world.nodes:
        if node.origin is not None and rng.random() < 0.3:
            hangs_at = rng.random() * FAULTS_S
            world.clock.at(hangs_at, hang, node.origin)
            world.clock.at(hangs_at + rng.random() * FAULTS_S, recover, world, node)
    return world


def hang(origin: Host) -> None:
    """The origin stalls silently."""
    origin.is_stalled = True


def recover(world: World, node: Node) -> None:
    """The origin answers again, and stalled requests are aborted."""
    assert node.origin is not None
    for transfer in [each for each in node.incoming if each.peer in node.origins]:
        transfer.abort()
    node.origin.is_stalled = False
    world.network.wake(node.origin)
    node.pump()


def inflict(world: World, rng: Random) -> None:
    """One fault now, healed some time later."""
    node = rng.choice(world.nodes[1:])  # spare the first seeder, or some pieces could be lost for good
    kind = rng.choice(["kill", "stall", "cut", "join"])
    heal_at = world.clock.now + rng.random() * FAULTS_S
    if kind == "kill" and node.is_alive:
        world.kill(node)
        world.clock.at(heal_at, revive, world, node)
    elif kind == "stall":
        node.host.is_stalled = True
        world.clock.at(heal_at, unstall, world, node)
    elif kind == "cut" and node.is_alive:
        other = rng.choice(world.nodes)
        if other is not node:
            world.disconnect(node, other)
            world.clock.at(heal_at, world.connect_all)
    elif kind == "join":
        world.add(up=2_000_000, down=2_000_000)
        world.connect_all()


def revive(world: World, node: Node) -> None:
    if not node.is_alive:
        world.restart(node)


def unstall(world: World, node: Node) -> None:
    """Ends a stall realistically: the affected connections are reopened."""
    node.host.is_stalled = False
    if node.is_alive:
        for link in list(node.links.values()):
            world.disconnect(node, link.other)
        world.connect_all()
    world.network.wake(node.host)


def check_ends_well(seed: int, make: Callable[[int], World] = random_world) -> World:
    """Runs a random world to the end.

    Raises:
        AssertionError: an invariant broke, or a live node did not finish after the faults.
    """
    world = make(seed)
    world.run_until(2 * FAULTS_S)
    world.run(limit=world.clock.now + HEALED_LIMIT_S)
    for node in world.nodes:
        if node.is_alive and not node.is_liar:
            assert node.swarm.is_complete
            honest = [number for number, _ in node.bans if not world.nodes[number].is_liar]
            assert not honest, f"{node.number} banned honest {honest}: {node.bans}"
    return world
