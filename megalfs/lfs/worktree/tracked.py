"""In a git work tree, a TARGET that git tracks means the committed object, and never a published name."""

import asyncio
import io
import os
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats.pointer import POINTER_BYTES_MAX, Pointer
from megalfs.engine.protocol.link import Link
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.git.gitcmd import git_as_user

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import Command

_WITHOUT_LFS = ("-c", "filter.lfs.smudge=", "-c", "filter.lfs.process=", "-c", "filter.lfs.required=false")


class TrackedScheme(Struct, frozen=True):
    """Rewrites the TARGETs that git tracks, and checks out the pointers of deleted ones.

    Attributes:
        candidates: the TARGETs that are paths in a work tree, whether they exist or not.
    """

    candidates: frozenset[str]

    @property
    def lister(self) -> None:
        """The engine finds the files."""

    @asynccontextmanager
    async def around(self, node: PeerNode, command: Command) -> AsyncIterator[Command]:
        """Hands pointers that it has checked out to `WorkTreeScheme`."""
        options = command.options
        restores = options.dest is None and not (options.is_dry or options.delete)
        missing = {text for text in self.candidates if not os.path.lexists(text)}
        meant = {text: await asyncio.to_thread(_meant, text, restores=restores) for text in self.candidates}
        command = replace(command, targets=[meant.get(text) or text for text in command.targets])
        if restores and any(meant[text] for text in missing):
            from megalfs.lfs.worktree.scheme import WorkTreeScheme

            async with WorkTreeScheme().around(node, command) as planned:
                yield planned
        else:
            yield command


def _meant(text: str, *, restores: bool) -> str | None:
    """A TARGET that cannot be taken for a name. None if git does not track the path.

    Raises:
        NotFoundError: the path was deleted, and only git can bring it back.
    """
    path = Path(os.path.abspath(text))  # noqa: PTH100 - `..` may follow a deleted directory
    folder = next(each for each in path.parents if os.path.isdir(each))  # noqa: PTH112 - never raises
    name = os.fsencode(path.relative_to(folder))
    if not (tracked := _tracked(folder, name)):
        return None
    if os.path.lexists(path):
        return os.path.join(os.curdir, text)  # noqa: PTH118 - keeps the dot
    pointers = _pointers(folder, tracked)
    if pointers and restores:
        argv = ("checkout-index", "--index", "-z", "--stdin")
        git_as_user(*_WITHOUT_LFS, *argv, cwd=folder, stdin=b"\0".join(pointers))
        return os.path.join(os.curdir, text)  # noqa: PTH118
    if name in pointers and not pointers[name].extensions:
        return str(Link(oid=pointers[name].oid, name=path.name))
    raise NotFoundError(f"git tracks {text!r}, which was deleted", hint=f"git restore {shlex.quote(text)}")


def _tracked(folder: Path, name: bytes) -> dict[bytes, str]:
    """The git blobs of the index at or below a path, by their paths from `folder`."""
    try:
        listed = git_as_user("--literal-pathspecs", "ls-files", "-sz", "--", os.fsdecode(name), cwd=folder)
    except MegalfsError:  # git is not installed, or sees no repository
        return {}
    entries = (each.split(b"\t", 1) for each in listed.split(b"\0") if each)
    return {path: about.split()[1].decode() for about, path in entries}


def _pointers(folder: Path, blobs: dict[bytes, str]) -> dict[bytes, Pointer]:
    """The pointers among some git blobs."""
    asked = "".join(f"{blob}\n" for blob in set(blobs.values())).encode()
    listed = map(bytes.split, git_as_user("cat-file", "--batch-check", cwd=folder, stdin=asked).splitlines())
    small = [each[0] for each in listed if each[1] == b"blob" and int(each[2]) <= POINTER_BYTES_MAX]
    asked = b"".join(blob + b"\n" for blob in small)
    contents, found = io.BytesIO(git_as_user("cat-file", "--batch", cwd=folder, stdin=asked)), {}
    for blob in small:
        size = int(contents.readline().split()[2])
        found[blob.decode()] = Pointer.parse(contents.read(size + 1)[:-1])
    return {path: pointer for path, blob in blobs.items() if (pointer := found.get(blob))}
