"""The push log, to which our post-receive hook appends one line per ref.

2026-11-26T13:00:00Z did:repo:z... refs/heads/main <old> <new> did:key:z...[ signed by did:key:z...]
"""

from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import UsageError
from megalfs.forge.repos.core.refs import check_ref
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.store.root import Root

READ_BYTES_MAX = 4 << 20  # about the last ten thousand lines


class PushRecord(Struct, frozen=True):
    """One ref update. `old` is all zeros for a created ref, and `new` for a deleted one."""

    time: str
    ref: str
    old: str
    new: str
    key: NodeKey
    signer: NodeKey | None

    @property
    def change(self) -> str:
        """Describes the update, with short object names."""
        if not self.new.strip("0"):
            return f"deleted, was {self.old[:10]}"
        return f"new, {self.new[:10]}" if not self.old.strip("0") else f"{self.old[:10]}..{self.new[:10]}"


def push_log(root: Root) -> Path:
    """The path of the push log."""
    return root.host / "pushes.log"


def read_pushes(
    root: Root, *, only: RepoId | None = None, since_s: int = 0
) -> dict[RepoId, list[PushRecord]]:
    """The pushes to the repositories of this root, the oldest first.

    `only` and `since_s` select lines before they are parsed, since parsing a full log takes a second.

    Raises:
        MegalfsError: the disk failed.
    """
    path, found = push_log(root), defaultdict[RepoId, list[PushRecord]](list)
    if not on_disk.exists(path):
        return found
    with map_os_errors("cannot read the push log"), path.open("rb") as file:
        start = max(0, path.stat().st_size - READ_BYTES_MAX)
        file.seek(start)
        lines = file.read().decode(errors="replace").splitlines()[1 if start else 0 :]
    since = f"{datetime.fromtimestamp(since_s, UTC):%Y-%m-%dT%H:%M:%SZ}" if since_s else ""
    name = str(only or "")
    for line in (each for each in lines if each >= since and name in each):
        with suppress(UsageError):  # a line truncated by a full disk
            repo, push = _parse(line)
            found[repo].append(push)
    return found


def _parse(line: str) -> tuple[RepoId, PushRecord]:
    match line.split(" "):
        case [time, repo, ref, old, new, key]:
            signer = None
        case [time, repo, ref, old, new, key, "signed", "by", text]:
            signer = NodeKey.parse(text)
        case _:
            raise UsageError(f"not a push record: {line[:80]!r}")
    return RepoId.parse(repo), PushRecord(time, check_ref(ref), old, new, NodeKey.parse(key), signer)
