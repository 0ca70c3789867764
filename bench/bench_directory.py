"""`Checkpoints.save` and `restore` of one machine's directory on a fast link, beside cp, curl and sync.

The rival saves as megalfs does: it copies the directory, a second machine fetches that copy, and both sync. To restore,
a machine without a copy fetches it, syncs it, and copies it to the job's directory. The weights are seeded bf16 noise,
and new in each round. The machines have their own network namespaces, and share the cores. It needs root and curl.

    python bench/bench_directory.py [--mib 512] [--files 1] [--rounds 5] [--mbit 0]
"""

import argparse
import filecmp
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench_step import SERVER
from common import machine, make_model, table
from netns import Network, why_not

SETTLE_S = 2.0  # the nodes remove the version before
JOB = """
import sys, megalfs
checkpoints = megalfs.Checkpoints("run", keep=1, overwrite=True)
for line in sys.stdin:
    eval(line)
    print(flush=True)
"""
SAVER, HOLDER, RESTORER = range(3)


class Machines:
    """Three members. The last runs its node only for a restore, and begins each with an empty root."""

    def __init__(self, stack: ExitStack, network: Network) -> None:
        self._stack, self._hosts = stack, network.hosts
        self.top = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.top / "secret").write_text(os.urandom(32).hex())
        (self.top / "secret").chmod(0o600)
        self._start(SAVER, "-c", SERVER)
        for at in (SAVER, HOLDER):
            self._start(at, "-m", "megalfs", "-q", "node", "start")
        time.sleep(10)  # a new tracker answers for all names only after 6 s
        self._jobs = {SAVER: self._start(SAVER, "-c", JOB)}

    def restore(self) -> float:
        """The seconds of a restore. Its job has asked the cluster before, so the modules are loaded."""
        node = self._start(RESTORER, "-m", "megalfs", "-q", "node", "start")
        time.sleep(SETTLE_S)
        job = self._jobs[RESTORER] = self._start(RESTORER, "-c", JOB)
        self.call(RESTORER, "megalfs.Checkpoints('other').restore('restored')")
        seconds = timed(lambda: self.call(RESTORER, "checkpoints.restore('restored')"))
        for each in (job, node):
            each.terminate()
            each.wait()
        shutil.rmtree(self.top / f"root-{RESTORER}")
        return seconds

    def _start(self, at: int, *argv: str) -> subprocess.Popen[str]:
        environ = os.environ | {
            "MEGALFS_ROOT": f"{self.top}/root-{at}", "MEGALFS_CLUSTER_SECRET": f"{self.top}/secret",
            "MEGALFS_TRACKERS": f"http://{self._hosts[0].address}:7427", "MEGALFS_HUB_UPSTREAM": "",
            "MEGALFS_DISCOVER": "false", "MEGALFS_FOLLOW_CLUSTER": "true", "MEGALFS_HOST": f"m{at}",
            "HOME": str(self.top),
        }  # fmt: skip
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = subprocess.Popen(
            self._hosts[at].command([sys.executable, *argv]), cwd=self.top, env=environ, **pipes
        )
        self._stack.callback(self._stack.enter_context(process).kill)
        return process

    def call(self, at: int, line: str) -> None:
        print(line, file=self._jobs[at].stdin, flush=True)
        if not self._jobs[at].stdout.readline():
            sys.exit("a job has ended")

    def shell(self, at: int, line: str) -> None:
        subprocess.run(self._hosts[at].command(["sh", "-ec", line]), cwd=self.top, check=True)

    def fetch(self, at: int, names: list[str], target: str) -> None:
        url = f"http://{self._hosts[SAVER].address}:8000/copy/{{{','.join(names)}}}"
        self.shell(at, f"curl -sf --noproxy '*' --create-dirs -o '{target}/#1' '{url}'")


def timed(*steps) -> float:
    os.sync()
    time.sleep(SETTLE_S)
    began = time.monotonic()
    for step in steps:
        step()
    return time.monotonic() - began


def one_round(machines: Machines, number: int, mib: int, files: int) -> dict[str, float]:
    top, names = machines.top, [f"{at}.safetensors" for at in range(files)]
    for at, name in enumerate(names):
        make_model(top / "out" / name, mib // files, seed=number * files + at)
    seconds = {
        "rival save": timed(
            lambda: machines.shell(SAVER, "cp -r out copy"),
            lambda: machines.fetch(HOLDER, names, "second"),
            lambda: machines.shell(HOLDER, "sync copy/* second/*"),
        ),
        "save": timed(lambda: machines.call(SAVER, "checkpoints.save('out')")),
        "rival restore": timed(
            lambda: machines.fetch(RESTORER, names, "fetched"),
            lambda: machines.shell(RESTORER, "sync fetched/*; cp -r fetched third"),
        ),
        "restore": machines.restore(),
    }
    assert filecmp.cmpfiles(top / "out", top / "restored/out", names, shallow=False)[0] == names
    for each in ("out", "copy", "second", "fetched", "third", "restored"):
        shutil.rmtree(top / each)
    return seconds


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--mib", type=int, default=512)
    parser.add_argument("--files", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mbit", type=float, default=0, help="0 is no limit")
    args = parser.parse_args()
    if (reason := why_not()) is not None:
        sys.exit(reason)
    with ExitStack() as stack:
        machines = Machines(stack, stack.enter_context(Network(3, args.mbit)))
        rounds = [one_round(machines, number, args.mib, args.files) for number in range(1 + args.rounds)][1:]
    rows = [
        [
            f"`{what}`",
            *(f"{median(each[name] for each in rounds):.2f} s" for name in (what, f"rival {what}")),
            f"{median(each[what] / each[f'rival {what}'] for each in rounds):.2f}",
        ]
        for what in ("save", "restore")
    ]
    print(f"{machine()}; {args.mib} MiB in {args.files} files")
    print(table(["", "megalfs", "cp, curl, sync", "ratio"], rows))


if __name__ == "__main__":
    main()
