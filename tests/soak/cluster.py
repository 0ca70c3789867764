"""Runs a small cluster through new versions, restarts, cut links and full disks in random order.

    python tests/soak/cluster.py [--minutes 60] [--seed N]

After every event, each kept path must hold one complete published version. After every round, each machine must have
the newest version or report why it does not. Then all faults are repaired, and every machine must catch up by itself.
Machines are network namespaces with a small tmpfs as their home, so this needs root.
"""

import argparse
import secrets
import shutil
import signal
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

TESTS = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(TESTS), str(TESTS.parent / "bench")]

from kept_models import configure  # noqa: E402
from machines import MBIT, Lan, Machine  # noqa: E402
from netns import Network, run, why_not  # noqa: E402
from processes import Running  # noqa: E402

EVENTS_PER_ROUND = 12
PAUSE_S_MAX = 12.0
SETTLE_S_MAX = 240.0
GPUS = {"gpu1": "m@canary", "gpu2": "m", "gpu3": "m"}


def files_of(version: int) -> dict[str, bytes]:
    """The content of one version. One file is the same in all versions."""
    return {
        "version": b"%d" % version,
        "same.bin": Random(0).randbytes(500_000),
        "changed.bin": Random(version).randbytes(2_000_000),
    }


def pause(seconds: float) -> None:
    threading.Event().wait(seconds)


class SoakCluster:
    """A tracker, a publisher, and three machines that keep the name `m`. Each event returns a line for the log."""

    def __init__(self, lan: Lan, rng: Random) -> None:
        self.lan, self.rng = lan, rng
        self.nodes: dict[str, Running] = {}
        self.cut: set[str] = set()
        self.count = self.newest = 0
        self.canary: int | None = None
        trackers = ["http://head:7427"]
        configure(lan["head"], hub_upstream="")
        configure(lan["store"], trackers=trackers, hub_upstream="")
        self.publish()
        key = lan["store"].ok("megalfs auth show -q").out.strip()
        for name, kept in GPUS.items():
            configure(
                lan[name], trackers=trackers, trusted_keys=[key], keep=[kept], keep_grace="10s", keep_versions=1,
                keep_dir=str(lan[name].home / "models"), keep_hook="true", limit_down="500K", hub_upstream="",
            )  # fmt: skip
        self.start_all()

    def start_all(self) -> None:
        for name, machine in self.lan.machines.items():
            if name not in self.nodes or self.nodes[name].process.poll() is not None:
                self.nodes[name] = machine.start(
                    "megalfs tracker" if name == "head" else "megalfs node start"
                )

    def _publish(self, name: str) -> int:
        self.count += 1
        directory = self.lan["store"].home / f"v{self.count}"
        directory.mkdir()
        for file, content in files_of(self.count).items():
            (directory / file).write_bytes(content)
        self.lan["store"].ok(f"megalfs publish {directory} --name {name}")
        return self.count

    def publish(self) -> str:
        self.newest = self._publish("m")
        return f"version {self.newest} is published"

    def go_back(self) -> str:
        self.newest = self.rng.randint(max(1, self.count - 2), self.count)
        self.lan["store"].ok(f"megalfs publish v{self.newest} --name m")
        return f"version {self.newest} is published again"

    def toggle_canary(self) -> str:
        if self.canary is None:
            self.canary = self._publish("m@canary")
            return f"version {self.canary} is published on the channel"
        self.canary = None
        self.lan["store"].ok("megalfs unpublish m@canary")
        return "the channel is withdrawn"

    def restart(self) -> str:
        name, number = self.rng.choice(sorted(self.nodes)), self.rng.choice([signal.SIGTERM, signal.SIGKILL])
        self.nodes[name].stop(number)
        pause(self.rng.uniform(0, PAUSE_S_MAX))
        self.start_all()
        return f"{name} restarts after {number.name}"

    def toggle_disk(self) -> str:
        name = self.rng.choice(sorted(GPUS))
        filler = self.lan[name].home / "filler"
        if filler.exists():
            filler.unlink()
            return f"{name} has free space again"
        with suppress(OSError):
            filler.write_bytes(bytes(shutil.disk_usage(filler.parent).total))
        return f"{name} has a full disk"

    def toggle_link(self, name: str = "") -> str:
        name = name or self.rng.choice(sorted(GPUS))
        self.cut ^= {name}
        host, state = self.lan[name].host, "down" if name in self.cut else "up"
        run("ip", "-n", host.switch, "link", "set", host.outside, state)
        return f"the link of {name} is {state}"

    def version_at(self, machine: Machine) -> int:
        """Reads a model as a loader does, and checks every byte. Returns 0 if none is there yet."""
        link = machine.home / "models" / "m"
        if not link.is_symlink():
            return 0
        found = {path.name: path.read_bytes() for path in link.resolve().iterdir()}
        assert found == files_of(int(found["version"])), f"{machine.name} has a damaged version"
        return int(found["version"])

    def fault_of(self, name: str) -> str:
        """Returns "" if a machine has the newest version, or has a real fault and names it."""
        machine, node = self.lan[name], self.nodes[name]
        wanted = self.canary if "@" in GPUS[name] and self.canary else self.newest
        is_running = node.process.poll() is None
        says = (
            machine.run("curl -s -m 10 localhost:7427/readyz?name=m").out if is_running else node.err[-500:]
        )
        reasons = ["no space", "disk is full"] if (machine.home / "filler").exists() else []
        reasons += [": "] if name in self.cut else []
        has = self.version_at(machine)
        is_right = (
            has == wanted if says.startswith("newest") else any(each in says.lower() for each in reasons)
        )
        return "" if is_right else f"{name} has version {has}, should have {wanted}, and says {says!r}"

    def settle(self, what: str) -> None:
        began = time.monotonic()
        while faults := [fault for name in GPUS if (fault := self.fault_of(name))]:
            assert time.monotonic() < began + SETTLE_S_MAX, "; ".join(faults)
            pause(2)
        print(f"{time.strftime('%T')} {what} after {time.monotonic() - began:.0f} s", flush=True)

    def round(self) -> None:
        events = [self.publish, self.restart, self.toggle_disk] * 2
        events += [self.go_back, self.toggle_canary, self.toggle_link]
        for _ in range(EVENTS_PER_ROUND):
            print(time.strftime("%T"), self.rng.choice(events)(), flush=True)
            pause(self.rng.uniform(0, PAUSE_S_MAX))
            for name in GPUS:
                assert self.version_at(self.lan[name]), f"{name} lost its model"
        self.start_all()
        self.settle("every machine has the newest version or says why not")
        for name in GPUS:
            (self.lan[name].home / "filler").unlink(missing_ok=True)
        for name in sorted(self.cut):
            self.toggle_link(name)
        self.start_all()
        self.settle("with all faults repaired, every machine has the newest version")
        self.lan["head"].ok("megalfs fleet --wait 100s")
        for machine in self.lan.machines.values():
            for node in machine.started:
                assert "Traceback" not in node.err, f"a traceback in {node.err_path}"


def main() -> None:
    """Leaves the logs in place after a failure."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    args = parser.parse_args()
    if (reason := why_not()) is not None:
        print(f"the cluster soak is skipped: {reason}")
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="megalfs-soak-cluster-"))
    print(f"seed {args.seed}, logs in {directory}", flush=True)
    end, rounds = time.monotonic() + 60 * args.minutes, 0
    with ExitStack() as stack:
        lan = Lan(directory, stack.enter_context(Network(2 + len(GPUS), MBIT)))
        stack.callback(lan.close)
        for name in GPUS:
            run("mount", "-t", "tmpfs", "-o", "size=40m", "tmpfs", str(lan[name].home))
            stack.callback(run, "umount", "--lazy", str(lan[name].home))
        cluster = SoakCluster(lan, Random(args.seed))
        cluster.settle("every machine has the first version")
        while time.monotonic() < end:
            cluster.round()
            rounds += 1
    shutil.rmtree(directory)
    print(f"passed: {rounds} rounds, {rounds * EVENTS_PER_ROUND} events, {cluster.count} versions")


if __name__ == "__main__":
    main()
