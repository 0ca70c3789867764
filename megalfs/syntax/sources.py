"""The sources to ask for a blob or a name, and the keys to trust.

Settings, flags, links, repositories and signed names can all list peers, trackers, origins and keys. Each gives one
`Sources` value, and `|` merges two values.
"""

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.syntax.node_key import NodeKey


class Sources(Struct, frozen=True, kw_only=True):
    """Peers, trackers and origins, in the order in which they are asked.

    Attributes:
        trackers, origins: URLs.
        keys: the keys that are trusted to sign manifests and names.
        strangers: `host:port` of the peers and trackers that only a repository named. Their answers are untrusted.
    """

    peers: tuple[HostPort, ...] = ()
    trackers: tuple[str, ...] = ()
    origins: tuple[str, ...] = ()
    keys: frozenset[NodeKey] = frozenset()
    strangers: frozenset[str] = frozenset()

    @classmethod
    def of_strangers(cls, *, peers: Iterable[HostPort] = (), trackers: Iterable[str] = ()) -> Sources:
        """Peers and trackers that only a repository names."""
        found = cls(peers=tuple(peers), trackers=tuple(trackers))
        return cls(peers=found.peers, trackers=found.trackers, strangers=found._addresses())

    def __or__(self, other: Sources) -> Sources:
        """Merges both, with `self` first. An address stays a stranger only if neither side lists it as trusted."""
        known = (self._addresses() - self.strangers) | (other._addresses() - other.strangers)
        return Sources(
            peers=tuple(dict.fromkeys((*self.peers, *other.peers))),
            trackers=tuple(dict.fromkeys((*self.trackers, *other.trackers))),
            origins=tuple(dict.fromkeys((*self.origins, *other.origins))),
            keys=self.keys | other.keys,
            strangers=(self.strangers | other.strangers) - known,
        )

    @property
    def endpoints(self) -> tuple[HostPort | str, ...]:
        """The addresses and URLs of all sources."""
        return (*self.peers, *self.trackers, *self.origins)

    def __bool__(self) -> bool:
        """Whether there is any source."""
        return bool(self.peers or self.trackers or self.origins)

    def _addresses(self) -> frozenset[str]:
        return frozenset((*map(str, self.peers), *(urlsplit(url).netloc for url in self.trackers)))


def endpoint_of(tracker: str) -> HostPort:
    """Returns a tracker's host and port. Trackers are written as URLs that people can open."""
    parts = urlsplit(tracker)
    return HostPort.parse(parts.netloc, default_port=443 if parts.scheme == "https" else 80)
