"""A small Internet on a LAN without a way out: a DHT of 20 libtorrent nodes, a git server with https, and users."""

import asyncio
import ctypes
import json
import subprocess
import sys
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from certificates import write_certificate
from machines import Lan, Machine
from processes import Running, wait_until
from real.parts import LIBTORRENT, MICROSOCKS, need

from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

HERE = Path(__file__).parent
FORGE = "git.example.org"


class RealDht:
    """20 nodes on the machine `router.example.org`. Users configure only `start`."""

    def __init__(self, lan: Lan) -> None:
        python = need(LIBTORRENT) / "python"
        self.machine = lan["router.example.org"]
        self.hosts = [self.machine.address, *(f"10.77.0.{number}" for number in range(101, 120))]
        self.start = HostPort(self.hosts[0], 6881)
        self.machine.ok("; ".join(f"ip addr add {host}/16 dev eth0" for host in self.hosts[1:]))
        argv = self.machine.host.command(
            [str(python), "-I", "-W", "ignore", str(HERE / "dht_nodes.py"), *self.hosts]
        )
        self.process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
        )
        assert self.process.stdout.readline()

    def ask(self, line: str) -> Any:
        """A command of `dht_nodes.py`."""
        self.process.stdin.write(f"{line}\n")
        return json.loads(self.process.stdout.readline())

    def card(self, key: NodeKey, seq: int = 1) -> tuple[int, dict[str, Any]]:
        """Sequence number and content of a card, as libtorrent reads them. Cards before `seq` are skipped."""
        found = self.ask(f"get {key.raw.hex()} {seq}")
        assert found, f"libtorrent finds no card {seq}"
        return found["seq"], json.loads(found["value"])


@pytest.fixture
def dht(lan: Lan) -> Iterator[RealDht]:
    made = RealDht(lan)
    with made.process:
        yield made
        made.process.kill()


class GitServer:
    """`git_server.py` on the machine FORGE, with the repository cjb/recursers: 2 MB in 5 commits, and a tag."""

    def __init__(self, lan: Lan) -> None:
        self.machine = user(lan[FORGE])
        self.environ = {
            "GIT_SSL_CAINFO": str(write_certificate(self.machine.home, FORGE)[0]),
            "MEGALFS_MIRROR_HOSTS": FORGE,
        }
        self.machine.ok(
            "git init -q -b main work && git init -q --bare -b main cjb/recursers.git && touch packs"
        )
        for _ in range(5):
            self.commit(400_000)
        self.machine.ok("cd work && git tag -am one v1 && git push -q ../cjb/recursers.git v1")
        self.machine.start(f"{sys.executable} -I {HERE / 'git_server.py'}", until="ready")

    def commit(self, size: int) -> str:
        """Adds a commit with random bytes to main; returns its id."""
        line = f"head -c {size} /dev/urandom > $(mktemp -p .) && git add . && git commit -qm more"
        return self.machine.ok(
            f"cd work && {line} && git push -q ../cjb/recursers.git main && git rev-parse HEAD"
        ).out.strip()

    def sent_bytes(self) -> int:
        """The bytes of packs since the last call."""
        packs = self.machine.home / "packs"
        size = packs.stat().st_size
        packs.write_bytes(b"")
        return size


def user(machine: Machine, dht: RealDht | None = None, **environ: str) -> Machine:
    """A machine whose user has a name for git, and knows no other node."""
    (machine.home / ".gitconfig").write_text(
        f"[user]\nname = {machine.name}\nemail = {machine.name}@example.org\n"
    )
    machine.environ |= {
        "MEGALFS_DISCOVER": "false",
        "MEGALFS_SYNC_INTERVAL_S": "0.5",
        "MEGALFS_HUB_UPSTREAM": "",
    }
    machine.environ |= ({"MEGALFS_DHT": str(dht.start)} if dht else {}) | environ
    return machine


def start_node(machine: Machine, flags: str = "") -> Running:
    return machine.start(f"megalfs node start -v --json {flags}", until='"ready"')


def key_of(machine: Machine) -> NodeKey:
    return NodeKey.parse(machine.ok("megalfs auth show").out.strip())


def repository(machine: Machine, name: str = "tiny") -> str:
    """Makes a work tree with one commit; returns the commit's id."""
    made = f"git init -q -b main {name} && cd {name} && echo {name} > README && git add . && git commit -qm first"
    return machine.ok(f"{made} && git rev-parse HEAD").out.strip()


def published(machine: Machine, count: int = 1) -> None:
    """Waits until the machine's node has so many repositories in the DHT, and nothing is left to write."""
    token = (machine.home / ".megalfs" / "token").read_text().strip()

    def is_done() -> bool:
        with closing(HTTPConnection("127.0.0.1", 7427)) as node:
            node.request("GET", "/v1/local/p2p/dht", headers={"Authorization": f"Bearer {token}"})
            state = json.load(node.getresponse())
        return not state["problem"] and len(state["left_out"]) == count

    async def wait() -> None:
        wait_until(is_done, f"{machine.name} publishes {count} repositories", timeout_s=60)

    run_on(machine, wait())


def run_on[T](machine: Machine, work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine in a thread that is in the machine's network namespace."""

    def run() -> T:
        with Path("/run/netns", machine.host.name).open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return asyncio.run(work)

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


def start_socks(machine: Machine, host: str = "", port: int = 1080) -> str:
    """Starts microsocks; returns its address."""
    address = f"{host or machine.address}:{port}"
    machine.start(f"{need(MICROSOCKS)}/microsocks -i {host or machine.address} -p {port}")
    wait_until(lambda: address in machine.ok("ss -Hltn").out, "microsocks listens")
    return address
