"""Chooses the addresses that a node announces on the LAN, and the address at which it dials a neighbour.

Some addresses of a machine do not lead to it: every Docker host has 172.17.0.1. Two servers may also have addresses in
the same subnet without a link between them, such as on separate GPU fabrics.
"""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from megalfs.engine.net.interfaces import Interface
from megalfs.engine.net.reach import check_endpoint
from megalfs.engine.net.tasks import Tasks
from megalfs.errors import PolicyError, UsageError
from megalfs.syntax.hostport import HostPort

ADDRESSES_MAX = 64  # fit one datagram
PROBE_S_MAX = 2.0  # TCP repeats a lost SYN after one second
# Probes start in turn. Eight at once for each neighbour would fill the kernel's ARP table.
PROBE_GAP_S = 0.05


class LanAddresses:
    """This machine's addresses at one moment, for a node that listens on `listen_host`."""

    def __init__(self, interfaces: Sequence[Interface], listen_host: str) -> None:
        self._own = {each.host for each in interfaces}
        bound = [each for each in interfaces if each.host == listen_host]
        self._usable = bound or [each for each in interfaces if each.is_up][:ADDRESSES_MAX]
        self.announced = [listen_host]
        self.joined = [listen_host]  # to the multicast group
        self.left_out: list[str] = []  # devices that the kernel's limit keeps from joining
        if listen_host in {"", "0.0.0.0", "::"}:  # noqa: S104 - compared
            self.announced = list(dict.fromkeys(each.host for each in self._usable))
            self.joined = ["127.0.0.1", *self.announced][: _memberships_max()]
            covered = {each.device for each in self._usable if each.host in self.joined}
            self.left_out = sorted({each.device for each in self._usable if each.is_external} - covered)

    def differs_from(self, other: LanAddresses) -> bool:
        """Whether the node must join the LAN again."""
        return (set(self.announced), set(self.joined)) != (set(other.announced), set(other.joined))

    async def choose(self, hosts: Sequence[str], port: int) -> list[HostPort]:
        """Selects a neighbour's address on a common network. Without such a network, any of its addresses may work."""
        endpoints = {}
        for host in hosts:
            with suppress(UsageError):
                endpoints[IPv4Address(host)] = HostPort.parse(str(HostPort(host, port)))
        foreign = {
            address: endpoint for address, endpoint in endpoints.items() if endpoint.host not in self._own
        }
        near: dict[HostPort, Interface] = {}
        for interface in self._usable:
            for address in sorted(filter(interface.address.network.__contains__, foreign)):
                near.setdefault(foreign[address], interface)
        if len(near) <= 1:
            return [*near] or [*foreign.values()] or [*endpoints.values()][:1]  # the last is on this machine
        ranked = list(near)[:ADDRESSES_MAX]
        fastest = max(ranked, key=lambda endpoint: near[endpoint].speed_mbit())
        return [await _first_open(sorted(ranked, key=lambda endpoint: endpoint != fastest)) or ranked[0]]


def _memberships_max() -> int:
    """On how many interfaces one socket may join a multicast group. Beyond that, zeroconf drops random ones."""
    with suppress(OSError, ValueError):
        return int(Path("/proc/sys/net/ipv4/igmp_max_memberships").read_bytes())
    return 20  # Linux's default


async def _first_open(endpoints: Sequence[HostPort]) -> HostPort | None:
    """The endpoint that accepts a connection first. Each has a head start on the next one."""
    tasks = Tasks()
    try:
        probes = [
            tasks.start(_probe(endpoint, number * PROBE_GAP_S)) for number, endpoint in enumerate(endpoints)
        ]
        for ended in asyncio.as_completed(probes):
            if endpoint := await ended:
                return endpoint
        return None
    finally:
        await tasks.close()


async def _probe(endpoint: HostPort, delay_s: float) -> HostPort | None:
    await asyncio.sleep(delay_s)
    with suppress(OSError, PolicyError), socket.socket() as sock:
        check_endpoint(endpoint, endpoint.host)
        sock.setblocking(False)
        async with asyncio.timeout(PROBE_S_MAX):
            await asyncio.get_running_loop().sock_connect(sock, (endpoint.host, endpoint.port))
        return endpoint
    return None
