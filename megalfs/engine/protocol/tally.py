"""Transfer counters (fetched per source, reused, rejected) and progress snapshots."""

from collections.abc import Iterable

from msgspec import Struct, field

LOGIN_PHASE = "login"  # git may be asking the user on the terminal


class Tally(Struct):
    """Counts verified bytes and rejected pieces by source.

    Attributes:
        by_peer: bytes that came over the network, by source; origins are sources too.
        rejected: pieces that came with wrong bytes, by source.
        bytes_origin: the bytes in `by_peer` that came from origins.
        bytes_reused: bytes that were already on this disk.
        bytes_saved: the bytes in `by_peer` that compression of weights saved on the wire.
        bytes_sent_wire: the size of `bytes_sent` on the wire.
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
        """The size of `bytes_fetched` on the wire."""
        return self.bytes_fetched - self.bytes_saved

    def fetched(self, source: str, size: int, *, is_origin: bool = False) -> None:
        """Adds verified bytes from a source."""
        self.by_peer[source] = self.by_peer.get(source, 0) + size
        if is_origin:
            self.bytes_origin += size

    def refused(self, source: str, count: int = 1) -> None:
        """Adds rejected pieces from a source."""
        self.rejected[source] = self.rejected.get(source, 0) + count

    @classmethod
    def sum(cls, tallies: Iterable[Tally]) -> Tally:
        """Adds up several tallies."""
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
    """The progress of a pull, or of hashing files, at one moment.

    Attributes:
        asked: the sources that are asked for the file: `the LAN`, addresses, URLs.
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
    is_waiting: bool = False  # for an equal pull of this machine

    @classmethod
    def of(
        cls, tally: Tally, phase: str, *, total: int, verified: int, name: str = "", peer_count: int = 0
    ) -> Snapshot:
        """A snapshot with the byte counts of a tally."""
        return cls(
            name=name,
            phase=phase,
            bytes_total=total,
            bytes_verified=verified,
            bytes_fetched=tally.bytes_fetched,
            bytes_wire=tally.bytes_wire,
            bytes_reused=tally.bytes_reused,
            bytes_origin=tally.bytes_origin,
            peer_count=peer_count,
        )


class Fetched(Struct, frozen=True):
    """The proven bytes of a small blob, and the name of their source. Bytes of this machine have none."""

    content: bytes
    source: str = ""
    is_origin: bool = False
    readers: frozenset[str] | None = None  # the sender's access list

    def tally(self) -> Tally:
        """The count of these bytes."""
        size = len(self.content)
        if not self.source:
            return Tally(bytes_reused=size)
        return Tally(by_peer={self.source: size}, bytes_origin=size if self.is_origin else 0)
