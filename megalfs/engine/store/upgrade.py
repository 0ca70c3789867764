"""Moves one host's records between format 1 of older releases and format 2, in which each file has its reasons.

Format 1 lists the private blobs in the table `restricted`, and serves all others. So an older release must never
serve a root of format 2. It cannot open a host in which `partials` is a file. If the root has only one host,
`root.json` gets a new version too, which gives a clearer message.

An upgrade shuts older releases out, writes the reasons, and then creates the file `format-2`. After a crash, the next
command repeats it from the start. A downgrade takes the same steps backwards.
"""

from __future__ import annotations

import fcntl
import os
import re
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import (
    entries,
    exists,
    fsync_dir,
    has_bytes,
    map_os_errors,
    sync_files,
    sync_noted,
    unlock,
    write_atomic,
)
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.open_files import is_any_open
from megalfs.engine.store.path_marks import ANY_INODE, FOUND_LOG, HUB_ANSWERS
from megalfs.engine.store.root import REPOS_NAME, ROOT_VERSION
from megalfs.errors import BusyError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from megalfs.engine.store.blob_access import BlobAccess
    from megalfs.engine.store.root import Root


def upgrade(access: BlobAccess) -> None:
    """Brings a host to format 2. A read-only root is converted in memory.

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
            _check_unused(root, "a process of an older release")
            _shut_out(root, durable=is_used)
        if is_used:
            from megalfs.engine.store.older_access import import_access

            _check_unused(root, "a process of an older release")  # it may have started meanwhile
            import_access(access)
        if not root.is_read_only:
            _import_notes(root)
            write_atomic(root.format_file, b"", durable=is_used)


def downgrade(access: BlobAccess, write_sidecars: Callable[[], None]) -> None:
    """Leaves the host in format 1. The store must not be used afterwards; the next one upgrades again.

    Raises:
        BusyError: another process has the root open.
    """
    from megalfs.engine.store.older_access import export_access

    root = access.root
    with map_os_errors(f"cannot downgrade the root {str(root.path)!r}"), _alone(root):
        _close(access)
        _check_unused(root, "another process")
        write_sidecars()
        sync_noted()
        sync_files(entries(root.places))
        access.index.log.path.unlink(missing_ok=True)  # it would revive what a release without a log removes
        words = key_log(root.host, HUB_ANSWERS).read()
        shared = "".join(f"\n{oid}" for oid, word in words.items() if word == "public")
        write_atomic(root.host / "shared-models", shared.encode(), durable=True)
        export_access(access)
        _close(access)
        root.format_file.unlink()
        fsync_dir(root.host)
        if (fence := root.host / "partials").is_file():
            fence.unlink()
            root.partials.rename(fence)
        root.set_version(1)


def _close(access: BlobAccess) -> None:
    sync_noted()
    access.close()
    access.index.file.close()


@contextmanager
def _alone(root: Root) -> Iterator[None]:
    """Makes other commands wait while this one changes the format."""
    fd = os.open(root.local if exists(root.local) else root.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # the file system has no locks
            fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        unlock(fd)
        os.close(fd)


def _check_unused(root: Root, who: str) -> None:
    if root.is_read_only:
        return
    processes = root.processes
    running = [*processes.read_nodes(), *processes.read_pulls(), *processes.read_trackers()]
    if running or is_any_open([Path(os.path.realpath(root.index)), root.host / REPOS_NAME]):
        pid = f" (pid {running[0].owner.pid})" if running else ""
        raise BusyError(
            f"{who}{pid} has the root {str(root.path)!r} open, so its format cannot change",
            hint="megalfs node stop, or wait for that command; then run this one again",
        )


def _shut_out(root: Root, *, durable: bool) -> None:
    if not root.is_shared and not exists(root.path / "hosts"):
        root.set_version(ROOT_VERSION)
    if (fence := root.host / "partials").is_dir():
        for note in fence.iterdir():
            note.replace(root.partials / note.name)
        fence.rmdir()
    write_atomic(fence, b"This file keeps releases out that cannot read these records.\n", durable=durable)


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
