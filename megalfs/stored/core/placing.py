"""Which machines get the copies of a save's files, and how many copies a version has."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

SPARES = 8  # the members that are asked together, if a run needs more machines
RACK_SEARCH_MAX = 32  # a cluster that has another rack shows it among so many


class SaveHolder(Struct, frozen=True, kw_only=True):
    """A machine, as one save sees it.

    Attributes:
        host: nodes with one value share a machine.
        files: those of the save that it has.
        equal: those that it has for another version. They take no room, and do not travel.
        takes: it may get more.
        is_preferred: it belongs to the job, or was chosen for the whole version.
        room: the bytes that it may still take.
    """

    key: str
    host: str
    rack: str = ""
    files: frozenset[str] = frozenset()
    equal: frozenset[str] = frozenset()
    takes: bool = True
    is_preferred: bool = False
    room: float = math.inf


def copies_of(count: int, holders: Iterable[SaveHolder]) -> int:
    """The number of machines that have the rarest of `count` files."""
    pairs = {(file, each.host) for each in holders for file in each.files}
    copies = Counter(file for file, _ in pairs)
    return min(copies.values()) if len(copies) >= count else 0


def lost_files(files: Iterable[str], holders: Iterable[SaveHolder]) -> list[str]:
    """The files that no machine has."""
    return sorted(set(files).difference(*(each.files for each in holders)))


def place(
    sizes: Mapping[str, int], holders: Sequence[SaveHolder], copies: int, *, from_outside: bool = False
) -> dict[str, list[str]]:
    """The files that each key must still fetch. With too few machines, it gives as many copies as there can be.

    A copy goes to another rack if there is one, then to a machine that has an equal file, then to a preferred machine,
    then to the least loaded one. The last tie goes to the source's successor, so equal machines form a ring, and every
    link carries one share.

    Args:
        from_outside: a file that no holder has is placed too, since other machines may have it.
    """
    ring, wanted = sorted(holders, key=lambda each: each.key), dict[str, list[str]]()
    having: dict[str, list[int]] = {file: [] for file in sizes}
    for at, holder in enumerate(ring):
        for file in holder.files & sizes.keys():
            having[file].append(at)
    load = [0] * len(ring)
    for file in sorted(sizes, key=lambda file: (having[file][:1], file)):
        chosen = having[file]
        if not (chosen or from_outside):
            continue
        while (taker := _next_holder(ring, chosen, load, file, sizes[file], copies)) is not None:
            chosen.append(taker)
            if file not in ring[taker].equal:
                load[taker] += sizes[file]
            wanted.setdefault(ring[taker].key, []).append(file)
    return wanted


def _next_holder(
    ring: Sequence[SaveHolder], chosen: Sequence[int], load: Sequence[int], file: str, size: int, copies: int
) -> int | None:
    hosts, racks = {ring[at].host for at in chosen}, {ring[at].rack for at in chosen}
    if min(len(hosts), len(racks)) >= copies:
        return None
    free = [
        at
        for at, each in enumerate(ring)
        if each.takes and each.host not in hosts and (file in each.equal or load[at] + size <= each.room)
    ]
    apart = [at for at in free if ring[at].rack and ring[at].rack not in racks]
    if not apart and len(hosts) >= copies:
        return None
    source = chosen[0] if chosen else 0

    def rank(at: int) -> tuple[bool, bool, int, int]:
        return file not in ring[at].equal, not ring[at].is_preferred, load[at], (at - source) % len(ring)

    return min(apart or free, key=rank, default=None)


def homes(sizes: Mapping[str, int], holders: Sequence[SaveHolder], copies: int) -> list[str]:
    """The machines that should get a whole version: those that lack the least of it, then those with the most room."""

    def lacking(holder: SaveHolder) -> int:
        return sum(
            size for file, size in sizes.items() if file not in holder.files and file not in holder.equal
        )

    by_host: dict[str, str] = {}
    for each in sorted(holders, key=lambda each: (lacking(each), -each.room, each.key)):
        if each.takes:
            by_host.setdefault(each.host, each.key)
    return list(by_host.values())[:copies]


def wants_more(holders: Sequence[SaveHolder], copies: int, asked: int) -> bool:
    """Whether a save should ask more members for copies, after so many beyond its job and the run's holders."""
    takers = [each for each in holders if each.takes]
    if len({each.host for each in takers}) < copies:
        return True
    if any(each.rack for each in takers) and len({each.rack for each in takers}) < copies:
        return asked < RACK_SEARCH_MAX
    return not asked and len({each.host for each in takers if each.is_preferred}) < copies
