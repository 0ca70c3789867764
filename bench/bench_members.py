"""Measures what a cluster costs while nothing changes, and how fast a change reaches all members. It needs root.

    python bench/bench_members.py [names] [runs] [members] [--seconds 180]

names     an idle keeper and its tracker: 200 names beside one, in the same minutes
runs      an idle holder: 100 finished runs beside one, in the same minutes
members   one tracker, one keeper and 10, 100 and 1,000 light members (`light_members.py`) with the same 100 names

Each machine is a network namespace. Packets are counted on its link, in both directions, with an MTU of 1,500.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from common import cpu_of, machine, table
from netns import Host, Network, run, why_not

MEGALFS = [sys.executable, "-m", "megalfs"]
WAIT_S = 600.0
PROCESSES = 2  # of light members
CHANGES = 3
PUBLISH = """
import os, sys, megalfs
for at in range(int(sys.argv[1])):
    os.makedirs(f"model{at}")
    for file in ("config.json", "model.bin"):
        open(f"model{at}/{file}", "wb").write(os.urandom(10_000))
    megalfs.publish(f"model{at}", name=f"model{at}")
"""
SAVE = """
import os, sys, megalfs
os.makedirs("out")
for run in range(int(sys.argv[1])):
    for file in ("model.bin", "optimizer.bin"):
        open(f"out/{file}", "wb").write(os.urandom(100_000))
    megalfs.Checkpoints(f"run{run}", keep=1).save("out", step=1)
"""


def wait_until(check: Callable[[], object], what: str) -> None:
    """Ends the benchmark if something does not happen."""
    until = time.monotonic() + WAIT_S
    while not check():
        if time.monotonic() > until:
            raise SystemExit(f"bench_members: waited in vain for {what}")
        time.sleep(0.1)


class Machine:
    """A namespace with a home."""

    def __init__(self, stack: ExitStack, host: Host, home: Path) -> None:
        self.stack, self.host, self.home = stack, host, home
        self.environ = os.environ | {
            "HOME": str(home), "MEGALFS_ROOT": str(home / "root"), "MEGALFS_KEEP_DIR": str(home / "kept"),
            "MEGALFS_HUB_UPSTREAM": "", "MEGALFS_DISCOVER": "false", "MEGALFS_HOST": home.name,
        }  # fmt: skip
        home.mkdir()
        run(
            "ip", "-n", host.name, "link", "set", "eth0", "gso_max_segs", "1"
        )  # else 64 KB count as one packet

    def run(self, *argv: str) -> str:
        """The output of a command."""
        done = subprocess.run(
            self.host.command(list(argv)),
            cwd=self.home,
            env=self.environ,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise SystemExit(f"bench_members: {done.stderr}")
        return done.stdout

    def start(self, *argv: str) -> tuple[subprocess.Popen[bytes], Path]:
        """A process that runs until the end, and the file with its output."""
        log = self.home / f"{time.monotonic_ns()}.log"
        with log.open("wb") as out:
            process = subprocess.Popen(
                self.host.command(list(argv)), cwd=self.home, env=self.environ, stdout=out, stderr=out
            )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process, log

    def serve(self, *command: str) -> None:
        """Starts its node or tracker."""
        self.node, log = self.start(*MEGALFS, *command, "--json")
        wait_until(lambda: '"ready"' in log.read_text(), "a node")

    def used(self) -> tuple[float, int]:
        """The CPU seconds of its node, and the packets on its link."""
        lines = Path(f"/proc/{self.node.pid}/net/dev").read_text().splitlines()
        link = next(line for line in lines if "eth0:" in line).split()
        return cpu_of(self.node.pid), int(link[2]) + int(link[10])


@contextmanager
def cluster(count: int) -> Iterator[list[Machine]]:
    """Members, each of which can give orders. The first runs the tracker, and the second a node."""
    with Network(count, 10_000) as network, tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        machines = [Machine(stack, host, Path(top, str(at))) for at, host in enumerate(network.hosts)]
        head, ticket = machines[0], Path(top, "ticket")
        address = f"{head.host.address}:7427"
        ticket.write_text(head.run(*MEGALFS, "cluster", "init", "--operator", "--address", address))
        head.serve("tracker")
        for each in machines[1:]:
            each.run(*MEGALFS, "cluster", "join", str(ticket))
        machines[1].serve("node", "start")
        yield machines


def keep(store: Machine, keeper: Machine, count: int) -> None:
    """Publishes names on one machine, and returns when another keeps them."""
    store.run(sys.executable, "-c", PUBLISH, str(count))
    names = [f"model{at}" for at in range(count)]
    keeper.serve("node", "start")
    keeper.run(*MEGALFS, "keep", *names, "--wait", "10m")


def idle(machines: Sequence[Machine], args: argparse.Namespace) -> list[tuple[float, int]]:
    """What each uses in some seconds of rest."""
    time.sleep(args.settle)
    before = [each.used() for each in machines]
    time.sleep(args.seconds)
    after = [each.used() for each in machines]
    return [(end[0] - start[0], end[1] - start[1]) for start, end in zip(before, after, strict=True)]


def ratios(who: str, one: tuple[float, int], many: tuple[float, int]) -> list[list[str]]:
    """Two rows."""
    rows = zip(("CPU seconds", "packets"), one, many, strict=True)
    return [[f"{who}, {what}", f"{a:.4g}", f"{b:.4g}", f"{b / a:.2f}"] for what, a, b in rows]


def names(args: argparse.Namespace) -> str:
    """The first table."""
    with cluster(3) as one, cluster(3) as many:
        keep(one[1], one[2], 1)
        keep(many[1], many[2], args.names)
        used = idle([one[2], many[2], one[0], many[0]], args)
    rows = ratios("keeper", *used[:2]) + ratios("tracker", *used[2:])
    return table([f"in {args.seconds:g} s", "1 name", f"{args.names} names", "ratio"], rows)


def runs(args: argparse.Namespace) -> str:
    """The second table. Each run has a copy on two members."""
    with cluster(3) as one, cluster(3) as many:
        for (_, _, holder), count in ((one, 1), (many, args.runs)):
            holder.serve("node", "start")
            holder.run(sys.executable, "-c", SAVE, str(count))
        used = idle([one[2], many[2]], args)
    return table([f"in {args.seconds:g} s", "1 run", f"{args.runs} runs", "ratio"], ratios("holder", *used))


def crowd(count: int, args: argparse.Namespace) -> dict[str, str]:
    """One column of the third table. A change counts from the start of its command."""
    with cluster(4) as (head, store, keeper, light):
        keep(store, keeper, args.shared)
        script, ticket = (
            Path(__file__).with_name("light_members.py").absolute(),
            head.home.with_name("ticket"),
        )
        argv = sys.executable, str(script), str(ticket), str(count // PROCESSES), str(args.shared)
        logs = [light.start(*argv)[1] for _ in range(PROCESSES)]

        def until_all(goal: str, since: float) -> float:
            def times() -> list[float | None]:
                lines = ([x.split() for x in log.read_text().splitlines()] for log in logs)
                found = ((float(x[2]) for x in each if len(x) == 3 and x[0] == goal) for each in lines)
                return [next((at for at in each if at > since), None) for each in found]

            wait_until(lambda: all(times()), f"the goal '{goal}'")
            return max(filter(None, times())) - since

        def new_version() -> float:
            (model := store.home / "model0/model.bin").write_bytes(os.urandom(10_000))
            before, began = (link := keeper.home / "kept/model0").readlink(), time.time()
            store.run(*MEGALFS, "publish", str(model.parent), "--name", "model0")
            took_s = until_all("version", began)
            wait_until(lambda: link.readlink() != before, "the keeper")
            time.sleep(10)
            return took_s

        def new_order(at: int) -> float:
            began = time.time()
            store.run(*MEGALFS, "gc", "--on", f"rack{at}")
            took_s = until_all("orders", began)
            time.sleep(3)
            return took_s

        until_all("announced", 0.0)
        (cpu_s, packets), (keeper_s, _) = idle([head, keeper], args)
        resident = Path(f"/proc/{head.node.pid}/status").read_text().partition("VmRSS:")[2].split()[0]
        before_s = head.used()[0]
        version_s = max(new_version() for _ in range(CHANGES))
        version_cpu_s = (head.used()[0] - before_s) / CHANGES
        order_s = max(map(new_order, range(CHANGES)))
        head.node.kill()
        head.node.wait()
        began = time.time()
        head.serve("tracker")
        restart_s = until_all("announced", began)
        new_version()
    return {
        "idle tracker, cores": f"{cpu_s / args.seconds:.3f}",
        "its packets a second": f"{packets / args.seconds:.0f}",
        "its memory, MB": f"{int(resident) * 1024 / 1e6:.0f}",
        "idle keeper, cores": f"{keeper_s / args.seconds:.3f}",
        f"a new version, until all know it; worst of {CHANGES}, s": f"{version_s:.2f}",
        "the tracker's CPU seconds for it, with what follows": f"{version_cpu_s:.2f}",
        f"a new order, until all know it; worst of {CHANGES}, s": f"{order_s:.2f}",
        "`kill -9` of the tracker, until all have announced again, s": f"{restart_s:.1f}",
    }


def members(args: argparse.Namespace) -> str:
    """The third table."""
    columns = [crowd(count, args) for count in args.members]
    rows = [[what, *(each[what] for each in columns)] for what in columns[0]]
    return table(["members", *(f"{count:,}" for count in args.members)], rows)


def main() -> None:
    """Prints the tables."""
    tables = {each.__name__: each for each in (names, runs, members)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("tables", nargs="*", choices=list(tables))
    parser.add_argument("--seconds", type=float, default=180.0)
    parser.add_argument("--settle", type=float, default=70.0, help="the seconds before those")
    parser.add_argument("--names", type=int, default=200)
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--members", type=int, nargs="+", default=[10, 100, 1000])
    parser.add_argument("--shared", type=int, default=100, help="the names that all members keep")
    args = parser.parse_args()
    if reason := why_not():
        raise SystemExit(f"bench_members: {reason}")
    print(machine())
    for name in args.tables or tables:
        print("", tables[name](args), sep="\n", flush=True)


if __name__ == "__main__":
    main()
