"""Rules for untrusted addresses, which come from a link, tracker, peer, repository or redirect.

Many local services trust connections from their own machine, and cloud metadata services return credentials. So only
the user may name such addresses. Private networks are allowed, because clusters use them.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterable, Mapping

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address

PORTS_BELOW_1024 = frozenset({80, 443})
# The cloud metadata addresses that are not link-local.
_METADATA = frozenset(
    map(
        ipaddress.ip_address,
        ("100.100.100.200", "168.63.129.16", "192.0.0.192", "fd00:ec2::254", "fd20:ce::254"),
    )
)
_THIS_NETWORK = ipaddress.IPv4Network("0.0.0.0/8")  # Linux treats 0.0.0.0 as this machine
# Networks with an IPv4 address in the last 32 bits: translated (RFC 6052, RFC 8215), and legacy IPv4-compatible.
_WITH_IPV4 = tuple(map(ipaddress.IPv6Network, ("64:ff9b::/96", "64:ff9b:1::/48", "::/96")))


def endpoint_fault(address: str, port: int) -> str | None:
    """Returns why only the user may name this resolved address; None if any source may name it."""
    if port < 1024 and port not in PORTS_BELOW_1024:
        return f"port {port} is a privileged port"
    try:
        found = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return "it is not an IP address"
    for ip in meanings(found):
        if ip.is_loopback or ip.is_unspecified or ip in _THIS_NETWORK:
            return "it is this machine itself"
        if ip.is_link_local or ip in _METADATA:
            return "it is a link-local or cloud metadata address"
        if ip.is_multicast or (ip.version == 4 and ip.is_reserved):
            return "it is a multicast or reserved address"
    return None


def is_loopback(address: str) -> bool:
    """Whether an address is ::1 or in 127.0.0.0/8, which IPv6 sockets show as ::ffff:127.0.0.1.

    A client at 2002:7f00:1:: or ::127.0.0.1 is another machine, although dialling such an address may reach this one
    (`endpoint_fault`).
    """
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return False
    return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback


def host_named_by(sender: str, host: str) -> str:
    """The host that a node at `sender` means. It knows the peers on its own machine by a loopback address.

    That is common, since Debian and Ubuntu resolve a machine's own name to 127.0.1.1. An empty `sender` is unknown.
    """
    is_its_own = host.lower() == "localhost" or is_loopback(host)
    return sender if is_its_own and sender and not is_loopback(sender) else host


def is_public(host: str) -> bool:
    """Whether a host means the same machine everywhere: a global address, or a name that is not local."""
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_global
    except ValueError:
        return "." in host and not host.endswith((".local", ".lan", ".internal"))


def network_of(address: str) -> str:
    """Returns an IPv4 address unchanged, or the /64 of an IPv6 address, since each user has a whole /64."""
    if ":" not in address:  # a full tracker asks for thousands of addresses at each announcement
        return address
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    return str(ipaddress.IPv6Network((ip, 64), strict=False))


def crowd_of(taken: Iterable[str], newcomer: str) -> str | None:
    """Returns the network with the most slots, which must free one for a newcomer when all are taken.

    Args:
        taken: the address that holds each slot.

    Returns:
        None if that is the newcomer's network, or has no more slots than the newcomer's network would then have.
    """
    counts = Counter(map(network_of, taken))
    ((most, count),) = counts.most_common(1)
    return most if count > counts[network_of(newcomer)] + 1 else None


def slot_for[T](newcomer: str, taken: Mapping[T, str]) -> T | None:
    """Returns the slot to evict when all are taken: the oldest of the busiest network, or None.

    Args:
        taken: the address that holds each slot, oldest first.
    """
    crowd = crowd_of(taken.values(), newcomer)
    return next((each for each, address in taken.items() if network_of(address) == crowd), None)


def meanings(ip: _Address) -> list[_Address]:
    """The address, and the IPv4 addresses embedded in it."""
    if isinstance(ip, ipaddress.IPv4Address):
        return [ip]
    inner = [ip.ipv4_mapped, ip.sixtofour, *(ip.teredo or ())]
    if any(ip in network for network in _WITH_IPV4) and int(ip) > 1:
        inner.append(ipaddress.IPv4Address(int(ip) & 0xFFFFFFFF))
    return [ip, *filter(None, inner)]
