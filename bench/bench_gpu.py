"""Weights into and out of a device: the pause of a push, a load, a whole step, and a pull, each beside its rival.

It uses the first GPU, or else the CPU. The weights are seeded bf16 noise in the shapes of a Llama. All files lie in
`--dir`, which should be in memory, so that no row measures a disk. Each figure is the median of `--rounds`, after one
round that does not count. The trainer and the server are two members in network namespaces, and share the cores.
It needs torch, safetensors and curl; instanttensor and fastsafetensors run if they are installed.

    python bench/bench_gpu.py [--gb 16] [--rounds 3] [--only pause load step pull]
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from unittest.mock import patch

import blake3
import torch
import torch.distributed.checkpoint as dcp
from common import free_port, machine, resident_memory, table
from netns import Network, why_not
from safetensors.torch import load_file, save_file

import megalfs
from megalfs.cpus import cores

DEVICE = "cuda:0" if torch.cuda.is_available() else "cpu"
WIDTH = 4096 if DEVICE != "cpu" else 2048
LAYER = {"q": 1, "k": 1 / 4, "v": 1 / 4, "o": 1, "gate": 3.5, "up": 3.5, "down": 3.5}  # rows, in widths
HEAD = ["work", "seconds", "beside", "seconds", "ratio"]
SERVER = """
from aiohttp import web
app = web.Application()
app.router.add_static("/", ".")
web.run_app(app, port=8000, print=None)
"""


def weights(gb: float) -> dict[str, torch.Tensor]:
    """Layers up to about this size."""
    torch.manual_seed(1)
    layers = max(1, round(gb * 1e9 / (2 * WIDTH * WIDTH * sum(LAYER.values()))))
    shapes = {name: (int(rows * WIDTH), WIDTH) for name, rows in LAYER.items()} | {"norm": (WIDTH,)}
    return {
        f"layers.{layer}.{name}.weight": torch.empty(shape, device=DEVICE).normal_(0, 0.02).bfloat16()
        for layer in range(layers)
        for name, shape in shapes.items()
    }


def settle() -> float:
    """The time, once the device has ended its work. All processes of a machine share this clock."""
    if DEVICE != "cpu":
        torch.cuda.synchronize()
    return time.monotonic()


def timed(work: Callable[[], object], rounds: int, after: Callable[[object], object] = id) -> float:
    """The median time of some work. `after` gets its result, and is not timed."""
    seconds = []
    for _ in range(rounds + 1):
        began = settle()
        result = work()
        seconds.append(settle() - began)
        after(result)
        del result
    return median(seconds[1:])


def interleaved(contenders: list[Callable[[], float]], rounds: int, *, writes_gb: float) -> list[float]:
    """The median of the seconds that each contender returns. All write into memory that is resident."""
    seconds: dict[object, list[float]] = {each: [] for each in contenders}
    for contender in contenders * (rounds + 1):
        time.sleep(2)  # the nodes remove earlier versions
        with resident_memory(int(writes_gb * 1e9)):
            seconds[contender].append(contender())
    return [median(each[1:]) for each in seconds.values()]


def row(what: str, seconds: float, rival: str, rival_s: float) -> list[str]:
    """One row, which is also shown at once."""
    made = [what, f"{seconds:.3f}", rival, f"{rival_s:.3f}", f"{seconds / rival_s:.2f}"]
    print(*made, sep="; ", file=sys.stderr)
    return made


@contextmanager
def alone_in_a_cluster() -> Iterator[None]:
    """Makes this process a member, with a node that is the tracker."""
    address, command = f"127.0.0.1:{free_port()}", [sys.executable, "-m", "megalfs", "-q"]
    with patch.dict(os.environ, HOME=str(Path("member").absolute()), MEGALFS_LISTEN=address):
        Path("member").mkdir()
        subprocess.run(
            [*command, "cluster", "init", "--address", address], check=True, stdout=subprocess.DEVNULL
        )
        with subprocess.Popen([*command, "--json", "node", "start"], stdout=subprocess.PIPE) as node:
            try:
                node.stdout.readline()
                yield
            finally:
                node.terminate()
    shutil.rmtree("member")


def pauses(args: argparse.Namespace) -> list[list[str]]:
    """How long the trainer waits, once the earlier step has ended."""
    state = weights(args.gb)
    buffers = [torch.empty_like(each, device="cpu", pin_memory=DEVICE != "cpu") for each in state.values()]
    pairs = list(zip(buffers, state.values(), strict=True))
    copy_s = timed(lambda: [to.copy_(each, non_blocking=True) for to, each in pairs], args.rounds)
    buffers.clear()
    pairs.clear()
    with megalfs.Publisher("pause", reader="all", linger=0, root="pause") as publisher:
        push_s = timed(lambda: publisher.push(state, wait=False), args.rounds, lambda done: done.result())
    shutil.rmtree("pause")

    def save() -> object:
        writer = megalfs.dcp.Writer("run", copies=1, keep=1)
        return dcp.async_save(state, storage_writer=writer, no_dist=True)

    with warnings.catch_warnings(action="ignore"), alone_in_a_cluster():  # torch warns of a single process
        save_s = timed(save, args.rounds, lambda done: done.result())
        megalfs.dcp.Writer("run", copies=1).close()
    rival = "a copy into buffers that exist"
    return [row("the pause of `push`", push_s, rival, copy_s), row("of `async_save`", save_s, rival, copy_s)]


def read_and_hash(files: list[str], state: dict[str, torch.Tensor]) -> None:
    """One thread for each core reads 1 MiB at a time into a model on the CPU, and hashes it there."""
    places = (memoryview(each.view(-1).view(torch.uint8).numpy()) for each in state.values())
    parts = [place[at : at + (1 << 20)] for place in places for at in range(0, len(place), 1 << 20)]
    opened = [os.open(each, os.O_RDONLY) for each in files]
    sources = [(fd, at) for fd in opened for at in range(0, os.fstat(fd).st_size - (1 << 20), 1 << 20)]

    def lane(first: int) -> None:
        for at in range(first, len(parts), cores()):
            fd, offset = sources[at % len(sources)]
            os.preadv(fd, [parts[at]], offset)
            blake3.blake3(parts[at]).digest()

    with ThreadPoolExecutor(cores()) as pool:
        list(pool.map(lane, range(cores())))
    for fd in opened:
        os.close(fd)


def fast_loaders(files: list[str]) -> dict[str, Callable[[], object]]:
    """The loaders that vLLM brings along. They verify nothing."""
    found: dict[str, Callable[[], object]] = {}
    if DEVICE != "cpu" and find_spec("instanttensor"):
        os.environ["INSTANTTENSOR_BACKEND"] = "BUFFERED"  # from the page cache, as the others
        import instanttensor

        def instant() -> object:
            with instanttensor.safe_open(files, framework="pt", device=0) as opened:
                return dict(opened.tensors())

        found["InstantTensor"] = instant
    if DEVICE != "cpu" and find_spec("fastsafetensors"):
        from fastsafetensors import ParallelLoader

        options = {"device": DEVICE, "nogds": True, "use_tqdm_on_load": False}
        found["fastsafetensors"] = lambda: dict(ParallelLoader(None, files, **options).iterate_weights())
    return found


def loads(args: argparse.Namespace) -> list[list[str]]:
    """A version that is here."""
    state = weights(args.gb)
    with megalfs.Publisher("load", reader="all", linger=0, root="load") as publisher:
        publisher.push(state)
        versions = megalfs.follow("load", root="load")
        path = next(versions)
        files = sorted(map(str, path.glob("*.safetensors")))
        loaded = megalfs.load(path, device=DEVICE)
        assert loaded.keys() == state.keys()
        assert all(torch.equal(loaded.pop(name), each) for name, each in state.items())
        new_s = timed(lambda: megalfs.load(path, device=DEVICE), args.rounds)
        into_s = timed(lambda: megalfs.load(path, into=state), args.rounds)
        plain_s = timed(lambda: [load_file(each, device=DEVICE) for each in files], args.rounds)
        if DEVICE == "cpu":  # `load_file` only maps the files there
            floor_s = timed(lambda: read_and_hash(files, state), args.rounds)
            rows = [row("`load` into a model", into_s, "threads that only read and hash", floor_s)]
        else:
            rows = [
                row("`load`", new_s, "`load_file`", plain_s),
                row("`load` into a model", into_s, "`load_file`", plain_s),
            ]
        rows += [
            row("`load`", new_s, name, timed(work, args.rounds)) for name, work in fast_loaders(files).items()
        ]
        versions.close()
    shutil.rmtree("load")
    return rows


def tell(answer: object) -> None:
    """Answers the process that leads the run."""
    print(json.dumps(answer), flush=True)


def train(gb: float) -> None:
    """For each line on stdin it changes 1 % of the weights, and then saves or pushes them."""
    state = weights(gb)
    with megalfs.Publisher("policy", linger=0) as publisher:
        tell("ready")
        for line in sys.stdin:
            for each in state.values():
                numbers = each.view(-1).view(torch.int16)
                numbers[torch.randint(len(numbers), (len(numbers) // 100,), device=DEVICE)] += 1
            began = settle()
            if line == "save\n":
                save_file(state, "saved.safetensors")
            else:
                publisher.push(state, wait=False).result()
            tell([began, fingerprint(state)])


def serve(gb: float) -> None:
    """For each line on stdin it fills its model: from the URL in that line, or else with the name's next version."""
    state, versions = weights(gb), megalfs.follow("policy")
    tell("ready")
    for line in sys.stdin:
        if url := line.strip():
            subprocess.run(["curl", "-sf", "--noproxy", "*", "-o", "fetched.safetensors", url], check=True)
            for name, each in load_file("fetched.safetensors", device=DEVICE).items():
                state[name].copy_(each)
        else:
            megalfs.load(next(versions), into=state)
        tell([settle(), fingerprint(state)])


def fingerprint(state: dict[str, torch.Tensor]) -> int:
    """Differs between steps."""
    return int(next(iter(state.values())).view(torch.int16).sum())


class Members:
    """Two members of a cluster. Without namespaces they share the loopback, where nothing is encrypted."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._hosts, self.address = stack, None, "127.0.0.1"
        if (reason := why_not()) is None:
            self._hosts = stack.enter_context(Network(2, 0)).hosts
            self.address = self._hosts[0].address
        else:
            print(f"the members share the loopback, since {reason}")
        for number in (0, 1):
            Path(f"m{number}").mkdir()
            stack.callback(shutil.rmtree, f"m{number}")
        ticket = self.megalfs(0, "cluster", "init", "--address", f"{self.address}:7500")
        Path("ticket").write_text(ticket)
        self.megalfs(1, "cluster", "join", "../ticket")

    def start(self, number: int, *argv: str) -> subprocess.Popen[str]:
        """A program on one of them, until the end."""
        home = str(Path(f"m{number}").absolute())
        own = {"HOME": home, "MEGALFS_HOST": f"m{number}", "MEGALFS_LISTEN": f"0.0.0.0:750{number}"}
        command = self._hosts[number].command(list(argv)) if self._hosts else argv
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = self._stack.enter_context(
            subprocess.Popen(command, cwd=home, env=os.environ | own, **pipes)
        )
        self._stack.callback(process.kill)
        return process

    def megalfs(self, number: int, *argv: str) -> str:
        """Runs a command."""
        process = self.start(number, sys.executable, "-m", "megalfs", "-q", *argv)
        out = process.stdout.read()
        if process.wait():
            sys.exit(f"megalfs {argv[0]} has failed")
        return out

    def start_node(self, number: int) -> None:
        """Returns when it serves."""
        self.start(number, sys.executable, "-m", "megalfs", "-q", "--json", "node", "start").stdout.readline()


def steps(args: argparse.Namespace) -> list[list[str]]:
    """From the trainer's tensors into the server's model."""
    with ExitStack() as stack:
        members, own = Members(stack), [sys.executable, __file__, "--gb", str(args.gb), "--role"]
        members.start_node(0)
        members.start_node(1)
        members.start(0, sys.executable, "-c", SERVER)
        trainer, server = members.start(0, *own, "train"), members.start(1, *own, "serve")

        def hear(process: subprocess.Popen[str]) -> list[float]:
            return json.loads(process.stdout.readline() or sys.exit("a process has ended"))

        def ours() -> float:
            print(file=server.stdin, flush=True)
            print("push", file=trainer.stdin, flush=True)
            (began, sent), (ended, loaded) = hear(trainer), hear(server)
            assert sent == loaded
            return ended - began

        def rival() -> float:
            print("save", file=trainer.stdin, flush=True)
            began, _ = hear(trainer)
            print(f"http://{members.address}:8000/saved.safetensors", file=server.stdin, flush=True)
            ended, _ = hear(server)
            for each in ("m0/saved.safetensors", "m1/fetched.safetensors"):
                Path(each).unlink()
            return ended - began

        for each in (trainer, server):
            hear(each)
        ours_s, rival_s = interleaved([ours, rival], args.rounds, writes_gb=2 * args.gb)
    return [row("a step with 1 % changed", ours_s, "`save_file`, curl, `load_file`", rival_s)]


def pulls(args: argparse.Namespace) -> list[list[str]]:
    """Between members. floor.c moves each shard in a stream of its own, encrypted and unverified."""
    floor = shutil.which("floor") or str(Path("floor").absolute())
    if not Path(floor).exists():
        subprocess.run(
            ["cc", "-O2", "-o", floor, Path(__file__).with_name("floor.c"), "-lcrypto"], check=True
        )
    with ExitStack() as stack:
        members, state = Members(stack), list(weights(args.gb).items())
        Path("m0/model").mkdir()
        for number in range(count := max(2, round(args.gb))):
            save_file(dict(state[number::count]), f"m0/model/{number}.safetensors")
        del state
        members.start_node(0)
        members.megalfs(0, "publish", "model", "--name", "model")
        sizes = {each.name: str(each.stat().st_size) for each in Path("m0/model").iterdir()}

        def streams() -> float:
            Path("m1/got").mkdir()
            ends = [
                (name, [members.address, size, str(9000 + at)])
                for at, (name, size) in enumerate(sizes.items())
            ]
            for name, rest in ends:
                members.start(0, floor, "send", f"model/{name}", *rest).stdout.readline()
            began = time.monotonic()
            receivers = [members.start(1, floor, "receive", f"got/{name}", *rest) for name, rest in ends]
            assert not any([each.wait() for each in receivers])  # noqa: C419 - it waits for all
            seconds = time.monotonic() - began
            shutil.rmtree("m1/got")
            return seconds

        def pull() -> float:
            began = time.monotonic()
            members.megalfs(1, "pull", "model", "-o", "got")
            seconds = time.monotonic() - began
            shutil.rmtree("m1/got")
            return seconds

        pull_s, floor_s = interleaved([pull, streams], args.rounds, writes_gb=args.gb)
    return [row("a pull", pull_s, "encrypted streams in C", floor_s)]


def main() -> None:
    """Prints the table."""
    parts = {"pause": pauses, "load": loads, "step": steps, "pull": pulls}
    parser = argparse.ArgumentParser()
    parser.add_argument("--gb", type=float, default=2 if DEVICE == "cpu" else 16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--dir", default="/dev/shm", help="it needs room for seven times the weights")
    parser.add_argument("--role", choices=("train", "serve"), help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role:
        return {"train": train, "serve": serve}[args.role](args.gb)
    with tempfile.TemporaryDirectory(dir=args.dir) as directory:
        os.chdir(directory)
        for name in [each for each in os.environ if each.startswith(("MEGALFS_", "XDG_"))]:
            del os.environ[name]
        os.environ |= {"HOME": directory, "MEGALFS_HUB_UPSTREAM": "", "MEGALFS_DISCOVER": "false"}
        os.environ |= {"MEGALFS_LISTEN": "127.0.0.1:0", "MEGALFS_KEEP_GRACE": "0s"}
        rows = [each for name in args.only for each in parts[name](args)]
    print(f"{machine()}; {torch.cuda.get_device_name() if DEVICE != 'cpu' else 'no GPU'}; {args.gb:g} GB")
    return print(table(HEAD, rows))


if __name__ == "__main__":
    main()
