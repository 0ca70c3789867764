"""The paths of a session: pairs of one address of this machine and one of the peer's.

Each network card gives a path. A lane binds its path's local address, so cards in one subnet add up too, if the machine
routes by source address.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, ip_address
from itertools import cycle

from msgspec import Struct

from megalfs.engine.net.interfaces import Interface, interfaces, ipv6_addresses, source_towards
from megalfs.engine.protocol.endpoints import is_loopback, is_public

PATHS_MAX = 16  # of one session; a machine with eight GPUs has nine or ten cards
Ends = tuple[str, str]
"""The local and the remote address."""


class Path(Struct, eq=False):
    """A path on which the peer has proven its key.

    Attributes:
        port: where the peer listens.
        is_plain: both ends allow unencrypted lanes on it.
        rests_until: it gets no lanes before this time, since it has failed or is slow.
        failures: how often it has failed since it last carried bytes.
        size, busy_s: the bytes that it has carried since it was last compared, and the time that took.
    """

    local: str
    remote: str
    port: int
    is_plain: bool = False
    rests_until: float = 0.0
    failures: int = 0
    size: int = 0
    busy_s: float = 0.0

    @property
    def ends(self) -> Ends:
        """The two addresses."""
        return self.local, self.remote


def own_hosts(*, listen: str, advertise: str) -> list[str]:
    """The addresses that lanes may use: those of all cards, unless a setting names one. Both are hosts."""
    hosts = [each.host for each in interfaces() if each.is_external] + ipv6_addresses()
    named = {listen, advertise} - {"", "0.0.0.0", "::"}  # noqa: S104 - compared
    return [host for host in hosts if named <= {host}]


def further_ends(known: Ends, *, ours: Sequence[str], theirs: Sequence[str]) -> list[Ends]:
    """The paths to try beside a known one, in its address family. A card is in several only if one end has fewer."""
    cards = interfaces()
    taken = {*(each.host for each in cards), *ours}  # each machine has some of these, such as a bridge's
    hosts = [host for host in dict.fromkeys(theirs) if _is_like(host, known[1]) and host not in taken]
    by_sources: dict[tuple[str, ...], list[str]] = {}
    for host in sorted(hosts, key=lambda each: each != known[1]):
        sources = [each for each in _sources(host, cards, is_far=is_public(known[1])) if each in ours]
        by_sources.setdefault(tuple(sorted(sources, key=lambda each: each != known[0])), []).append(host)
    found: list[Ends] = []
    for locals_, remotes in by_sources.items():
        count = max(len(locals_), len(remotes))
        found += [ends for _, ends in zip(range(count), zip(cycle(locals_), cycle(remotes)), strict=False)]
    return [ends for ends in found if ends != known][: PATHS_MAX - 1]


def _is_like(host: str, other: str) -> bool:
    try:
        return ip_address(host).version == ip_address(other).version and not is_loopback(host)
    except ValueError:
        return False


def _sources(host: str, cards: Sequence[Interface], *, is_far: bool) -> list[str]:
    """Our addresses in the subnet of a host, or else the source of the route. A far peer's private network has none."""
    address = ip_address(host)
    if isinstance(address, IPv4Address) and (
        near := [each.host for each in cards if address in each.address.network]
    ):
        return near
    source = None if is_far and not is_public(host) else source_towards(host)
    return [source] if source else []
