"""Atomic writes of small files, and probes of the file system's features.

A sidecar is written to a temporary file and renamed, so it is never half written. This module does not rely on file
locks: Lustre, GPFS and some NFS setups grant them to every process.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
import stat
import sys
import time
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias, TypeVar, cast

from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    SpaceError,
    StoreError,
    UsageError,
    shortage,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Sequence

Json: TypeAlias = "dict[str, Json] | list[Json] | str | int | float | bool | None"

# The statfs(2) f_type of file systems that several machines mount at once: first from linux/magic.h, then from other
# modules. FUSE is listed because sshfs, GlusterFS, virtiofs and the FUSE clients of parallel file systems all report
# that type.
NETWORK_MAGIC = {
    0x6969: "nfs", 0x517B: "smb", 0xFF534D42: "cifs", 0xFE534D42: "smb2", 0x564C: "ncp", 0x73757245: "coda",
    0x5346414F: "afs", 0x6B414653: "kafs", 0x00C36400: "ceph", 0x7461636F: "ocfs2", 0x01161970: "gfs2",
    0x01021997: "9p", 0x65735546: "fuse", 0x786F4256: "vboxsf", 0x20030528: "orangefs",
    0x0BD00BD0: "lustre", 0x47504653: "gpfs", 0x19830326: "beegfs", 0xAAD7AAEA: "panfs", 0x61636673: "acfs",
    0xBEEFDEAD: "snfs", 0x013111A8: "ibrix", 0xBACBACBC: "vmhgfs", 0x7C7C6673: "prl_fs", 0xA501FCF5: "vxfs",
}  # fmt: skip
SIDECAR_BYTES_MAX = 64 << 20  # the JSON beside a blob lists its places; 64 MiB is 300,000 of them
_RENAME_NOREPLACE = 1
_RENAME_EXCHANGE = 2
_AT_FDCWD = -100
_STATX_FORCE_SYNC, _STATX_BASIC_STATS = 0x2000, 0x7FF
_FOLLOWS_ALWAYS = os.link not in os.supports_follow_symlinks  # macOS cannot link a symlink itself
_FREE_SPACE = "free some space and run the same command again: it resumes"
_SPACE_HINTS = {
    errno.ENOSPC: _FREE_SPACE,
    errno.EDQUOT: f"a quota limits bytes or the number of files; {_FREE_SPACE}",
    errno.EFBIG: "ulimit -f or the file system limits a file's size; FAT32 allows 4 GiB",
}
# Impossible requests: a file in a directory's place, a name that is too long, a symlink loop.
_NONSENSE = frozenset({errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG, errno.ELOOP})
PATH_BYTES_MAX = 4096  # PATH_MAX of Linux
NO_SYNC = frozenset({errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS, errno.EBADF})
ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})  # after other errors, a path may still exist
# Each file system has its own errors: ESHUTDOWN on Lustre, ECOMM on BeeGFS, EKEYEXPIRED with Kerberos. So every error
# counts, unless it describes the file, the request or this process. NFS reports ESTALE for a removed file.
DISK_FAILURES = frozenset(errno.errorcode).difference(
    ABSENT,
    _NONSENSE,
    _SPACE_HINTS,
    NO_SYNC,
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.ESTALE, errno.ENXIO, errno.EILSEQ, errno.EOVERFLOW},
    {errno.EINTR, errno.ENOMEM, errno.EMFILE, errno.ENFILE},
)
# How a file system refuses links or modes if it has none. rclone reports EIO.
UNSUPPORTED = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EIO})
_NO_LINK = UNSUPPORTED | {errno.EMLINK, errno.EXDEV, errno.EINVAL}
SYNCED_SINGLY_MAX = 64  # syncing the whole file system also waits for other programs' files
_LOCK_TRIES, _LOCK_PAUSE_S = 500, 0.002


class map_os_errors:  # noqa: N801 - used like a function; a generator would take four times as long for each file
    """Converts an `OSError` to a `MegalfsError`, once, at the boundary.

    The exit code is 6 for a full disk, 7 for denied access, 3 for a missing file and 2 for an impossible request. Other
    errors count as disk failures.
    """

    __slots__ = ("_what",)

    def __init__(self, what: str) -> None:
        self._what = what

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, OSError):
            raise mapped_error(error, self._what) from error


class optional_file:  # noqa: N801 - as `map_os_errors`
    """Suppresses an `OSError`, such as that of a missing file, unless the file may be intact and usable later.

    Raises:
        StoreError: the disk fails, or the process lacks descriptors or memory.
    """

    __slots__ = ("_path",)

    def __init__(self, path: Path | str) -> None:
        self._path = path

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, OSError) and (error.errno in DISK_FAILURES or shortage(error)):
            raise mapped_error(error, f"cannot use {str(self._path)!r}") from error
        return isinstance(error, OSError)


def mapped_error(error: OSError, what: str) -> MegalfsError:
    """The error that `map_os_errors` raises."""
    line = f"{what}: {(error.strerror or str(error)).lower()}"
    if error.errno == errno.ENOSPC and _lacks_inodes(error, what):
        return SpaceError(
            f"{what}: the file system has no free inodes, so it takes no more files",
            hint="delete some files (df -i counts them) and run the same command again: it resumes",
        )
    if error.errno in _SPACE_HINTS:
        return SpaceError(line, hint=_SPACE_HINTS[error.errno])
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return NotAuthorisedError(line)
    if error.errno in (errno.ENOENT, errno.ENOTDIR):
        return NotFoundError(line)
    if error.errno in _NONSENSE:
        return _dangling_link(error, what) or UsageError(line)
    return StoreError(line, hint=short.hint if (short := shortage(error)) else None)


def _dangling_link(error: OSError, what: str) -> UsageError | None:
    """Explains the "file exists" of a directory that cannot be made, since a broken symlink has its name."""
    if error.errno == errno.EEXIST and isinstance(error.filename, str) and not error.filename2:
        with contextlib.suppress(OSError):
            if (link := Path(error.filename)).is_absolute() and not link.exists():
                text = f"{what}: {str(link)!r} leads to {str(link.readlink())!r}, which does not exist"
                return UsageError(text, hint="mount its disk, or remove the symlink")
    return None


def _lacks_inodes(error: OSError, what: str) -> bool:
    """Whether the file system has space, but hardly any inodes: a failed write has already freed a few.

    Calls with `dir_fd` name no directory, so the path that the message quotes comes first.
    """
    quoted = re.search(r"""(['"])(.+)\1""", what)
    named = quoted[2] if quoted else error.filename
    if not isinstance(named, str | Path):
        return False
    for path in (Path(named), *Path(named).parents):
        with contextlib.suppress(OSError):
            found = os.statvfs(path)
            return found.f_files > 0 and found.f_favail * found.f_blocks < found.f_bavail * found.f_files // 8
    return False


def real_path(path: Path | str) -> Path:
    """As `os.path.realpath`, at a fraction of its cost. That function makes Python calls for each component."""
    text = os.fspath(path)
    if (real := _resolved(text)) is not None:
        return path if real == text and isinstance(path, Path) else Path(real)
    directory, _, name = text.rpartition("/")
    if name != ".." and not os.path.lexists(text) and (real := _resolved(directory)) is not None:
        return Path(real, name)
    with contextlib.suppress(OSError):  # before Python 3.13, it raises if a symlink vanishes or is unreadable
        return Path(os.path.realpath(text))
    absolute = Path(os.path.normpath(Path(text).absolute()))
    return real_path(absolute.parent) / absolute.name


def _resolved(path: str) -> str | None:
    """The C library's `realpath`. None unless the whole path exists."""
    import ctypes

    if (function := getattr(_libc(), "realpath", None)) is None or "\0" in path:
        return None
    function.restype = ctypes.c_char_p
    buffer = ctypes.create_string_buffer(PATH_BYTES_MAX)
    return None if (real := function(os.fsencode(path), buffer)) is None else os.fsdecode(real)


def one_spelling(path: Path) -> Path:
    """The absolute path with `..` and symlinked parents resolved, so that all spellings find one record.

    A symlink in the last component is not resolved.
    """
    path = path.absolute()
    is_up = path.name == ".."
    # Path.resolve() fails on a symlink loop
    parent = Path(os.path.realpath(path if is_up else path.parent))
    return parent if is_up else parent / path.name


def nonce() -> str:
    """Eight hex digits that no other process picks."""
    return os.urandom(4).hex()


def write_all(fd: int, buffer: bytes | bytearray | memoryview, offset: int) -> None:
    """Writes all of `buffer` at `offset`; a short write is continued."""
    view = memoryview(buffer).cast("B")
    while view:
        written = os.pwrite(fd, view, offset)
        view, offset = view[written:], offset + written


def pread_into(fd: int, buffer: bytearray | memoryview, offset: int) -> int:
    """Fills `buffer` from `offset`; returns the bytes read, fewer only where the file ends."""
    view = memoryview(buffer)
    filled = 0
    while filled < len(view):
        count = _pread_once(fd, view[filled:], offset + filled)
        if not count:
            break
        filled += count
    return filled


def _pread_once(fd: int, view: memoryview, offset: int) -> int:
    if hasattr(os, "preadv"):
        return os.preadv(fd, [view], offset)
    block = os.pread(fd, len(view), offset)  # macOS before 11: one more copy
    view[: len(block)] = block
    return len(block)


def write_atomic(
    path: Path, content: bytes | Iterable[bytes], *, mode: int = 0o600, durable: bool = False
) -> None:
    """Replaces `path` by `content`; a reader sees the old bytes or the new ones.

    Args:
        durable: also survive a power cut (two fsyncs); a sidecar that can be rebuilt does not need it.
    """
    beside = path.with_name(f".{path.name[:100]}.{nonce()}.tmp")
    try:
        write_file(beside, content, mode=mode, durable=durable)
        beside.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            beside.unlink()
        raise
    if durable:
        fsync_dir(path.parent)


def write_if_changed(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """As `write_atomic`, but leaves an equal file alone. That also works on a full disk."""
    with contextlib.suppress(OSError):
        found = path.lstat()
        if found.st_mode == stat.S_IFREG | mode and path.read_bytes() == content:
            return
    write_atomic(path, content, mode=mode)


def write_new(path: Path, content: bytes, *, mode: int = 0o600, durable: bool = True) -> bool:
    """Writes `path` only when it does not exist; False when it does.

    Args:
        durable: as for `write_atomic`; keys are not rebuilt.
    """
    beside = path.with_name(f".{path.name[:100]}.{nonce()}.tmp")
    try:
        write_file(beside, content, mode=mode, durable=durable)
        rename_new(beside, path)
    except OSError as error:
        with contextlib.suppress(OSError):
            beside.unlink()
        if isinstance(error, FileExistsError):
            return False
        raise
    if durable:
        fsync_dir(path.parent)
    return True


def write_file(
    path: Path, content: bytes | Iterable[bytes], *, mode: int = 0o600, durable: bool = False
) -> None:
    """Creates a file, and removes it again if it cannot be written."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        leave_to_owner(fd, path.parent)
        offset = 0
        for block in [content] if isinstance(content, bytes) else content:
            write_all(fd, block, offset)
            offset += len(block)
        if durable:
            sync(fd)
    except BaseException:
        with contextlib.suppress(OSError):
            path.unlink()
        raise
    finally:
        os.close(fd)


def leave_to_owner(fd: int, directory: Path) -> None:
    """If the superuser created a file in another user's directory, makes that user its owner.

    The user's programs could not read the file otherwise. This happens with `sudo`, and in containers that mount a home
    directory. A file with a second hard link keeps its owner, since it could be any user's file.
    """
    if os.geteuid() != 0:
        return
    owner, made = directory.stat(), os.fstat(fd)
    if owner.st_uid and not made.st_uid and (made.st_nlink == 1 or stat.S_ISDIR(made.st_mode)):
        with contextlib.suppress(PermissionError):  # some containers restrict the superuser
            os.fchown(fd, owner.st_uid, owner.st_gid)


def rename_new(
    source: str | Path, target: str | Path, *, dir_fd: int | None = None, fds: Sequence[int] = ()
) -> None:
    """Renames without replacing; names are relative to `dir_fd` when there is one.

    Three ways, best first: renameat2 (Linux), link and unlink (any POSIX file system with hard links), and a
    check before the rename (file systems with neither, as exFAT and object stores).

    Args:
        fds: open descriptors of the file. NFS would keep a hidden link for them, whose removal changes the stamp.
            FUSE would too, and learns late of a close. So an open file there takes the third way.

    Raises:
        FileExistsError: something has the target's name.
    """
    if _renameat2(source, target, dir_fd):
        return
    if any(map(is_on_fuse, fds)):
        _rename_checked(source, target, dir_fd)
        return
    try:
        os.link(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd, follow_symlinks=_FOLLOWS_ALWAYS)
    except OSError as error:
        if error.errno not in _NO_LINK:
            raise
        _rename_checked(source, target, dir_fd)
        return
    for fd in fds:
        with contextlib.suppress(OSError):
            _reopen(fd, target, dir_fd)
    os.unlink(source, dir_fd=dir_fd)
    # FUSE may cache each name's attributes separately. The file's stamp would then change a moment later.
    with contextlib.suppress(OSError):
        if os.lstat(target, dir_fd=dir_fd).st_nlink > 1:
            refresh_attributes(target, dir_fd)


def _reopen(fd: int, link: str | Path, dir_fd: int | None) -> None:
    """Moves a descriptor to another hard link of its file, for reading."""
    new = os.open(link, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=dir_fd)
    try:
        if os.path.sameopenfile(new, fd):
            os.dup2(new, fd, inheritable=False)
    finally:
        os.close(new)


def unlock(fd: int) -> None:
    """Releases a `flock`. Closing the file does not, while a process that was forked meanwhile has it open."""
    with contextlib.suppress(OSError):  # the file system may have no locks
        fcntl.flock(fd, fcntl.LOCK_UN)


def _rename_checked(source: str | Path, target: str | Path, dir_fd: int | None) -> None:
    """A lock on the directory keeps out this host's other commands. A placeholder would show an empty file."""
    fd = os.open(Path(target).parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=dir_fd)
    try:
        with contextlib.suppress(OSError):  # the file system may have no locks
            for _ in range(_LOCK_TRIES):  # another program may hold the lock for good
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(_LOCK_PAUSE_S)
        with contextlib.suppress(FileNotFoundError):
            os.lstat(target, dir_fd=dir_fd)
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
        os.replace(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    finally:
        unlock(fd)
        os.close(fd)


def make_executable(fd: int) -> bool:
    """Sets the x bits of a new file. False if its file system gives all files the same mode."""
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    try:
        os.fchmod(fd, mode_with_x(mode, is_executable=True))
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
    return bool(os.fstat(fd).st_mode & ~mode & stat.S_IXUSR)


def _renameat2(source: str | Path, target: str | Path, dir_fd: int | None) -> bool:
    """True when done; False when the kernel or the file system has no RENAME_NOREPLACE."""
    names, at = (os.fsencode(source), os.fsencode(target)), _AT_FDCWD if dir_fd is None else dir_fd
    code = call_libc("renameat2", at, names[0], at, names[1], _RENAME_NOREPLACE)
    if code == 0:
        return True
    if code in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
        return False
    raise OSError(code, os.strerror(code), str(target))


def exchange(one: Path, other: Path) -> bool:
    """Swaps two names at once; False if that failed. Unlike a rename onto a file, it does not wait for the disk."""
    names = os.fsencode(one), os.fsencode(other)
    return call_libc("renameat2", _AT_FDCWD, names[0], _AT_FDCWD, names[1], _RENAME_EXCHANGE) == 0


def refresh_attributes(path: Path | str, dir_fd: int | None = None) -> None:
    """Makes the kernel ask the server of a network or FUSE mount for a file's times. Ignores errors."""
    import ctypes

    answer = ctypes.create_string_buffer(256)  # struct statx
    start = _AT_FDCWD if dir_fd is None else dir_fd
    call_libc("statx", start, os.fsencode(path), _STATX_FORCE_SYNC, _STATX_BASIC_STATS, answer)


def call_libc(name: str, *arguments: object) -> int:
    """Makes a system call of Linux that Python lacks. Returns 0 or errno; ENOSYS if the C library lacks it too."""
    function = getattr(_libc(), name, None)
    if function is None:
        return errno.ENOSYS
    if not function(*arguments):
        return 0
    import ctypes

    return ctypes.get_errno()


@cache
def _libc() -> object:
    import ctypes

    return ctypes.CDLL(None, use_errno=True) if sys.platform.startswith("linux") else None


def sync(fd: int, *, is_directory: bool = False) -> None:
    """Waits until a file's bytes are on the disk. Does nothing if the file system cannot sync."""
    call = os.fsync if is_directory or sys.platform == "darwin" else os.fdatasync
    try:
        call(fd)
    except OSError as error:
        if error.errno not in NO_SYNC:
            raise


def has_bytes(path: Path) -> bool:
    """Whether a file exists and is not empty. A power cut can empty a file that was not synced."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return path.stat().st_size > 0
    return False


_Name = TypeVar("_Name", bound="Path | str")


def _raise(_name: Path | str | None, error: OSError) -> None:
    raise error


def sync_many(
    files: Iterable[tuple[Hashable, _Name, int | None]],
    *,
    is_together: bool,
    failed: Callable[[_Name | None, OSError], None] = _raise,
    sync_one: Callable[[int, _Name], None] = lambda fd, _: sync(fd),
) -> None:
    """Waits until files (disk, name, directory) are written.

    Args:
        is_together: make one call for each disk that has syncfs.
        failed: gets the error of a file, or of a whole disk (None). If it returns, the other files are synced singly.
        sync_one: syncs one open file.
    """
    synced: set[Hashable] = set()
    for disk, name, dir_fd in files:
        if disk in synced:
            continue
        try:
            fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=dir_fd)
            try:
                code = call_libc("syncfs", fd) if is_together else None
                if code == 0:
                    synced.add(disk)
                    continue
                if code is not None and code not in NO_SYNC:
                    is_together = False  # after one error, the next syncfs would succeed
                    failed(None, OSError(code, os.strerror(code)))
                sync_one(fd, name)
            finally:
                os.close(fd)
        except OSError as error:
            failed(name, error)


def sync_files(paths: Sequence[Path]) -> None:
    """Waits until the bytes of some files on one disk are written. Skips those that are gone."""

    def failed(path: Path | None, error: OSError) -> None:
        if path is not None and not isinstance(error, FileNotFoundError):
            raise error

    sync_many(((0, path, None) for path in paths), is_together=len(paths) > SYNCED_SINGLY_MAX, failed=failed)


_unsynced: set[Path] = set()


def sync_later(path: Path) -> None:
    """Notes a file of the root that must reach the disk before the next commit of the index."""
    _unsynced.add(path)


def sync_noted() -> None:
    """Syncs the files of `sync_later`. Errors are ignored, since a full or failing disk must not stop `rm`."""
    if _unsynced:
        _unsynced.difference_update(paths := list(_unsynced))
        with contextlib.suppress(OSError):
            sync_files(paths)


def drop_cached(fd: int) -> None:
    """Makes later reads of a file come from the disk. Call it after a failed sync.

    Linux keeps the pages that it could not write, and marks them as clean. Hashes and later syncs would then succeed.
    """
    with contextlib.suppress(OSError):
        sync(fd)  # only clean pages can be dropped
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def sync_or_remove(path: Path) -> None:
    """Syncs a download that has its name already. If the disk has lost bytes, removes it and raises OSError."""
    with path.open("rb") as file:
        sync_or_remove_open(file.fileno(), path)


def sync_or_remove_open(fd: int, path: Path) -> None:
    """As `sync_or_remove`, for a file that is open."""
    try:
        sync(fd)
    except OSError:
        with contextlib.suppress(OSError):
            if os.path.samestat(path.lstat(), os.fstat(fd)):
                path.unlink()
        raise


def fsync_dir(path: Path) -> None:
    """Makes a rename in `path` survive a power cut."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd, is_directory=True)
    finally:
        os.close(fd)


def write_json(path: Path, document: dict[str, Json], *, durable: bool = False) -> None:
    """Writes a small JSON sidecar atomically. Non-UTF-8 names survive as escaped lone surrogates.

    The JSON is not indented. Indenting selects the slow pure Python encoder, which accounted for 10 % of the time per
    small file.
    """
    write_atomic(path, (json.dumps(document) + "\n").encode("ascii"), durable=durable)


def overwrite_json(path: Path, document: dict[str, Json]) -> None:
    """Writes into the block that a small JSON file already has, as a full disk allows. This is not atomic."""
    fd = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        write_all(fd, json.dumps(document).encode("ascii").ljust(os.fstat(fd).st_size), 0)
    finally:
        os.close(fd)


def read_json(path: Path) -> dict[str, Json] | None:
    """The JSON object in `path`; None if the file is missing or damaged. Raises as `optional_file` does."""
    with optional_file(path), contextlib.suppress(ValueError, RecursionError):
        if path.stat().st_size <= SIDECAR_BYTES_MAX:
            document = json.loads(path.read_bytes())
            return cast("dict[str, Json]", document) if isinstance(document, dict) else None
    return None


def entries(directory: Path) -> list[Path]:
    """The visible entries of a directory in order, if it exists. Raises OSError, which `Path.glob` would hide."""
    with contextlib.suppress(FileNotFoundError):
        return sorted(path for path in directory.iterdir() if not path.name.startswith("."))
    return []


def exists(path: Path) -> bool:
    """Whether a path exists. Raises OSError if that is unknown; `Path.exists` then returns False since Python 3.14."""
    try:
        path.stat()
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return False
    except ValueError:  # a zero byte
        return False
    return True


def check_regular(path: Path) -> os.stat_result:
    """The stat result of a regular file. Symlinks are followed, as other Unix tools do.

    Raises:
        UsageError: the path is a FIFO, device, socket or directory. Reading it might never end.
        NotFoundError: the path does not exist.
    """
    with map_os_errors(f"cannot read {str(path)!r}"):
        found = path.stat()
    if stat.S_ISREG(found.st_mode):
        return found
    raise UsageError(f"not a regular file: {str(path)!r} is a {kind_of(found.st_mode)}")


def read_only_mode(mode: int) -> int:
    """Clears all w bits, and sets all r bits."""
    return mode & 0o555 | 0o444


def mode_with_x(mode: int, *, is_executable: bool) -> int:
    """Sets the x bit wherever the r bit is set, or clears all x bits."""
    return mode & ~0o111 | ((mode & 0o444) >> 2 if is_executable else 0)


def kind_of(mode: int) -> str:
    """The name of a file type, for messages."""
    kinds = {
        stat.S_IFDIR: "directory", stat.S_IFIFO: "FIFO", stat.S_IFCHR: "device", stat.S_IFBLK: "device",
        stat.S_IFSOCK: "socket", stat.S_IFLNK: "symlink", stat.S_IFREG: "file",
    }  # fmt: skip
    return kinds.get(stat.S_IFMT(mode), "special file")


def is_network_file_system(path: Path) -> bool:
    """Whether other machines may mount the same files. A local `statfs` needs no I/O, so a failure means a server."""
    code, kind = _statfs(path)
    return code in DISK_FAILURES or kind in NETWORK_MAGIC


def is_on_fuse(fd: int) -> bool:
    """Whether an open file is on a FUSE mount."""
    return NETWORK_MAGIC.get(file_system_of(fd) or 0) == "fuse"


def file_system_of(place: Path | str | int) -> int | None:
    """The statfs f_type of a path or a descriptor, if the system tells it."""
    return _statfs(place)[1]


def _statfs(place: Path | str | int) -> tuple[int, int | None]:
    """The errno and the f_type."""
    import ctypes

    answer = ctypes.create_string_buffer(256)  # struct statfs is 120 bytes; f_type is its first word
    name, subject = ("fstatfs", place) if isinstance(place, int) else ("statfs", os.fsencode(place))
    if code := call_libc(name, subject, answer):
        return code, None
    return 0, int.from_bytes(answer.raw[: ctypes.sizeof(ctypes.c_long)], sys.byteorder) & 0xFFFFFFFF


def is_folder(path: Path) -> bool:
    """Whether a path leads to a directory that this user can reach."""
    return os.path.isdir(path)  # noqa: PTH112 - `Path.is_dir` raises without permission


def drop_link(path: Path) -> None:
    """Removes the path only if it is a symlink."""
    with map_os_errors(f"cannot replace {str(path)!r}"), contextlib.suppress(FileNotFoundError):
        if path.is_symlink():
            path.unlink()
