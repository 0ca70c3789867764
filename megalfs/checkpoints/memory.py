"""What this process has restored of each name. That decides whether it may save over the name."""

import secrets
import time

from msgspec.structs import replace

from megalfs.stored.core.lineage import Commit, Named, Turn

_known: dict[str, Turn] = {}


def next_turn(name: str) -> Turn:
    """The turn of a save that begins now. It may be passed to another process of this machine."""
    known = _known.setdefault(name, Turn(job=secrets.token_hex(4), branch=secrets.token_hex(4)))
    return replace(known, began=time.monotonic_ns())


def note_restore(name: str, restored: Commit, seen: Named | None) -> None:
    """Begins a new branch.

    Args:
        seen: the name's record, if the restore has given its version or a fallback.
    """
    turn = next_turn(name)
    _known[name] = replace(turn, branch=secrets.token_hex(4), restored=restored, seen=seen or turn.seen)


def note_absence(name: str) -> None:
    """Notes that neither the cluster nor the bucket has a version, so that a save need not ask the bucket."""
    turn = next_turn(name)
    _known[name] = replace(turn, seen=turn.seen or Named(0, ""))
