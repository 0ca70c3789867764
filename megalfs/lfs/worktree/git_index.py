"""Updates git's index, so that git treats pulled files as unchanged without reading them.

git trusts an index entry while its stat data matches the file. After a pull it does not match, so git would send the
whole file through the git-lfs filter to compare it. The pull has already verified those bytes. This module therefore
rewrites the stat fields of the entries, and nothing else.

It supports versions 2 to 4 of https://git-scm.com/docs/index-format, with SHA-1 and SHA-256. A split index (`link`)
keeps its entries elsewhere and is left alone.
"""

import hashlib
import os
import struct
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import Stamp
from megalfs.errors import BusyError, StoreError

_HEADER = struct.Struct(">4sII")
_STAT = struct.Struct(">IIIIIIIIII")  # ctime, mtime (s and ns each), dev, ino, mode, uid, gid, size
_FLAG_EXTENDED = 0x4000
_NAME_MASK = 0xFFF
_LOW32 = 0xFFFFFFFF
TICK_S = 0.002


def refresh(index: Path, files: Mapping[bytes, Path], *, oid_bytes: int) -> int:
    """Writes the stat data of files into the index; returns the number of updated entries.

    Args:
        files: paths by their names in the index. The caller has verified that each file matches its entry.

    Raises:
        BusyError: git is writing the index right now.
        StoreError: the index cannot be read or written.
    """
    stats = {name: path.lstat() for name, path in files.items()}
    newest_s = max((int(found.st_mtime) for found in stats.values()), default=0)
    _sleep_until(newest_s + 1)
    lock = index.with_name(index.name + ".lock")
    with map_os_errors(f"cannot refresh {str(index)!r}"):
        try:
            fd = os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
        except FileExistsError as error:
            raise BusyError(
                f"git is using the index: {str(lock)!r} exists",
                hint="the files are complete; when git has finished, run: git add FILES",
            ) from error
        try:
            with os.fdopen(fd, "wb") as file:
                settled = {name: found for name, found in stats.items() if _is_still(files[name], found)}
                content, count = with_stats(index.read_bytes(), settled, oid_bytes=oid_bytes)
                file.write(content)
                file.flush()
                outlive(file.fileno(), newest_s)
            lock.chmod(index.stat().st_mode & 0o777)
            lock.replace(index)
        except BaseException:  # after the rename, a lock file belongs to another process
            lock.unlink(missing_ok=True)
            raise
    return count


def with_stats(content: bytes, stats: Mapping[bytes, os.stat_result], *, oid_bytes: int) -> tuple[bytes, int]:
    """The index with new stat data, and the number of changed entries.

    Raises:
        StoreError: the index is damaged or has an unsupported format.
    """
    index = bytearray(content)
    try:
        magic, version, entries = _HEADER.unpack_from(index)
        if magic != b"DIRC" or version not in {2, 3, 4}:
            raise StoreError(f"git's index has an unsupported format: version {version}")
        position, name, count = _HEADER.size, b"", 0
        for _ in range(entries):
            name, end = _entry(index, position, name, version=version, oid_bytes=oid_bytes)
            if name in stats:
                _write_stat(index, position, stats[name])
                count += 1
            position = end
    except (struct.error, ValueError, IndexError) as error:
        raise StoreError(f"git's index is damaged: {error}", hint="git status") from error
    if index[position : position + 4] == b"link":
        raise StoreError("cannot refresh a split index")
    trailer = index[-oid_bytes:]
    if any(trailer):  # zeros: index.skipHash
        digest = hashlib.sha1 if oid_bytes == 20 else hashlib.sha256
        index[-oid_bytes:] = digest(index[:-oid_bytes]).digest()
    return bytes(index), count


def _entry(
    index: bytearray, position: int, previous: bytes, *, version: int, oid_bytes: int
) -> tuple[bytes, int]:
    """The name of an entry, and where the next one begins."""
    at = position + _STAT.size + oid_bytes
    (flags,) = struct.unpack_from(">H", index, at)
    at += 4 if version >= 3 and flags & _FLAG_EXTENDED else 2
    if version == 4:
        strip, at = _offset(index, at)
        end = index.index(0, at)
        return previous[: len(previous) - strip] + bytes(index[at:end]), end + 1
    end = index.index(0, at + (min(_NAME_MASK, flags & _NAME_MASK)))
    # One to eight NULs, so that entries begin at multiples of eight.
    return bytes(index[at:end]), position + ((end - position + 8) & ~7)


def _offset(index: bytearray, at: int) -> tuple[int, int]:
    """The number that version 4 puts before a name (as in packs), and where it ends."""
    value = index[at] & 0x7F
    while index[at] & 0x80:
        at += 1
        value = ((value + 1) << 7) | (index[at] & 0x7F)
    return value, at + 1


def _write_stat(index: bytearray, position: int, found: os.stat_result) -> None:
    (mode,) = struct.unpack_from(">I", index, position + 24)
    ctime_s, ctime_ns = divmod(found.st_ctime_ns, 10**9)
    mtime_s, mtime_ns = divmod(found.st_mtime_ns, 10**9)
    fields = (ctime_s, ctime_ns, mtime_s, mtime_ns, found.st_dev, found.st_ino, mode)
    owners = (found.st_uid, found.st_gid, found.st_size)
    _STAT.pack_into(index, position, *(field & _LOW32 for field in (*fields, *owners)))


def outlive(fd: int, second: int) -> None:
    """Touches a file until its modification time is past `second`, by the clock of its file system.

    git distrusts "racy" entries, which are as new as the index, and it compares whole seconds. A file system's clock is
    some milliseconds behind ours.
    """
    while int(os.fstat(fd).st_mtime) <= second <= time.time():  # noqa: TID251 - compared with a file's time
        time.sleep(TICK_S)
        os.utime(fd)


def _sleep_until(second: int) -> None:
    """Sleeps until `second`, unless that is more than a second away: a file can have any timestamp."""
    left_s = second - time.time()  # noqa: TID251 - compared with a file's time
    if 0 < left_s <= 1:
        time.sleep(left_s)


def _is_still(path: Path, found: os.stat_result) -> bool:
    """Whether a file is unchanged since `found`. git would miss a write within the same second."""
    with suppress(OSError):
        return Stamp.of(path.lstat()) == Stamp.of(found)
    return False
