"""The files in a trainer's directories. Symlinks are followed."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

from megalfs import on_disk

FileStamp = tuple[int, int, int, int, int]  # it changes with every write, whatever the clock says


def status_of(path: Path) -> os.stat_result | None:
    """None if the file is absent, or is a broken symlink."""
    try:
        return path.stat()
    except OSError as error:
        if error.errno in {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}:
            return None
        raise


def stamp_of(status: os.stat_result) -> FileStamp:
    """Tells one state of one file from all others on this machine."""
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def files_at(path: Path) -> Iterator[tuple[str, Path]]:
    """The files of a directory by their paths in it, or one file by its name."""

    def fail(error: OSError) -> None:
        raise error

    if on_disk.is_dir(path):
        for folder, _, names in os.walk(path, onerror=fail, followlinks=True):
            yield from ((str(Path(folder, each).relative_to(path)), Path(folder, each)) for each in names)
    elif os.path.lexists(path):
        yield path.name, path


def stamps_below(directory: Path) -> Iterator[FileStamp]:
    """The stamps of all files that can be read. Each directory is entered once, since symlinks may form a loop."""
    entered = set()
    for folder, folders, names in os.walk(directory, followlinks=True):
        if (real := os.path.realpath(folder)) in entered:
            folders.clear()
            continue
        entered.add(real)
        for name in names:
            try:
                yield stamp_of(Path(folder, name).stat())
            except OSError:  # a file without a stamp counts as written
                continue
