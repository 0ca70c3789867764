"""The Hugging Face Hub's own clients on cold machines, with and without megalfs.

    sudo .venv/bin/python bench/bench_hub.py [--machines 4 8] [--mib 128] [--mbit 100] [--rounds 1]
    sudo .venv/bin/python bench/bench_hub.py --single download from_pretrained --mib 1024 --mbit 1000
    sudo .venv/bin/python bench/bench_hub.py --private --machines 8

The first command starts `hf download` on many machines at once. The second measures what a node costs one client.
The third loads a name of the cluster, which its publisher has in the Hub's place, and times an upload.
The Hub is tests/stand_in_hub.py, by http. Each machine is a network namespace with a link of `--mbit`. Nodes run
already, and share a `cluster_secret` and a tracker. The time runs from the first client's start to the last one's end.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parent))

from common import machine, make_model, resident_memory, table, touch_free_memory
from hf_clients import TRANSFORMERS, hf_client
from netns import Host, Network, why_not
from stand_in_hub import StandInHub

PORT, TRACKER_PORT, NODE_PORT = 8000, 7400, 7427
MODEL = "acme/model"
FILES = 4  # shards
MEGALFS = [sys.executable, "-m", "megalfs"]
NODE = f"http://127.0.0.1:{NODE_PORT}"
CLIENTS = {
    "download": ("2.x", ["hf", "download", MODEL]),
    "from_pretrained": (
        TRANSFORMERS,
        ["python", "-c", f"from transformers import AutoModel; AutoModel.from_pretrained('{MODEL}')"],
    ),
}
BERT_LAYER_MIB = 24
# The work that no node can avoid, in one thread and without a client. It prints its CPU seconds.
BARE_LOOP = """
import sys, tempfile, time
from megalfs.buffers import read_buffer
from megalfs.engine.net import reach
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.publish.ingest import hash_file

reach.name([sys.argv[1]])
origin, buffer = Origin(sys.argv[1], proxies={}), read_buffer(4 << 20)
size = origin.size()
fill = origin.fill_range(0, size, size)

def receive(offset):
    while block := buffer[: max(0, offset - file.tell())]:
        fill(block, lambda _: None)
        file.write(block)

with tempfile.TemporaryFile(dir=sys.argv[2], buffering=0) as file:
    before = time.process_time()
    hash_file(file.fileno(), size, arrived=receive, keeps_up=lambda: True)
    print(time.process_time() - before)
"""
MAKE_BERT = """
import sys, transformers
config = transformers.BertConfig(
    vocab_size=8, hidden_size=1024, num_attention_heads=16, intermediate_size=4096, num_hidden_layers=int(sys.argv[2])
)
transformers.BertModel(config).bfloat16().save_pretrained(sys.argv[1])
"""


def serve(address: str, directory: Path, round_trip_s: float) -> None:
    """Runs the Hub; for each line on stdin, prints how many bytes of files it has sent since the last one."""
    hub = StandInHub(host=address, cdn=address, port=PORT, round_trip_s=round_trip_s)
    repository = hub.add(MODEL, {path.name: path.read_bytes() for path in directory.iterdir()})
    for path, file in repository.files.items():
        file.entry(path)  # computes the hashes before the clock runs
    with hub.running():
        print("ready", flush=True)
        for _ in sys.stdin:
            print(hub.bytes_sent, flush=True)
            hub.bytes_sent = 0


class Machines:
    """The hosts of one round, and what runs on them; host 0 has the Hub and the tracker."""

    def __init__(self, directory: Path, hosts: list[Host], stack: ExitStack, round_trip_s: float) -> None:
        self._directory, self.hosts, self._stack = directory, hosts, stack
        self.hub = f"http://{hosts[0].address}:{PORT}"
        argv = [
            sys.executable,
            __file__,
            "--serve",
            hosts[0].address,
            str(directory / "model"),
            str(round_trip_s),
        ]
        self._server = self._start(hosts[0], argv, dict(os.environ), ready="ready")

    def _start(
        self, host: Host, argv: list[str], environ: dict[str, str], *, ready: str
    ) -> subprocess.Popen[str]:
        """Starts a server, which is ended with the round."""
        process = subprocess.Popen(
            host.command(argv),
            env=environ,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._stack.callback(process.wait)
        self._stack.callback(process.terminate)
        assert process.stdout is not None
        while ready not in (line := process.stdout.readline()):
            assert line, f"{argv} ended"
        return process

    def _home(self, number: int) -> Path:
        return self._directory / f"machine-{number}"

    def start_tracker(self) -> dict[str, str]:
        """Starts a tracker; returns the settings that make a node a member of its cluster."""
        secret, address = str(self._directory / "secret"), f"{self.hosts[0].address}:{TRACKER_PORT}"
        command = [*MEGALFS, "--root", str(self._directory / "tracker")]
        subprocess.run([*command, "auth", "new-cluster", secret], capture_output=True, check=True)
        settings = {"MEGALFS_CLUSTER_SECRET": secret}
        argv = [*command, "tracker", "--listen", address, "--json"]
        self._start(self.hosts[0], argv, {**os.environ, **settings}, ready='"ready"')
        return settings | {"MEGALFS_TRACKERS": f"http://{address}"}

    def _environ(self, number: int, settings: dict[str, str]) -> dict[str, str]:
        home = self._home(number)
        own = {"MEGALFS_HUB_UPSTREAM": self.hub, "MEGALFS_DISCOVER": "false", "HOME": str(home)}
        own |= {"MEGALFS_ROOT": str(home / "root"), "HF_HUB_CACHE": str(home / ".cache/huggingface/hub")}
        return {**os.environ, **own, **settings}

    def publish(self, settings: dict[str, str], *options: str) -> float:
        """Publishes the model on the Hub's machine; returns the seconds."""
        argv = [*MEGALFS, "publish", str((self._directory / "model").resolve()), *options]
        started = time.perf_counter()
        subprocess.run(
            self.hosts[0].command(argv), env=self._environ(0, settings), capture_output=True, check=True
        )
        return time.perf_counter() - started

    def upload(self, node: int) -> tuple[float, float]:
        """Uploads the model on a machine; returns the seconds, and the CPU seconds of the client."""
        client, before = hf_client(self._home(node), NODE), cpu_s(None)
        argv = [str(client.bin / "hf"), "upload", f"{MODEL}-up", str(self._directory / "model"), "."]
        started = time.perf_counter()
        subprocess.run(
            self.hosts[node].command(argv), env=dict(client.environ), capture_output=True, check=True
        )
        return time.perf_counter() - started, cpu_s(None) - before

    def start_node(self, number: int, settings: dict[str, str]) -> int:
        """Starts the node of one machine; returns its process id."""
        argv = [*MEGALFS, "node", "start", "--json"]
        return self._start(self.hosts[number], argv, self._environ(number, settings), ready='"ready"').pid

    def pull(self, number: int, settings: dict[str, str]) -> tuple[float, int]:
        """As `download`, with `megalfs pull` on one machine."""
        argv, started = self.hosts[number].command([*MEGALFS, "pull", f"hf://{MODEL}"]), time.perf_counter()
        subprocess.run(argv, env=self._environ(number, settings), capture_output=True, check=True)
        return time.perf_counter() - started, self._bytes_sent()

    def download(self, endpoint: str, numbers: Iterable[int], name: str = "download") -> tuple[float, int]:
        """Runs a client on these machines at once; returns the seconds and the bytes that the Hub sent."""
        version, (program, *arguments) = CLIENTS[name]
        plain = {"HF_HUB_DISABLE_XET": "1"}  # the stand-in has no Xet store
        clients = {each: hf_client(self._home(each), endpoint, version, environ=plain) for each in numbers}
        running, started = [], time.perf_counter()
        for number, client in clients.items():
            argv = self.hosts[number].command([str(client.bin / program), *arguments])
            running.append(subprocess.Popen(argv, env=dict(client.environ), stdout=subprocess.DEVNULL))
        codes = [each.wait() for each in running]
        assert not any(codes), f"clients ended with {codes}"
        return time.perf_counter() - started, self._bytes_sent()

    def bare_loop(self, number: int) -> tuple[float, int, float]:
        """Runs `BARE_LOOP` on a machine; returns the seconds, the bytes that the Hub sent, and the CPU seconds."""
        url = f"{self.hub}/{MODEL}/resolve/main/model.safetensors"
        argv = self.hosts[number].command([sys.executable, "-c", BARE_LOOP, url, str(self._directory)])
        started = time.perf_counter()
        spent_s = float(subprocess.run(argv, stdout=subprocess.PIPE, check=True).stdout)
        return time.perf_counter() - started, self._bytes_sent(), spent_s

    def _bytes_sent(self) -> int:
        assert self._server.stdin is not None
        assert self._server.stdout is not None
        self._server.stdin.write("\n")
        self._server.stdin.flush()
        return int(self._server.stdout.readline())


@contextmanager
def machines(model: Path, count: int, mbit: float, round_trip_s: float = 0.0) -> Iterator[Machines]:
    """Creates the Hub's machine, and client machines with empty disks."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-hub-")))
        (directory / "model").symlink_to(model)
        network = stack.enter_context(Network(count + 1, mbit))
        yield Machines(directory, network.hosts, stack, round_trip_s)


def measure(model: Path, count: int, mbit: float, *, has_nodes: bool) -> tuple[float, int]:
    """One cold round."""
    with machines(model, count, mbit) as made:
        numbers = range(1, count + 1)
        if has_nodes:
            settings = made.start_tracker()
            for number in numbers:
                made.start_node(number, settings)
        return made.download(NODE if has_nodes else made.hub, numbers)


def measure_private(model: Path, count: int, mbit: float) -> tuple[float, int]:
    """One cold round for a name of the cluster. It counts all bytes that the publisher's machine sends."""
    with machines(model, count, mbit) as made:
        settings = made.start_tracker() | {"MEGALFS_HUB_OWNERS": "acme", "MEGALFS_FOLLOW_CLUSTER": "true"}
        for number in range(count + 1):
            made.start_node(number, settings)
        live_s = made.publish(settings, "--name", MODEL, "--live")
        before = made.hosts[0].bytes_sent()
        seconds, _ = made.download(NODE, range(1, count + 1))
        sent = made.hosts[0].bytes_sent() - before
        upload_s, client_s = made.upload(1)
        print(
            f"publish --live: {live_s:.1f} s; hf upload: {upload_s:.1f} s, with {client_s:.1f} s of the client's CPU"
        )
        return seconds, sent


def cpu_s(pid: int | None) -> float:
    """User and system time of a process. None stands for the children that have ended."""
    if pid is None:
        return os.times().children_user + os.times().children_system
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def size_of(model: Path) -> int:
    """In bytes."""
    return sum(path.stat().st_size for path in model.iterdir())


def quiet_memory(model: Path, *, is_resident: bool) -> AbstractContextManager[None]:
    """Gives each route the same start: no dirty pages, and free memory that was just used."""
    os.sync()
    touch_free_memory(model, 2 * size_of(model))
    return resident_memory(3 * size_of(model)) if is_resident else nullcontext()


def single_round(
    model: Path, client: str, mbit: float, *, is_resident: bool
) -> dict[str, tuple[float, int, float]]:
    """Seconds, bytes from the Hub and CPU seconds for each route, on one cold machine each.

    The CPU time is the node's. On the plain route it is the client's, which shows how fast the machine is today.
    """
    found = {}
    with machines(model, 4, mbit) as made:
        cluster = made.start_tracker()
        routes = {
            "plain": None,
            "a lone node": {},
            "the first node of a cluster": cluster,
            "from a neighbour": cluster,
        }
        for number, (route, settings) in enumerate(routes.items(), start=1):
            pid = None if settings is None else made.start_node(number, settings)
            with quiet_memory(model, is_resident=is_resident):
                before = cpu_s(pid)
                seconds, sent = made.download(NODE if pid else made.hub, [number], client)
                found[route] = seconds, sent, cpu_s(pid) - before
        with quiet_memory(model, is_resident=is_resident):
            found["a bare loop that receives, writes and hashes"] = made.bare_loop(1)
    return found


def single(model: Path, options: argparse.Namespace) -> str:
    """The table of what a node costs one client."""
    if "from_pretrained" in options.single:
        with tempfile.TemporaryDirectory() as home:
            maker = hf_client(Path(home), NODE, TRANSFORMERS)
            maker.ok("python", "-c", MAKE_BERT, model, max(1, round(options.mib / BERT_LAYER_MIB)))
    else:
        make_model(model / "model.safetensors", options.mib)
    size, rows = size_of(model), []
    for client in options.single:
        rounds = [
            single_round(model, client, options.mbit, is_resident=options.resident)
            for _ in range(options.rounds)
        ]
        best = {route: min(each[route] for each in rounds) for route in rounds[0]}
        for route, (seconds, sent, _) in best.items():
            worst = max(each[route][0] / each["plain"][0] for each in rounds)
            figures = seconds, seconds / best["plain"][0], worst, sent / size
            cpu = [each[route][2] * 2**30 / size for each in rounds]
            spread = f"{statistics.median(cpu):.2f} ({min(cpu):.2f} to {max(cpu):.2f})"
            rows.append([client, route, *(f"{each:.2f}" for each in figures), spread])
    head = ["client", "route", "seconds", "x plain", "in the worst round", "copies from the Hub"]
    return table([*head, "node's CPU s/GiB (plain: client's), median and range"], rows)


def many(model: Path, options: argparse.Namespace) -> str:
    """The table of many machines that start together."""
    for number in range(FILES):
        mib = options.mib // FILES
        make_model(model / f"model-{number + 1}.safetensors", mib, seed=number, skip_mib=number * mib)
    rows = []
    for count in options.machines:
        for name, has_nodes in (("hf download", False), ("through megalfs", True)):
            seconds, sent = min(
                measure_private(model, count, options.mbit)
                if has_nodes and options.private
                else measure(model, count, options.mbit, has_nodes=has_nodes)
                for _ in range(options.rounds)
            )
            rows.append([str(count), name, f"{sent / size_of(model):.2f}", f"{seconds:.1f}"])
    return table(["machines", "", "copies from the Hub", "seconds to the last"], rows)


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--machines", type=int, nargs="+", default=[4, 8])
    parser.add_argument(
        "--single", nargs="+", choices=list(CLIENTS), help="measure these clients on one machine"
    )
    parser.add_argument(
        "--resident",
        action="store_true",
        help="with --single: avoid the page faults of a virtual machine's host",
    )
    parser.add_argument("--private", action="store_true", help="the model is a name of the cluster")
    parser.add_argument("--mib", type=int, default=128)
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        address, directory, round_trip_s = options.serve
        serve(address, Path(directory), float(round_trip_s))
        return
    if (why := why_not()) is not None:
        raise SystemExit(f"bench_hub: {why}")
    with tempfile.TemporaryDirectory(prefix="bench-hub-model-") as model:
        figures = (single if options.single else many)(Path(model), options)
        print(f"{size_of(Path(model)) / 2**20:.0f} MiB, links of {options.mbit:.0f} Mbit/s; {machine()}")
    print(figures)


if __name__ == "__main__":
    main()
