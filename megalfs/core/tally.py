"""Bytes so far: what came from whom, what was here already, what was refused; and how far that is."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct, field

if TYPE_CHECKING:
    from collections.abc import Iterable


class Tally(Struct):
    """Adds up verified bytes by where they came from, and refused pieces by who sent them.

    Attributes:
        by_peer: bytes that came over the network, by source; origins are sources too.
        rejected: pieces that came with wrong bytes, by source.
        bytes_origin: those of `by_peer` that came from origins.
        bytes_reused: were on this disk.
        bytes_saved: how many fewer than those of `by_peer` came, since weights travel encoded.
        bytes_sent_wire: how many bytes those of `bytes_sent` were on their way.
    """

    by_peer: dict[str, int] = field(default_factory=dict)
    rejected: dict[str, int] = field(default_factory=dict)
    bytes_origin: int = 0
    bytes_reused: int = 0
    bytes_sent: int = 0
    bytes_sent_wire: int = 0
    bytes_saved: int = 0

    @property
    def bytes_fetched(self) -> int:
        """Bytes that came over the network."""
        return sum(self.by_peer.values())

    @property
    def bytes_wire(self) -> int:
        """How many bytes they were on their way."""
        return self.bytes_fetched - self.bytes_saved

    def fetched(self, source: str, size: int, *, is_origin: bool = False) -> None:
        """So many more verified bytes came from a source."""
        self.by_peer[source] = self.by_peer.get(source, 0) + size
        if is_origin:
            self.bytes_origin += size

    def refused(self, source: str, count: int = 1) -> None:
        """So many more pieces of a source were wrong."""
        self.rejected[source] = self.rejected.get(source, 0) + count

    @classmethod
    def sum(cls, tallies: Iterable[Tally]) -> Tally:
        """All of them together."""
        total = cls()
        for each in tallies:
            for source, size in each.by_peer.items():
                total.by_peer[source] = total.by_peer.get(source, 0) + size
            for source, count in each.rejected.items():
                total.refused(source, count)
            total.bytes_origin += each.bytes_origin
            total.bytes_reused += each.bytes_reused
            total.bytes_sent += each.bytes_sent
            total.bytes_sent_wire += each.bytes_sent_wire
            total.bytes_saved += each.bytes_saved
        return total


class Snapshot(Struct, frozen=True, kw_only=True):
    """How far a piece of work is, at one moment: a pull, or files being hashed.

    Attributes:
        asked: whom the file is looked for at: `the LAN`, addresses, URLs.
    """

    name: str = ""
    phase: str = "finding"
    bytes_total: int = 0
    bytes_verified: int = 0
    bytes_fetched: int = 0
    bytes_wire: int = 0
    bytes_reused: int = 0
    bytes_origin: int = 0
    peer_count: int = 0
    asked: tuple[str, ...] = ()
    directory: str = ""  # its name, if all files belong to one
