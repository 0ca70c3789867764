"""Reads many small files as a group. The disk gets all requests at once, and one query finds the files of all blobs.

A group leaves out each file that has a fault. Callers handle those one by one, which also explains the errors.
"""

import math
import os
import stat
from typing import TYPE_CHECKING

from msgspec import Struct

import megalfs_ext
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.own_opens import note_open
from megalfs.engine.disk.stamp import READ_FLAGS, Stamp, settle

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.index import Index


FILES_MAX = 32  # open at once, in each thread


class ReadFile(Struct, frozen=True, gc=False):
    """A file's content, and the stamp that the file had all the time while it was read."""

    path: str
    content: bytes
    stamp: Stamp
    is_executable: bool


def read_files[T](files: Mapping[T, tuple[str, int]]) -> dict[T, ReadFile]:
    """Reads regular files by path and expected size."""
    assert len(files) <= FILES_MAX
    fds, begun, read = [], [], {}
    try:
        for key, (path, size) in files.items():
            try:
                note_open(path)
                fds.append(fd := os.open(path, READ_FLAGS))
                if stat.S_ISREG((found := os.fstat(fd)).st_mode) and found.st_size == size:
                    settle(found)
                    begun.append((key, path, fd, found))
                    os.posix_fadvise(fd, 0, size, os.POSIX_FADV_WILLNEED)
            except OSError:
                continue
        for key, path, fd, found in begun:
            try:
                stamp, content = Stamp.of(found), os.pread(fd, found.st_size, 0)
                if len(content) == stamp.size and Stamp.of_fd(fd) == stamp:
                    read[key] = ReadFile(path, content, stamp, bool(found.st_mode & stat.S_IXUSR))
            except OSError:
                continue
    finally:
        for fd in fds:
            os.close(fd)
    return read


def read_group(
    index: Index,
    oids: Sequence[Oid],
    *,
    bytes_max: int,
    until_bytes: float = math.inf,
    proves_all: bool = False,
) -> dict[Oid, ReadFile]:
    """Reads the first file of each blob of at most `bytes_max`. Stops after the blob that reaches `until_bytes`.

    Args:
        proves_all: also check the SHA-256 of files that still have their recorded stamps.
    """
    files, chosen, recorded = index.first_files(oids), {}, {}
    for oid in oids:
        path, stamp = files.get(oid.raw, (b"", None))
        if until_bytes > 0 and stamp is not None and stamp.size <= bytes_max and not hangs(path):
            chosen[oid], recorded[oid] = (os.fsdecode(path), stamp.size), stamp
            until_bytes -= stamp.size
    read = read_files(chosen)
    unproven = {oid: file.content for oid, file in read.items() if proves_all or file.stamp != recorded[oid]}
    for oid, digest in zip(unproven, megalfs_ext.sha256_each(unproven.values()), strict=True):
        if digest != oid.raw:
            del read[oid]
    return read
