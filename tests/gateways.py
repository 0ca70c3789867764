"""Machines behind a home NAT gateway: it blocks inbound connections, and outbound ones use its address."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
from machines import Lan, Machine
from netns import Host, run

__all__ = ["behind_gateway", "capture", "change_gateway"]

_RULES = """
flush ruleset
table ip home {{
    chain out {{ type nat hook postrouting priority 100; oifname "eth0" masquerade {ports}; }}
    chain here {{ type filter hook input priority 0; iifname "eth0" ct state new drop; }}
    chain through {{ type filter hook forward priority 0; iifname "eth0" ct state new drop; {more} }}
}}
"""

_CAPTURE = """
import contextlib, signal, socket
heard = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
with contextlib.suppress(PermissionError):
    heard.setsockopt(socket.SOL_SOCKET, 33, 128 << 20)  # SO_RCVBUFFORCE: a busy machine loses no packet
signal.signal(signal.SIGTERM, lambda *_: heard.setblocking(False))  # reads the rest, then ends
with open("capture", "wb", buffering=0) as file, contextlib.suppress(BlockingIOError):
    print("listens", flush=True)
    while True:
        file.write(heard.recv(1 << 17))
"""


def behind_gateway(lan: Lan, name: str, number: int, *, ports: str = "", more: str = "") -> Machine:
    """A machine on another network, whose gateway is one more machine of the LAN.

    Args:
        number: identifies the network. Machines with the same number are neighbours.
        ports, more: as in `change_gateway`.
    """
    if shutil.which("nft") is None:
        pytest.skip("nftables is not installed (apt-get install nftables)")
    gate = lan[f"gate{number}"].host
    last = 2 + sum(each.host.switch == gate.name for each in lan.machines.values())
    host = Host(f"{gate.name}h{last}", f"10.{number}.0.{last}", f"home{last}", gate.name)
    with suppress(subprocess.CalledProcessError):
        run("ip", "netns", "del", host.name)
    run("ip", "netns", "add", host.name)
    if last == 2:
        run("ip", "-n", gate.name, "link", "add", "home", "type", "bridge")
        run("ip", "-n", gate.name, "link", "set", "home", "up")
        run("ip", "-n", gate.name, "addr", "add", f"10.{number}.0.1/24", "dev", "home")
    wire = ["type", "veth", "peer", "name", "eth0", "netns", host.name]
    run("ip", "-n", gate.name, "link", "add", host.outside, *wire)
    run("ip", "-n", gate.name, "link", "set", host.outside, "master", "home", "up")
    run("ip", "-n", host.name, "addr", "add", f"{host.address}/24", "dev", "eth0")
    for device in ("lo", "eth0"):
        run("ip", "-n", host.name, "link", "set", device, "up")
    run("ip", "-n", host.name, "route", "add", "default", "via", f"10.{number}.0.1")
    run(*gate.command(["sysctl", "-q", "-w", "net.ipv4.ip_forward=1"]))
    change_gateway(lan, number, ports=ports, more=more)
    return lan.add(name, host)


def change_gateway(lan: Lan, number: int, *, ports: str = "", more: str = "") -> None:
    """Sets a gateway's rules.

    Args:
        ports: "" keeps a machine's source port if it is free; "fully-random" does not.
        more: further rules for forwarded traffic.
    """
    rules = _RULES.format(ports=ports, more=more)
    command = lan[f"gate{number}"].host.command(["nft", "-f", "-"])
    subprocess.run(command, input=rules.encode(), check=True, capture_output=True)


@contextmanager
def capture(machine: Machine) -> Iterator[list[bytes]]:
    """Captures the traffic through the machine. The result is available after the block ends."""
    (machine.home / "capture.py").write_text(_CAPTURE)
    running, heard = machine.start("python3 capture.py", until="listens"), list[bytes]()
    yield heard
    running.stop()
    heard.append((machine.home / "capture").read_bytes())
