"""The snapshots of `publish --live`: copies in the root that are served in place of a path which keeps changing.

live/<hash of the name>/<number>/NAME     the copy of the file or directory
live/<hash of the name>/<number>.json     the name, and the path that was copied. It is written before the copy
live/<hash of the name>/<number>.sent     touched while a node sends from the copy
live/<hash of the name>/next/             a directory that a program fills; its files are moved instead of copied
"""

import fcntl
import hashlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.json_files import read_json, write_json
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries, real_path

if TYPE_CHECKING:
    from megalfs.engine.store.root import Root

LIVE = "live"
NEXT = "next"


class Snapshot(Struct, frozen=True):
    """One copy.

    Attributes:
        sources: the copied path, as it was typed and without symlinks.
    """

    folder: Path
    name: str
    sources: tuple[Path, ...]

    @property
    def path(self) -> Path:
        """The copy itself."""
        return self.folder / (self.sources[0].name if self.sources else "")

    @property
    def note(self) -> Path:
        """The file with the attributes. Its time is that of the snapshot."""
        return self.folder.with_suffix(".json")

    @property
    def sent_mark(self) -> Path:
        """The file whose time is that of the last upload."""
        return self.folder.with_suffix(".sent")


def live_directory(root: Root) -> Path:
    """The directory of all snapshots, as the index spells it."""
    return real_path(root.host) / LIVE


def directory_of(root: Root, name: str) -> Path:
    """The directory of a name's snapshots."""
    return live_directory(root) / hashlib.sha256(name.encode()).hexdigest()[:16]


def is_staged(root: Root, path: Path, name: str) -> bool:
    """Whether a path is the directory whose files become the name's next snapshot without a copy."""
    return path == directory_of(root, name) / NEXT


@contextmanager
def locked(directory: Path, purpose: str = "lock") -> Iterator[None]:
    """Creates a name's directory, and waits for the other processes that change it."""
    with map_os_errors(f"cannot use {str(directory)!r}"):
        directory.parent.mkdir(mode=0o700, exist_ok=True)
        directory.mkdir(exist_ok=True)
        lock = (directory / f".{purpose}").open("w")
    with lock:
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            yield
        finally:
            with suppress(OSError):  # a forked process may keep the file open
                fcntl.flock(lock, fcntl.LOCK_UN)


def snapshots_in(directory: Path) -> list[Snapshot]:
    """The snapshots in a name's directory, newest first. One with a damaged note has no sources."""
    with map_os_errors(f"cannot read {str(directory)!r}"):
        numbers = {each.stem for each in entries(directory) if each.stem.isdecimal()}
        return [_read(directory / number) for number in sorted(numbers, key=int, reverse=True)]


def _read(folder: Path) -> Snapshot:
    match read_json(folder.with_suffix(".json")):
        case {"name": str(name), "sources": list(sources)}:
            return Snapshot(folder, name, tuple(Path(str(each)) for each in sources))
        case _:
            return Snapshot(folder, "", ())


def begin_snapshot(directory: Path, name: str, sources: tuple[Path, ...]) -> Snapshot:
    """Notes the next snapshot, and makes its folder. Call it inside `locked`."""
    last = max((int(each.folder.name) for each in snapshots_in(directory)), default=0)
    snapshot = Snapshot(directory / str(last + 1), name, sources)
    with map_os_errors(f"cannot write in {str(directory)!r}"):
        write_json(snapshot.note, {"name": name, "sources": list(map(str, sources))}, durable=True)
        snapshot.folder.mkdir()
    return snapshot


def all_directories(root: Root) -> list[Path]:
    """The directories of all names."""
    with map_os_errors("cannot list the snapshots"):
        return entries(live_directory(root))


def copies_of(root: Root, paths: Collection[Path]) -> set[Path]:
    """The paths in snapshots that stand for these absolute paths, or for files below them."""
    found = set()
    for snapshot in (each for directory in all_directories(root) for each in snapshots_in(directory)):
        for source in snapshot.sources:
            if any(map(source.is_relative_to, paths)):
                found.add(snapshot.path)
            inside = (snapshot.path / path.relative_to(source) for path in paths if source in path.parents)
            found.update(filter(on_disk.exists, inside))
    return found


def original_of(root: Root, path: Path) -> Path:
    """The path that a snapshot was taken of. Any other path is returned as it is."""
    sources = _read(path.parent).sources if live_directory(root) in path.parents else ()
    return sources[0] if sources else path


def mark_sent(live: Path, file: Path) -> None:
    """Notes that a file below `live` is being sent."""
    folder = live.joinpath(*file.relative_to(live).parts[:2])
    with suppress(OSError):
        if on_disk.exists(folder):
            Snapshot(folder, "", ()).sent_mark.touch()
