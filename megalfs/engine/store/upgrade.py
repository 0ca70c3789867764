"""Brings one host's records to the present format, and keeps older releases out of them.

    format 1, of 0.1.0      the table `restricted` lists the private blobs, and all others are served
    format 2, of 0.2.0      each file has its reasons
    format 3                one table has what is known about paths

An older release would serve files that are closed now. It cannot open a host in which its directory of partials is a
file. If the root has only one host, `root.json` gets a new version too, which gives a clearer message. Each host of a
shared root converts only its own records, so the others go on with their release.

An upgrade shuts older releases out, converts the records, and then creates the file `format-3`. After a crash, the next
command repeats it from the start. So every step must be repeatable.
"""

import fcntl
import os
import re
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.byte_locks import unlock
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.open_files import is_any_open
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries, has_bytes
from megalfs.engine.disk.syncs import sync_noted
from megalfs.engine.store.older_paths import FOUND_LOG, import_paths, remove_older_paths
from megalfs.engine.store.path_marks import ANY_INODE, HUB_ANSWERS
from megalfs.engine.store.root import REPOS_NAME, ROOT_VERSION
from megalfs.errors import BusyError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from megalfs.engine.store.blob_access import BlobAccess
    from megalfs.engine.store.root import Root

UNCHECKED_LFS = "lfs-unchecked"  # this file makes the next node check the readers of git-lfs's objects
_FORMAT_2 = "format-2"
_FENCES = ("partials", "partials-2")  # the directories of partials in formats 1 and 2


def upgrade(access: BlobAccess) -> None:
    """Brings a host to the present format. A read-only root is converted in memory.

    Raises:
        BusyError: a process of an older release has the root open.
    """
    root = access.root
    with map_os_errors(f"cannot upgrade the root {str(root.path)!r}"), _alone(root):
        if root.is_current:
            return
        is_used = any(map(os.path.lexists, (root.index, root.host / REPOS_NAME))) or bool(
            entries(root.places)
        )
        if not root.is_read_only:
            _check_unused(root)
            _shut_out(root, durable=is_used)
        if is_used:
            _check_unused(root)  # it may have started meanwhile
            _convert(access)
        if not root.is_read_only:
            _import_notes(root)
            import_paths(root, access.index if is_used else None)
            write_atomic(root.format_file, b"", durable=is_used)
            (root.host / _FORMAT_2).unlink(missing_ok=True)
            remove_older_paths(root)


def _convert(access: BlobAccess) -> None:
    """The steps for a host that has records, oldest first. On a read-only root, they change only the index."""
    from megalfs.engine.store.older_access import import_access

    if not on_disk.exists(access.root.host / _FORMAT_2):
        import_access(access)
    if not access.root.is_read_only:
        write_atomic(access.root.host / UNCHECKED_LFS, b"", durable=True)


@contextmanager
def _alone(root: Root) -> Iterator[None]:
    """Makes other commands wait while this one changes the format."""
    fd = os.open(
        root.local if on_disk.exists(root.local) else root.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
    )
    try:
        with suppress(OSError):  # the file system has no locks
            fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        unlock(fd)
        os.close(fd)


def _check_unused(root: Root) -> None:
    if root.is_read_only:
        return
    processes = root.processes
    running = [*processes.read_nodes(), *processes.read_pulls(), *processes.read_trackers()]
    if running or is_any_open([Path(os.path.realpath(root.index)), root.host / REPOS_NAME]):
        pid = f" (pid {running[0].owner.pid})" if running else ""
        raise BusyError(
            f"a process of an older release{pid} has the root {str(root.path)!r} open, so its format cannot change",
            hint="megalfs node stop, or wait for that command; then run this one again",
        )


def _shut_out(root: Root, *, durable: bool) -> None:
    if not root.is_shared and not on_disk.exists(root.path / "hosts"):
        root.set_version(ROOT_VERSION)
    for fence in (root.host / name for name in _FENCES):
        if on_disk.is_dir(fence):
            for note in fence.iterdir():
                note.replace(root.partials / note.name)
            fence.rmdir()
        write_atomic(
            fence, b"This file keeps releases out that cannot read these records.\n", durable=durable
        )


def _import_notes(root: Root) -> None:
    """Moves the notes of found files, and the list of shared ones, into their key logs."""
    if notes := entries(root.host / "found"):
        found = key_log(root.host, FOUND_LOG)
        for note in notes:
            inode = note.read_text("latin-1").partition(":")[2].strip()
            if re.fullmatch("[0-9a-f]+", note.name):  # two notes of one path may name two inodes
                is_clear = inode.isdecimal() and found.read().get(note.name, inode) == inode
                found.put(note.name, inode if is_clear else ANY_INODE)
    if has_bytes(shared := root.host / "shared-models"):
        answers = key_log(root.host, HUB_ANSWERS)
        for oid in re.findall(r"\b[0-9a-f]{64}\b", shared.read_text("latin-1")):
            if answers.read().get(oid) != "gated":
                answers.put(oid, "public")
    sync_noted()
    for path in (*notes, shared):
        path.unlink(missing_ok=True)
    with suppress(OSError):
        (root.host / "found").rmdir()
