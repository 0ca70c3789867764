"""Checks a blob's files to tell whether it can be served. `ls`, `status` and nodes report this state."""

import os
import stat
from enum import Enum
from typing import TYPE_CHECKING, Any

from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.formats.ids import Oid
from megalfs.on_disk import ABSENT

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.engine.store.index import Blob, Place


class FileState(Enum):
    """The states of a file, best first. The values are shown to users."""

    WHOLE = "whole"  # served by every node of this root
    # Modified or replaced. A running node hashes the file, and serves it again if it matches.
    SUSPECT = "being hashed"
    UNREADABLE = "not readable"  # this user may not read it, or its disk fails or hangs
    CHANGED = "changed"  # holds other bytes
    MISSING = "missing"  # looked for again now and then


_RANK = {state: rank for rank, state in enumerate(FileState)}


def state_of(blob: Blob) -> FileState:
    """The state of the best of a blob's files; one lstat each. It does not wait for a mount that hangs."""
    states = (place_state(place, blob.size, may_wait=False) for place in blob.places)
    return min(states, key=_RANK.__getitem__, default=FileState.MISSING)


def best_states(files: Iterable[tuple[Any, ...]], *, may_wait: bool = True) -> dict[Oid, FileState]:
    """As `state_of` for every blob, from the rows of `Index.files`."""
    states: dict[Oid, FileState] = {}
    for raw, size, path, *stamp, doubt in files:
        oid = Oid(raw)
        before = states.get(oid)
        if before is not FileState.WHOLE:
            if path is None:
                state = FileState.MISSING
            elif not may_wait and hangs(path):
                state = FileState.UNREADABLE
            else:
                state = file_state(path, Stamp(*stamp), doubt, size)
            states[oid] = state if before is None else min(before, state, key=_RANK.__getitem__)
    return states


def place_state(place: Place, size: int, *, may_wait: bool = True) -> FileState:
    """The state of one file of a blob of `size` bytes. `may_wait` is for a mount that hangs."""
    if not may_wait and hangs(place.path):
        return FileState.UNREADABLE
    return file_state(place.path, place.stamp, place.is_suspect + place.is_refuted, size)


def file_state(path: Path | bytes, recorded: Stamp, doubt: int, size: int) -> FileState:
    """The state of a file with a recorded stamp. `doubt` is 1 for a suspect file and 2 for a refuted one."""
    try:
        found = os.lstat(path)
        is_link = stat.S_ISLNK(found.st_mode)
        if is_link:  # moved and symlinked: served again after it is hashed at its new path
            found = os.stat(path)  # noqa: PTH116 - a Path costs more than the call
    except OSError as error:
        return FileState.MISSING if error.errno in ABSENT else FileState.UNREADABLE
    stamp = Stamp.of(found)
    if not doubt and not is_link and recorded.is_untouched(stamp):
        return FileState.WHOLE if os.access(path, os.R_OK) else FileState.UNREADABLE
    if stamp.size != size or (doubt > 1 and recorded == stamp):
        return FileState.CHANGED
    return FileState.UNREADABLE if doubt > 1 and recorded == stamp.unread() else FileState.SUSPECT
