"""From a trainer to its servers: the bytes of a real training step, and the time from `push` to the last receiver.

A trainer, a tracker and the receivers have their own network namespaces. One receiver follows some steps, and then
all do. Bytes are counted on the trainer's link, headers included. XOR with zstd -1 encodes the same steps; its time is
that of encoding and decoding once in memory, without disks, hashes or a network.

It needs root, and torch with transformers: in this environment, or in the one that TORCH_ENV names.

    python bench/bench_live.py [--model NAME] [--receivers 8] [--steps 3] [--mbit 1000]
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from compression import zstd
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import numpy as np
from common import cpu_of, machine, table
from netns import Host, Network, why_not

LIBRARIES = [*map(str, Path(os.environ.get("TORCH_ENV", sys.prefix)).glob("lib/python*/site-packages"))]
STEP_S_MAX = 600.0
SETTLE_S = 2.0  # receivers remove the version before


class Step(NamedTuple):
    """The figures of one step; sizes in bytes."""

    size: int
    sent: int
    push_s: float
    last_s: float
    cpu_s: float  # of one receiver, until it has settled
    xor_size: int
    xor_s: float


def xor_with_zstd(old: np.ndarray, new: np.ndarray) -> tuple[int, float]:
    """The encoded size, and the seconds to encode and decode."""
    began = time.monotonic()
    encoded = zstd.compress((old ^ new).data, level=1)
    decoded = old ^ np.frombuffer(zstd.decompress(encoded), np.uint8)
    seconds = time.monotonic() - began
    assert np.array_equal(decoded, new)
    return len(encoded), seconds


class Training:
    """The processes of one run."""

    def __init__(self, stack: ExitStack, directory: Path, hosts: list[Host], model: str) -> None:
        self._stack, self._directory, self._hosts = stack, directory, hosts
        self._links: list[Path] = []
        self._pids: list[int] = []
        self._number = 0
        self._weights = np.zeros(0, np.uint8)
        self._start(hosts[1], ["-m", "megalfs", "-q", "tracker"], {})
        path = os.pathsep.join([str(Path(__file__).parents[1]), *LIBRARIES])
        program = [str(Path(__file__).with_name("live_trainer.py")), model]
        self._trainer = self._start(hosts[0], program, {"PYTHONPATH": path})
        self._key = self._read()["key"]

    def _start(self, host: Host, argv: list[str], more: dict[str, str]) -> subprocess.Popen[str]:
        settings = {
            "MEGALFS_ROOT": str(self._directory / host.name), "MEGALFS_HUB_UPSTREAM": "", "MEGALFS_KEEP_GRACE": "0s",
            "MEGALFS_TRACKERS": f"http://{self._hosts[1].address}:7427", "MEGALFS_DURABLE": "false",
            "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1",
        }  # fmt: skip
        process = subprocess.Popen(
            host.command([sys.executable, *argv]),
            env=os.environ | settings | more,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _read(self) -> dict[str, Any]:
        assert self._trainer.stdout is not None
        return dict(json.loads(self._trainer.stdout.readline() or sys.exit("the trainer has ended")))

    def add_receivers(self, count: int) -> None:
        """Starts receivers until there are `count`, and gives them a first version."""
        for host in self._hosts[2 + len(self._links) : 2 + count]:
            following = {"MEGALFS_KEEP": "policy", "MEGALFS_TRUSTED_KEYS": self._key}
            following["MEGALFS_KEEP_LOAD_WAIT"] = "0s"  # `step` reads the file, which would count as a load
            self._pids.append(self._start(host, ["-m", "megalfs", "-q", "node", "start"], following).pid)
            self._links.append(self._directory / host.name / "models" / "policy")
        self.step()

    def step(self) -> Step:
        """Trains and pushes once, and waits for every receiver."""
        before, self._number = self._hosts[0].bytes_sent(), self._number + 1
        cpu_before = sum(map(cpu_of, self._pids))
        print(self._number, file=self._trainer.stdin, flush=True)
        pushed = self._read()
        while not all(link.resolve().name == pushed["oid"][:12] for link in self._links):
            if time.monotonic() > pushed["began"] + STEP_S_MAX:
                sys.exit("a receiver did not get the step")
            time.sleep(0.01)
        last_s, sent = time.monotonic() - pushed["began"], self._hosts[0].bytes_sent() - before
        time.sleep(SETTLE_S)
        cpu_s = (sum(map(cpu_of, self._pids)) - cpu_before) / len(self._pids)
        old, new = self._weights, np.fromfile(self._links[0] / "model.safetensors", np.uint8)
        self._weights = new
        rival = xor_with_zstd(old, new) if old.size else (0, 0.0)
        return Step(new.size, sent, pushed["ended"] - pushed["began"], last_s, cpu_s, *rival)


def row(count: int, steps: list[Step], alone: list[Step]) -> list[str]:
    """Bytes are means, and times are medians. Steps differ, so rows are compared by their ratios to XOR."""

    def of_xor(some: list[Step]) -> float:
        return sum(each.sent for each in some) / sum(each.xor_size for each in some)

    sent, xor_size = mean(each.sent for each in steps), mean(each.xor_size for each in steps)
    return [
        str(count),
        f"{sent / 1e6:.2f} MB, {100 * sent / steps[0].size:.2f} %",
        f"{xor_size / 1e6:.2f} MB",
        f"{of_xor(steps):.2f}",
        f"{of_xor(steps) / of_xor(alone):.2f}",
        *(
            f"{median(getattr(each, name) for each in steps):.2f} s"
            for name in ("push_s", "last_s", "cpu_s", "xor_s")
        ),
    ]


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="of the Hub, or tiny")
    parser.add_argument("--receivers", type=int, default=8)
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=1000)
    args = parser.parse_args()
    if (reason := why_not()) is not None:
        sys.exit(reason)
    model = args.model
    if model != "tiny" and not Path(model).is_dir():
        sys.path += LIBRARIES
        from huggingface_hub import snapshot_download  # the trainer's namespace has no route to the Hub

        model = snapshot_download(model, allow_patterns=["*.safetensors", "config.json", "tokenizer*.json"])
    steps: dict[int, list[Step]] = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        network = stack.enter_context(Network(2 + args.receivers, args.mbit))
        training = Training(stack, directory, network.hosts, model)
        for count in sorted({1, args.receivers}):
            training.add_receivers(count)
            steps[count] = [training.step() for _ in range(args.steps)]
    print(f"{machine()}; {args.model}, {steps[1][0].size / 1e6:.0f} MB; links of {args.mbit:.0f} Mbit/s")
    head = [
        "receivers",
        "trainer sends",
        "XOR, zstd -1",
        "ratio",
        "to one receiver",
        "`push`",
        "to the last receiver",
        "CPU of each",
    ]
    print(table([*head, "XOR, in memory"], [row(count, each, steps[1]) for count, each in steps.items()]))


if __name__ == "__main__":
    main()
