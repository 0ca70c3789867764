"""Pulls over long links and over a fast one, beside curl, aria2c and rsync, in one run.

    sudo .venv/bin/python bench/bench_far.py [ROW ...] [--rounds 1] [--congestion bbr] [--release DIR]

Times are those of whole processes, as medians of interleaved rounds. Files are incompressible, except for `weights` and
the `fast` rows.

The `fast` rows report CPU seconds of both ends, and the pull's time under the interpreter's lock. For the lock, py-spy
samples a second pull 1,000 times a second. Samples count if a thread holds the lock, and is not importing a module.
A third pull adds up the CPU time under the lock exactly (lock_time.c).
"""

import argparse
import hashlib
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
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parent))

from common import cpu_of, machine, make_model, table, touch_free_memory
from far_servers import HUB_PORT, REPOSITORY, Version, start_hub, start_nginx, start_rsync
from netns import Host, run
from wan import Link, wan, why_not

MIB, GIB = 1 << 20, 1 << 30
MODEL = "acme/model"
SAMPLES_PER_S = 1000
CITY, OCEAN, WIDE, LOSSY = Link(100, 200), Link(240, 200), Link(80, 600), Link(100, 200, 1)
CAPPED = "limit_rate 4000000;"


@dataclass(frozen=True)
class Row:
    """One case. `source` is peer, relay, http, https, bucket or hub. `nginx` has further directives."""

    link: Link
    case: str
    size: int
    source: str = "peer"
    files: int = 1
    seeders: int = 1
    leechers: int = 1
    nginx: str = ""
    is_weights: bool = False


ROWS = {
    "peer": Row(CITY, "128 MiB from a peer", 128 * MIB),
    "files": Row(CITY, "40 files of 3 MB", 3_000_000, files=40),
    "tiny": Row(CITY, "20 kB", 20_000),
    "loss": Row(LOSSY, "64 MiB from a peer", 64 * MIB),
    "ocean": Row(OCEAN, "64 MiB from a peer", 64 * MIB),
    "ocean-origin": Row(OCEAN, "64 MiB from an origin", 64 * MIB, "http"),
    "wide": Row(WIDE, "512 MiB from a peer", 512 * MIB),
    "capped": Row(Link(), "200 MiB from an origin, 4 MB/s a connection", 200 * MIB, "http", nginx=CAPPED),
    "weights": Row(CITY, "128 MiB of bf16 from a peer", 128 * MIB, is_weights=True),
    "seeders": Row(Link(100, 70), "128 MiB from three peers with a link each", 128 * MIB, seeders=3),
    "leechers": Row(CITY, "128 MiB from a peer to four machines", 128 * MIB, leechers=4),
    "relay": Row(CITY, "128 MiB through a relay near the receiver", 128 * MIB, "relay"),
    "https": Row(CITY, "128 MiB from an origin, HTTPS", 128 * MIB, "https"),
    "loss-origin": Row(LOSSY, "64 MiB from an origin", 64 * MIB, "http"),
    "bucket": Row(WIDE, "400 MiB from a bucket, 4 MB/s a connection", 400 * MIB, "bucket", nginx=CAPPED),
    "hub": Row(CITY, "128 MiB from the Hub", 128 * MIB, "hub"),
    "refusing": Row(
        Link(), "100 MiB, 4 MB/s a connection, 503 beyond six", 100 * MIB, "http",
        nginx=f"{CAPPED} limit_conn clients 6;",
    ),
    "fast": Row(Link(), "2 GiB of bf16 from a peer", 2 * GIB, is_weights=True),
    "fast-three": Row(Link(), "2 GiB of bf16 from three peers", 2 * GIB, seeders=3, is_weights=True),
}  # fmt: skip


@dataclass(frozen=True)
class Timing:
    """One download. `copies` is what the far hosts sent, headers included, in sizes of the files."""

    seconds: float
    cpu_s: float
    copies: float
    lock_s: float = 0.0
    lock_cpu_s: float = 0.0


class Scene:
    """The hosts, files and servers of one row."""

    def __init__(self, stack: ExitStack, row: Row, work: Path, congestion: str) -> None:
        self.row, self.work, self.served = row, work, work / "served"
        self.is_fast = row.size >= GIB
        near = row.leechers + (row.source == "relay")
        self.far, self.near = stack.enter_context(
            wan(row.link, work, far=row.seeders, near=near, congestion=congestion)
        )
        self.paths = [self.served / f"{number}.safetensors" for number in range(row.files)]
        self.served.mkdir()
        for number, path in enumerate(self.paths):
            if row.is_weights:
                make_model(path, row.size // MIB)
            else:
                with path.open("wb") as file:
                    rng = Random(number)
                    file.writelines(rng.randbytes(min(MIB, row.size - at)) for at in range(0, row.size, MIB))
        self.oid = _sha256(self.paths[0])
        self._nginx = [start_nginx(stack, host, self.served, work, more=row.nginx) for host in self.far]
        start_rsync(stack, self.far[0], self.served, work)
        if row.source == "hub":
            start_hub(stack, self.far[0], self.served)

    def rivals(self) -> Iterator[tuple[str, list[str]]]:
        """The rivals' commands, which write to the current directory. They use all far hosts if they can."""
        row, certificate = self.row, str(self.work / "cert.pem")
        scheme = "https" if row.source == "https" or self.is_fast else "http"
        place = f":{HUB_PORT}/{MODEL}/resolve/main" if row.source == "hub" else ""
        urls = [[f"{scheme}://{host.address}{place}/{path.name}" for host in self.far] for path in self.paths]
        if not row.nginx:  # else one connection takes a minute
            curl = ["curl", "-sfL", "--cacert", certificate, "--remote-name-all"]
            yield "curl", [*curl, *["--parallel"] * (row.files > 1), *(mirrors[0] for mirrors in urls)]
        if not self.is_fast:
            lines = ["\t".join(each) + f"\n out={Path(each[0]).name}\n" for each in urls]
            (listing := self.work / "urls").write_text("".join(lines))
            split = ["-x16", "-s16", "-k1M", "--file-allocation=none"]
            yield "aria2c", ["aria2c", "-q", *split, f"--ca-certificate={certificate}", "-i", str(listing)]
        if row.source in {"peer", "relay"} and not self.is_fast:
            yield "rsync", ["rsync", "-r", f"rsync://{self.far[0].address}/served/", "."]

    def run_rival(self, argv: list[str]) -> Timing:
        """One download by a rival, to one machine."""
        return self._timed({self.near[0]: argv}, {"PATH": os.environ["PATH"]}, self._nginx)

    def pull(self, version: Version, leechers: int) -> Timing:
        """One pull on each of the first near hosts, from servers that have just started."""
        with ExitStack() as stack:
            servers, arguments = self._sources(stack, version)
            hosts = self.near[:leechers]
            commands = {host: version.command(host, "pull", *arguments) for host in hosts}
            for host in hosts:
                version.forget(host)
            timing = self._timed(commands, version.environ, servers)
            if not self.is_fast:
                return timing
            locked = self._lock_s(commands, version), self._lock_cpu_s(commands, version)
            return Timing(timing.seconds, timing.cpu_s, timing.copies, *locked)

    def _sources(self, stack: ExitStack, version: Version) -> tuple[list[int], list[str]]:
        """Starts the seeders. Returns the servers' process ids, and the arguments of a pull."""
        row, name, far = self.row, self.paths[0].name, self.far[0]
        if row.source == "hub":
            return [], [f"hf://{MODEL}", "-o", "."]
        if row.source not in {"peer", "relay"}:
            origin = "s3://bucket" if row.source == "bucket" else f"{row.source}://{far.address}/{name}"
            return self._nginx, [f"megalfs:{self.oid},name={name}", "--origin", origin]
        tracker = []
        if row.source == "relay":
            relay = self.near[-1]
            version.serve(stack, relay, "tracker", MEGALFS_RELAY="true")
            tracker = ["--tracker", f"http://{relay.address}:7427"]
            stack.enter_context(_Firewall(far))
        served = str(self.served if row.files > 1 else self.paths[0])
        seeders = [version.serve(stack, host, "seed", served, *tracker) for host in self.far]
        if tracker:
            time.sleep(5)  # until the relay has found that it cannot dial the seeder
            return [], [f"megalfs:{self.oid},name={name}", *tracker]
        others = [word for host in self.far[1:] for word in ("--peer", host.address)]
        return [pid for pid, _ in seeders], [seeders[0][1], *others]

    def _timed(self, commands: dict[Host, list[str]], environ: dict[str, str], servers: list[int]) -> Timing:
        """Runs the commands at once, each in an empty directory, and checks their files."""
        out, size = self.work / "out", self.row.size * self.row.files
        shutil.rmtree(out, ignore_errors=True)
        for host in commands:
            (out / host.name).mkdir(parents=True)
        touch_free_memory(self.work, size * len(commands))

        def counts() -> tuple[int, float]:
            sent, times = sum(host.bytes_sent() for host in self.far), os.times()
            return sent, times.children_user + times.children_system + sum(map(cpu_of, servers))

        (sent, cpu_s), started_at = counts(), time.perf_counter()
        running = [
            subprocess.Popen(
                host.command(argv), env=environ, cwd=out / host.name, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
            for host, argv in commands.items()
        ]  # fmt: skip
        for process in running:
            said = process.communicate()[0]
            if process.returncode:
                raise SystemExit(f"{process.args!r} failed: {said.decode()[-1000:]}")
        seconds, after = time.perf_counter() - started_at, counts()
        for host in commands:
            found = {path.name: path for path in (out / host.name).rglob("*.safetensors") if path.is_file()}
            assert len(found) == self.row.files
            assert self.is_fast or _sha256(found[self.paths[0].name]) == self.oid
        return Timing(seconds, after[1] - cpu_s, (after[0] - sent) / size)

    def _lock_s(self, commands: dict[Host, list[str]], version: Version) -> float:
        version.forget(self.near[0])
        samples = self.work / "samples"
        spy = [str(Path(sys.executable).with_name("py-spy")), "record", "--gil", "--nonblocking", "-f", "raw"]
        spy += ["-r", str(SAMPLES_PER_S), "-o", str(samples), "--"]
        # py-spy's exit code is 1 if the pull ends during a sample.
        spied = {host: ["sh", "-c", '"$@"; true', "sh", *spy, *argv] for host, argv in commands.items()}
        self._timed(spied, version.environ, [])
        stacks = [line.rpartition(" ") for line in samples.read_text().splitlines()]
        return sum(int(count) for stack, _, count in stacks if "importlib" not in stack) / SAMPLES_PER_S

    def _lock_cpu_s(self, commands: dict[Host, list[str]], version: Version) -> float:
        version.forget(self.near[0])
        library, result = str(self.work / "lock_time.so"), self.work / "lock_time"
        run("cc", "-O2", "-shared", "-fPIC", "-o", library, str(REPOSITORY / "bench/lock_time.c"))
        preload = ["env", f"LD_PRELOAD={library}", f"LOCK_TIME={result}"]
        self._timed({host: [*preload, *argv] for host, argv in commands.items()}, version.environ, [])
        return float(result.read_text())


class _Firewall:
    """Lets a host dial only the last near host, and accept no connection."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def __enter__(self) -> None:
        chain = "add chain ip t c { type filter hook input priority 0; }"
        rules = "add rule ip t c tcp flags == syn drop; add rule ip t c ip saddr 10.88.0.2 drop"
        run(*self._host.command(["nft", f"add table ip t; {chain}; {rules}"]))

    def __exit__(self, *_: object) -> None:
        run(*self._host.command(["nft", "delete table ip t"]))


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def measure(row: Row, work: Path, options: argparse.Namespace) -> dict[str, Timing]:
    """The medians of all contenders."""
    rounds = defaultdict(list)
    with ExitStack() as stack:
        scene = Scene(stack, row, work, options.congestion)
        contenders: dict[str, Callable[[], Timing]] = {
            name: partial(scene.run_rival, argv) for name, argv in scene.rivals() if name in options.rivals
        }
        version = Version(work)
        contenders["megalfs"] = partial(scene.pull, version, row.leechers)
        if options.release:
            release = Version(work, options.release.resolve(), "release")
            contenders["release"] = partial(scene.pull, release, row.leechers)
        if row.leechers > 1:
            contenders["one machine"] = partial(scene.pull, version, 1)
        for _ in range(options.rounds):
            for name, contender in contenders.items():
                rounds[name].append(timing := contender())
                print(f"{row.case}: {name} {timing.seconds:.2f} s", file=sys.stderr)
    return {
        name: Timing(*map(statistics.median, zip(*(vars(each).values() for each in timings), strict=True)))
        for name, timings in rounds.items()
    }


def long_line(row: Row, found: dict[str, Timing]) -> list[str]:
    """The line of a long link. Several leechers are compared with one."""
    ours, others = found["megalfs"], [name for name in found if name != "megalfs"]
    others = [name for name in others if row.leechers == 1 or name in {"one machine", "release"}]
    best = min((found[name].seconds for name in others), default=ours.seconds)
    return [
        str(row.link),
        row.case,
        ", ".join(f"{name} {found[name].seconds:.2f}" for name in others),
        f"{ours.seconds:.2f}",
        f"{ours.seconds / best:.2f}",
        f"{ours.copies:.2f}",
    ]


def fast_lines(row: Row, found: dict[str, Timing]) -> Iterator[list[str]]:
    """The lines of the fast link, for each GiB."""
    for name, timing in found.items():
        figures = (timing.seconds, timing.cpu_s, timing.lock_s, timing.lock_cpu_s)
        yield [row.case, name, *(f"{each * GIB / row.size:.3f}" if each else "" for each in figures)]


def main() -> None:
    """Prints the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=" ".join(ROWS))
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--rivals", default="curl,aria2c,rsync")
    parser.add_argument("--congestion", default="bbr", help="of all hosts")
    parser.add_argument(
        "--release", type=Path, metavar="DIR", help="also a built checkout of another version"
    )
    options = parser.parse_args()
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"no such row: {' '.join(unknown)}")
    if not all(map(shutil.which, ("nginx", "curl", "aria2c", "rsync", "nft"))):
        raise SystemExit("bench_far: apt-get install nginx curl aria2 rsync nftables")
    if (why := why_not()) is not None:
        raise SystemExit(f"bench_far: {why}")
    long, fast = [], []
    with tempfile.TemporaryDirectory(prefix="bench-far-") as directory:
        # The first pull writes the bytecode, which an installed package has.
        warm_up = argparse.Namespace(**vars(options) | {"rounds": 1, "rivals": ""})
        for name in ["", *(options.rows or ROWS)]:
            row = ROWS.get(name, Row(Link(), "warming up", MIB))
            with tempfile.TemporaryDirectory(dir=directory) as work:
                found = measure(row, Path(work), options if name else warm_up)
            if row.size >= GIB:
                fast += fast_lines(row, found)
            elif name:
                long.append(long_line(row, found))
    print(f"{machine().rpartition(', TCP')[0]}, TCP {options.congestion}; load {os.getloadavg()[0]:.1f}")
    if long:
        print(table(["link", "case", "others, s", "megalfs, s", "x best", "copies"], long))
    if fast:
        print(
            table(
                ["case", "contender", "s/GiB", "CPU s/GiB, both ends", "lock, sampled", "lock, CPU s"], fast
            )
        )


if __name__ == "__main__":
    main()
