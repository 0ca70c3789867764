"""Deals the files of a directory to the ranks that see them, and joins what the ranks have hashed."""

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct

from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import UsageError


class Seen(Struct, frozen=True, order=True):
    """A file, as one rank sees it. Ranks of one machine, or of one shared disk, see equal ones.

    Attributes:
        identity: its inode and its times.
    """

    size: int
    path: str
    identity: tuple[int, ...]


class Dealt(Struct, frozen=True):
    """A file that one rank must take.

    Attributes:
        is_sole: no other file has its path, so its copies can be made at once.
        is_twin: another rank stores a file with its path in the same root, so this one is only compared.
    """

    path: str
    is_sole: bool
    is_twin: bool


def deal(roots: Sequence[str], seen: Sequence[Iterable[Seen]]) -> list[list[Dealt]]:
    """Gives each file to the least loaded rank that sees it, the largest first. `roots` has each rank's root."""
    seers: dict[Seen, list[int]] = {}
    for rank, files in enumerate(seen):
        for file in files:
            seers.setdefault(file, []).append(rank)
    counts, load = Counter(file.path for file in seers), [0] * len(roots)
    dealt: list[list[Dealt]] = [[] for _ in roots]
    stored: set[tuple[str, str]] = set()
    for file in sorted(seers, reverse=True):
        rank = min(seers[file], key=load.__getitem__)
        load[rank] += file.size + 1
        dealt[rank].append(Dealt(file.path, counts[file.path] == 1, (roots[rank], file.path) in stored))
        stored.add((roots[rank], file.path))
    return dealt


def joined(of_ranks: Sequence[Iterable[TreeEntry]]) -> list[TreeEntry]:
    """One entry for each path. Raises UsageError if two ranks have different files there."""
    found: dict[str, tuple[int, TreeEntry]] = {}
    for rank, entries in enumerate(of_ranks):
        for entry in entries:
            first, known = found.setdefault(entry.path, (rank, entry))
            if known.oid != entry.oid:
                raise UsageError(
                    f"the ranks {first} and {rank} have different files at '{escape_for_terminal(entry.path)}'",
                    hint="let one rank write it, or put the rank into its name",
                )
    return [entry for _, entry in found.values()]
