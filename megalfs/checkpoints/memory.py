"""What this process has restored of each name. That decides whether it may save over the name, and which files."""

import os
import secrets
import time
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from megalfs.checkpoints.files import FileStamp, stamp_of, stamps_below
from megalfs.stored.core.lineage import Named, StoredCommit, Turn


class Memory(Struct):
    """What a job knows of one name.

    Attributes:
        stamps: for each directory of a restore, those of the files that lay below it afterwards.
        oid: of the last restore into a directory; "" if the name had no version.
        restored, best: where the last restore has put the version, and the best one.
    """

    turn: Turn = field(default_factory=lambda: Turn(job=secrets.token_hex(4), branch=secrets.token_hex(4)))
    stamps: dict[str, frozenset[FileStamp]] = {}
    oid: str | None = None
    restored: str = ""
    best: str = ""


_known: dict[str, Memory] = {}


def memory_of(name: str, inherited: Memory | None = None) -> Memory:
    """This process's memory. At first that is the one of the process that has started it, or an empty one."""
    return _known.setdefault(name, inherited or Memory())


def next_turn(name: str) -> Turn:
    """The turn of a save that begins now. It may be passed to another process of this machine."""
    return replace(memory_of(name).turn, began=time.monotonic_ns())


def note_restore(name: str, restored: StoredCommit, seen: Named | None) -> None:
    """Begins a new branch.

    Args:
        seen: the name's record, if the restore has given its version or a fallback.
    """
    memory = memory_of(name)
    seen = seen or memory.turn.seen
    memory.turn = replace(memory.turn, branch=secrets.token_hex(4), restored=restored, seen=seen)


def note_absence(name: str) -> None:
    """Notes that neither the cluster nor the bucket has a version. The next save has no parent, and asks no bucket."""
    memory = memory_of(name)
    seen = memory.turn.seen or Named(0, "")
    memory.turn = replace(memory.turn, branch=secrets.token_hex(4), restored=None, seen=seen)


def note_files(
    name: str, directory: Path, oid: str = "", restored: Path | None = None, best: Path | None = None
) -> None:
    """Notes what a restore has left in its directory."""
    memory = memory_of(name)
    memory.stamps[os.path.realpath(directory)] = frozenset(stamps_below(directory))
    memory.oid = oid
    memory.restored = os.path.realpath(restored) if restored else ""
    memory.best = os.path.realpath(best) if best else ""


def is_written(name: str, status: os.stat_result) -> bool:
    """Whether this job may have written a file, since no restore has found it as it is."""
    return not any(stamp_of(status) in each for each in memory_of(name).stamps.values())
