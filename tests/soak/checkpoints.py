"""Takes one run through saves, kills, rollbacks, pins, full disks, flipped bits and restarts, in random order.

    python tests/soak/checkpoints.py [--events 150] [--seed N]

After every event, the name's version, its parent and every pinned version must come back as they were saved. Machines
are network namespaces with a small tmpfs as their home, so this needs root.
"""

import argparse
import secrets
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from random import Random

TESTS = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(TESTS), str(TESTS.parent / "bench")]

from machines import MBIT, Lan  # noqa: E402
from netns import Network, run, why_not  # noqa: E402
from processes import wait_until  # noqa: E402
from real.checkpoints.cluster import job, rot, start_cluster, start_node, weights  # noqa: E402

NAMES = ("head", "one", "two", "three")
PINS_MAX = 3


class Run:
    """Each event returns a line for the log."""

    def __init__(self, lan: Lan, rng: Random) -> None:
        self.lan, self.rng = lan, rng
        start_cluster(lan, *NAMES, MEGALFS_KEEP_REREAD="10s")
        lan["one"].ok(job("save(run(), 1)"))
        self.count = self.current = 1
        self.parent: int | None = None
        self.pinned: set[int] = set()

    def any(self):
        return self.lan[self.rng.choice(NAMES)]

    def save(self, before: str = "") -> str:
        self.count += 1
        done = self.any().run(job(f"c = run(wait=3); restore(c); {before}\nsave(c, {self.count})"))
        assert "WRONG" not in done.err
        if (now := self.restored()) != self.current:
            assert now == self.count
            self.parent, self.current = self.current, now
        assert done.code or now == self.count
        return f"save of step {self.count}: exit {done.code}"

    def kill(self) -> str:
        timer = f"threading.Timer({self.rng.uniform(0, 0.6):.3f}, os.kill, (os.getpid(), 9)).start()"
        return f"killed {self.save(f'import threading; {timer}')}"

    def fill(self) -> str:
        (machine := self.any()).run("cat /dev/zero > filler")
        self.count += 1
        others = [self.lan[each] for each in NAMES if each != machine.name]
        self.rng.choice(others).ok(job(f"c = run(); restore(c); save(c, {self.count})"))
        (machine.home / "filler").unlink()
        self.parent, self.current = self.current, self.count
        return f"step {self.count} while the disk of {machine.name} is full"

    def smoke_test(self) -> str:
        assert "has not restored" in self.any().run(job("save(run(), 0)")).err
        return "a job that has not restored the run is refused"

    def roll_back(self) -> str:
        if self.parent is not None:
            self.any().ok(f"megalfs publish run7@step-{self.parent} --name run7")
            self.current, self.parent = self.parent, None
        return f"the name is at step {self.current}"

    def pin(self) -> str:
        if len(self.pinned) < PINS_MAX:
            self.any().ok("megalfs pin run7")
            self.pinned.add(self.current)
            return f"pinned step {self.current}"
        self.pinned.remove(step := self.rng.choice(sorted(self.pinned)))
        self.any().ok(f"megalfs unpin run7@{self.digits()[step]}")
        return f"unpinned step {step}"

    def flip(self) -> str:
        self.settle()
        if not (files := sorted(weights(machine := self.any()))):
            return "nothing to damage"
        good = (file := self.rng.choice(files)).read_bytes()
        rot(file)
        self.check()
        wait_until(lambda: not file.exists() or file.read_bytes() == good, "the repair", timeout_s=180)
        return f"a flipped bit on {machine.name} is repaired"

    def restart(self) -> str:
        (machine := self.any()).close()
        start_node(machine)
        return f"killed and started the node of {machine.name}"

    def digits(self) -> dict[int, str]:
        return {
            each["step"]: each["oid"][:12] for each in self.any().ok("megalfs versions run7 --json").records
        }

    def restored(self, version: str = "") -> int:
        return int(
            self.any().ok(job(f"print(restore(run(), version={version!r})); shutil.rmtree('out')")).out
        )

    def settle(self) -> None:
        self.lan["head"].ok("megalfs fleet --wait 110s")

    def check(self) -> None:
        assert self.restored() == self.current
        digits = self.digits()
        for step in {self.parent, *self.pinned} - {None, self.current}:
            assert self.restored(digits[step]) == step
        for machine in self.lan.machines.values():
            shutil.rmtree(machine.home / "out", ignore_errors=True)
            shutil.rmtree(machine.home / "scratch", ignore_errors=True)
            assert not any("Traceback" in node.err for node in machine.started), machine.name


def main() -> None:
    """Leaves the logs in place after a failure."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--events", type=int, default=150)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    args = parser.parse_args()
    if (reason := why_not()) is not None:
        print(f"the soak of checkpoints is skipped: {reason}")
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="megalfs-soak-checkpoints-"))
    print(f"seed {args.seed}, logs in {directory}", flush=True)
    with ExitStack() as stack:
        lan = Lan(directory, stack.enter_context(Network(len(NAMES), MBIT)))
        stack.callback(lan.close)
        for name in NAMES:
            run("mount", "-t", "tmpfs", "-o", "size=60m", "tmpfs", str(lan[name].home))
            stack.callback(run, "umount", "--lazy", str(lan[name].home))
        soak = Run(lan, rng := Random(args.seed))
        events = [soak.save, soak.save, soak.kill, soak.kill, soak.fill, soak.smoke_test]
        events += [soak.roll_back, soak.pin, soak.flip, soak.restart]
        for _ in range(args.events):
            print(rng.choice(events)(), flush=True)
            soak.check()
    shutil.rmtree(directory)
    print(f"passed: {args.events} events")


if __name__ == "__main__":
    main()
