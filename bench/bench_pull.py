"""Pull of one file over loopback, verified, beside what a user would use instead, in one run.

    .venv/bin/python bench/bench_pull.py [--size-mib 1024] [--rounds 5] [--congestion reno] [--durable]

Every round runs every contender once, interleaved, because the machine is noisy; medians and the best are
printed, with ratios to plain `curl -o file` from nginx and to libtorrent's CPU seconds. Both ends are counted
in CPU seconds per GiB. The page cache is warm on both ends and nothing is synced to disk, for any contender.
With `--durable`, megalfs syncs its file as it does by default, and one fdatasync follows each rival.

BBR paces loopback, so as root everything runs in a network namespace of its own with `--congestion`, for
rivals and megalfs alike; without root the system's stays, for all of them too.

megalfs is timed as its `--json` summary says (from the call to the renamed file), the others by wall clock
around the process; the whole process of megalfs, with the start of its interpreter, stands beside it. A round
that is not counted comes first: it writes the bytecode, which an installed package has.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import MappingProxyType

sys.path.insert(0, str(Path(__file__).resolve().parent))

from common import PeakMemory, cpu_of, machine, make_model, table, touch_free_memory
from pull_rivals import Rival, rivals

REPOSITORY = Path(__file__).resolve().parent.parent
SMALL_BYTES = 300_000


@dataclass
class Timing:
    """One run: seconds, CPU seconds of both ends, peak memory of the client."""

    seconds: float
    cpu_s: float
    rss_mib: float
    wall_s: float


@dataclass
class Contender:
    """One tool that transfers the file."""

    name: str
    run: Callable[[Path], Timing]
    timings: list[Timing] = field(default_factory=list)

    def median(self, figure: str) -> float:
        """The median of one figure over all rounds."""
        return statistics.median(getattr(timing, figure) for timing in self.timings)

    @property
    def best_s(self) -> float:
        """The fastest round."""
        return min(timing.seconds for timing in self.timings)


def cpu_of_family(pid: int) -> float:
    """A process and its direct children (nginx's workers)."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return cpu_of(pid) + sum(cpu_of(int(child)) for child in children)


def run_client(argv: list[str], *, env: dict[str, str], servers: list[int], out: Path) -> tuple[Timing, str]:
    """Runs a client to its end; counts its CPU and what its servers used meanwhile."""
    out.unlink(missing_ok=True)
    before = sum(cpu_of_family(pid) for pid in servers)
    started = time.perf_counter()
    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        process = subprocess.Popen(argv, env=env, stdout=stdout, stderr=stderr)
        peak = PeakMemory(process.pid)
        _, status, client = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        wall = time.perf_counter() - started
        stdout.seek(0)
        stderr.seek(0)
        if process.returncode:
            raise SystemExit(f"{argv[0]} failed: {stderr.read().decode()[-500:]}")
        used = client.ru_utime + client.ru_stime + sum(cpu_of_family(pid) for pid in servers) - before
        return Timing(wall, used, peak.stop(), wall), stdout.read().decode()


class Megalfs:
    """Seeders and pulls of megalfs."""

    def __init__(
        self,
        directory: Path,
        model: Path,
        small: Path,
        *,
        seeders: int,
        environ: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        self.directory = directory
        self.env = {
            **os.environ,
            "PYTHONPATH": str(REPOSITORY),
            "PYTHONSAFEPATH": "1",
            "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
            "MEGALFS_DURABLE": "false",
            "NO_PROXY": "*",
            "MEGALFS_DISCOVER": "false",
            **environ,
        }
        self.env.pop("PYTHONDONTWRITEBYTECODE", None)
        self.processes: list[subprocess.Popen[str]] = []
        self.ports: list[int] = []
        self.ready: dict[str, object] = {}  # what the last seeder says of itself
        self.key = ""
        self.oids: list[str] = []
        for index in range(seeders):
            self._seed([model, small], index)

    def _seed(self, files: list[Path], index: int) -> None:
        argv = self._argv(
            f"seeder{index}", "seed", *map(str, files), "--listen", "127.0.0.1:0", "--json", "--quiet"
        )
        process = subprocess.Popen(argv, env=self.env, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        self.oids.clear()
        for line in process.stdout:
            record = json.loads(line)
            if record.get("event") == "ready":
                self.ready = record
                self.ports.append(record["port"])
                self.key = self.key or record["key"]
                break
            self.oids.append(record["oid"])
        self.processes.append(process)

    def contenders(self, name: str = "megalfs") -> list[Contender]:
        """Both proofs, from one seeder and from three."""
        return [
            Contender(
                f"{name}, {proof}, {seeders} seeder{'s' if seeders > 1 else ''}",
                partial(self.pull, seeders=seeders, is_trusted=proof == "trusted key"),
            )
            for seeders in (1, 3)
            for proof in ("trusted key", "SHA-256 proof")
        ]

    def _argv(self, root: str, *argv: str) -> list[str]:
        return [sys.executable, "-m", "megalfs", "--root", str(self.directory / root), *argv]

    def pull(self, out: Path, *, seeders: int, is_trusted: bool = True, is_small: bool = False) -> Timing:
        """One pull into a fresh root."""
        shutil.rmtree(self.directory / "puller", ignore_errors=True)
        peers = [word for port in self.ports[:seeders] for word in ("--peer", f"127.0.0.1:{port}")]
        keys = ["--key", self.key] if is_trusted else []
        oid = self.oids[is_small]
        argv = self._argv(
            "puller", "pull", oid, "-o", str(out), "--json", "--listen", "127.0.0.1:0", *peers, *keys
        )
        servers = [process.pid for process in self.processes]
        timing, stdout = run_client(argv, env=self.env, servers=servers, out=out)
        timing.seconds = json.loads(stdout.splitlines()[-1])["seconds"]
        return timing

    def close(self) -> None:
        """Ends the seeders."""
        for process in self.processes:
            process.terminate()
            process.wait()


def main() -> None:
    """Runs the rounds and prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--size-mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--congestion", default="reno", help="of everybody, as root; empty: the system's")
    parser.add_argument("--durable", action="store_true", help="wait until each file is on the disk")
    parser.add_argument(
        "--release", type=Path, metavar="DIR", help="also a built checkout of another version"
    )
    args = parser.parse_args()
    if args.congestion:
        enter_namespace(args.congestion)
    with tempfile.TemporaryDirectory(prefix="megalfs-bench-") as name:
        directory = Path(name)
        model = make_model(directory / "served" / "model.safetensors", args.size_mib)
        small = make_small(directory / "served" / "small.bin")
        checkouts = {"megalfs": REPOSITORY} | ({"release": args.release.resolve()} if args.release else {})
        versions = {
            label: Megalfs(
                directory / label,
                model,
                small,
                seeders=3,
                environ={"MEGALFS_DURABLE": str(args.durable).lower(), "PYTHONPATH": str(checkout)},
            )
            for label, checkout in checkouts.items()
        }
        others = list(rivals(directory, model))
        try:
            contenders = [rival_contender(rival, durable=args.durable) for rival in others]
            contenders += [each for label, version in versions.items() for each in version.contenders(label)]
            run_rounds(contenders, directory / "out.bin", args.rounds, size=model.stat().st_size)
            ours = versions["megalfs"]
            waits = [ours.pull(directory / "out.bin", seeders=1, is_small=True) for _ in range(5)]
        finally:
            for version in versions.values():
                version.close()
            for rival in others:
                rival.close()
        print(machine())
        report(contenders, model.stat().st_size)
        print(f"\na file of {SMALL_BYTES} bytes, whole process: best {min(t.wall_s for t in waits):.3f} s")


def enter_namespace(congestion: str) -> None:
    """Starts this program again in a network namespace with that congestion control, unless it is in one."""
    if os.environ.get("MEGALFS_BENCH_INSIDE"):
        return
    setup = 'ip link set lo up && sysctl -q -w net.ipv4.tcp_congestion_control="$0"'
    probe = ["unshare", "-n", "sh", "-c", setup, congestion]
    try:
        can = subprocess.run(probe, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        can = False
    if not can:
        print("no network namespace (needs root, unshare and iproute2): everybody runs with the system's TCP")
        return
    os.environ["MEGALFS_BENCH_INSIDE"] = "1"
    os.execvp("unshare", [*probe[:4], f'{setup} && exec "$@"', congestion, sys.executable, *sys.argv])


def make_small(path: Path) -> Path:
    """The file used to measure the fixed overhead of a pull."""
    path.write_bytes(os.urandom(SMALL_BYTES))
    return path


def rival_contender(rival: Rival, *, durable: bool) -> Contender:
    """A rival, timed as a whole process."""

    def run(out: Path) -> Timing:
        timing = run_client(rival.argv(out), env=dict(os.environ), servers=rival.servers, out=out)[0]
        if durable:
            started, cpu_s = time.perf_counter(), time.thread_time()
            with out.open("rb") as file:
                os.fdatasync(file)
            timing.seconds = timing.wall_s = timing.wall_s + time.perf_counter() - started
            timing.cpu_s += time.thread_time() - cpu_s
        return timing

    return Contender(rival.name, run)


def run_rounds(contenders: list[Contender], out: Path, rounds: int, *, size: int) -> None:
    """Runs each contender once a round, after a warm-up round. Prefaults `size` bytes for each run."""
    for number in range(-1, rounds):
        for contender in contenders:
            touch_free_memory(out.parent, size + size // 2)
            timing = contender.run(out)
            if number >= 0:
                contender.timings.append(timing)
            out.unlink(missing_ok=True)
        print(f"round {number + 1} of {rounds} done", file=sys.stderr)


def report(contenders: list[Contender], size: int) -> None:
    """Medians, the best, ratios to curl and to libtorrent where they ran."""
    curl = next((each.median("seconds") for each in contenders if each.name.startswith("curl")), None)
    torrent = next((each.median("cpu_s") for each in contenders if each.name.startswith("libtorrent")), None)
    rows = [
        [
            each.name,
            f"{size / each.median('seconds') / 1e6:.0f}",
            f"{size / each.best_s / 1e6:.0f}",
            _ratio(curl, each.median("seconds")),
            _ratio(curl, each.median("wall_s")),
            f"{each.median('cpu_s') * 2**30 / size:.2f}",
            _ratio(each.median("cpu_s"), torrent),
            f"{max(timing.rss_mib for timing in each.timings):.0f}",
        ]
        for each in contenders
    ]
    head = [
        "contender",
        "MB/s median",
        "MB/s best",
        "x curl",
        "x curl, whole process",
        "CPU s/GiB both ends",
        "of libtorrent's CPU",
        "peak MiB",
    ]
    print(table(head, rows))


def _ratio(of: float | None, to: float | None) -> str:
    return "" if of is None or to is None else f"{of / to:.2f}"


if __name__ == "__main__":
    main()
