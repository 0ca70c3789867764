"""Pulls in a cloud at a hundredth of its speed, beside aria2c and rclone, in one run.

    sudo .venv/bin/python bench/bench_cloud.py [ROW ...] [--rounds 1] [--mib N] [--release DIR]

Times are those of whole processes, as medians of interleaved rounds. The rivals fetch from nginx over HTTP, with 16
connections, and verify nothing. The machines are members of one cluster. Only aria2c is told the second address.

The row `cpu` has no limit on its link. It reports CPU seconds for each GiB: of both ends, and of each event loop alone.
A pull of 1 MiB is subtracted from the loop's time. floor.c reads, encrypts, sends, decrypts and writes, and no more.
The row `small` times the start of a pull by name. The row `large` has 16 GiB, and needs 45 GB of disk.
"""

import argparse
import filecmp
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parent))

from cloud import address_on, bytes_sent, cloud, why_not
from common import cpu_of, machine, make_model, table, touch_free_memory
from far_servers import REPOSITORY, Version, start_nginx
from netns import Host, run
from wan import started

MIB, GIB = 1 << 20, 1 << 30
NAME = "model.safetensors"


@dataclass(frozen=True)
class Row:
    """One case. Each machine has the same cards."""

    case: str
    mib: int
    cards_mbit: tuple[int, ...]
    cap_mbit: int = 0
    leechers: int = 1
    is_weights: bool = False
    is_by_name: bool = False


ROWS = {
    "peer": Row("1 Gbit/s, 50 Mbit/s a flow", 2048, (1000,), 50),
    "weights": Row("the same, bf16", 2048, (1000,), 50, is_weights=True),
    "swarm": Row("1 + 4 machines, 200 Mbit/s, 10 a flow", 256, (200,), 10, leechers=4),
    "cards": Row("two cards of 300 Mbit/s", 1024, (300, 300)),
    "large": Row("bf16, 4 Gbit/s, 200 Mbit/s a flow", 16384, (4000,), 200, is_weights=True),
    "cpu": Row("no limit", 2048, (0,)),
    "small": Row("4 MiB by name", 4, (0,), is_by_name=True),
}


@dataclass(frozen=True)
class Timing:
    """One download. `copies` is what the first host sent. The loops' times are those of the main threads."""

    seconds: float
    copies: float
    cpu_s: float
    pull_loop_s: float
    seed_loop_s: float


class Scene:
    """The hosts and the file of one row."""

    def __init__(self, stack: ExitStack, row: Row, work: Path) -> None:
        self.row, self.work, self.file = row, work, work / "served" / NAME
        self.head, *self.gpus = stack.enter_context(
            cloud(1 + row.leechers, row.cards_mbit, cap_mbit=row.cap_mbit)
        )
        self.file.parent.mkdir()
        if row.is_weights:
            make_model(self.file, row.mib)
        else:
            with self.file.open("wb") as file:
                file.writelines(np.random.default_rng(at).bytes(MIB) for at in range(row.mib))
        (work / "secret").write_text(os.urandom(32).hex())
        self._nginx = start_nginx(stack, self.head, self.file.parent, work)

    def rivals(self) -> Iterator[tuple[str, Callable[[], Timing]]]:
        """Those that are installed. They sit out the swarm, where each machine would get a quarter of the link."""
        urls = [f"http://{address_on(self.head, card)}" for card in range(len(self.row.cards_mbit))]
        rclone = ["rclone", "copy", "-q", "--multi-thread-streams=16", "--multi-thread-cutoff=16M"]
        commands = {
            "aria2c": ["aria2c", "-q", "-x16", "-s16", "-k1M", "--file-allocation=none"]
            + [f"{url}/{NAME}" for url in urls],
            "rclone": [*rclone, "--config=/dev/null", f"--http-url={urls[0]}", f":http:{NAME}", "."],
        }
        for name, argv in commands.items() if self.row.leechers == 1 else ():
            if shutil.which(name):
                yield (
                    name,
                    partial(self._timed, {self.gpus[0]: argv}, {"PATH": os.environ["PATH"]}, self._nginx),
                )

    def floor(self) -> Timing:
        """One transfer by floor.c."""
        program = str(self.work / "floor")
        run("cc", "-O2", "-o", program, str(REPOSITORY / "bench/floor.c"), "-lcrypto")
        ends = [self.head.address, str(self.file.stat().st_size)]
        with started(
            self.head.command([program, "send", str(self.file), *ends]), stdout=subprocess.PIPE
        ) as sender:
            sender.stdout.readline()  # it listens
            return self._timed(
                {self.gpus[0]: [program, "receive", NAME, *ends]}, dict(os.environ), sender.pid
            )

    def pull(self, version: Version) -> Timing:
        """One pull on each machine, from a seeder that has just started."""
        version.environ["MEGALFS_CLUSTER_SECRET"] = str(self.work / "secret")
        with ExitStack() as stack:
            pid, link = version.serve(stack, self.head, "seed", str(self.file))
            for host in self.gpus:
                version.forget(host)
            stays = ["--linger", "60"] * (self.row.leechers > 1)
            target = [NAME, "--peer", self.head.address] if self.row.is_by_name else [link]
            commands = {host: version.command(host, "-q", "pull", *target, *stays) for host in self.gpus}
            return self._timed(commands, version.environ, pid, do_stay=bool(stays))

    def _timed(
        self, commands: dict[Host, list[str]], environ: dict[str, str], server: int, *, do_stay: bool = False
    ) -> Timing:
        """Runs the commands at once, until they end. Those that stay are done when their files appear."""
        out, size = self.work / "out", self.file.stat().st_size
        shutil.rmtree(out, ignore_errors=True)
        files = [out / host.name / NAME for host in commands]
        for file in files:
            file.parent.mkdir(parents=True)
        touch_free_memory(self.work, size * len(files))

        def counts(pids: list[int]) -> np.ndarray:
            sent = sum(bytes_sent(self.head, card) for card in range(len(self.row.cards_mbit))) / size
            loops = sum(map(_main_thread_s, pids)), _main_thread_s(server)
            return np.array([sent, sum(map(cpu_of, [server, *pids])), *loops])

        with ExitStack() as stack:
            before, began = counts([]), time.perf_counter()
            pids = []
            for host, argv in commands.items():
                client = started(
                    host.command(argv), env=environ, cwd=out / host.name, stdout=subprocess.DEVNULL
                )
                pids.append(stack.enter_context(client).pid)
            while do_stay and not all(map(Path.exists, files)) and time.perf_counter() < began + 120:
                time.sleep(0.02)
            for pid in () if do_stay else pids:
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # /proc keeps its times
            timing = Timing(time.perf_counter() - began, *(counts(pids) - before))
        assert all(filecmp.cmp(self.file, file, shallow=False) for file in files)
        return timing


def _main_thread_s(pid: int) -> float:
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


def measure(row: Row, options: argparse.Namespace, *, has_rivals: bool = True) -> dict[str, Timing]:
    """The medians of all contenders."""
    rounds = defaultdict(list)
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-cloud-")))
        scene = Scene(stack, row, work)
        contenders = {name: each for name, each in scene.rivals() if has_rivals and name in options.rivals}
        if has_rivals and not any(row.cards_mbit):
            contenders["floor.c"] = scene.floor
        contenders["megalfs"] = partial(scene.pull, Version(work))
        if options.release:
            contenders["release"] = partial(scene.pull, Version(work, options.release.resolve(), "release"))
        for _ in range(options.rounds):
            for name, contender in contenders.items():
                rounds[name].append(timing := contender())
                print(f"{row.case}: {name} {timing.seconds:.2f} s", file=sys.stderr)
    return {
        name: Timing(*map(statistics.median, zip(*(vars(each).values() for each in timings), strict=True)))
        for name, timings in rounds.items()
    }


def share_line(row: Row, found: dict[str, Timing]) -> list[str]:
    """The shares of the sum of the cards."""
    bound_s = row.mib * MIB * 8e-6 / sum(row.cards_mbit)
    shares = {name: f"{bound_s / each.seconds:.2f}" for name, each in found.items()}
    ours = shares.pop("megalfs"), f"{found['megalfs'].copies:.2f}"
    return [row.case, ", ".join(map(" ".join, shares.items())), *ours]


def cpu_lines(row: Row, found: dict[str, Timing], start: dict[str, Timing]) -> Iterator[list[str]]:
    """The times for each GiB. `start` has those of a tiny pull."""
    gib = row.mib * MIB / GIB
    for name, each in found.items():
        figures = each.seconds / gib, each.cpu_s / gib, each.cpu_s / found["floor.c"].cpu_s
        line = [name, *(f"{figure:.2f}" for figure in figures)]
        if tiny := start.get(name):
            loops = each.pull_loop_s - tiny.pull_loop_s, each.seed_loop_s - tiny.seed_loop_s
            line += [f"{seconds / gib:.4f}" for seconds in loops]
        yield [*line, "", ""][:6]


def main() -> None:
    """Prints the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=" ".join(ROWS))
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--mib", type=int, help="another size for the rows")
    parser.add_argument("--rivals", default="aria2c,rclone")
    parser.add_argument(
        "--release", type=Path, metavar="DIR", help="also a built checkout of another version"
    )
    options = parser.parse_args()
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"no such row: {' '.join(unknown)}")
    if (why := why_not() if shutil.which("nginx") else "apt-get install nginx libssl-dev") is not None:
        raise SystemExit(f"bench_cloud: {why}")
    names = options.rows or [*ROWS]
    start = measure(Row("start", 1, (0,)), options, has_rivals=False)  # it also writes the bytecode
    if options.mib:
        ROWS.update({name: replace(ROWS[name], mib=options.mib) for name in names})
    found = {name: measure(ROWS[name], options) for name in names}
    print(f"{machine()}; load {os.getloadavg()[0]:.1f}")
    if shares := [share_line(ROWS[name], found[name]) for name in names if any(ROWS[name].cards_mbit)]:
        print(table(["case", "others", "megalfs", "copies"], shares))
    if "cpu" in found:
        head = ["contender", "s/GiB", "CPU s/GiB", "x floor", "loop of the pull", "loop of the seeder"]
        print(table(head, list(cpu_lines(ROWS["cpu"], found["cpu"], start))))
    if "small" in found:
        rows = [[name, f"{each.seconds:.3f}", f"{each.cpu_s:.2f}"] for name, each in found["small"].items()]
        print(table([ROWS["small"].case, "s", "CPU s"], rows))


if __name__ == "__main__":
    main()
