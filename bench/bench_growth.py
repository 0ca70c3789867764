"""Compares a tenth of a large load with the whole: time should grow in proportion.

    python bench/bench_growth.py [files] [models] [machines] [ranks]

It runs in a network namespace of its own (`unshare`), in which each simulated machine has its own address.
"""

import asyncio
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from common import free_port, machine, table
from msgspec import Struct

from megalfs.cli.process import allow_many_files
from megalfs.config import Settings
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.tracker import TrackerAnnouncement
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.announcer import ANNOUNCE
from megalfs.fleet.core.machines import MachineState
from megalfs.fleet.service import FLEET_STATE
from megalfs.syntax.hostport import HostPort

NAMESPACE = 'ip link set lo up && ip route add local 10.9.0.0/16 dev lo && GROWTH_INSIDE=1 exec "$@"'
WAIT_S_MAX = 900.0


class GrowthRun:
    """The processes and figures of one scene at one size."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self.stack = directory, stack
        self.port = free_port()
        self.environ = os.environ | {
            "HOME": str(directory),
            "MEGALFS_DISCOVER": "false",
            "MEGALFS_HUB_UPSTREAM": "",
        }
        self.figures: dict[str, float] = {}
        self.tracker = self.serve("head", "tracker", "--listen", f"0.0.0.0:{self.port}")
        self.environ["MEGALFS_TRACKERS"] = f"http://127.0.0.1:{self.port}"

    def _start(self, root: str, *argv: str, **more: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "megalfs", "-q", "--root", root, *argv]
        return subprocess.Popen(
            command, cwd=self.directory, env=self.environ | more, stdout=subprocess.PIPE, text=True
        )

    def serve(self, root: str, *argv: str, **environ: str) -> subprocess.Popen[str]:
        process = self.stack.enter_context(self._start(root, *argv, "--json", **environ))
        self.stack.callback(process.kill)
        assert '"ready"' in process.stdout.readline(), f"{argv} did not start"
        return process

    def run(self, root: str, *argv: str) -> str:
        return self.run_together([root], *argv)[0]

    def run_together(self, roots: list[str], *argv: str) -> list[str]:
        processes = [self._start(root, *argv) for root in roots]
        with ThreadPoolExecutor(len(roots)) as pool:
            outputs = list(pool.map(lambda process: process.communicate()[0].strip(), processes))
        assert not any(process.returncode for process in processes), argv
        return outputs

    @contextmanager
    def timed(self, what: str) -> Iterator[None]:
        """Records the wall time, and the CPU time of the processes that end in the block."""
        began, cpu_s = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        yield
        self.figures[f"{what}, s"] = time.monotonic() - began
        self.figures[f"{what}, CPU s"] = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - cpu_s

    def keep(self, root: str, names: list[str], *, until: int, paths: str = "m*") -> float:
        """Runs a node until so many of its `paths` are there. Returns how long SIGTERM then took."""
        node = self.serve(root, "node", "start", MEGALFS_KEEP=" ".join(names))
        models, end = self.directory / root / "models", time.monotonic() + WAIT_S_MAX
        while sum(1 for _ in models.glob(paths)) < until:
            assert time.monotonic() < end, "the names did not arrive"
            time.sleep(0.25)
        began = time.monotonic()
        node.terminate()
        assert node.wait() == 0
        return time.monotonic() - began

    def serve_store(self) -> None:
        self.environ["MEGALFS_TRUSTED_KEYS"] = self.run("store", "auth", "show")
        self.serve("store", "node", "start")
        time.sleep(5)  # the first announcement


def files(run: GrowthRun, count: int) -> None:
    """One directory with files of 2 kB."""
    rng = Random(1)
    for number in range(count):
        path = run.directory / "m" / f"{number // 500}" / f"{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(2000))
    with run.timed("publish"):
        run.run("store", "publish", "m", "--name", "m", "--reader", "all")
    run.serve_store()
    with run.timed("status"):
        run.run("store", "status")
    with run.timed("pull"):
        run.run("puller", "pull", "m", "-o", "pulled")
    with run.timed("keep"):
        run.keep("gpu", ["m"], until=1)
    (run.directory / "m" / "new").touch()
    run.run("store", "publish", "m", "--name", "m", "--reader", "all")
    with run.timed("keep a new version"):
        run.keep("gpu", ["m"], until=1, paths="m/new")


def models(run: GrowthRun, count: int) -> None:
    """Named directories with one file of 20 kB."""
    rng, names = Random(1), [f"m{number}" for number in range(count)]
    with Store(Root.open(run.directory / "store", create=True)) as store:
        for name in names:
            (run.directory / name).mkdir()
            (run.directory / name / "weights").write_bytes(rng.randbytes(20_000))
            publish_link(store, run.directory / name, name=name, readers=())
    run.serve_store()
    for command in ("ls", "status"):
        with run.timed(command):
            run.run("store", command)
    with run.timed("keep"):
        run.keep("gpu", names, until=count)
    run.figures["SIGTERM while names arrive, s"] = run.keep("stopped", names, until=count // 20)


def ranks(run: GrowthRun, count: int) -> None:
    """Processes that pull four files of 128 MiB to one directory at the same time."""
    (run.directory / "m").mkdir()
    for number in range(4):
        (run.directory / "m" / f"{number}.bin").write_bytes(Random(number).randbytes(128 << 20))
    run.run("store", "publish", "m", "--name", "m", "--reader", "all")
    run.serve_store()
    for what, roots in {"one root": ["job"] * count, "own roots": [f"rank{n}" for n in range(count)]}.items():
        os.sync()
        with run.timed(what):
            outputs = run.run_together(roots, "pull", "m", "-o", what, "--json")
        fetched = sum(json.loads(out.splitlines()[-1])["bytes_fetched"] for out in outputs)
        run.figures[f"{what}, MiB fetched"] = fetched >> 20


class AnyAnswer(Struct):
    """An answer whose fields are not needed."""


def machines(run: GrowthRun, count: int) -> None:
    """Machines with their own keys and connections; each announces 500 files and keeps 10 names."""
    oids, key = Random(1).randbytes(32 * 500), str(SigningKey(bytes(32)).public)
    kept = tuple(
        Kept(name=f"m{n}", path=f"/srv/models/m{n}", seq=1, have=1, key=key, state="ready") for n in range(10)
    )

    async def join(store: Store, number: int) -> PeerNode:
        node = PeerNode(store, Settings(discover=False), SigningKey(os.urandom(32)))
        place = HostPort(f"10.9.{number // 250}.{number % 250 + 1}", run.port)
        said = TrackerAnnouncement(host="", port=7427, labels=node.swarms.labels, whole=oids)
        state = MachineState(
            name=f"gpu{number}", at=place.host, kept=kept, disk=Disk(path="/", total=1, free=1, ours=0)
        )
        await node.calls.ask(place, ANNOUNCE, said)
        await node.calls.ask(place, FLEET_STATE, state)
        return node

    def tracker_stat() -> list[str]:
        return Path(f"/proc/{run.tracker.pid}/stat").read_text().split()

    async def join_all(store: Store) -> None:
        before = tracker_stat()
        nodes = [await join(store, number) for number in range(count)]
        after = tracker_stat()
        ticks = sum(int(after[field]) - int(before[field]) for field in (13, 14))
        run.figures["all join, tracker's CPU s"] = ticks / os.sysconf("SC_CLK_TCK")
        run.figures["tracker's memory, MB"] = int(after[23]) * resource.getpagesize() / 1e6
        with run.timed("fleet"):
            shown = await asyncio.to_thread(run.run, "store", "fleet")
        assert shown.startswith(f"{count} of {count} machines"), shown
        await asyncio.gather(*(node.close() for node in nodes))

    allow_many_files()
    run.serve("store", "node", "start")
    with Store(Root.open(run.directory / "machines", create=True)) as store:
        asyncio.run(join_all(store))


SCENES: dict[str, tuple[Callable[[GrowthRun, int], None], int]] = {
    "files": (files, 50_000),
    "models": (models, 2_000),
    "machines": (machines, 1_000),
    "ranks": (ranks, 10),
}


def measure(name: str, count: int) -> dict[str, float]:
    with ExitStack() as stack:
        run = GrowthRun(
            Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="megalfs-growth-"))), stack
        )
        SCENES[name][0](run, count)
        return run.figures


def main() -> None:
    if not set(sys.argv[1:]) <= SCENES.keys():
        sys.exit(__doc__)
    if "GROWTH_INSIDE" not in os.environ:
        os.execvp("unshare", ["unshare", "-rn", "sh", "-c", NAMESPACE, "sh", sys.executable, *sys.argv])
    print(machine())
    for name in sys.argv[1:] or SCENES:
        count = SCENES[name][1]
        tenth, whole = measure(name, count // 10), measure(name, count)
        rows = [
            [what, f"{tenth[what]:.2f}", f"{whole[what]:.2f}", f"x {whole[what] / tenth[what]:.1f}"]
            for what in whole
        ]
        print(f"\n{table([name, f'{count // 10:,}', f'{count:,}', 'growth'], rows)}", flush=True)


if __name__ == "__main__":
    main()
