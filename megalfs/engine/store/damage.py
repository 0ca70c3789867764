"""Notes of the files that a disk has damaged, so that their repair can be reported. Each is a file in `damage/`.

After a read error, a node hashes the file again after at least 10 seconds, and `gc` keeps its record. If the root's
disk fails, a node passes the Hub's bytes through, and shares nothing.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import nonce, write_atomic
from megalfs.engine.disk.paths import entries
from megalfs.engine.store.state import FileState, place_state

if TYPE_CHECKING:
    from megalfs.engine.store.index import Index
    from megalfs.engine.store.root import Root

CHECKPOINTS = ".checkpoints"  # their directory in keep_dir; no reader trusts the stamps of its files
SHOWN_S = 7 * 86400  # for so long, a repair is reported


def note_damage(root: Root, path: Path) -> None:
    """Notes a damaged file. The index has recorded it too, so a failure loses only the report."""
    with suppress(OSError):
        (root.host / "damage").mkdir(0o700, exist_ok=True)
        write_atomic(root.host / "damage" / nonce(), os.fsencode(path))


def _notes(root: Root) -> dict[Path, Path]:
    with suppress(OSError):
        notes = (each for each in entries(root.host / "damage") if not each.name.startswith("."))
        return {each: Path(os.fsdecode(each.read_bytes())) for each in notes}
    return {}


def is_noted(root: Root, path: Path) -> bool:
    """Whether a file was found damaged."""
    return path in _notes(root).values()


def review_damage(root: Root, index: Index) -> tuple[set[str], set[str]]:
    """The ids of the notes whose files are whole again, and the paths that are still damaged. It drops old notes."""
    repaired, damaged = set(), set()
    for note, path in _notes(root).items():
        found = index.place_at(path)
        with suppress(OSError):
            if found is not None and place_state(found[1], found[1].stamp.size) is not FileState.WHOLE:
                damaged.add(str(path))
            elif time.time() > note.stat().st_mtime + SHOWN_S:  # noqa: TID251 - compared with a file's date
                note.unlink()
            elif found is not None:
                repaired.add(note.name)
    return repaired, damaged
