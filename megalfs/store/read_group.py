"""Reads many small files as a group. The disk gets all requests at once, and one query finds the files of all blobs.

Only a file with exactly the expected stamp is read. Callers handle the other files one by one.
"""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING, TypeVar

from megalfs.store.stamp import READ_FLAGS, Stamp, settle

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from megalfs.formats.ids import Oid
    from megalfs.store.index import Index

T = TypeVar("T")

FILES_MAX = 32  # open at once, in each thread


def read_files(files: Mapping[T, tuple[str | bytes, Stamp]]) -> dict[T, bytes]:
    """Reads files by path and stamp. Leaves out those that are unreadable, or have another stamp before or after."""
    assert len(files) <= FILES_MAX
    fds, begun, contents = [], [], {}
    try:
        for key, (path, stamp) in files.items():
            try:
                fds.append(fd := os.open(path, READ_FLAGS))
                if Stamp.of(found := os.fstat(fd)) == stamp:
                    settle(found)
                    begun.append((key, fd, stamp))
                    if hasattr(os, "posix_fadvise"):
                        os.posix_fadvise(fd, 0, stamp.size, os.POSIX_FADV_WILLNEED)
            except OSError:
                continue
        for key, fd, stamp in begun:
            try:
                content = os.pread(fd, stamp.size, 0)
                if len(content) == stamp.size and Stamp.of_fd(fd) == stamp:
                    contents[key] = content
            except OSError:
                continue
    finally:
        for fd in fds:
            os.close(fd)
    return contents


def read_group(
    index: Index, oids: Sequence[Oid], *, bytes_max: int, until_bytes: float = math.inf
) -> dict[Oid, bytes]:
    """Reads the first file of each blob of at most `bytes_max`. Stops after the blob that reaches `until_bytes`."""
    files, chosen = index.first_files(oids), {}
    for oid in oids:
        if until_bytes > 0 and (file := files.get(oid.raw)) is not None and file[1].size <= bytes_max:
            chosen[oid] = file
            until_bytes -= file[1].size
    return read_files(chosen)
