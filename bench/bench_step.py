"""One large training step: how long `push` holds up the trainer, and when a server has the step, stage by stage.

The weights are seeded bf16 noise, and each step changes 1 % of them. The rival saves with safetensors, and its server
fetches the file with curl and syncs it. Trainer and server have their own network namespaces, and share the cores.

The stages are seen from outside: the server's first file of the version appears, the last byte crosses the link, the
weights get their name, and the name switches. It needs root, curl and safetensors.

    python bench/bench_step.py [--mib 2048] [--rounds 3] [--mbit 100000]
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from common import machine, table
from netns import Network, why_not

STEP_S_MAX = 600.0
SETTLE_S = 2.0  # the server removes the version before
STAGES = ("learns of it", "receives it", "proves and syncs it", "switches")
SERVER = """
from aiohttp import web
app = web.Application()
app.router.add_static("/", ".")
web.run_app(app, port=8000, print=None)
"""


def train(mib: int) -> None:
    """The trainer: for each line on stdin it changes the weights, and then saves or pushes them."""
    import numpy as np
    from safetensors.numpy import save_file

    import megalfs

    rng = np.random.default_rng(1)
    noise = (rng.normal(0, 0.02, 16 << 20).astype("<f4").view("<u4") >> 16).astype("<u2")
    weights = {f"w{at}": np.roll(noise, at * 1001) ^ np.uint16(at % 128) for at in range(mib // 32)}
    with megalfs.Publisher("policy", reader="all", linger=0) as publisher:
        print(json.dumps({"key": publisher.key}), flush=True)
        for line in sys.stdin:
            for each in weights.values() if line != "save\n" else ():
                each[rng.integers(0, each.size, each.size // 100)] += 1
            began = time.monotonic()
            if line == "save\n":
                pushed = save_file(weights, "rival/model.safetensors")
            else:
                pushed = publisher.push(weights, wait=line == "wait\n")
            ended = time.monotonic()
            oid = getattr(pushed.result() if line == "future\n" else pushed, "oid", "")
            print(json.dumps({"oid": str(oid), "began": began, "ended": ended}), flush=True)


class Run:
    """The processes of one run."""

    def __init__(self, stack: ExitStack, network: Network, mib: int) -> None:
        self._stack, (self._source, self._target) = stack, network.hosts
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self._directory / "rival").mkdir()
        self._start(self._source.command([sys.executable, "-c", SERVER]))
        self._trainer = self._start(
            self._source.command([sys.executable, str(Path(__file__).resolve()), "--train", str(mib)]),
            MEGALFS_ROOT="trainer",
        )
        self._node = self._start(
            self._target.command([sys.executable, "-m", "megalfs", "-q", "node", "start"]),
            MEGALFS_ROOT="server",
            MEGALFS_KEEP="policy",
            MEGALFS_KEEP_GRACE="0s",
            MEGALFS_PEERS=self._source.address,
            MEGALFS_TRUSTED_KEYS=json.loads(self._trainer.stdout.readline())["key"],
        )

    def _start(self, argv: list[str], **settings: str) -> subprocess.Popen[str]:
        environ = os.environ | {"MEGALFS_HUB_UPSTREAM": "", "MEGALFS_DISCOVER": "false", **settings}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = self._stack.enter_context(subprocess.Popen(argv, cwd=self._directory, env=environ, **pipes))
        self._stack.callback(process.kill)
        return process

    def _ask(self, word: str) -> dict:
        time.sleep(SETTLE_S)
        os.sync()
        print(word, file=self._trainer.stdin, flush=True)
        return json.loads(self._trainer.stdout.readline() or sys.exit("the trainer has ended"))

    def _received(self) -> int:
        return int(Path(f"/proc/{self._node.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])

    def rival(self) -> dict[str, float]:
        """Saves, fetches and syncs one step."""
        saved, url = self._ask("save"), f"http://{self._source.address}:8000/rival/model.safetensors"
        fetch = f"curl -sf --noproxy '*' -o rival/copy {url} && sync rival/copy"
        subprocess.run(self._target.command(["sh", "-c", fetch]), cwd=self._directory, check=True)
        seconds = {"save": saved["ended"] - saved["began"], "rival": time.monotonic() - saved["began"]}
        for each in (self._directory / "rival").iterdir():
            each.unlink()
        return seconds

    def step(self, word: str) -> dict[str, float]:
        """Pushes one step with `wait` or for a `future`, and watches the server until it has switched."""
        pushed = self._ask(word)
        link = self._directory / "server/models/policy"
        version = link.with_name(".versions") / "policy" / pushed["oid"][:12]
        learned = named = 0.0
        published = received = time.monotonic()
        counted = self._received()
        while link.resolve().name != version.name:
            if (now := time.monotonic()) > published + STEP_S_MAX:
                sys.exit("the server did not get the step")
            files = [each.name for top in version.parent.glob(f"*{version.name}*") for each in top.glob("*")]
            learned = learned or (now if files else 0.0)
            named = named or (now if "model.safetensors" in files else 0.0)
            if self._received() > counted + (64 << 10):
                counted, received = self._received(), now
            time.sleep(0.01)
        switched = time.monotonic()
        times = [published, learned or switched, max(received, learned), named or switched, switched]
        stages = {name: times[at + 1] - times[at] for at, name in enumerate(STAGES)}
        held = {word: pushed["ended"] - pushed["began"]}
        return held | (stages | {"whole": switched - pushed["began"]} if word == "wait" else {})


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--mib", type=int, default=2048, help="at most 4700, which is one file")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=100_000)
    parser.add_argument("--train", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.train:
        return train(args.train)
    if (reason := why_not()) is not None:
        sys.exit(reason)
    with ExitStack() as stack:
        run = Run(stack, stack.enter_context(Network(2, args.mbit)), args.mib)
        run.step("wait")
        rounds = [run.rival() | run.step("wait") | run.step("future") for _ in range(args.rounds)]

    def row(what: str, name: str, rival: str = "") -> list[str]:
        ratio = f"{median(each[name] / each[rival] for each in rounds):.2f}" if rival else ""
        return [what, f"{median(each[name] for each in rounds):.2f}", ratio]

    rows = [
        row("safetensors' save", "save"),
        row("`push`", "wait", "save"),
        row("`push` with `wait=False`", "future", "save"),
        row("save, curl, sync", "rival"),
        row("from `push` until the server has switched", "whole", "rival"),
        *(row(f"the server {name}", name) for name in STAGES),
    ]
    print(f"{machine()}; {args.mib} MiB")
    return print(table(["", "seconds", "x the rival"], rows))


if __name__ == "__main__":
    main()
