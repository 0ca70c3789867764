"""The saves on this machine's disk.

KEEP_DIR/.checkpoints/HASH OF THE NAME/
    .book           the name's `Book`
    SAVE/           the files that this machine has, and:
        .lock       locked while the save runs or is read
        .turn       on the coordinator's machine: the job, and when the save began
        .staged     the `CommitNote`, until the name has moved
        .commit     the `CommitNote` after that
"""

import fcntl
import hashlib
import os
import shutil
import weakref
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import msgspec

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.models_disk import disk_of
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.engine.store.damage import CHECKPOINTS
from megalfs.engine.store.state import FileState, place_state
from megalfs.errors import MegalfsError
from megalfs.stored.messages import TREE, Book, CommitNote, Save

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store
    from megalfs.stored.core.lineage import Turn

_BOOK, _LOCK, _TURN, _STAGED, _COMMIT = ".book", ".lock", ".turn", ".staged", ".commit"
_locks = weakref.WeakSet[BinaryIO]()


def _close_locks() -> None:
    """A forked process, such as the worker of a data loader, would hold its parent's locks for its whole life."""
    for each in list(_locks):
        each.close()


os.register_at_fork(after_in_child=_close_locks)


class Saves:
    """Methods block, and raise MegalfsError."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self.directory = real_path(Path(settings.keep_dir or store.root.host / "models")) / CHECKPOINTS

    def folder(self, name: str, save: str = "") -> Path:
        """The directory of a save, or of all saves of a name."""
        return self.directory / hashlib.sha256(name.encode()).hexdigest()[:16] / save

    def create(self, name: str, save: str = "") -> Path:
        """Makes that directory. Other users of the machine cannot enter it."""
        with map_os_errors(f"cannot use {str(self.directory)!r}"):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (folder := self.folder(name, save)).mkdir(parents=True, exist_ok=True)
            if not on_disk.exists(book := self.folder(name) / _BOOK):
                write_new(book, msgspec.json.encode(Book(name, self.book(name).peers)))
        return folder

    def write(self, name: str, save: str, file: str, content: bytes) -> Path:
        """Writes a small file of a save durably."""
        path = self.folder(name, save) / file
        with map_os_errors(f"cannot write {str(path)!r}"):
            write_atomic(path, content, durable=True)
        return path

    # Locks. Each lasts until the returned file is closed, or its process ends.

    def lock(self, name: str, save: str, *, turn: Turn | None = None) -> BinaryIO:
        """Marks a save as busy. The coordinator passes its turn."""
        lock = self._lock(self.create(name, save) / _LOCK, fcntl.LOCK_SH)
        if turn is not None:
            with map_os_errors(f"cannot use {str(self.directory)!r}"):
                write_atomic(self.folder(name, save) / _TURN, f"{turn.job} {turn.began:020}".encode())
        return lock

    def turn(self, name: str, work: str) -> BinaryIO:
        """Waits until no other thread or process of this machine does a kind of work for a run."""
        return self._lock(self.create(name) / f".{work}", fcntl.LOCK_EX)

    def _lock(self, path: Path, how: int) -> BinaryIO:
        with map_os_errors(f"cannot use {str(self.directory)!r}"):
            _locks.add(lock := path.open("ab+", buffering=0))
            fcntl.flock(lock, how)
        return lock

    def is_busy(self, name: str, save: str) -> bool:
        """Whether a process has locked a save, or a user has pinned one of its files on this machine."""
        folder = self.folder(name, save)
        try:
            # Without the file, no process has begun the save.
            with suppress(FileNotFoundError), (folder / _LOCK).open("rb+") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return True
        index = self._store.index  # `only`, since a file may be equal in all versions
        blobs = (index.blob(oid, only=path) for path, oid in index.below(folder))
        return any(each is not None and each.is_pinned for each in blobs)

    def has_earlier(self, name: str, turn: Turn) -> bool:
        """Whether a save of the job is running that began before its turn."""
        for save in self._uncommitted(name):
            with suppress(OSError, ValueError):  # only the coordinator's machine has a turn
                job, began = (self.folder(name, save) / _TURN).read_text().split()
                if job == turn.job and int(began) < turn.began and self.is_busy(name, save):
                    return True
        return False

    def has_killed(self, name: str) -> bool:
        """Whether a save here has neither a commit nor a process."""
        return not all(self.is_busy(name, save) for save in self._uncommitted(name))

    def _uncommitted(self, name: str) -> list[str]:
        return [save for save in self.ids(name) if not on_disk.exists(self.folder(name, save) / _COMMIT)]

    # What is here.

    def books(self) -> list[Book]:
        """The runs that have saves here."""
        folders = (each for each in self._entries(self.directory) if self._entries(each))
        return list(filter(None, map(self._book_in, folders)))

    def book(self, name: str) -> Book:
        """A run's book, which may be empty."""
        return self._book_in(self.folder(name)) or Book(name)

    def _book_in(self, folder: Path) -> Book | None:
        """A run that 0.3.0 has stored has only notes. They also stand in for a damaged book."""
        with suppress(OSError, msgspec.MsgspecError):  # the notes stand in
            return msgspec.json.decode((folder / _BOOK).read_bytes(), type=Book)
        notes = list(filter(None, (_read(save / _COMMIT) for save in self._entries(folder))))
        if not notes:
            return None
        return Book(notes[0].commit.name, sorted({peer for each in notes for peer in each.peers}))

    def ids(self, name: str) -> list[str]:
        """The saves of a name, committed or not."""
        return [each.name for each in self._entries(self.folder(name)) if each.name[0].isdigit()]

    def notes(self, name: str, ids: Collection[str] | None = None) -> list[CommitNote]:
        """The commits of a name, or of some of its saves."""
        saves = self.ids(name) if ids is None else ids
        return list(filter(None, (_read(self.folder(name, save) / _COMMIT) for save in saves)))

    def upload_of(self, name: str, oid: Oid) -> CommitNote | None:
        """The commit of an upload or a pin that has stored a version here."""
        folder, removed = self.folder(name), self.book(name).removed
        for place in self._store.index.each_place(oid):
            if place.path.name == TREE and place.path.parent.parent == folder:
                note = _read(place.path.with_name(_COMMIT))
                if note is not None and note.commit.is_upload and note.commit.save not in removed:
                    return note
        return None

    def state(self, name: str, save: str) -> Save:
        """What this machine has of a save."""
        folder = self.folder(name, save)
        state = Save(is_busy=self.is_busy(name, save), note=_read(folder / _COMMIT))
        state.staged = None if state.note else _read(folder / _STAGED)
        for _, place in self._store.index.places_at_or_below(folder):
            if place_state(place, place.stamp.size) is FileState.WHOLE:
                state.files.append(place.path.name)
                state.size += place.stamp.size
            elif on_disk.exists(place.path):
                state.damaged.append(place.path.name)
        return state

    def files(self, name: str, save: str) -> list[str]:
        """The files of a save that are whole here."""
        return self.state(name, save).files

    def damaged(self) -> set[Path]:
        """The folders of the runs with a file that is known to have changed."""
        places = self._store.index.places_at_or_below(self.directory)
        return {place.path.parent.parent for _, place in places if place.is_suspect}

    def freed_by(self, name: str, ids: Collection[str]) -> int:
        """The bytes of the files that only some saves have."""
        folders = {self.folder(name, save) for save in ids}
        places = [place for _, place in self._store.index.places_at_or_below(self.directory)]
        staying = {each.stamp.ino for each in places if each.path.parent not in folders}
        return sum(
            {each.stamp.ino: each.stamp.size for each in places if each.stamp.ino not in staying}.values()
        )

    def quota_left(self, quota: int | None) -> int | None:
        """What `keep_quota` leaves beside the kept names and the stored versions; None without a quota."""
        if quota is None:
            return None
        places = self._store.index.places_at_or_below(self.directory)
        own = sum({place.stamp.ino: place.stamp.size for _, place in places}.values())
        return max(0, quota - disk_of(self.directory.parent).ours - own)

    def room(self, quota: int | None) -> int:
        """The bytes that copies may still take."""
        free, left = disk_of(self.directory.parent, counts=False).free, self.quota_left(quota)
        return free if left is None else min(free, left)

    # Changes.

    def put(self, note: CommitNote, *, has_moved: bool) -> bool:
        """Stores the note of a save. False if this machine has no part of it."""
        folder = self.folder(note.commit.name, note.commit.save)
        if on_disk.is_dir(folder) and _read(folder / _COMMIT) is None:
            file = _COMMIT if has_moved else _STAGED
            self.write(note.commit.name, note.commit.save, file, msgspec.json.encode(note))
        return on_disk.is_dir(folder)

    def put_book(self, book: Book) -> Book:
        """Takes a book's peers, and adds its pins and marks to those that are here. Returns the result."""
        known = self.book(book.name)
        new = book.joined([known])
        if new.removals:  # a holder that returns may find no other holder
            self.create(book.name)
        if new != known and on_disk.is_dir(self.folder(book.name)):
            self.write(book.name, "", _BOOK, msgspec.json.encode(new))
        return new

    def remove(self, name: str, *saves: str) -> None:
        """Deletes saves. It can be repeated after a crash.

        Many go at once, since each change rewrites the record of a file that all versions may share.
        """
        folders = [self.folder(name, save) for save in saves]
        with map_os_errors(f"cannot remove saves in {str(self.folder(name))!r}"):
            for folder in folders:
                (folder / _STAGED).unlink(missing_ok=True)
                (folder / _COMMIT).unlink(missing_ok=True)
            files = {path: oid for folder in folders for path, oid in self._store.index.below(folder)}
            forget_files(self._store, files)
            for folder in folders:
                with suppress(FileNotFoundError):  # another process has removed it
                    shutil.rmtree(folder)

    def _entries(self, folder: Path) -> list[Path]:
        with map_os_errors(f"cannot read {str(folder)!r}"):
            return [each for each in entries(folder) if on_disk.is_dir(each)]


def _read(path: Path) -> CommitNote | None:
    """A damaged note counts as none. Another holder sends it again."""
    with suppress(OSError, msgspec.MsgspecError, MegalfsError):
        note = msgspec.json.decode(path.read_bytes(), type=CommitNote)
        return note if note.commit.save == path.parent.name else None
    return None
