"""Simulates whole swarms with the real scheduler and tracker in virtual time, from a printed seed.

Links carry 1 Gbit/s each way, and round trips take 1 ms. Every node dials peers from the tracker until it has 20 (12 in
the last table), and also accepts connections. Parameters are those of a real node. With faults, one node in ten joins
late, one in fifty has a fifth of the bandwidth, and one in a hundred is killed. Also, one block or message in 2,000 is
lost and arrives 0.2 s later. In racks, 32 nodes share one trunk with an eighth of their total bandwidth.

Efficiency is the bound divided by the time of the last full-bandwidth node, from its own start. There are two bounds:
the fluid one (size over the seeder's link rate), and one with store and forward of pieces (Kumar and Ross). Seconds are
CPU time of one process. The scheduler's seconds are spent in calls into its core, and each such call is an event.

The simulation checks all effects: nothing unverified is announced or served, and nothing held is fetched. It checks a
node's state after one step in 200. At the end, every live node must be complete.

    python bench/sim.py [--seed 1] [--only 1,4] [--processes 2]
"""

import argparse
import math
import multiprocessing
import resource
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

# Replaces this directory in the path, because this file would shadow the tests' package `sim`.
sys.path[0] = str(Path(__file__).parent.parent / "tests")

from sim.large import RATE, Large, LargeWorld  # noqa: E402 - the path comes first

MIB = 1 << 20
SMALL = Large(nodes=64, pieces=800, piece_bytes=MIB, block_bytes=MIB // 4, peers=20)
THOUSAND = Large(nodes=1000, pieces=1200, piece_bytes=4 * MIB, block_bytes=MIB, peers=20)
# These swarms differ only in N, so the cost per node can be compared. More pieces would be too expensive with 10,000
# nodes. With so few pieces, the start and end of a broadcast dominate, so efficiency is low at every N.
SCALED = Large(nodes=64, pieces=24, piece_bytes=4 * MIB, block_bytes=MIB, peers=12, faults=True)
SWARMS = [
    *(SMALL, replace(SMALL, faults=True), replace(SMALL, racks=True)),
    *(THOUSAND, replace(THOUSAND, pieces=700, faults=True), replace(THOUSAND, pieces=200, racks=True)),
    *(replace(SCALED, nodes=nodes) for nodes in (64, 250, 1000, 10_000)),
]


@dataclass(frozen=True, slots=True)
class Result:
    """The results of one swarm. Times are virtual seconds unless marked as CPU."""

    large: Large
    last_s: float
    median_s: float
    slow_factor: float | None
    copies: float
    redundant: float
    across: float | None
    peers: float
    tracker_rate: float
    messages: int
    events: int
    core_cpu_s: float
    cpu_s: float
    peak_mib: int

    @classmethod
    def of(cls, run: LargeWorld, *, cpu_s: float) -> Result:
        large, world = run.large, run.world
        alive = [node for node in run.leechers if node.is_alive]
        times = sorted(_seconds(node) for node in alive if node.host.up == RATE)
        slow = [_seconds(node) * node.host.down / large.size for node in alive if node.host.up < RATE]
        trunks = set(world.network.trunks.values())
        carried = sum(trunk.carried for trunk in trunks) / large.size
        return cls(
            large=large,
            last_s=times[-1],
            median_s=times[len(times) // 2],
            slow_factor=max(slow, default=None),
            copies=run.seeder.host.sent / large.size,
            redundant=sum(node.received for node in alive) / (large.size * len(alive)) - 1,
            across=carried / (len(trunks) - 1) if trunks else None,
            peers=sum(len(node.links) for node in world.nodes) / len(world.nodes),
            tracker_rate=run.tracker_requests / world.clock.now,
            messages=sum(node.messages for node in world.nodes),
            events=run.stopwatch.events,
            core_cpu_s=run.stopwatch.seconds,
            cpu_s=cpu_s,
            peak_mib=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10,
        )

    @property
    def node_pieces(self) -> int:
        return self.large.nodes * self.large.pieces

    def __str__(self) -> str:
        slow = f", slow nodes at most {self.slow_factor:.2f} x their own bound" if self.slow_factor else ""
        across = f", across trunks {self.across:.2f} for each other rack" if self.across is not None else ""
        return (
            f"{self.large}, {self.peers:.0f} peers each\n"
            f"   efficiency {self.large.fluid_s / self.last_s:.3f} of the fluid bound, "
            f"{self.large.stored_s / self.last_s:.3f} with store-and-forward; "
            f"median node {self.large.fluid_s / self.median_s:.3f}{slow}\n"
            f"   copies by the seeder {self.copies:.3f}, redundant {100 * self.redundant:.2f} %{across}\n"
            f"   tracker {self.tracker_rate:.1f} requests/s; {self.messages / self.node_pieces:.1f} messages a "
            f"node and piece\n"
            f"   scheduler {1e6 * self.core_cpu_s / self.events:.1f} us an event ({self.events:,} events), "
            f"{1e6 * self.core_cpu_s / self.node_pieces:.0f} us a node and piece; "
            f"simulator and scheduler {self.cpu_s:.0f} s, {self.peak_mib} MiB"
        )


def _seconds(node) -> float:
    return node.finished_at - node.started_at


def simulate(large: Large, seed: int) -> Result:
    started = time.process_time()
    run = LargeWorld(large, seed)
    run.run()
    return Result.of(run, cpu_s=time.process_time() - started)


def scaling(results: list[Result]) -> str:
    """Cost per node against N. The last column stays below 1 if the cost grows no faster than log N."""
    first = results[0]
    lines = [
        f"cost of a node against N, {first.large.nodes} nodes = 1; each per node and piece",
        "     N    us  events  messages  cost / log N",
    ]
    for one in results:
        cost = one.core_cpu_s / one.node_pieces
        growth = cost / (first.core_cpu_s / first.node_pieces)
        logs = math.log2(one.large.nodes) / math.log2(first.large.nodes)
        lines.append(
            f"{one.large.nodes:6,}  {1e6 * cost:4.0f}  {one.events / one.node_pieces:6.1f}  "
            f"{one.messages / one.node_pieces:8.1f}  {growth / logs:12.2f}"
        )
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", help="numbers of swarms, as printed: 1,4")
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args()
    numbers = (
        [int(text) for text in arguments.only.split(",")] if arguments.only else range(1, len(SWARMS) + 1)
    )
    started = time.perf_counter()
    print(f"seed {arguments.seed}, links of {RATE * 8 / 1e9:.3f} Gbit/s payload", flush=True)
    # One process per swarm, longest first. This frees memory, and gives each swarm its own peak.
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(arguments.processes, context, max_tasks_per_child=1) as pool:
        order = sorted(numbers, key=lambda number: -SWARMS[number - 1].nodes * SWARMS[number - 1].pieces)
        futures = {number: pool.submit(simulate, SWARMS[number - 1], arguments.seed) for number in order}
        results = []
        for number in numbers:
            results.append(futures[number].result())
            print(f"{number:2}. {results[-1]}", flush=True)
    scaled = [one for one in results if one.large.peers == SCALED.peers]
    if scaled:
        print(scaling(scaled))
    print(f"{time.perf_counter() - started:.0f} s in {arguments.processes} processes")


if __name__ == "__main__":
    main()
