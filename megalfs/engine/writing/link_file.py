"""Gives a file a second path by reflink, hard link or copy. It avoids the copy where that is safe.

Files in the stores of megalfs and git-lfs are never edited, so the order there is reflink, hard link, copy. A work tree
gets a reflink or a copy, because writing to a hard-linked file would damage the stored object. `--link hard` and
`--link sym` are for users who want one inode anyway. Files that share an inode become read-only.

A killed copy can leave hidden `.megalfs-link` files of up to 1 MiB, which nothing removes.
"""

import errno
import os
from contextlib import ExitStack, suppress
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from megalfs import on_disk
from megalfs.engine.disk.copying import copy_file, reflink
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.modes import make_executable
from megalfs.engine.disk.os_errors import UNSUPPORTED, map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.renames import rename_new
from megalfs.engine.disk.stamp import ChangedError, Stamp, stamp_of
from megalfs.engine.disk.syncs import fsync_dir, sync
from megalfs.engine.disk.takeover import STAGED_SUFFIX
from megalfs.engine.disk.target import check_target
from megalfs.engine.writing.journal import journal
from megalfs.errors import MegalfsError, PolicyError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root

LinkMode = Literal["auto", "reflink", "hard", "sym", "copy"]

_UNLISTED_BYTES_MAX = 1 << 20  # the journal would cost as much as such a copy
_NO_HARD_LINK = UNSUPPORTED | {errno.EMLINK, errno.EXDEV}


class Linked(Enum):
    """The method that created the second path."""

    REFLINK = "reflink"
    HARD = "hard"
    SYM = "sym"
    COPY = "copy"


def link_file(
    source: Path,
    target: Path,
    *,
    mode: LinkMode,
    to_work_tree: bool,
    replace: bool | Callable[[], bool],
    stamp: Stamp | None = None,
    durable: bool = False,
    syncs_name: bool = True,
    progress: Callable[[int], None] | None = None,
    root: Root | None = None,
) -> Stamp:
    """Gives `target` the content of `source`, atomically. Returns the stamp of the new file, for its record.

    Args:
        mode: `auto` follows the policy above; `reflink` fails if the file system has no reflinks.
        to_work_tree: users and programs may edit the target.
        replace: replace an existing regular file. A function is asked when the new file is complete.
        stamp: the stamp of the source when its content was known.
        durable: the bytes, and then the name, survive a power cut.
        syncs_name: False if the caller syncs the directory after many files.
        progress: called with bytes copied. If it raises, the incomplete copy is removed.
        root: its journal lists the temporary copy of a large file.

    Raises:
        UsageError: the file system does not support `mode`.
        PolicyError: the target exists and must not be replaced.
        ChangedError: the source was edited or replaced. The target is as it was.
    """
    check_target(target)
    beside = target.with_name(f".{target.name[:100]}.{nonce()}.megalfs-link")
    with map_os_errors(f"cannot link {str(source)!r} to {str(target)!r}"), ExitStack() as stack:
        if root is not None and (now := stamp_of(source)) and now.size > _UNLISTED_BYTES_MAX:
            with suppress(MegalfsError):  # a full root must not stop a copy to another disk
                stack.enter_context(journal(root, [str(real_path(beside.parent) / beside.name)]))
        try:
            linked = _link(source, beside, mode, to_work_tree=to_work_tree, progress=progress)
            if stamp is not None and not stamp.is_untouched(Stamp.of(source.stat())):
                raise ChangedError(f"{str(source)!r} changed before it was copied")
            if durable and linked in {Linked.COPY, Linked.REFLINK}:
                _sync(beside)
            made = Stamp.of(beside.lstat())
            if replace() if callable(replace) else replace:
                beside.replace(target)
            else:
                rename_new(beside, target)
            if durable and syncs_name:
                fsync_dir(target.parent)
        except FileExistsError as error:
            raise PolicyError(f"{str(target)!r} exists already", hint="--force replaces it") from error
        finally:
            with suppress(FileNotFoundError):
                beside.unlink()  # renaming a hard link over another name of its inode does nothing
        found = Stamp.of(target.lstat())
    return found if made.is_untouched(found) else made  # another pull may have put other bytes there


class GroupLinker:
    """Links many small files that are never edited, or are staged. It stops trying reflinks after the first refusal."""

    def __init__(self) -> None:
        self._has_reflinks = True

    def link(self, source: str, name: str, dir_fd: int) -> bool:
        """Makes a reflink, else a hard link. False if the file needs a copy. Raises OSError or ChangedError."""
        self._has_reflinks = self._has_reflinks and reflink(source, name, dir_fd)
        if self._has_reflinks:
            return True
        if source.endswith(STAGED_SUFFIX) and not has_one_name(source):
            return False  # it stays writable, so only one target may have its inode
        return hard_link(source, name, dir_fd)


def is_own_link(store: Store, path: Path) -> bool:
    """Whether mode `sym` may have made a symlink: it is absolute, and leads to a known file or to none any more."""
    with suppress(OSError):
        if path.readlink().is_absolute():
            real = Path(os.path.realpath(path))
            return not on_disk.is_file(real) or store.index.place_at(real) is not None
    return False


def has_one_name(path: Path | str) -> bool:
    """Whether a file has no other hard link."""
    with suppress(OSError):
        return os.stat(path).st_nlink == 1  # noqa: PTH116 - a Path costs more than the call
    return False


def can_link(source: Path, directory: Path) -> bool:
    """Whether a file can get a hard link in a directory. Only its owner can make it read-only."""
    with suppress(OSError):
        is_allowed = os.geteuid() in {0, source.stat().st_uid}
        return is_allowed and _mount_of(source) == _mount_of(directory)
    return False


def has_modes(directory: Path) -> bool:
    """Whether a directory's file system stores executable bits. Assumes so if it is not writable."""
    probe = directory / f".{nonce()}.megalfs-link"
    try:
        with probe.open("xb") as file:
            return make_executable(file.fileno())
    except OSError:
        return True
    finally:
        with suppress(OSError):
            probe.unlink()


def _mount_of(path: Path) -> tuple[int, list[str]]:
    """The device and the mount of a path. Hard links do not cross bind mounts, which share a device."""
    fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        lines = Path(f"/proc/self/fdinfo/{fd}").read_text("ascii").splitlines()
        return os.fstat(fd).st_dev, [line for line in lines if line.startswith("mnt_id:")]
    finally:
        os.close(fd)


def _sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        sync(fd)
    finally:
        os.close(fd)


def _link(
    source: Path,
    target: Path,
    mode: LinkMode,
    *,
    to_work_tree: bool,
    progress: Callable[[int], None] | None,
) -> Linked:
    if mode == "sym":
        target.symlink_to(source.absolute())
        return Linked.SYM
    if mode in {"auto", "reflink"} and reflink(source, target):
        return Linked.REFLINK
    if (mode == "hard" or (mode == "auto" and not to_work_tree)) and hard_link(source, target):
        return Linked.HARD
    if mode in {"reflink", "hard"}:
        links = "reflinks" if mode == "reflink" else "hard links"
        raise UsageError(f"no {links} from {str(source)!r} to {str(target.parent)!r}", hint="--link copy")
    copy_file(source, target, progress)
    return Linked.COPY


def hard_link(source: Path | str, target: Path | str, dir_fd: int | None = None) -> bool:
    """Shares the inode of a file, and makes it read-only, since a write would change both. False if that fails.

    A staged file is about to lose its first name, so it stays writable.
    """
    try:
        os.link(source, target, dst_dir_fd=dir_fd)
    except OSError as error:
        if error.errno not in _NO_HARD_LINK:
            raise
        return False
    mode = os.stat(target, dir_fd=dir_fd).st_mode
    if mode & 0o222 and not str(source).endswith(STAGED_SUFFIX):
        try:
            os.chmod(target, mode & 0o555, dir_fd=dir_fd)
        except PermissionError:  # it is another user's
            os.unlink(target, dir_fd=dir_fd)
            return False
    return True
