"""Makes a stored version of a commit's files and those of its base.

A commit that leaves a model incomplete, or a series half rewritten, goes to the channel `waiting`. The next commit
builds on it, and withdraws that channel once the model is whole.
"""

import asyncio
import posixpath
import shutil
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from megalfs import on_disk
from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.disk.copying import copy_file
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.models import judge_files
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import (
    POINTER_SIZES,
    Verdict,
    half_rewritten,
    is_index,
    is_weights,
    replaced_layouts,
)
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.pathrules import paths_fault
from megalfs.engine.protocol.remarks import clean_message
from megalfs.engine.protocol.revisions import waiting_name
from megalfs.engine.publish.ignore import IGNORE_NAME
from megalfs.engine.publish.omissions import Omissions
from megalfs.engine.publish.publishing import left_out_note, some_names
from megalfs.engine.publish.scan import scan
from megalfs.engine.writing.link_file import hard_link
from megalfs.errors import NotFoundError, TemporaryError, UsageError
from megalfs.hub.client import SMALL_BYTES_MAX
from megalfs.hub.private.models import COMMIT_DIGITS, EMPTY, Models, RefusedRequestError, ServedModel
from megalfs.hub.private.parsing import Change
from megalfs.hub.private.unfinished import (
    Unfinished,
    UnfinishedUploads,
    drop_command,
    has_expired,
    written_after,
)
from megalfs.stored.copying import LostFilesError
from megalfs.stored.storing import Storing

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.names import NameRecord
    from megalfs.hub.private.sessions import UploadSession, UploadSessions

type Claims = dict[str, tuple[str, int | None]]  # the claimed SHA-256 and size of each file, by path
_WRITING = {"file", "lfsFile"}


class Committed(NamedTuple):
    """The version of a commit, and what its client must be told."""

    oid: Oid
    notes: list[str]
    waits: bool


class _Base(NamedTuple):
    """What a commit builds on.

    Attributes:
        commit: the id of the name's version.
        model: None if no machine sends the list of its files.
        may_wait: the channel `waiting` has no upload of another machine.
    """

    commit: str
    model: ServedModel | None
    unfinished: Unfinished | None
    may_wait: bool


class Commits:
    """The commits of one node. Those of one name run one after the other."""

    def __init__(self, node: PeerNode, models: Models, sessions: UploadSessions) -> None:
        self._node, self._models, self._sessions = node, models, sessions
        self._unfinished = UnfinishedUploads(node.store, node.settings)
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)

    @property
    def running(self) -> set[str]:
        """The repositories whose sessions a commit may be reading."""
        return {main_name(name).lower() for name, turn in self._turns.items() if turn.locked()}

    async def expire(self) -> None:
        """Lets other uploads pass those whose next commit has not come. Their versions stay."""
        for name in await asyncio.to_thread(self._unfinished.expired):
            async with self._turns[name]:
                if name in await asyncio.to_thread(self._unfinished.expired):
                    await in_daemon_thread(self._unfinished.end, name)

    async def apply(self, name: str, repo: str, changes: Sequence[tuple[str, Change]]) -> Committed:
        """Stores a commit, and moves a name or its channel `waiting`. `repo` names its sessions."""
        header = next((change for key, change in changes if key == "header"), Change())
        named = {change.path for key, change in changes if key in _WRITING}
        async with self._turns[name]:
            base = await self._base(name, named, header.parent_commit or "")
            notes = _without_base(name, named) if base.model is None else []
            model, written = base.model or EMPTY, written_after(base.unfinished, named)
            claims, stage = (
                _claims(model, changes, is_base_known=base.model is not None),
                self._sessions.directory / nonce(),
            )
            known = self._models.offered | {each.etag: each.size for each in model.files.values()}
            try:
                entries = await in_daemon_thread(
                    _gather, claims, named, self._sessions.of(repo), stage, known
                )
                await self._add_context(name, entries, stage, model)
                entries, why = await in_daemon_thread(self._judge, entries, stage, written, notes)
                if why and not base.may_wait:
                    raise UsageError(
                        f"another unfinished upload to {name} waits, and this one would too: {why}",
                        hint=f"finish it on its machine, or type: {drop_command(name)}",
                    )
                tree = _tree(entries, model.executables - named)
                oid = await self._store(
                    name, tree, stage, clean_message(header.summary), notes, waits=bool(why)
                )
            finally:
                await asyncio.to_thread(shutil.rmtree, stage, ignore_errors=True)
            if why:
                await asyncio.to_thread(self._unfinished.put, name, base.commit, oid, written)
                notes.insert(
                    0,
                    f"the upload is stored as {waiting_name(name)}, and {name} waits for the next commit: {why}",
                )
                notes.insert(1, f"to release it as it is: megalfs publish {waiting_name(name)} --name {name}")
            else:
                await in_daemon_thread(self._unfinished.end, name)
        return Committed(oid, notes, waits=bool(why))

    async def _base(self, name: str, named: set[str], parent: str) -> _Base:
        """Raises if the commit would undo another one."""
        current, waiting = (
            await self._models.confirmed(name),
            await self._models.confirmed(waiting_name(name)),
        )
        commit = EMPTY.commit if current is None else str(current.oid)[:COMMIT_DIGITS]
        unfinished = (
            None if waiting is None else await asyncio.to_thread(self._unfinished.of, name, waiting.oid)
        )
        may_wait = waiting is None or unfinished is not None or has_expired(waiting.seq)
        if unfinished is not None and unfinished.base != commit:
            is_released = unfinished.oid.startswith(commit)
            if not is_released and (lost := unfinished.written - named):
                raise UsageError(
                    f"{name} has moved on since its unfinished upload began, which has {min(lost)!r}",
                    hint=f"upload all files in one commit, or begin again after: {drop_command(name)}",
                )
            unfinished = None
        if not (commit.startswith(parent) or (unfinished and unfinished.oid.startswith(parent))):
            raise RefusedRequestError(412, f"{name} has moved on since the parent commit, to {commit}")
        if unfinished is not None and (model := await self._model(waiting)) is not None:
            return _Base(commit, model, unfinished, may_wait)
        return _Base(commit, await self._model(current), None, may_wait)

    async def _model(self, record: NameRecord | None) -> ServedModel | None:
        with suppress(NotFoundError, TemporaryError):  # a whole upload does without it
            return EMPTY if record is None else await self._models.model(record)
        return None

    async def _add_context(
        self, name: str, entries: Mapping[str, tuple[str, int]], stage: Path, base: ServedModel
    ) -> None:
        """Adds the unchanged small files by which the commit is judged. No other one comes to this machine for that."""
        for path, (oid, size) in entries.items():
            is_read = is_index(path) or posixpath.basename(path) == IGNORE_NAME
            is_read |= is_weights(path) and size in POINTER_SIZES
            if is_read and size <= SMALL_BYTES_MAX and not await asyncio.to_thread((stage / path).exists):
                try:
                    content = await self._models.small_file(Oid.parse(oid), size, base.reasons)
                except (NotFoundError, TemporaryError) as error:
                    raise _lost(name, repr(path)) from error
                await asyncio.to_thread(_write, stage / path, content)

    def _judge(
        self, entries: Mapping[str, tuple[str, int]], stage: Path, written: frozenset[str], notes: list[str]
    ) -> tuple[dict[str, tuple[str, int]], str]:
        """Returns the files of the version, and why it must wait; "" if it need not. Blocks.

        It leaves out the files that are never published, and the layouts that the commit replaces. `notes` gets both.

        Raises:
            IncompleteError: the commit brings a defect.
        """
        found = scan(stage, omissions=Omissions.of(self._node.store.root))
        allowed = {each.name for each in found.files}
        sizes = {
            path: size
            for path, (_, size) in entries.items()
            if path in allowed or not on_disk.exists(stage / path)
        }
        if found.left_out:
            notes.append(left_out_note(found, found.count_left_out()))
        with map_os_errors("cannot read the upload"):
            replaced = replaced_layouts(
                sizes, lambda path: (stage / path).read_bytes() if path in allowed else None, written
            )
        if replaced:
            notes.append(f"the new weights replace {some_names(sorted(replaced))}")
        sizes = {path: size for path, size in sizes.items() if path not in replaced}
        if not sizes:
            raise UsageError(f"the commit has no file that may be published: {'; '.join(notes)}")
        verdict = judge_files(sizes, stage.joinpath).as_published(new=written)
        Verdict(tuple(verdict.defects.values())).check("the upload", "mend that, and upload again")
        notes += verdict.doubts
        why = next(iter(verdict.faults), "") or half_rewritten(sizes, written.__contains__) or ""
        return {path: entries[path] for path in sizes}, why

    async def _store(
        self, name: str, tree: Tree, stage: Path, message: str, notes: list[str], *, waits: bool
    ) -> Oid:
        """The name moves only when each file has its claimed SHA-256, and a holder has synced it."""
        node, base = self._node, None
        if not waits:
            latest = (await asyncio.to_thread(node.rulings.of, name)).latest
            base = 0 if latest is None else latest.record.seq
        paths = await asyncio.to_thread(
            lambda: [each.path for each in tree.entries if on_disk.exists(stage / each.path)]
        )
        async with Storing(node, waiting_name(name) if waits else name, tree) as storing:
            await storing.add({path: stage / path for path in paths})
            try:
                await storing.secure()
            except LostFilesError as error:
                raise _lost(name, error.paths(tree)) from error
            await storing.move_name(message=message, base=base, is_part=waits)
        if storing.lacks_copies:
            notes.append(
                f"it has {storing.copies} of {node.settings.copies} copies so far; megalfs fleet shows the repair"
            )
        return storing.oid


def _without_base(name: str, named: set[str]) -> list[str]:
    """The warning for a commit whose base is lost. Raises unless it brings weights, as a whole model does."""
    if not any(map(is_weights, named)):
        raise UsageError(
            f"no machine that answers has the version of {name}, and this commit is no whole model",
            hint=f"start its holders, upload the whole model, or begin anew after: megalfs unpublish --name {name}",
        )
    return [
        f"no machine that answers has the last version of {name}, so the new one has only the uploaded files"
    ]


def _lost(name: str, paths: str) -> UsageError:
    return UsageError(
        f"no machine that answers has {paths} of {name}",
        hint="start its holders, upload it too, or delete it in this commit, as hf upload --delete '*' does",
    )


def _claims(base: ServedModel, changes: Sequence[tuple[str, Change]], *, is_base_known: bool) -> Claims:
    """The files after a commit."""
    files: Claims = {path: (each.etag, each.size) for path, each in base.files.items()}
    for key, change in changes:
        if key in _WRITING and change.oid:
            files[change.path] = change.oid, change.size
        elif key != "header":
            gone = [change.path] if change.path in files else []
            if key == "deletedFolder":
                gone = [path for path in files if path.startswith(f"{change.path.rstrip('/')}/")]
            if not gone and is_base_known:
                raise RefusedRequestError(
                    404, f"the commit deletes {change.path!r}, which does not exist", "EntryNotFound"
                )
            for path in gone:
                del files[path]
    if not files:
        raise UsageError("the commit is refused: it leaves no file", hint="megalfs unpublish ends a name")
    if fault := paths_fault(iter(files)):
        raise UsageError(f"the commit is refused: {fault}")
    return files


def _gather(
    claims: Claims, named: set[str], sessions: Sequence[UploadSession], stage: Path, known: Mapping[str, int]
) -> dict[str, tuple[str, int]]:
    """Moves the uploaded files into a new directory. Returns the oid and size of every file. Blocks.

    Args:
        known: the sizes of the blobs that a commit may name without an upload.
    """
    placed, entries = dict[str, "Path"](), {}
    with map_os_errors("cannot store the upload"):
        stage.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        stage.mkdir()
        for path, (oid, size) in claims.items():
            target = stage / path
            if path in named:
                target.parent.mkdir(parents=True, exist_ok=True)
                if oid in placed:
                    if not hard_link(placed[oid], target):
                        copy_file(placed[oid], target)
                elif any(each.give(oid, size, target) for each in sessions):
                    placed[oid] = target
            if oid in placed:
                entries[path] = oid, placed[oid].stat().st_size
            elif oid in known:
                entries[path] = oid, known[oid]
            else:
                raise UsageError(f"the commit names {path!r}, which was not uploaded", hint="upload again")
    return entries


def _tree(entries: Mapping[str, tuple[str, int]], executables: frozenset[str]) -> Tree:
    return Tree.of(
        [TreeEntry(path, path in executables, Oid.parse(oid), size) for path, (oid, size) in entries.items()]
    )


def _write(path: Path, content: bytes) -> None:
    with map_os_errors("cannot store the upload"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
