"""Two networks of namespaces, joined by a link with a delay. Needs root, vde-switch and vde-wirefilter.

tbf limits what each far host sends. wirefilter delays and drops frames between the two bridges, in user space, since
many kernels of virtual machines lack netem. Without a delay, all hosts are on one bridge.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import netns
from netns import Host, run

__all__ = ["Link", "started", "wan", "why_not"]


@dataclass(frozen=True)
class Link:
    """The way from the far hosts to the near ones. A rate of 0 means no limit."""

    round_trip_ms: float = 0
    mbit: float = 0
    loss_percent: float = 0

    def __str__(self) -> str:
        if not self.round_trip_ms:
            return "no delay"
        loss = f", {self.loss_percent:g} % loss" if self.loss_percent else ""
        return f"{self.round_trip_ms:g} ms, {self.mbit:g} Mbit/s{loss}"


def why_not() -> str | None:
    """The reason why such a link cannot be made here, or None."""
    if not (shutil.which("vde_switch") and shutil.which("wirefilter")):
        return "vde is not installed (apt-get install vde-switch vde-wirefilter)"
    return netns.why_not()


@contextmanager
def started(argv: list[str], **options: object) -> Iterator[subprocess.Popen[str]]:
    """Runs a server until the block ends."""
    with subprocess.Popen(argv, stdin=subprocess.PIPE, text=True, **options) as process:  # type: ignore[call-overload]
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def wan(
    link: Link, directory: Path, *, far: int, near: int, congestion: str
) -> Iterator[tuple[list[Host], list[Host]]]:
    """Yields the far hosts and the near ones."""
    with ExitStack() as stack:

        def add(name: str) -> str:
            run("ip", "netns", "add", name := f"mw{os.getpid()}{name}")
            stack.callback(run, "ip", "netns", "del", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
            return name

        switch, hosts = add("s"), []
        for side in ("far", "near"):
            run("ip", "-n", switch, "link", "add", side, "up", "type", "bridge")
        for number in range(far + near):
            hosts.append(host := Host(add(f"n{number}"), f"10.88.0.{number + 1}", f"n{number}", switch))
            _plug(host, "far" if number < far and link.round_trip_ms else "near")
            run(*host.command(["sysctl", "-q", "-w", f"net.ipv4.tcp_congestion_control={congestion}"]))
            # A contender must not profit or suffer from what TCP has learned from the one before.
            run(*host.command(["sysctl", "-q", "-w", "net.ipv4.tcp_no_metrics_save=1"]))
            if link.mbit and number < far:
                shaping = ["rate", f"{link.mbit}mbit", "burst", "64kb", "latency", "100ms"]
                run("tc", "-n", host.name, "qdisc", "add", "dev", "eth0", "root", "tbf", *shaping)
        for host in hosts:
            for other in hosts:  # else the first contender would wait a round trip for ARP
                neighbour = [other.address, "lladdr", _mac(other), "dev", "eth0"]
                run("ip", "-n", host.name, "neigh", "add", *neighbour)
        if link.round_trip_ms:
            _join(stack, switch, link, directory / "vde")
        yield hosts[:far], hosts[far:]


def _mac(host: Host) -> str:
    return f"02:00:00:00:00:{int(host.address.rpartition('.')[2]):02x}"


def _plug(host: Host, bridge: str) -> None:
    inside = ["peer", "name", "eth0", "address", _mac(host), "netns", host.name]
    run("ip", "-n", host.switch, "link", "add", host.outside, "type", "veth", *inside)
    run("ip", "-n", host.switch, "link", "set", host.outside, "master", bridge, "up")
    run("ip", "-n", host.name, "addr", "add", f"{host.address}/24", "dev", "eth0")
    run("ip", "-n", host.name, "link", "set", "eth0", "up")


def _join(stack: ExitStack, switch: str, link: Link, sock: Path) -> None:
    for side in ("far", "near"):
        run("ip", "-n", switch, "tuntap", "add", f"tap{side}", "mode", "tap")
        run("ip", "-n", switch, "link", "set", f"tap{side}", "master", side, "txqueuelen", "10000", "up")
    # The two programs drop frames if the socket between them is full.
    run("ip", "netns", "exec", switch, "sysctl", "-q", "-w", "net.unix.max_dgram_qlen=10000")
    delay = ["-d", f"{link.round_trip_ms / 2:g}", *(["-l", str(link.loss_percent)] * bool(link.loss_percent))]
    for argv in (
        ["vde_switch", "--hub", "--tap", "tapfar", "--sock", str(sock)],
        ["wirefilter", "-v", f"{sock}:tap://tapnear", *delay],
    ):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        stack.enter_context(started(["ip", "netns", "exec", switch, "nice", "-n", "-20", *argv], **quiet))
        time.sleep(0.7)
