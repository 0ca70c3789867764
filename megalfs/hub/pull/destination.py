"""States what a pull of the Hub needs from the place that gets its files, and what those places share.

There are three: the cache of the Hub's clients, a directory, and a single file.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.job import Job, small_job
from megalfs.engine.store.path_marks import (
    note_found,
)
from megalfs.errors import MegalfsError, PolicyError
from megalfs.hub.core.values import HfFile

if TYPE_CHECKING:
    from collections.abc import Sequence

    from megalfs.config import Settings
    from megalfs.engine.protocol.tally import Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.values import HfRepo


class Destination(Protocol):
    """Methods block, and are called in their order."""

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """As `SchemePull.check`."""

    def allowed(self, files: Iterable[HfFile]) -> list[HfFile]:
        """The listed files that may be written here."""

    def begin(self, files: list[HfFile]) -> tuple[list[Job], list[HfFile]]:
        """Prepares the place. Returns the jobs that it has made itself, and the files that still need one."""

    def fault(self, file: HfFile) -> MegalfsError | None:
        """Why a file cannot be placed here. Several threads call it."""

    def job(self, file: HfFile) -> Job:
        """The job for a file without a fault. A small file is written at once. Several threads call it."""

    def finish(self, jobs: Sequence[tuple[HfFile, Job]]) -> None:
        """As `SchemePull.finish`."""


def write_small(
    settings: Settings,
    originals: Originals,
    file: HfFile,
    target: Path,
    read: Callable[[], tuple[bytes, Tally]],
    is_expendable: Callable[[], bool],
) -> Job:
    """Writes a small file, unless the target has its content. Blocks."""
    return small_job(
        target,
        read,
        file.has_content,
        may_replace=lambda: is_expendable() or originals.may_replace(target),
        on_write=lambda oid: originals.prepare_write(target, oid, is_expendable=is_expendable()),
        durable=settings.durable,
    )


def differs(store: Store, file: HfFile, place: Path) -> bool:
    """Whether a found file is another version, or a small file that its user has edited. Blocks."""
    if file.oid is not None:  # a file that the index does not know is hashed by its job
        return store.oid_at(place) not in {None, file.oid}
    # Other errors are those of the disk, and `--force` is no remedy for them.
    with map_os_errors(f"cannot read {str(place)!r}"), suppress(FileNotFoundError, PermissionError):
        return not (
            on_disk.is_file(place)
            and place.stat().st_size == file.size
            and file.has_content(place.read_bytes())
        )
    return True


def note_unknown(store: Store, target: Path) -> None:
    """Notes that a user or a client has written a file, unless the index knows it. Blocks."""
    if on_disk.is_file(target) and store.index.place_at(target.absolute()) is None:
        note_found(store.root, target)


def refusal(repo: HfRepo, file: HfFile, place: Path) -> PolicyError:
    """The error for a user's file that is in the way."""
    shown = escape_for_terminal(file.path)
    if on_disk.exists(place) and not os.access(place, os.R_OK):
        text = f"{str(place)!r}, which is '{shown}' of {repo.path}, is not readable by this user"
        return PolicyError(text, hint="its owner can allow that with chmod; -o DIR pulls the model elsewhere")
    text = f"{str(place)!r} differs from '{shown}' of {repo.path}, and megalfs did not write it"
    return PolicyError(text, hint="--force replaces it; in Python, force_download=True")
