"""The pointers of git-lfs in the trees of a repository, read by git itself."""

import re
from collections.abc import Iterator, Sequence
from itertools import batched
from pathlib import Path

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.pointer import POINTER_BYTES_MAX, Pointer
from megalfs.git.gitcmd import run_git

BLOBS_AT_ONCE = 10_000  # each is smaller than 1 KiB
_NAMED = re.compile(rb"oid sha256:([0-9a-f]{64})")  # git-lfs also reads non-canonical pointers


def referenced(git_dir: Path, revisions: Sequence[str], *, with_history: bool = True) -> frozenset[Oid]:
    """As `pointers_of`, but pointers that are not canonical count too. Access to objects depends on this."""
    contents = _small_blobs(git_dir, revisions, with_history=with_history) if revisions else ()
    return frozenset(Oid.parse(oid.decode()) for content in contents for oid in _NAMED.findall(content))


def pointers_of(git_dir: Path, revisions: Sequence[str], *, with_history: bool = False) -> list[Pointer]:
    """The pointers in the trees of some commits, each object once, in the order in which git walks a tree.

    Args:
        with_history: also search all ancestors of these commits.

    Raises:
        StoreError: git failed, or a revision is not a commit.
    """
    found = map(Pointer.parse, _small_blobs(git_dir, revisions, with_history=with_history))
    return list(dict.fromkeys(Pointer(each.oid, each.size) for each in found if each))


def _small_blobs(git_dir: Path, revisions: Sequence[str], *, with_history: bool) -> Iterator[bytes]:
    """The contents of all files that may be pointers."""
    listed = run_git(
        git_dir, "rev-list", "--objects", "--no-object-names", *([] if with_history else ["--no-walk"]),
        f"--filter=blob:limit={POINTER_BYTES_MAX}", "--stdin", stdin="\n".join([*revisions, ""]).encode(),
    ).split()  # fmt: skip
    for names in batched(listed, BLOBS_AT_ONCE, strict=False):
        yield from _contents(git_dir, _blobs(git_dir, names) if with_history or len(revisions) > 1 else names)


def _blobs(git_dir: Path, names: Sequence[bytes]) -> list[bytes]:
    """The blobs among these git objects. The trees of many commits would be too large to read."""
    kinds = run_git(
        git_dir,
        "cat-file",
        "--batch-check=%(objecttype) %(objectname)",
        "--buffer",
        stdin=b"\n".join([*names, b""]),
    )
    return [line.split()[1] for line in kinds.splitlines() if line.startswith(b"blob ")]


def _contents(git_dir: Path, names: Sequence[bytes]) -> Iterator[bytes]:
    """The contents of the blobs among these git objects."""
    answer = run_git(git_dir, "cat-file", "--batch", "--buffer", stdin=b"\n".join([*names, b""]))
    at = 0
    for _ in names:
        start = answer.index(b"\n", at) + 1
        _, kind, *size = answer[at:start].split()  # or "NAME missing"
        at = start + int(size[0]) + 1 if size else start
        if kind == b"blob":
            yield answer[start : at - 1]
