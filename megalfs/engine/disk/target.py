"""Rules for a pull's target: symlinks are not followed, and only regular files are replaced.

A path may lead elsewhere right after it was checked. So a tree's directory stays open while its files arrive, and each
file's directory stays open from the check to the rename. Swapping a directory for a symlink then redirects nothing.
"""

import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import kind_of
from megalfs.engine.disk.renames import rename_new
from megalfs.engine.disk.stamp import ChangedError, stamp_of
from megalfs.engine.protocol.pathrules import escape_for_terminal, is_set_aside, path_fault
from megalfs.errors import MegalfsError, PolicyError

TRIES_MAX = 8  # simultaneous pulls may each replace or link a target while it is examined
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def check_target(path: Path, *, dir_fd: int | None = None) -> bool:
    """True if `path` is a regular file, False if it does not exist.

    Args:
        dir_fd: the parent directory.

    Raises:
        PolicyError: the path is a symlink, directory, FIFO, socket or device.
    """
    try:
        found = os.stat(path if dir_fd is None else path.name, dir_fd=dir_fd, follow_symlinks=False)
    except FileNotFoundError:
        return False
    except OSError as error:
        with map_os_errors(f"cannot use {str(path)!r}"):
            raise error
    if stat.S_ISREG(found.st_mode):
        return True
    raise PolicyError(f"will not replace {str(path)!r}: it is a {kind_of(found.st_mode)}")


def give_name(
    part: str | Path, target: Path, *, replace: bool, dir_fd: int | None = None, fds: Sequence[int] = ()
) -> None:
    """Renames a complete file to its target.

    Args:
        dir_fd: the target's directory, which `part` is relative to.
        replace: replace an existing target.
        fds: as for `rename_new`.

    Raises:
        PolicyError: the target exists and must not be replaced.
        OSError: as rename(2).
    """
    name = target if dir_fd is None else target.name
    if replace:
        os.replace(part, name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
        return
    try:
        rename_new(part, name, dir_fd=dir_fd, fds=fds)
    except FileExistsError as error:
        raise in_the_way(target) from error


def in_the_way(target: Path) -> PolicyError:
    """The error for a target that the user created, or edited after it was pulled."""
    if is_set_aside(target.name):
        return PolicyError(f"{str(target)!r} was set aside, and is never overwritten", hint="move it away")
    return PolicyError(
        f"{str(target)!r} exists, and its bytes were never published or pulled",
        hint="--force replaces it, -o DEST writes elsewhere",
    )


def two_contents(target: Path) -> PolicyError:
    """The error for a path that two TARGETs of one command need for different things."""
    return PolicyError(
        f"{str(target)!r} would get two different contents", hint="pull them to different places"
    )


def among_other_pulls[T](target: Path, step: Callable[[], T]) -> T:
    """Runs a step that may refuse or hash its target. Runs it again if the target changed meanwhile.

    The tasks of a job array pull to one place, and none knows the files that the others have just written.
    """
    for _ in range(TRIES_MAX - 1):
        before = stamp_of(target)
        try:
            return step()
        except PolicyError, ChangedError:
            if stamp_of(target) == before:
                raise
    return step()


def held_path(fd: int, path: Path) -> Path:
    """A path to an open directory that survives renames. Without /proc, returns `path` itself."""
    found = path.__class__(f"/proc/self/fd/{fd}")
    return found if on_disk.exists(found) else path


class Directory:
    """An open directory. It reaches the files below it without following symlinks."""

    def __init__(self, path: Path) -> None:
        """Raises OSError."""
        self.path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def open_parent(self, target: Path, *, creates: bool = True) -> int:
        """Opens the parent directory of `target`, and `creates` it if needed. The caller closes it.

        Raises:
            PolicyError: a symlink or a file is in the place of a directory.
        """
        relative = target.relative_to(self.path).as_posix()
        fd = os.dup(self._fd)
        try:
            for name in relative.split("/")[:-1]:
                if creates:
                    with suppress(FileExistsError):
                        os.mkdir(name, dir_fd=fd)
                fd = _enter(fd, name, relative)
        except BaseException:
            os.close(fd)
            raise
        return fd

    @contextmanager
    def held(self, target: Path) -> Iterator[Path]:
        """Yields a path to `target` through its open parent directory. Errors show the normal path."""
        with map_os_errors(f"cannot use the directory of {str(target)!r}"):
            fd = self.open_parent(target)
        place = held_path(fd, target.parent)
        try:
            yield place / target.name
        except MegalfsError as error:
            error.args = (str(error).replace(f"{place}/", f"{target.parent}/"),)
            raise
        finally:
            os.close(fd)

    def remove(self, target: Path, call: Callable[..., None]) -> None:
        """Removes `target` with `os.unlink` or `os.rmdir`. Raises OSError or PolicyError."""
        fd = self.open_parent(target, creates=False)
        try:
            call(target.name, dir_fd=fd)
        finally:
            os.close(fd)

    def close(self) -> None:
        """Closes the directory."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


@contextmanager
def held_target(target: Path, below: Directory | None) -> Iterator[Path]:
    """As `Directory.held`, also for a target that is in no tree: its directory is the one that the user named."""
    if below is not None:
        with below.held(target) as place:
            yield place
        return
    with map_os_errors(f"cannot use the directory of {str(target)!r}"):
        directory = Directory(target.parent)
    try:
        with directory.held(target) as place:
            yield place
    finally:
        directory.close()


def make_parent(base: Path, relative: str) -> Path:
    """Creates the parents of `relative` below `base`, following no symlink there. Returns the full path.

    Raises:
        PolicyError: the path breaks the rules, or a symlink or a file is in the place of a directory.
    """
    fault = path_fault(relative)
    if fault is not None:
        raise PolicyError(f"the path '{escape_for_terminal(relative)}' is refused: {fault}")
    target = base.joinpath(*relative.split("/"))
    with map_os_errors(f"cannot make the directory of {str(target)!r}"):
        directory = Directory(base)
        try:
            os.close(directory.open_parent(target))
        finally:
            directory.close()
    return target


def _enter(parent: int, name: str, relative: str) -> int:
    """Opens a subdirectory of `parent`. Closes `parent` on success."""
    found = os.stat(name, dir_fd=parent, follow_symlinks=False)
    if not stat.S_ISDIR(found.st_mode):
        kind = kind_of(found.st_mode)
        raise PolicyError(f"will not write below '{escape_for_terminal(relative)}': {name!r} is a {kind}")
    fd = os.open(name, _DIRECTORY, dir_fd=parent)
    os.close(parent)
    return fd
