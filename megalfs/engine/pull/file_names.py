"""Resolves a bare file name, such as `model.safetensors`, at the members of a cluster.

No signature says what such a name means. So it is the last thing that a TARGET can be, and the SHA-256 is always
proven. It replaces only what an earlier pull of that name has brought, and only with the version of the same publisher.

A pull by file name asks up to 50 members from each tracker.
"""

import asyncio
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import is_lost_and_found, one_spelling
from megalfs.engine.formats.sizes import size_text
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.path_marks import BY_MEMBER, pulled_at, pulled_source
from megalfs.errors import NotFoundError, PolicyError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.names.members import Members, MembersFile
    from megalfs.engine.store.root import Root

log = logging.getLogger(__name__)

SHOWN_MAX = 8
HINT = "a file name is looked up only for a free path; name one with -o"


def earlier_pull(name: str, root: Root, cwd: Path, dest: Path | None) -> Wanted | None:
    """What an earlier pull of a file name has put at its target, if that is still there. Blocks."""
    where = cwd if dest is None else cwd / dest
    for target in map(one_spelling, (where / name, where)[: 1 if dest is None else 2]):
        source, oid = pulled_source(root, target), pulled_at(root, target)
        if oid and source.startswith(_source(name)) and os.path.lexists(target):
            return Wanted(
                oid=oid, name=name, kind="tree" if on_disk.is_dir(target) else "blob", source=source
            )
    return None


async def at_publisher(earlier: Wanted, members: Members) -> Wanted:
    """The version that the publisher of an earlier pull has now. Without an answer, the earlier one."""
    name, files = earlier.name, await members.files(earlier.name)
    if own := [each for each in files if _source(name, str(each.key)) == earlier.source]:
        return only_one(name, own, frozenset())
    key, shown = earlier.source.removeprefix(_source(name)), escape_for_terminal(name)
    log.warning("%s may not be the newest version: its publisher %s does not offer it now", shown, key)
    return earlier


def unasked(here: Wanted) -> Wanted:
    """Says that a file name means the local file, since no member is known as its publisher."""
    return replace(here, note=f"{escape_for_terminal(here.name)} stays; members are not asked for it: {HINT}")


def _source(name: str, key: str = "") -> str:
    return f"{BY_MEMBER}{name}/{key}"


async def at_members(
    name: str, members: Members, root: Root, *, cwd: Path, dest: Path | None
) -> tuple[Wanted | None, Sequence[MembersFile]]:
    """Looks a file name up, unless something is at its target.

    Returns:
        The directory that an earlier pull has begun at the target, so that the same command resumes it; or the files.

    Raises:
        NotFoundError: something else is at the target.
    """
    where = cwd if dest is None else cwd / dest
    with map_os_errors(f"cannot use {str(where)!r}"):
        target = where / name if await asyncio.to_thread(where.is_dir) else where
        if not await asyncio.to_thread(os.path.lexists, target):
            return None, await members.files(name)
        begun = await asyncio.to_thread(_tree_at, root, target) if dest is None else None
    if begun is None:
        raise _taken(name, target)
    return begun, []


def _tree_at(root: Root, path: Path) -> Wanted | None:
    if not on_disk.is_dir(path) or (oid := pulled_at(root, path)) is None:
        return None
    note = f"{escape_for_terminal(path.name)} stays the version that was pulled there: {HINT}"
    return Wanted(oid=oid, name=path.name, kind="tree", note=note)


def _taken(name: str, target: Path) -> NotFoundError:
    return NotFoundError(
        f"no source knows the signed name '{escape_for_terminal(name)}', and {str(target)!r} exists",
        hint=HINT,
    )


def check_directory(name: str, wanted: Wanted, root: Root, directory: Path) -> None:
    """Raises NotFoundError if `-o` names a directory with other files, and that is the target of a tree. Blocks."""
    with map_os_errors(f"cannot use {str(directory)!r}"):
        is_used = (
            wanted.kind == "tree"
            and on_disk.is_dir(directory)
            and not all(map(is_lost_and_found, directory.iterdir()))
        )
    if is_used and pulled_at(root, directory) != wanted.oid:
        raise _taken(name, directory)


def only_one(name: str, files: Sequence[MembersFile], named: frozenset[HostPort]) -> Wanted:
    """The one blob among the members' answers. The machines that the user named have precedence.

    Raises:
        PolicyError: there are different ones.
    """
    files = sorted([each for each in files if each.endpoint in named] or files, key=lambda each: each.machine)
    different = list({each.blob.oid: each for each in reversed(files)}.values())[::-1]
    shown, first = escape_for_terminal(name), files[0]
    if len(different) > 1:
        more = f" and {len(different) - SHOWN_MAX} more" if len(different) > SHOWN_MAX else ""
        listed = " and ".join(_described(name, each) for each in different[:SHOWN_MAX])
        raise PolicyError(
            f"members have published {len(different)} different files as '{shown}': {listed}{more}",
            hint="pull the link of the one that you want",
        )
    return Wanted(
        oid=first.blob.oid,
        name=name,
        size=first.blob.size if first.blob.kind == "blob" else None,
        kind=first.blob.kind,
        sources=Sources(peers=tuple(dict.fromkeys(each.endpoint for each in files))),
        source=_source(name, str(first.key)),
        note=f"{shown} is {first.blob.oid}, published on {first.machine} ({first.endpoint}) by {first.key}",
    )


def _described(name: str, file: MembersFile) -> str:
    link = Link(oid=file.blob.oid, name=name, kind=file.blob.kind, peers=(file.endpoint,))
    return f"{size_text(file.blob.size)} on {file.machine}: {link}"
