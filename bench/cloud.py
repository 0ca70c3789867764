"""Hosts in network namespaces, as in a cloud at a small scale: several cards, and a cap on each TCP flow.

Card N of host H is the device ethN, with the address 10.66.N.H. Each card has a bridge of its own, and no route leads
out. htb shapes what a card sends. With a cap, nftables gives each connection an htb class of its own. Needs root.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import netns
from netns import Host, run

__all__ = ["address_on", "bytes_sent", "cloud", "set_card", "why_not"]

CLASSES = range(1000, 1400)  # connections take them in turn


def why_not() -> str | None:
    """The reason why such hosts cannot be made here, or None."""
    return netns.why_not() if shutil.which("nft") else "nftables is not installed (apt-get install nftables)"


@contextmanager
def cloud(count: int, cards_mbit: Sequence[float], *, cap_mbit: float = 0) -> Iterator[list[Host]]:
    """Yields hosts whose `address` is that of their first card. A rate of 0 means no limit."""
    with ExitStack() as stack:

        def add(name: str) -> str:
            run("ip", "netns", "add", name := f"mc{os.getpid()}{name}")
            stack.callback(run, "ip", "netns", "del", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
            return name

        switch = add("s")
        hosts = [
            Host(add(f"n{number}"), f"10.66.0.{number}", f"n{number}c0", switch)
            for number in range(1, count + 1)
        ]
        for card, mbit in enumerate(cards_mbit):
            run("ip", "-n", switch, "link", "add", f"b{card}", "up", "type", "bridge")
            for host in hosts:
                _plug(host, card)
                if mbit:
                    _shape(host, f"eth{card}", mbit, cap_mbit)
        yield hosts


def address_on(host: Host, card: int) -> str:
    """The address of one card."""
    return host.address.replace(".0.", f".{card}.")


def bytes_sent(host: Host, card: int) -> int:
    """What a card has sent, headers included."""
    [device] = json.loads(
        subprocess.check_output(["ip", "-n", host.name, "-j", "-s", "link", "show", f"eth{card}"])
    )
    return int(device["stats64"]["tx"]["bytes"])


def set_card(host: Host, card: int, state: str) -> None:
    """Sets the card's port at the switch `up` or `down`. Connections get no notice."""
    run("ip", "-n", host.switch, "link", "set", _port(host, card), state)


def _port(host: Host, card: int) -> str:
    return f"{host.outside[:-1]}{card}"


def _plug(host: Host, card: int) -> None:
    device, port = f"eth{card}", _port(host, card)
    peer = ["peer", "name", device, "mtu", "9000", "netns", host.name]
    run("ip", "-n", host.switch, "link", "add", port, "mtu", "9000", "type", "veth", *peer)
    run("ip", "-n", host.switch, "link", "set", port, "master", f"b{card}", "up")
    run("ip", "-n", host.name, "addr", "add", f"{address_on(host, card)}/24", "dev", device)
    run("ip", "-n", host.name, "link", "set", device, "up")


def _shape(host: Host, device: str, mbit: float, cap_mbit: float) -> None:
    if not cap_mbit:
        shaping = ["rate", f"{mbit}mbit", "burst", "256k", "latency", "20ms"]
        run("tc", "-n", host.name, "qdisc", "add", "dev", device, "root", "tbf", *shaping)
        return
    add = f"class add dev {device} parent"
    capped = f"rate 100kbit ceil {cap_mbit}mbit cburst 64k quantum 65536"
    lines = [
        f"qdisc add dev {device} root handle 1: htb default 2",
        f"{add} 1: classid 1:1 htb rate {mbit}mbit burst 1m cburst 1m quantum 65536",
        *(f"{add} 1:1 classid 1:{each} htb {capped}" for each in (2, *CLASSES)),
    ]
    rules = f"""table ip {device} {{ chain flows {{ type filter hook postrouting priority 0;
        oifname {device} ip protocol tcp ct mark 0 ct mark set numgen inc mod {len(CLASSES)} offset {CLASSES[0]};
        oifname {device} meta priority set ct mark map {{ {", ".join(f"{each} : 1:{each}" for each in CLASSES)} }};
    }}; }}"""
    subprocess.run(host.command(["tc", "-b", "-"]), input="\n".join(lines), text=True, check=True)
    subprocess.run(host.command(["nft", "-f", "-"]), input=rules, text=True, check=True)
