"""The network interfaces of this machine. A server may have hundreds, and most lead to no other machine."""

import fcntl
import re
import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Address
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.errors import shortage

if TYPE_CHECKING:
    from ifaddr import Adapter

# Documentation addresses (RFC 5737, RFC 3849), used to look up the default routes.
ELSEWHERE = ("192.0.2.1", "2001:db8::1")
DEVICES = Path("/sys/class/net")
# The usual names of bridges and overlays for containers and virtual machines. A match only lowers the rank.
_FOR_GUESTS = re.compile(
    r"docker|br-[0-9a-f]{12}$|podman|nerdctl|cni|virbr|lx[cd]br|incusbr|vboxnet|vmnet|flannel|cilium|kube-"
)
_IFREQ = struct.Struct("16sH22x")  # name and flags, see netdevice(7)
_SIOCGIFFLAGS, _IFF_UP, _IFF_RUNNING = 0x8913, 0x1, 0x40


class Interface(Struct, frozen=True):
    """One IPv4 address of this machine."""

    device: str
    address: IPv4Interface
    is_up: bool
    is_external: bool  # it probably leads to other machines

    @property
    def host(self) -> str:
        """The address without its prefix length."""
        return str(self.address.ip)

    def speed_mbit(self) -> int:
        """The speed of the link to other machines. 0 if it is unknown, as for Wi-Fi."""
        device = DEVICES / self.device.partition(":")[0]
        with suppress(OSError, ValueError):
            if self.is_external and not on_disk.exists(device / "tun_flags"):  # a VPN reports a fixed speed
                return max(0, int((device / "speed").read_bytes()))
        return 0


def interfaces() -> list[Interface]:
    """All IPv4 addresses except loopback. Those that other machines most likely reach come first."""
    default, ranks = source_towards(ELSEWHERE[0]), {}
    for adapter in _adapters():
        addresses = [IPv4Interface((each.ip, each.network_prefix)) for each in adapter.ips if each.is_IPv4]
        flags = _flags(adapter.name) if addresses else 0
        is_linked = bool(flags & _IFF_RUNNING) and not _FOR_GUESTS.match(adapter.name)
        for number, address in enumerate(addresses):
            if not address.is_loopback:
                is_external = is_linked and not address.is_link_local
                found = Interface(adapter.name, address, bool(flags & _IFF_UP), is_external)
                ranks[found] = found.host != default, not is_external, not found.is_up, number
    return sorted(ranks, key=ranks.__getitem__)


def ipv6_addresses() -> list[str]:
    """Every IPv6 address of this machine that is neither loopback nor link-local."""
    every = [each for adapter in _adapters() for each in adapter.ips if each.is_IPv6]
    found = [IPv6Address(each.ip[0]) for each in every]
    return [str(each) for each in found if not (each.is_loopback or each.is_link_local)]


def device_with(host: str) -> str | None:
    """The name of the interface that has an IPv4 or IPv6 address."""
    owners = {ip.ip if ip.is_IPv4 else ip.ip[0]: each.name for each in _adapters() for ip in each.ips}
    return owners.get(host)


def connectivity() -> object:
    """A value that changes when this machine joins or leaves a network, but not when a container starts."""
    external = {each.address for each in interfaces() if each.is_external}
    return external, set(ipv6_addresses()), [*map(source_towards, ELSEWHERE)]


def source_towards(there: str) -> str | None:
    """The source address of our route to a host; None without a route."""
    family = socket.AF_INET6 if ":" in there else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((there, 9))  # on UDP this only asks the routing table
            return str(probe.getsockname()[0])
    except OSError:
        return None


def _adapters() -> list[Adapter]:
    import ifaddr

    try:
        return list(ifaddr.get_adapters())
    except OSError as error:
        if shortage(error):  # the addresses are still there
            raise
        return []  # a sandbox may forbid netlink


def _flags(device: str) -> int:
    """A device counts as working if the system does not report its flags."""
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sock:
        return int(_IFREQ.unpack(fcntl.ioctl(sock, _SIOCGIFFLAGS, _IFREQ.pack(device.encode(), 0)))[1])
    return _IFF_UP | _IFF_RUNNING
