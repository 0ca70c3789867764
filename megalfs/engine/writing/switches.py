"""Gives the waiting files of an update their names, and removes the files that it drops.

A journal in the root lists these steps before the first one. So the next command finishes a switch that was killed.
Each step can be repeated, and changes a path only while that has the file which the journal names.
"""

import logging
import os
from contextlib import closing, suppress
from itertools import batched, groupby
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.files import nonce, write_atomic
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.owner import Owner
from megalfs.engine.disk.partial_state import read_state
from megalfs.engine.disk.paths import entries
from megalfs.engine.disk.stamp import Stamp, stamp_of
from megalfs.engine.disk.syncs import sync
from megalfs.engine.disk.takeover import NEXT_SUFFIX, STATE_SUFFIX, is_own_file, named_after, remove_overtaken
from megalfs.engine.disk.target import Directory
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.batches import BLOBS_MAX
from megalfs.engine.store.touched import SMALL_FILE_BYTES_MAX
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from megalfs.engine.disk.json_files import Json
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)


class Step(Struct, frozen=True, array_like=True):
    """One path of a switch.

    Attributes:
        waiting: the name of its new file in the same directory. Empty if the path is dropped.
        old: the size and mtime of the file that is there now, if any.
    """

    path: bytes
    waiting: bytes
    old: tuple[int, int] | None

    @classmethod
    def of(cls, path: Path, waiting: Path | None = None) -> Step:
        """Looks at the path."""
        return cls(bytes(path), b"" if waiting is None else os.fsencode(waiting.name), _look(bytes(path)))

    @property
    def target(self) -> Path:
        """The path."""
        return Path(os.fsdecode(self.path))


class _Journal(Struct, frozen=True):
    owner: bytes  # JSON
    directory: bytes
    steps: list[Step]


def switch(store: Store, directory: Path, steps: list[Step]) -> dict[bytes, Oid]:
    """Carries out the steps below a directory. A step whose waiting file is gone does nothing. Blocks.

    Returns:
        The blobs of the small files that have got their names, by path.
    """
    journal = _Journal(msgspec.json.encode(store.root.owner().to_json()), bytes(directory), steps)
    path = store.root.switches / nonce()
    with map_os_errors("cannot record which files are being replaced"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(path, msgspec.msgpack.encode(journal), durable=True)
    return _finish(store, path, journal)


def finish_switches(store: Store) -> None:
    """Finishes the switches of processes that have ended. One that fails waits for a later command. Blocks."""
    with suppress(OSError):
        for path in () if store.root.is_read_only else entries(store.root.switches):
            try:
                journal = msgspec.msgpack.decode(path.read_bytes(), type=_Journal)
                document: Json = msgspec.json.decode(journal.owner)
                if (owner := Owner.from_json(document)) and owner.is_alive(store.root.owner(), wrote=path):
                    continue
                if not hangs(journal.directory):
                    _finish(store, path, journal)
            except FileNotFoundError, msgspec.MsgspecError:  # it is being written, or was just finished
                continue
            except MegalfsError as error:
                log.warning("an interrupted update may have left files of two versions: %s", error)


def remove_unfinished(store: Store, directory: Path, selects: Callable[[str], bool] = lambda _: True) -> None:
    """Removes what other updates have left for the selected paths: waiting files, and abandoned partials of them."""
    for top, _, names in os.walk(directory):
        for file in (Path(top, name) for name in names if NEXT_SUFFIX in name and is_own_file(name)):
            state = read_state(file) if file.name.endswith(STATE_SUFFIX) else None
            waiting = file if state is None else file.with_name(file.name[1:].rsplit(".", 3)[0])
            if waiting.name.endswith(NEXT_SUFFIX) and selects(
                str(named_after(waiting).relative_to(directory))
            ):
                if state is None:
                    remove_waiting(store, [file])
                else:
                    remove_overtaken([(waiting, state.oid)], store.root.owner())


def remove_waiting(store: Store, files: Iterable[Path]) -> None:
    """Removes files that no switch will name. Blocks."""
    for file in files:
        with suppress(OSError, MegalfsError):
            file.unlink(missing_ok=True)
            if (known := store.index.place_at(file)) is not None:
                store.records.drop_place(known[0], file)


def _finish(store: Store, path: Path, journal: _Journal) -> dict[bytes, Oid]:
    top, moved = Path(os.fsdecode(journal.directory)), dict[bytes, Oid]()
    with map_os_errors(f"cannot update {str(top)!r}"):
        with suppress(FileNotFoundError), closing(Directory(top)) as directory:
            for _, steps in groupby(journal.steps, lambda step: step.path.rpartition(b"/")[0]):
                _change(directory, list(steps))
        for batch in batched(journal.steps, BLOBS_MAX, strict=False):
            with store.index.writing():
                moved |= _record_small(store, batch)
                for step in (step for step in batch if step.path not in moved):
                    _record(store, step)
        path.unlink(missing_ok=True)
    return moved


def _change(directory: Directory, steps: Sequence[Step]) -> None:
    """Carries out steps in one folder."""
    try:
        fd = directory.open_parent(steps[0].target, creates=False)
    except FileNotFoundError:
        return
    try:
        for step in steps:
            name = os.fsdecode(step.path.rpartition(b"/")[2])
            with suppress(FileNotFoundError):
                if _look(name, fd) not in {None, step.old}:
                    continue
                if step.waiting:
                    os.replace(os.fsdecode(step.waiting), name, src_dir_fd=fd, dst_dir_fd=fd)
                else:
                    os.unlink(name, dir_fd=fd)
        sync(fd, is_directory=True)
    finally:
        os.close(fd)


def _record_small(store: Store, steps: Sequence[Step]) -> dict[bytes, Oid]:
    """As `_record`, for all small files at once. Returns their blobs by path."""
    targets = {
        b"%s/%s" % (step.path.rpartition(b"/")[0], step.waiting): step.path for step in steps if step.waiting
    }
    moves, moved = [], {}
    for old, oid, stamp in store.index.good_files(list(targets)):
        if stamp.size <= SMALL_FILE_BYTES_MAX and not os.access(old, os.F_OK):
            with suppress(OSError):
                if stamp.is_untouched(now := Stamp.of(os.lstat(new := targets[old]))):
                    moves.append((old, new, now))
                    moved[new] = oid
    store.index.move_places(moves)
    return moved


def _record(store: Store, step: Step) -> None:
    """Moves the record of a file that has got its name, or drops that of a removed one."""
    target = step.target
    old = target.with_name(os.fsdecode(step.waiting)) if step.waiting else target
    if (known := store.index.place_at(old)) is None or os.path.lexists(old):
        return
    oid, place = known
    now: Stamp | None = stamp_of(target)
    if step.waiting and now is not None and place.stamp.is_untouched(now):
        store.records.add_place(replace(place, path=target, stamp=now), oid)
    store.records.drop_place(oid, old)


def _look(path: bytes | str, dir_fd: int | None = None) -> tuple[int, int] | None:
    """Inode numbers would not do: some file systems give a file another one after a restart."""
    try:
        found = Stamp.of(os.lstat(path, dir_fd=dir_fd))
    except FileNotFoundError:
        return None
    return found.size, found.mtime_ns
