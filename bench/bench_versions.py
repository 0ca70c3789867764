"""A name with many stored versions: how the time and memory of its commands grow, beside git with as many commits.

    python bench/bench_versions.py [--versions 100 1000] [--rounds 3]

Two members run on loopback, in a network namespace of their own. Each version is an upload of one small file, and both
members store it. Times are those of whole processes, as medians. `prune` runs once, on the last count.
"""

import argparse
import base64
import json
import os
import sys
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from statistics import median

from bench_wide import MEGALFS, PRIVATE, Input, Run, enter_namespace
from common import machine, table

CURL = ("curl", "-sSfL")
NDJSON = "application/x-ndjson"


class History:
    """The same versions in a cluster and in git. git's remote is the second copy."""

    def __init__(self, run: Run) -> None:
        run.member()
        self._run, self._url = run, run.settled_node()
        self._commit_url = f"{self._url}/api/models/{PRIVATE}/commit/main"
        self._work = run.me.directory / "work"
        self.commits: list[str] = []
        run.me.git("init", "-q", "--bare", "head.git")
        run.me.git("clone", "-q", "head.git", self._work)

    def grow(self, count: int) -> None:
        """Adds versions until there are `count`."""
        while len(self.commits) < count:
            request = urllib.request.Request(
                self._commit_url, self._upload().encode(), {"Content-Type": NDJSON}
            )
            with urllib.request.urlopen(request) as answer:
                self.commits.append(json.load(answer)["commitOid"])
            self._run.me.commit(self._work, {"w.dat": self.commits[-1].encode()})
        self._run.me.git("push", "-q", "origin", "main", cwd=self._work)

    @staticmethod
    def _upload() -> str:
        file = {"path": "w.dat", "encoding": "base64", "content": base64.b64encode(os.urandom(1000)).decode()}
        lines = {"key": "header", "value": {"summary": "a version"}}, {"key": "file", "value": file}
        return "\n".join(map(json.dumps, lines))

    def upload(self, _: int) -> float:
        """One more version."""
        seconds = self._run.timed(
            *CURL, "-H", f"Content-Type: {NDJSON}", "--data-binary", self._upload(), self._commit_url
        )
        self.commits.append(json.loads(self._run.printed)["commitOid"])
        return seconds

    def load(self, round_: int) -> float:
        """The first load of an old version."""
        commit = self.commits[len(self.commits) // 2 + round_]
        return self._run.timed(*CURL, "-o", "loaded", f"{self._url}/{PRIVATE}/resolve/{commit}/w.dat")

    def label(self, round_: int) -> float:
        """Labels an old version."""
        commit = self.commits[len(self.commits) // 4 + round_]
        return self.megalfs("label", f"{PRIVATE}@{commit}", f"v-{commit[:8]}")

    def megalfs(self, *argv: str) -> float:
        """The seconds of a command."""
        return self._run.timed(MEGALFS, *argv)

    def git(self, line: str) -> float:
        """The seconds of a line for the shell, in the work tree."""
        return self._run.timed("sh", "-c", line, cwd=self._work)


WORK: dict[str, tuple[str, Callable[[History, int], float]]] = {
    "upload": ("echo $$ > w.dat && git commit -qam more && git push -q && sync -f .", History.upload),
    "load of an old version": ("git show HEAD~50:w.dat", History.load),
    "versions": ("git log", lambda history, _: history.megalfs("versions", PRIVATE)),
    "label": ("git tag -m old v$$ HEAD~50 && git push -q origin v$$ && sync -f .", History.label),
    "prune --dry-run": ("git log", lambda history, _: history.megalfs("prune", PRIVATE, "--keep", "5", "-n")),
}


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--versions", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    enter_namespace()
    rows = []
    with ExitStack() as stack:
        run = Run(stack, Input(stack, 4, 1))
        history = History(run)
        for count in args.versions:
            history.grow(count - args.rounds)  # the timed uploads complete it
            for name, (line, work) in WORK.items():
                pairs = [(history.git(line), work(history, each)) for each in range(args.rounds)]
                theirs, ours = map(median, zip(*pairs, strict=True))
                rows.append([name, str(count), f"{ours:.2f}", f"{theirs:.2f}", f"{run.peak_mib:.0f}"])
                print(*rows[-1], sep="; ", file=sys.stderr)
        seconds = history.megalfs("prune", PRIVATE, "--keep", "5")
        rows.append(["prune", str(args.versions[-1]), f"{seconds:.2f}", "", f"{run.peak_mib:.0f}"])
    print(f"{machine()}; load {os.getloadavg()[0]:.1f}")
    print(table(["work", "versions", "s", "git, s", "peak MiB"], rows))


if __name__ == "__main__":
    main()
