"""The pointer files of a work tree, with what git's index and attributes say about each."""

import io
import json
import logging
import os
import re
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from megalfs.engine.formats.pointer import POINTER_BYTES_MAX, Pointer
from megalfs.errors import StoreError
from megalfs.git.gitcmd import git_as_user
from megalfs.lfs.worktree.git_index import refresh

log = logging.getLogger(__name__)

_PLAIN = "H"  # the tag of `git ls-files -v` for an entry without flags
_DEBUG_ENTRY = re.compile(r"(\S) ([^\0]+)\0[^\0]*?  size: ([0-9]+)[^\n]*\n")  # tag, name and size


class PointerFile(Struct, frozen=True):
    """A pointer file that a pull replaces.

    Attributes:
        name: the path as git names it.
        mode: the permissions that the content gets.
        is_filtered: git sends this path through git-lfs.
    """

    path: Path
    name: str
    pointer: Pointer
    mode: int
    is_filtered: bool


def replaceable(
    top: Path,
    pointers: Mapping[str, tuple[Path, Pointer]],
    named: Collection[Path],
    *,
    protects_lockable: bool,
) -> Iterator[PointerFile]:
    """The pointers to replace. A tracked file outside git-lfs is ordinary text, unless the user named it."""
    index = _index_entries(top)
    listed = _git(top, "check-attr", "-z", "--stdin", "filter", "lockable", names=pointers)
    attributes = {(name, key): value for name, key, value in zip(*[iter(listed)] * 3, strict=True)}
    protected = {
        name for name in pointers if protects_lockable and attributes[name, "lockable"] in {"set", "true"}
    }
    if protected:
        protected -= _own_locks(top)
    for name, (path, pointer) in pointers.items():
        is_filtered = attributes[name, "filter"] == "lfs"
        if name in index and not is_filtered and path not in named:
            log.warning(
                "%r looks like a pointer, but has no filter=lfs in .gitattributes: left as it is", name
            )
            continue
        mode = path.stat().st_mode & 0o777
        if index.get(name, "").startswith("100755"):
            mode |= (mode & 0o444) >> 2
        yield PointerFile(path, name, pointer, mode & ~0o222 if name in protected else mode, is_filtered)


def unsettled(top: Path, is_wanted: Callable[[str], bool]) -> dict[str, tuple[Path, Pointer]]:
    """The files that a killed pull may have replaced, with their staged pointers.

    Such a file has the size of its object, and the index has that of a pointer, or none.
    """
    listed = os.fsdecode(git_as_user("ls-files", "-v", "--debug", "-z", "--", ":(attr:filter=lfs)", cwd=top))
    sizes = {}
    for tag, name, staged in _DEBUG_ENTRY.findall(listed):
        if tag == _PLAIN and int(staged) <= POINTER_BYTES_MAX and is_wanted(name):
            with suppress(OSError):
                if stat.S_ISREG((found := (top / name).lstat()).st_mode) and found.st_size != int(staged):
                    sizes[name] = found.st_size
    pointers = _staged_pointers(top, _index_entries(top), sizes) if sizes else {}
    return {name: (top / name, each) for name, each in pointers.items() if each.size == sizes[name]}


def mark_changing(top: Path, files: Sequence[PointerFile]) -> None:
    """Makes git compare the content of files that a pull is about to replace, in case the pull is killed."""
    with suppress(StoreError):
        index = _index_entries(top, is_plain=True) if files else {}
        if same := _staged(top, index, files):
            _clear_stats(top, index, same)


def mark_unchanged(top: Path, files: Sequence[PointerFile]) -> None:
    """Tells git that the files hold the objects of their pointers, where the index has the same pointer."""
    index = _index_entries(top)
    proven = _staged(top, index, files)
    if not proven:
        return
    path, hash_name = git_as_user(
        "rev-parse", "--git-path", "index", "--show-object-format", cwd=top
    ).splitlines()
    paths = {os.fsencode(each.name): each.path for each in proven}
    with suppress(StoreError):
        if refresh(top / os.fsdecode(path), paths, oid_bytes=20 if hash_name == b"sha1" else 32) == len(
            paths
        ):
            return
    _clear_stats(top, index, proven)  # git handles the other kinds of index
    _git(top, "update-index", "-q", "--unmerged", "--refresh")


def _clear_stats(top: Path, index: Mapping[str, str], files: Iterable[PointerFile]) -> None:
    """git compares the content of a file with another size only if its entry has no stat data."""
    entries = [f"{index[each.name]}\t{each.name}" for each in files]
    _git(top, "update-index", "-z", "--index-info", names=entries)


def _staged(top: Path, index: Mapping[str, str], files: Sequence[PointerFile]) -> list[PointerFile]:
    """The files of git-lfs whose pointers are those in the index."""
    pointers = _staged_pointers(top, index, (each.name for each in files if each.is_filtered))
    return [each for each in files if pointers.get(each.name) == each.pointer]


def _staged_pointers(top: Path, index: Mapping[str, str], names: Iterable[str]) -> dict[str, Pointer]:
    if not (names := [name for name in names if name in index]):
        return {}
    blobs = "".join(f"{index[name].split()[1]}\n" for name in names)
    staged = io.BytesIO(git_as_user("cat-file", "--batch=%(objectsize)", cwd=top, stdin=blobs.encode()))
    pointers = {name: Pointer.parse(staged.read(int(staged.readline()) + 1)[:-1]) for name in names}
    return {name: each for name, each in pointers.items() if each is not None}


def _index_entries(top: Path, *, is_plain: bool = False) -> dict[str, str]:
    """`MODE BLOB STAGE` of each tracked path that has no conflict.

    Args:
        is_plain: leave out entries with a flag such as `skip-worktree`.
    """
    entries = (entry.partition("\t") for entry in _git(top, "ls-files", "-v", "--stage", "-z"))
    return {
        name: fields[2:]
        for fields, _, name in entries
        if fields.endswith(" 0") and (fields[0] == _PLAIN or not is_plain)
    }


def _own_locks(top: Path) -> set[str]:
    """The paths that this clone has locked. No server is asked."""
    paths: set[str] = set()
    with suppress(StoreError, ValueError):
        paths = {
            each["path"]
            for each in json.loads(git_as_user("lfs", "locks", "--local", "--json", cwd=top)) or ()
        }
        # After a verification, git-lfs lists the locks of others as local too.
        verified = json.loads(git_as_user("lfs", "locks", "--verify", "--cached", "--json", cwd=top))
        paths -= {each["path"] for each in verified.get("theirs") or ()}
    return paths


def _git(top: Path, *argv: str, names: Collection[str] = ()) -> list[str]:
    """Runs a git command whose input and output are separated by NUL."""
    given = os.fsencode("".join(f"{name}\0" for name in names))
    return os.fsdecode(git_as_user(*argv, cwd=top, stdin=given)).split("\0")[:-1]
