"""`pull --delete`: the directories that it refuses, and the files that it finds to remove."""

import os
import pwd
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.foreign import REPO_FOLDER, is_cached
from megalfs.engine.disk.mounts import real_unless_hanging
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import is_lost_and_found, real_path
from megalfs.engine.disk.takeover import is_temporary
from megalfs.engine.protocol.pathrules import is_set_aside
from megalfs.engine.store.root import is_root
from megalfs.errors import PolicyError

HUB_CACHE, KEEP_DIR = "a cache of the Hub", "keep_dir"
_ROOT = "a root of megalfs"
_KEPT_VERSIONS = ".versions"  # `keep --dir` may have made any directory a `keep_dir`


def check_mirror(top: Path, guarded: Mapping[Path, str]) -> None:
    """Raises PolicyError for a real directory that must not be made equal to a tree.

    Args:
        guarded: says what each of some directories is. `top` must not be one, hold one, or be in one.
    """
    if (reason := next(_reasons(top, guarded), None)) is not None:
        raise PolicyError(f"--delete refuses {str(top)!r}: {reason}", hint="name another directory with -o")


def _reasons(top: Path, guarded: Mapping[Path, str]) -> Iterator[str]:
    for home in _homes(top):
        if home.is_relative_to(top):
            yield f"it {'is' if home == top else 'holds'} a home directory"
    for path, name in guarded.items():
        if (real := real_unless_hanging(path)).is_relative_to(top):
            yield f"it {'is' if real == top else 'holds'} {name}"
        elif top.is_relative_to(real):
            yield f"it is in {name}"
    for each in (top, *top.parents):
        if (what := _what_is(each)) is not None:
            yield f"it is {'in ' if each != top else ''}{what}"
    if is_cached(top):
        yield f"it is in {HUB_CACHE}"
    for _, entry in walk(top):
        is_folder = entry.is_dir(follow_symlinks=False)
        if (is_folder or entry.name == ".git") and (what := _what_is(Path(entry))) is not None:
            yield f"it holds {what}: {entry.path!r}"


def _what_is(path: Path) -> str | None:
    if path.name == ".git":
        return "the .git of a repository"
    if path.name == _KEPT_VERSIONS:
        return f"the versions of a {KEEP_DIR}"
    if REPO_FOLDER.match(path.name):
        return HUB_CACHE
    with suppress(OSError):
        return _ROOT if is_root(path) else None
    return None


def _homes(top: Path) -> set[Path]:
    """The home directories of this user and of the directory's owner, and a directory in /home."""
    homes, users = {os.path.expanduser("~")}, [os.getuid()]  # noqa: PTH111 - never raises
    with suppress(OSError):
        users.append(top.stat().st_uid)
    for user in users:
        with suppress(KeyError):
            homes.add(pwd.getpwuid(user).pw_dir)
    if real_path("/home") in {top, top.parent}:
        homes.add(str(top))
    return {real_unless_hanging(Path(each)) for each in homes if each.startswith("/")}


def walk(top: Path, prefix: str = "") -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Everything below a directory with its path there, parents first. Follows no symlink, and stays on one device.

    Leaves out temporary files, what is set aside, and the `lost+found` of a file system.

    Raises:
        MegalfsError: a directory cannot be read.
    """
    with map_os_errors(f"cannot read {str(top)!r}"):
        if on_disk.is_symlink(top) or not on_disk.is_dir(top):
            return
        device, waiting = top.stat().st_dev, [(str(top), prefix)]
    while waiting:
        folder, above = waiting.pop()
        found = []
        with map_os_errors(f"cannot read {folder!r}"), suppress(FileNotFoundError):
            for entry in sorted(os.scandir(folder), key=lambda each: each.name):
                if is_temporary(entry.name) or is_set_aside(entry.name):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    if entry.stat(follow_symlinks=False).st_dev != device or is_lost_and_found(entry):
                        continue
                    waiting.append((entry.path, f"{above}{entry.name}/"))
                found.append((above + entry.name, entry))
        yield from found
