"""Writes many small files as a group: all contents, one wait for the disk, all names, and later all records.

The order is that of a single pull: data before the rename, the rename before the record. A group has no sidecars that a
later pull could resume. A journal in the root lists its temporary files, so the next command removes them after a kill.
"""

import os
import stat
from contextlib import ExitStack, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.chunk.one_segment import one_segment_manifests
from megalfs.engine.disk.files import nonce, write_all
from megalfs.engine.disk.os_errors import map_os_errors, mapped_error
from megalfs.engine.disk.renames import rename_new
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular
from megalfs.engine.disk.syncs import drop_cached, sync, sync_many
from megalfs.engine.disk.takeover import PART_SUFFIX, hide_from_git
from megalfs.engine.disk.target import check_target, give_name
from megalfs.engine.disk.written import mark_written
from megalfs.engine.formats.manifest_fields import SEGMENT_BYTES
from megalfs.engine.publish.ingest import hash_file
from megalfs.engine.store.records import HashedFile
from megalfs.engine.writing.journal import journal
from megalfs.engine.writing.link_file import GroupLinker
from megalfs.errors import IntegrityError, MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from megalfs.engine.disk.target import Directory
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.reasons import Reasons


DIRECTORIES_MAX = 128  # open at once
_NEW = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC


class NewFile(Struct, frozen=True):
    """A small file to write. Its bytes are proven. `may_replace` is asked about a file in its way, and may move it."""

    target: Path
    oid: Oid
    content: bytes
    reasons: Reasons
    is_executable: bool
    may_replace: Callable[[], bool]
    below: Directory | None = None  # the directory of the file's tree
    source: str | None = None  # an equal file with which it may share its blocks or its inode


class _TemporaryFile(Struct, eq=False):
    """The temporary file of a new file, in a directory that is held open."""

    file: NewFile
    directory: str
    dir_fd: int
    name: str
    target_name: str
    manifest: EncodedManifest | None = None  # if the file was hashed from the disk
    mode: int = 0  # some file systems give all files the same one
    is_hard_link: bool = False  # it has no new bytes to sync


def write_group(
    store: Store, files: Sequence[NewFile], *, durable: bool
) -> tuple[list[HashedFile], dict[Path, MegalfsError]]:
    """Makes the files. Returns those that `record_group` must record, and the errors of the others.

    Args:
        durable: bytes and names survive a power cut before this returns.
    """
    named: list[HashedFile] = []
    errors: dict[Path, MegalfsError] = {}
    by_directory: dict[str, list[NewFile]] = {}
    for file in files:
        by_directory.setdefault(str(file.target).rpartition("/")[0], []).append(file)
    directories = list(by_directory.values())
    for batch in batched(directories, DIRECTORIES_MAX, strict=False):
        with ExitStack() as held:
            parts = [part for each in batch for part in _hold(each, held, errors)]
            paths = [f"{part.directory}/{part.name}" for part in parts]
            try:
                with journal(store.root, paths), map_os_errors("cannot sync what was pulled"):
                    named += _make(parts, errors, durable=durable)
            except MegalfsError as error:
                for part in parts:
                    errors.setdefault(part.file.target, error)
    return named, errors


def record_group(store: Store, files: Sequence[HashedFile], *, syncs: bool = False) -> None:
    """Records files that `write_group` made.

    Args:
        syncs: `write_group` did not wait for the disk. A record must not reach the disk before its file.

    Raises:
        StoreError, SpaceError: the index or its disk refused; the files stay, and are not known.
    """
    if syncs:
        with map_os_errors("cannot sync what was pulled"):
            try:
                sync_many(((each.stamp.dev, each.path, None) for each in files), is_together=True)
            except OSError:
                for each in files:
                    with suppress(OSError), Path(each.path).open("rb") as file:
                        drop_cached(file.fileno())
                raise
    store.records.adopt_small(files)


def _hold(
    files: Sequence[NewFile], held: ExitStack, errors: dict[Path, MegalfsError]
) -> list[_TemporaryFile]:
    """Opens the one directory of these files, and names their temporary files."""
    target, below = files[0].target, files[0].below
    try:
        with map_os_errors(f"cannot use the directory of {str(target)!r}"):
            flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
            fd = os.open(target.parent, flags) if below is None else below.open_parent(target)
    except MegalfsError as error:
        errors.update((file.target, error) for file in files)
        return []
    held.callback(os.close, fd)
    with suppress(OSError):
        hide_from_git(target.parent if below is None else below.path)
    directory, stem = str(target.parent.absolute()).rstrip("/"), f".{nonce()}."
    return [
        _TemporaryFile(file, directory, fd, f"{stem}{number}{PART_SUFFIX}", file.target.name)
        for number, file in enumerate(files)
    ]


def _make(
    parts: Sequence[_TemporaryFile], errors: dict[Path, MegalfsError], *, durable: bool
) -> list[HashedFile]:
    """Runs each step for all files. Python code is slower between system calls, so those loops do little else."""
    named: dict[_TemporaryFile, Stamp] = {}
    try:
        written = _each(parts, partial(_link_or_write, GroupLinker()), "cannot write beside", errors)
        if durable:
            new = (
                (stamp.dev, part.name, part.dir_fd)
                for part, stamp in written.items()
                if not part.is_hard_link
            )
            sync_many(new, is_together=True)
        named = _each(written, lambda part: _name(part, written[part]), "cannot finish", errors)
        if durable:
            for fd in {part.dir_fd for part in parts}:
                sync(fd, is_directory=True)
    finally:
        if len(named) < len(parts):
            for part in parts:
                with suppress(OSError):
                    os.unlink(part.name, dir_fd=part.dir_fd)
    derived = one_segment_manifests({part.file.oid: part.file.content for part in named if not part.manifest})
    return [
        HashedFile(
            f"{part.directory}/{part.target_name}",
            part.manifest or derived[part.file.oid],
            stamp,
            part.file.reasons,
        )
        for part, stamp in named.items()
    ]


def _each[T](
    parts: Iterable[_TemporaryFile],
    step: Callable[[_TemporaryFile], T],
    what: str,
    errors: dict[Path, MegalfsError],
) -> dict[_TemporaryFile, T]:
    """The results of one step. A file that fails goes to `errors` instead."""
    results = {}
    for part in parts:
        try:
            results[part] = step(part)
        except OSError as error:
            errors[part.file.target] = mapped_error(error, f"{what} {str(part.file.target)!r}")
        except MegalfsError as error:
            errors[part.file.target] = error
    return results


def _link_or_write(linker: GroupLinker, part: _TemporaryFile) -> Stamp:
    """Makes a temporary file. A link is read back too, since its source may have been replaced."""
    file = part.file
    if file.source is None or not linker.link(file.source, part.name, part.dir_fd):
        return _write(part)
    fd = open_regular(part.name, dir_fd=part.dir_fd)
    try:
        found = os.fstat(fd)
        part.mode, part.is_hard_link = found.st_mode, found.st_nlink > 1
        if os.pread(fd, len(file.content) + 1, 0) != file.content:
            raise ChangedError(f"{file.source!r} changed before it was linked")
        return Stamp.of(found)
    finally:
        os.close(fd)


def _write(part: _TemporaryFile) -> Stamp:
    """Writes a temporary file, and reads it back."""
    file, size = part.file, len(part.file.content)
    fd = os.open(part.name, _NEW, 0o777 if file.is_executable else 0o666, dir_fd=part.dir_fd)
    try:
        write_all(fd, file.content, 0)
        if size > SEGMENT_BYTES or os.pread(fd, size, 0) != file.content:
            part.manifest = hash_file(fd, size)
            if part.manifest.oid != file.oid:
                raise IntegrityError(
                    f"the disk changed the bytes of {str(file.target)!r}", hint="check the disk"
                )
        part.mode = (found := os.fstat(fd)).st_mode
        mark_written(fd, stamp := Stamp.of(found))
        return stamp
    finally:
        os.close(fd)


def _name(part: _TemporaryFile, written: Stamp) -> Stamp:
    """Renames a temporary file to its target."""
    try:
        rename_new(part.name, part.target_name, dir_fd=part.dir_fd)
    except FileExistsError:
        # Ask first. Otherwise another pull could replace the target after the comparison, and this one refuse it.
        may_replace = check_target(part.file.target, dir_fd=part.dir_fd) and part.file.may_replace()
        if (equal := _equal_target(part)) is not None:
            os.unlink(part.name, dir_fd=part.dir_fd)
            return equal
        give_name(part.name, part.file.target, replace=may_replace, dir_fd=part.dir_fd)
    found = Stamp.of(os.lstat(part.target_name, dir_fd=part.dir_fd))
    stamp = found if written.is_untouched(found) else _equal_target(part)  # a rename changes ctime
    if stamp is None:
        raise ChangedError(f"{str(part.file.target)!r} was written to right after it was created")
    return stamp


def _equal_target(part: _TemporaryFile) -> Stamp | None:
    """The stamp of the target if it has the file's bytes and mode, as when another pull has just made it."""
    file = part.file
    with suppress(OSError), os.fdopen(open_regular(file.target.name, dir_fd=part.dir_fd), "rb") as opened:
        found = os.fstat(opened.fileno())
        fits = found.st_size == len(file.content) and not (found.st_mode ^ part.mode) & stat.S_IXUSR
        if fits and opened.read(found.st_size + 1) == file.content:
            return Stamp.of(found)
    return None
