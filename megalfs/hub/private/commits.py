"""Makes a version of a commit's files and those of its base, as `publish --live` does.

A commit that leaves a model incomplete, or a series half rewritten, is published as the channel `waiting`. The next
commit builds on it, and withdraws it once the model is whole.
"""

import hashlib
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.disk.copying import copy_file, reflink
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.models import judge_files
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import Verdict, half_rewritten, replaced_layouts, series_among
from megalfs.engine.protocol.revisions import waiting_name
from megalfs.engine.publish.live import remove_newest, remove_snapshots
from megalfs.engine.publish.omissions import Omissions
from megalfs.engine.publish.publishing import left_out_note, link_of, publish_path, some_names
from megalfs.engine.publish.scan import Allowed, scan
from megalfs.engine.store.snapshots import NEXT, directory_of, live_directory, locked, snapshots_in
from megalfs.engine.writing.link_file import hard_link
from megalfs.errors import NotFoundError, UsageError

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store
    from megalfs.hub.private.sessions import Session

WAITING_S = 86400


class Waiting(Struct, frozen=True):
    """The note of a version that waits.

    Attributes:
        base: the commit that the name had meanwhile.
        written: the paths that commits have named since.
    """

    name: str
    base: str
    oid: str
    written: frozenset[str]
    at: float


class Commit(Struct, frozen=True):
    """The files of a new version.

    Attributes:
        files: the claimed SHA-256 and size of each, by path.
        written: as in `Waiting`.
        may_wait: the channel `waiting` has no upload of another machine.
    """

    name: str
    base: str
    message: str
    files: Mapping[str, tuple[str, int | None]]
    written: frozenset[str]
    may_wait: bool


class Outcome(NamedTuple):
    """The version of a commit, and what its client must be told."""

    oid: Oid
    notes: list[str]


def drop_command(name: str) -> str:
    """The command that gives up a name's unfinished upload."""
    return f"megalfs unpublish --name {waiting_name(name)}"


def written_after(waiting: Waiting | None, named: set[str]) -> frozenset[str]:
    """The paths that count as written. A shard that comes twice shows that its series is being uploaded anew."""
    before = set() if waiting is None else set(waiting.written)
    for members in series_among(before | named).values():
        if before.intersection(members) & named:
            before.difference_update(members)
    return frozenset(before | named)


class Commits:
    """Methods block. The caller runs one at a time."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._settings = settings
        self._notes = store.root.host / "hub-waiting"

    def check(self, name: str) -> None:
        """Raises MegalfsError, with the remedy, if this machine may not move a name."""
        signer_for(self._settings).check(self._store, name)

    def waiting(self, name: str, oid: Oid | None) -> Waiting | None:
        """This machine's upload that waits for a name's next commit, if the channel `waiting` still has it as `oid`."""
        found = _read(self._note(name))
        return found if found and oid and found.oid == str(oid) and self._store.holds(oid) else None

    def expire(self) -> None:
        """Removes the versions whose next commit has not come."""
        for found in filter(None, map(_read, on_disk.glob(self._notes, "*.json"))):
            if time.time() - found.at > WAITING_S:  # noqa: TID251 - outlives this process
                self._end_waiting(found.name)

    def gather(self, commit: Commit, sessions: Sequence[Session], stage: Path, known: set[str]) -> list[str]:
        """Puts the files into a new directory. Returns the paths of those that must come from other machines.

        Args:
            known: the oids of the base. A commit may name those without an upload.
        """
        placed, missing = dict[str, "Path"](), []
        with map_os_errors("cannot store the upload"):
            for path, (oid, size) in commit.files.items():
                (target := stage / path).parent.mkdir(parents=True, exist_ok=True)
                if oid in placed:
                    _copy(placed[oid], target)
                elif oid in known and self._take(Oid.parse(oid), target):
                    pass
                elif not any(each.give(oid, size, target) for each in sessions):
                    if oid not in known:
                        raise UsageError(
                            f"the commit names {path!r}, which was not uploaded", hint="upload again"
                        )
                    missing.append(path)
                    continue
                placed[oid] = target
        return missing

    def publish(self, commit: Commit, stage: Path) -> Outcome:
        """Publishes a gathered directory. Raises IncompleteError if the commit brings a defect."""
        with map_os_errors("cannot store the upload"):
            commit, notes = self._pruned(commit, stage)
            sizes = {path: (stage / path).stat().st_size for path in commit.files}
            verdict = judge_files(sizes, stage.joinpath).as_published(new=commit.written)
            Verdict(tuple(verdict.defects.values())).check("the upload", "mend that, and upload again")
            notes += verdict.doubts
            why = next(iter(verdict.faults), "") or half_rewritten(sizes, commit.written.__contains__)
            if why and not commit.may_wait:
                raise UsageError(
                    f"another unfinished upload to {commit.name} waits, and this one would too: {why}",
                    hint=f"finish it on its machine, or type: {drop_command(commit.name)}",
                )
            name = waiting_name(commit.name) if why else commit.name
            with locked(directory := directory_of(self._store.root, name), NEXT):
                shutil.rmtree(directory / NEXT, ignore_errors=True)
                try:
                    oid = self._sign(commit, name, stage.rename(directory / NEXT))
                finally:
                    shutil.rmtree(directory / NEXT, ignore_errors=True)
            if why:
                note = Waiting(commit.name, commit.base, str(oid), commit.written, time.time())  # noqa: TID251
                self._notes.mkdir(mode=0o700, exist_ok=True)
                write_atomic(self._note(commit.name), msgspec.json.encode(note), durable=True)
                notes.insert(
                    0, f"the upload is stored as {name}, and {commit.name} waits for the next commit: {why}"
                )
            elif on_disk.exists(self._note(commit.name)):
                self._end_waiting(commit.name)
        return Outcome(oid, notes)

    def _pruned(self, commit: Commit, stage: Path) -> tuple[Commit, list[str]]:
        """Takes out the files that are never published, and the layouts that the commit replaces. Says which."""
        found = scan(stage, omissions=Omissions.of(self._store.root))
        sizes = {each.name: each.size for each in found.files}
        replaced = replaced_layouts(sizes, lambda path: (stage / path).read_bytes(), commit.written)
        notes = [left_out_note(found, found.count_left_out())] if found.left_out else []
        if replaced:
            notes.append(f"the new weights replace {some_names(sorted(replaced))}")
        files = {path: each for path, each in commit.files.items() if path in sizes and path not in replaced}
        if not files:
            raise UsageError(f"the commit has no file that may be published: {'; '.join(notes)}")
        for path in replaced:
            (stage / path).unlink()
        return replace(commit, files=files), notes

    def _sign(self, commit: Commit, name: str, stage: Path) -> Oid:
        """The name moves only when each file has the claimed SHA-256, and is on the disk."""
        store, signer = self._store, signer_for(self._settings, message=commit.message)
        signer.check(store, name)
        entry = publish_path(store, stage, name=name, live=name, allowed=Allowed(part=True))  # it is judged
        try:
            tree = Tree.decode(store.read_bytes(entry.oid, bytes_max=TREE_BYTES_MAX))
            found = {each.path: str(each.oid) for each in tree.entries}
            for path in (path for path, (oid, _) in commit.files.items() if found.get(path) != oid):
                fault = "does not have the SHA-256 of its commit" if path in found else "is never published"
                raise UsageError(
                    f"{path!r} {fault}", hint="upload again" if path in found else "leave it out"
                )
            folder = snapshots_in(stage.parent)[0].folder
            sync_files(
                [
                    *on_disk.rglob(folder, "*"),
                    folder,
                    stage.parent,
                    stage.parent.parent,
                    store.root.blob_path(entry.oid),
                ]
            )
        except BaseException:
            remove_newest(store, name, entry.oid)
            raise
        link_of(store, entry, name=name, peers=(), signer=signer)
        return entry.oid

    def _take(self, oid: Oid, target: Path) -> bool:
        """Links or copies a file of the base. Nobody edits a snapshot, so its files are shared."""
        with suppress(NotFoundError), self._store.open(oid) as opened:
            if not (
                opened.path.is_relative_to(live_directory(self._store.root))
                and hard_link(opened.path, target)
            ):
                _copy(opened.path, target)
        return on_disk.exists(target)

    def _end_waiting(self, name: str) -> None:
        store, signer, channel = self._store, signer_for(self._settings), waiting_name(name)
        with suppress(NotFoundError):
            current, note = signer.current(store, channel), _read(self._note(name))
            if note and note.oid == str(current.oid):  # another machine may use the channel by now
                signer.sign(store, current, is_withdrawn=True)
        remove_snapshots(store, channel)
        self._note(name).unlink(missing_ok=True)

    def _note(self, name: str) -> Path:
        return self._notes / f"{hashlib.sha256(name.encode()).hexdigest()[:32]}.json"


def _read(note: Path) -> Waiting | None:
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(note.read_bytes(), type=Waiting)
    return None


def _copy(source: Path, target: Path) -> None:
    if not reflink(source, target):
        copy_file(source, target)
