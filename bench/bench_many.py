"""Times publish, seeder start and pull for many small files, and compares other tools that copy directories.

    .venv/bin/python bench/bench_many.py [--files 10000] [--kib 1 20] [--rounds 3] [--few] [--beside CHECKOUT]

Files hold noise, 250 to a directory. There is one seeder, and everything uses loopback and one disk.
Each round runs every contender once, interleaved. Times are the best and median of whole processes. Memory is the
client's. Cold files were dropped from the page cache.
An uncounted first round writes the bytecode, which an installed package already has.

`durable` is the default of megalfs: a file gets its final name only after it is synced to disk. No rival waits for the
disk. Run with two file counts to see how the costs grow.

`--beside` has no rivals. It compares the CPU time of a pull and its seeder with that of another built checkout.
"""

import argparse
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))

from common import cpu_of, machine, table
from pull_rivals import start_nginx

REPOSITORY = Path(__file__).resolve().parent.parent
FILES_PER_DIRECTORY = 250


@dataclass
class Contender:
    """One contender; `prepare` is not timed."""

    name: str
    argv: list[str]
    prepare: Callable[[], None] = lambda: None
    environ: dict[str, str] = field(default_factory=dict)
    cwd: Path = Path()
    seconds: list[float] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)
    seeder_cpu_s: list[float] = field(default_factory=list)
    peak_mb: float = 0.0

    def run(self, seeder: int, *, is_counted: bool) -> None:
        """Runs it once, to its end. `seeder` is a pid."""
        self.prepare()
        started, seeder_s = time.perf_counter(), cpu_of(seeder)
        process = subprocess.Popen(
            self.argv, env={**os.environ, **self.environ}, cwd=self.cwd, stdout=subprocess.DEVNULL
        )
        _, status, used = os.wait4(process.pid, 0)
        if status:
            raise SystemExit(f"{self.name}: exit {os.waitstatus_to_exitcode(status)}")
        process.returncode = 0
        if is_counted:
            self.seconds.append(time.perf_counter() - started)
            self.cpu_s.append(used.ru_utime + used.ru_stime)
            self.seeder_cpu_s.append(cpu_of(seeder) - seeder_s)
            self.peak_mb = max(self.peak_mb, used.ru_maxrss * 1024 / 1e6)


def make_files(directory: Path, count: int, kib_min: int = 1, kib_max: int = 20) -> int:
    """Writes the tree; returns its bytes."""
    rng, total = random.Random(20_261_126), 0
    for number in range(count):
        path = directory / f"{number // FILES_PER_DIRECTORY:03d}" / f"{number:05d}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        total += path.write_bytes(rng.randbytes(rng.randint(kib_min << 10, kib_max << 10)))
    return total


class Megalfs:
    """The commands of one seeder and of fresh pullers."""

    def __init__(self, directory: Path, tree: Path, checkout: Path = REPOSITORY) -> None:
        self.directory, self.tree = directory, tree
        self.environ = {
            "PYTHONPATH": str(checkout),
            "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
            "PYTHONDONTWRITEBYTECODE": "",
            "MEGALFS_DISCOVER": "false",
            "NO_PROXY": "*",
        }
        subprocess.run(self.argv("seed", "publish", tree, "-q"), env=os.environ | self.environ, check=True,
                       stdout=subprocess.DEVNULL)  # fmt: skip
        started = time.perf_counter()
        self.seeder = subprocess.Popen(
            self.argv("seed", "seed", tree, "--listen", "127.0.0.1:0", "--json", "-q"),
            env=os.environ | self.environ, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert self.seeder.stdout is not None
        records = [json.loads(self.seeder.stdout.readline()) for _ in range(2)]
        self.start_s = time.perf_counter() - started
        self.link = next(record["link"] for record in records if "link" in record)
        self.port = next(record["port"] for record in records if "port" in record)

    def close(self) -> None:
        """Stops the seeder."""
        self.seeder.terminate()
        self.seeder.wait()

    def argv(self, root: str, *argv: object) -> list[str]:
        """A command on a root of this name."""
        return [sys.executable, "-P", "-m", "megalfs", "--root", str(self.directory / root), *map(str, argv)]

    def contenders(self, out: Path) -> list[Contender]:
        """Durable and non-durable pulls, pulls of existing files, first and repeated publish, status and ls."""

        def fresh() -> None:
            clear(out)
            clear(self.directory / "puller")
            out.mkdir()

        def cold() -> None:
            fresh()
            os.sync()
            for path in self.tree.rglob("*.bin"):
                with path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        pull = self.argv("puller", "pull", self.link, "--peer", f"127.0.0.1:{self.port}", "-q")
        hurried = {**self.environ, "MEGALFS_DURABLE": "false"}
        publish = self.argv("publisher", "publish", self.tree, "-q")
        return [
            Contender("megalfs pull, durable", pull, fresh, self.environ, out),
            Contender("megalfs pull, cold files", pull, cold, self.environ, out),
            Contender("megalfs pull, not durable", pull, fresh, hurried, out),
            Contender("megalfs pull, all there already", pull, lambda: None, hurried, out),
            Contender(
                "megalfs pull, all there but unknown",
                pull,
                lambda: clear(self.directory / "puller"),
                self.environ,
                out,
            ),
            Contender(
                "megalfs pull, a second copy", [*pull, "-o", "second"], lambda: None, self.environ, out
            ),
            Contender("megalfs publish", publish, lambda: clear(self.directory / "publisher"), self.environ),
            Contender("megalfs publish, unchanged", publish, lambda: None, self.environ),
            Contender("megalfs status, node runs", self.argv("seed", "status"), environ=self.environ),
            Contender("megalfs status, no node", self.argv("publisher", "status"), environ=self.environ),
            Contender("megalfs ls", self.argv("publisher", "ls"), environ=self.environ),
        ]


def clear(directory: Path) -> None:
    """Removes a directory that need not be there."""
    shutil.rmtree(directory, ignore_errors=True)


def rivals(directory: Path, tree: Path, out: Path) -> tuple[list[Contender], Callable[[], None]]:
    """Returns the rivals (local copies, HTTP from nginx) and a way to stop the server."""
    found = [Contender("cp -r", ["cp", "-r", str(tree), str(out)], lambda: clear(out))]
    if shutil.which("rsync"):
        argv = ["rsync", "-a", f"{tree}/", str(out)]
        found.append(Contender("rsync -a, this disk", argv, lambda: clear(out)))
    if not (shutil.which("nginx") and shutil.which("curl")):
        return found, lambda: None
    nginx, port = start_nginx(directory, tree)
    urls = directory / "urls"
    names = [path.relative_to(tree) for path in sorted(tree.rglob("*.bin"))]
    urls.write_text(
        "".join(f"url = http://127.0.0.1:{port}/{name}\noutput = {out / name}\n" for name in names)
    )
    argv = [
        "curl",
        "--no-progress-meter",
        "--parallel",
        "--parallel-max",
        "16",
        "--create-dirs",
        "-K",
        str(urls),
    ]
    found.append(Contender("curl --parallel, nginx (unverified)", argv, lambda: clear(out)))

    def end() -> None:
        nginx.terminate()
        nginx.wait()

    return found, end


def compare(directory: Path, tree: Path, other: Path, rounds: int) -> None:
    """Prints the median CPU time of serving and pulling, for another checkout and for this one."""
    with ExitStack() as stack:
        pulls = []
        for name, checkout in (("other", other.resolve()), ("this", REPOSITORY)):
            version = stack.enter_context(closing(Megalfs(directory / name, tree, checkout)))
            pulls.append((name, version.contenders(directory / "out")[0], version.seeder.pid))
        for number in range(-1, rounds):
            for _, pull, seeder in pulls[:: -1 if number % 2 else 1]:
                pull.run(seeder, is_counted=number >= 0)
    rows, totals = [], []
    for name, pull, _ in pulls:
        both = [sum(each) for each in zip(pull.cpu_s, pull.seeder_cpu_s, strict=True)]
        totals.append(statistics.median(both))
        times = (*map(statistics.median, (pull.cpu_s, pull.seeder_cpu_s, both)), min(both), max(both))
        rows.append([name, *(f"{each:.2f}" for each in times)])
    print(machine())
    print(table(["checkout", "CPU s of the client", "of the seeder", "of both", "least", "most"], rows))
    print(f"this checkout takes {totals[1] / totals[0]:.2f} times the CPU time of {other}")


def main() -> None:
    """Runs the rounds and prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument(
        "--kib", type=int, nargs=2, default=(1, 20), help="the least and the greatest file size"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--few", action="store_true", help="without cp, curl and the less common pulls")
    parser.add_argument(
        "--beside", type=Path, metavar="CHECKOUT", help="compare with this version of megalfs"
    )
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="megalfs-bench-") as name:
        directory = Path(name)
        tree, out = directory / "tree", directory / "out"
        size = make_files(tree, args.files, *args.kib)
        if args.beside:
            compare(directory, tree, args.beside, args.rounds)
            return
        ours = Megalfs(directory, tree)
        others, end = rivals(directory, tree, out)
        contenders = [*others, *ours.contenders(out)]
        if args.few:
            contenders = [
                each
                for each in contenders
                if not re.search("^cp|^curl|cold|not durable|unknown|second", each.name)
            ]
        try:
            for number in range(-1, args.rounds):
                for contender in contenders:
                    contender.run(ours.seeder.pid, is_counted=number >= 0)
        finally:
            ours.close()
            end()
        print(machine())
        print(
            f"{args.files} files, {size / 1e6:.0f} MB; seeder of known files ready after {ours.start_s:.2f} s"
        )
        for root in ("publisher", "puller"):
            files = [path.lstat() for path in (directory / root).rglob("*") if not path.is_dir()]
            print(
                f"root of the {root}: {len(files)} files, {sum(each.st_blocks for each in files) * 512 / 1e6:.1f} MB"
            )
        rsync_s = next(
            (statistics.median(each.cpu_s) for each in others if each.name.startswith("rsync")), None
        )
        rows = [
            [
                each.name,
                f"{min(each.seconds):.2f}",
                f"{statistics.median(each.seconds):.2f}",
                f"{statistics.median(each.cpu_s):.2f}",
                f"{statistics.median(each.cpu_s) / rsync_s:.1f}" if rsync_s else "",
                f"{statistics.median(each.seeder_cpu_s):.2f}" if "pull" in each.name else "",
                f"{each.peak_mb:.0f}" if each not in others else "",
            ]
            for each in contenders
        ]
        print(
            table(
                [
                    "what",
                    "s best",
                    "s median",
                    "CPU s of the client",
                    "CPU / rsync's",
                    "CPU s of the seeder",
                    "peak MB",
                ],
                rows,
            )
        )


if __name__ == "__main__":
    main()
