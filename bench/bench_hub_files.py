"""A data set of many files from a distant Hub, with and without megalfs.

    .venv/bin/python bench/bench_hub_files.py [--files 500] [--kib 200] [--round-trip-ms 30] [--suffix .bin]
        [--together N]

The Hub is tests/stand_in_hub.py on loopback, by https. It delays each request and each handshake by one round trip.
Programs trust the system's authorities and the Hub's certificate. `--suffix .txt` makes files that git itself holds.
With --together, N machines pull at once instead, and share a link of 20 Mbit/s to the Hub.
"""

import argparse
import json
import resource
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parent))

from bench_hub import MEGALFS, cpu_s
from certificates import write_certificate
from common import PeakMemory, free_port, machine, table
from hf_clients import HfClient, hf_client
from stand_in_hub import StandInHub

from megalfs.engine.net.limiter import RateLimiter

SHARED_BYTES_PER_S = 20e6 / 8
DATA_SET = "acme/images"
DOWNLOAD = ["download", DATA_SET, "--repo-type", "dataset", "--quiet"]


class Routes:
    """Cold machines that fetch the data set, each in its own home."""

    def __init__(self, directory: Path, hub: StandInHub, authorities: Path) -> None:
        self._directory, self._hub = directory, hub
        self._settings = {
            "SSL_CERT_FILE": str(authorities),
            "HF_HUB_DISABLE_XET": "1",  # the stand-in has no Xet store
            "MEGALFS_HUB_UPSTREAM": hub.url,
            "MEGALFS_DISCOVER": "false",
            "MEGALFS_LISTEN": "127.0.0.1:0",
        }
        self.rows: dict[str, tuple[float, float, float, int]] = {}

    def _machine(self, route: str, endpoint: str, **settings: str) -> HfClient:
        home = self._directory / route.replace(" ", "-")
        return hf_client(home, endpoint, environ=self._settings | settings)

    def _run(self, route: str, client: HfClient, argv: list[str], node_pid: int | None = None) -> None:
        """Notes the seconds, the Hub's new connections, and the CPU seconds and peak MiB of the node or command."""

        def spent_s() -> float:
            return cpu_s(node_pid) if node_pid else sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

        before = time.perf_counter(), spent_s(), len(self._hub.connections)
        with subprocess.Popen(
            argv, env=dict(client.environ), cwd=client.home, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        ) as command:
            peak = PeakMemory(node_pid or command.pid)
            _, errors = command.communicate()
        assert not command.returncode, errors
        seconds, connections = time.perf_counter() - before[0], len(self._hub.connections) - before[2]
        self.rows[route] = seconds, spent_s() - before[1], peak.stop(), connections

    def plain(self) -> None:
        """`hf download` without megalfs."""
        client = self._machine("plain", self._hub.url)
        self._run("hf download", client, [str(client.bin / "hf"), *DOWNLOAD])

    def pull(self, route: str, **settings: str) -> None:
        """`megalfs pull` without a node."""
        argv = [*MEGALFS, "pull", f"hf://datasets/{DATA_SET}"]
        self._run(route, self._machine(route, self._hub.url, **settings), argv)

    def together(self, count: int) -> int:
        """`megalfs pull` on several machines at once, with a tracker. Returns the bytes that the Hub sent."""
        before, argv = self._hub.bytes_sent, [*MEGALFS, "pull", "-q", f"hf://datasets/{DATA_SET}"]
        with self.node("tracker") as (_, _, address):
            clients = [
                self._machine(f"machine {number}", self._hub.url, MEGALFS_TRACKERS=f"http://{address}")
                for number in range(count)
            ]
            pulls = [
                subprocess.Popen(argv, env=dict(each.environ), cwd=each.home, stdout=subprocess.DEVNULL)
                for each in clients
            ]
            codes = [pull.wait() for pull in pulls]
        assert not any(codes), codes
        return self._hub.bytes_sent - before

    @contextmanager
    def node(self, route: str, **settings: str) -> Iterator[tuple[HfClient, int, str]]:
        """Runs a new node. Yields its machine, process id and address."""
        address = f"127.0.0.1:{free_port()}"
        client = self._machine(route, f"http://{address}", **settings)
        argv = [*MEGALFS, "node", "start", "--listen", address, "--addr", "127.0.0.1:0", "--json"]
        with subprocess.Popen(
            argv, env=dict(client.environ), cwd=client.home, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as node:
            try:
                assert node.stdout is not None
                assert json.loads(node.stdout.readline())["event"] == "ready"
                yield client, node.pid, address
            finally:
                node.terminate()

    def through_node(self, route: str, **settings: str) -> None:
        """`hf download` through a new node."""
        with self.node(route, **settings) as (client, pid, _):
            self._run(route, client, [str(client.bin / "hf"), *DOWNLOAD], pid)

    @contextmanager
    def neighbour(self, name: str, *, has_cache: bool = False) -> Iterator[dict[str, str]]:
        """Runs a node, and yields the settings of its cluster. With `has_cache`, it finds the plain client's cache."""
        own = {"HF_HUB_CACHE": str(self._machine("plain", self._hub.url).cache)} if has_cache else {}
        secret = self._directory / "secret"
        if not secret.exists():
            argv = [*MEGALFS, "--root", str(self._directory / "root"), "auth", "new-cluster", str(secret)]
            subprocess.run(argv, capture_output=True, check=True)
        cluster = {"MEGALFS_CLUSTER_SECRET": str(secret)}
        with self.node(name, **cluster, **own) as (_, _, address):
            yield cluster | {"MEGALFS_PEERS": address}


def https_hub(directory: Path, round_trip_s: float) -> tuple[StandInHub, Path]:
    """A Hub with a certificate, and a file of authorities that includes it."""
    certificate, key = write_certificate(directory, "localhost")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    authorities, system = directory / "authorities.pem", ssl.get_default_verify_paths().cafile
    authorities.write_bytes((Path(system).read_bytes() if system else b"") + certificate.read_bytes())
    return StandInHub(tls=context, round_trip_s=round_trip_s), authorities


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--files", type=int, default=500)
    parser.add_argument("--kib", type=int, default=200)
    parser.add_argument("--round-trip-ms", type=float, default=30)
    parser.add_argument("--suffix", default=".bin")
    parser.add_argument("--together", type=int, default=0)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-hub-files-")))
        hub, authorities = https_hub(directory, options.round_trip_ms / 1000)
        hub.add_data_set(f"datasets/{DATA_SET}", options.files, options.kib << 10, options.suffix)
        routes = Routes(directory, stack.enter_context(hub.running()), authorities)
        if options.together:
            hub.limiter = RateLimiter(SHARED_BYTES_PER_S)
            copies = routes.together(options.together) / (options.files * (options.kib << 10))
            print(f"{options.together} machines took {copies:.2f} copies from the Hub; {machine()}")
            return
        routes.plain()
        for name, fetch in (("megalfs pull", routes.pull), ("through a node", routes.through_node)):
            fetch(name)
            with routes.neighbour("empty") as cluster:
                fetch(f"{name}, first in a cluster", **cluster)
            with routes.neighbour(name) as cluster:
                fetch(f"{name}, from a neighbour", **cluster)
            with routes.neighbour(f"old {name}", has_cache=True) as cluster:
                fetch(f"{name}, from a neighbour's old cache", **cluster)
    print(
        f"{options.files} files of {options.kib} KiB, round trips of {options.round_trip_ms:g} ms; {machine()}"
    )
    plain_s = routes.rows["hf download"][0]
    rows = [
        [
            route,
            f"{seconds:.1f}",
            f"{seconds / plain_s:.2f}",
            f"{1000 * cpu / options.files:.1f}",
            f"{mib * 2**20 / 1e6:.0f}",
            str(connections),
        ]
        for route, (seconds, cpu, mib, connections) in routes.rows.items()
    ]
    print(
        table(["route", "seconds", "x plain", "CPU ms per file", "peak MB", "connections to the Hub"], rows)
    )


if __name__ == "__main__":
    main()
