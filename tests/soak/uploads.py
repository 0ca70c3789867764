"""Takes one shared model through uploads, labels, `prune`, restarts and destroyed machines, in random order.

    python tests/soak/uploads.py [--events 60] [--seed N]

After every event, each commit that was not pruned must load. Machines are network namespaces, so this needs root.
"""

import argparse
import secrets
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from random import Random

TESTS = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(TESTS), str(TESTS.parent / "bench")]

from machines import MBIT, Lan  # noqa: E402
from netns import Network, why_not  # noqa: E402
from processes import wait_until  # noqa: E402
from real.checkpoints.cluster import HUB, destroy, load, start_cluster, start_node, upload  # noqa: E402

NAMES = ("head", "one", "two", "three")
KEEP = 3


class Team:
    """Each event returns a line for the log."""

    def __init__(self, lan: Lan, rng: Random) -> None:
        self.lan, self.rng = lan, rng
        self.ticket = start_cluster(lan, *NAMES, **HUB)
        lan["head"].ok("megalfs cluster owner 'acme/*' --shared")
        self.commits: dict[str, int] = {}
        self.labels: dict[str, int] = {}
        self.count = 0
        self.upload()

    def any(self):
        return self.lan[self.rng.choice(NAMES)]

    def upload(self) -> str:
        self.count += 1
        self.commits[upload(machine := self.any(), self.count)] = self.count
        return f"upload {self.count} on {machine.name}"

    def label(self) -> str:
        commit, label = self.rng.choice(list(self.commits)), f"v{len(self.labels)}"
        self.any().ok(f"megalfs label acme/m@{commit} {label}")
        self.labels[label] = self.commits[commit]
        return f"upload {self.commits[commit]} is {label}"

    def prune(self) -> str:
        self.any().ok(f"megalfs prune acme/m --keep {KEEP}")
        staying = {*list(self.commits.values())[-KEEP:], *self.labels.values()}
        self.commits = {commit: number for commit, number in self.commits.items() if number in staying}
        return f"pruned to the uploads {sorted(staying)}"

    def restart(self) -> str:
        (machine := self.any()).close()
        start_node(machine)
        return f"killed and started the node of {machine.name}"

    def replace(self) -> str:
        wait_until(self.has_two_copies, "the repair", timeout_s=300)
        destroy(machine := self.lan[self.rng.choice(NAMES[1:])])
        assert machine.run("megalfs cluster join -", stdin=self.ticket.encode()).code == 0
        start_node(machine)
        return f"destroyed {machine.name}, and put an empty machine in its place"

    def has_two_copies(self) -> bool:
        listed = self.lan["head"].ok("megalfs versions acme/m --json").records
        return {each["oid"][:40] for each in listed if (each["copies"] or 0) >= 2} >= self.commits.keys()

    def check(self) -> None:
        load(self.any(), self.commits | self.labels | {"main": self.count})
        for machine in self.lan.machines.values():
            assert not any("Traceback" in node.err for node in machine.started), machine.name


def main() -> None:
    """Leaves the logs in place after a failure."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--events", type=int, default=60)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    args = parser.parse_args()
    if (reason := why_not()) is not None:
        print(f"the soak of uploads is skipped: {reason}")
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="megalfs-soak-uploads-"))
    print(f"seed {args.seed}, logs in {directory}", flush=True)
    with Network(len(NAMES), MBIT) as network:
        lan = Lan(directory, network)
        try:
            team = Team(lan, rng := Random(args.seed))
            events = [
                team.upload,
                team.upload,
                team.upload,
                team.label,
                team.prune,
                team.restart,
                team.replace,
            ]
            for _ in range(args.events):
                print(rng.choice(events)(), flush=True)
                team.check()
        finally:
            lan.close()
    shutil.rmtree(directory)
    print(f"passed: {args.events} events")


if __name__ == "__main__":
    main()
