"""Removes records of missing files, orphaned manifests, stale partials and leftovers of killed processes.

Users' files are never removed. The report counts the bytes that the file system frees. A file with another hard link
frees nothing, and is reported separately.
"""

import os
import re
from binascii import unhexlify
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, listed_files
from megalfs.engine.disk.json_files import read_json
from megalfs.engine.disk.machine import machine_id
from megalfs.engine.disk.mounts import hangs, is_gone
from megalfs.engine.disk.owner import Owner
from megalfs.engine.disk.partial_state import read_state
from megalfs.engine.disk.takeover import (
    NEXT_SUFFIX,
    PART_SUFFIX,
    STAGED_SUFFIX,
    STATE_SUFFIX,
    is_abandoned,
    named_after,
    silence_s,
)
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.sizes import size_text
from megalfs.engine.store.path_marks import all_begun_versions
from megalfs.engine.store.snapshots import live_directory
from megalfs.engine.store.state import FileState, place_state
from megalfs.engine.writing.journal import remove_left_behind
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob
    from megalfs.engine.store.root import Root

PARTIAL_AGE_S = 7 * 86400.0  # an abandoned partial is worth resuming for a week
TEMPORARY_AGE_S = 60.0  # `write_atomic` needs milliseconds
TREE_AGE_S = 60.0  # a command stores a tree before its record, its directory and its files
FORGOTTEN_AT_ONCE = 1024  # in one transaction
_TEMPORARY = re.compile(r"\..+\.[0-9a-f]{8}\.tmp\Z")
_GONE = frozenset({FileState.CHANGED, FileState.MISSING})


class GcReport(Struct):
    """The removed items. With `is_dry`, the items that would be removed."""

    is_dry: bool
    forgotten: list[Oid] = field(default_factory=list)  # blobs whose files are all gone
    places: list[Path] = field(default_factory=list)  # files that are gone, of any blob
    partials: list[Path] = field(default_factory=list)
    freed_bytes: int = 0
    still_linked_bytes: int = 0  # removed, but another hard link keeps the blocks
    spared: bool = False  # only an unfinished update was removed, and the version below it stays

    @property
    def text(self) -> str:
        """`freed 3.0 GiB`."""
        freed = f"{'would free' if self.is_dry else 'freed'} {size_text(self.freed_bytes)}"
        linked = self.still_linked_bytes
        return f"{freed}{f', {size_text(linked)} more has other links' if linked else ''}"

    def remove(self, path: Path) -> None:
        """Removes one of our files and counts the freed bytes."""
        with suppress(FileNotFoundError):
            found = path.lstat()
            if not self.is_dry:
                path.unlink()
            if found.st_nlink > 1:
                self.still_linked_bytes += found.st_blocks * 512
            else:
                self.freed_bytes += found.st_blocks * 512


def collect(store: Store, *, is_dry: bool = False) -> GcReport:
    """Collects the garbage of one root.

    Args:
        is_dry: only report what would be removed.
    """
    report = GcReport(is_dry)
    if not is_dry:
        remove_left_behind(store.root)
        store.index.file.sweep()
        store.root.processes.read_pulls()
    for path in temporaries(store.root):
        report.remove(path)
    _remove_unfinished_stdin(store.root, report)
    if on_disk.exists(live_directory(store.root)):
        from megalfs.engine.publish.live import collect_snapshots  # a pull imports this module

        collect_snapshots(store, report.remove, is_dry=is_dry)
    blobs = store.blobs()
    for batch in batched(blobs, FORGOTTEN_AT_ONCE, strict=False):
        if oids := [blob.oid for blob in batch if _has_losses(blob)]:
            with _deciding(store, report):
                for blob in store.blobs(oids):
                    _forget_gone_files(store, blob, report)
    _forget_earlier_versions(store, blobs, report)
    if not is_dry:
        store.index.compact()
    begun: set[Oid] = set()
    for directory in _partial_directories(store.root):
        begun |= _remove_partials(store, directory, report)
    _remove_orphans(store, report, begun)
    return report


def _remove_unfinished_stdin(root: Root, report: GcReport) -> None:
    """Removes the partial input of killed `publish -` commands. A command on another machine may idle for a week."""
    here = Owner.here(machine_id())
    for path in sorted(on_disk.glob(root.path, "*/.stdin.????????.owner")):
        part, owner = path.with_suffix(".part"), Owner.from_json(read_json(path))
        is_alive = None if owner is None else owner.is_alive(here, wrote=path)
        with suppress(OSError):
            if is_alive is None:
                is_alive = silence_s(part if on_disk.exists(part) else path) < PARTIAL_AGE_S
            if not is_alive:
                report.partials += [part] if on_disk.exists(part) else []
                report.remove(part)
                report.remove(path)


def _deciding(store: Store, report: GcReport) -> AbstractContextManager[None]:
    """Excludes other writers. Read the records again inside: another command may have changed them."""
    return nullcontext() if report.is_dry else store.index.change()


def _gone_files(blob: Blob) -> list[Path]:
    return [each.path for each in blob.places if place_state(each, blob.size, may_wait=False) in _GONE]


def _has_losses(blob: Blob) -> bool:
    """Whether a blob has lost a file or a directory. A replaced blob has no files."""
    return not blob.places or bool(_gone_files(blob)) or any(map(is_gone, blob.directories))


def _forget_gone_files(store: Store, blob: Blob, report: GcReport) -> None:
    gone = _gone_files(blob)
    report.places += gone
    if not report.is_dry:
        for path in gone:
            store.records.drop_place(blob.oid, path)
    lost = list(filter(is_gone, blob.directories))
    if not report.is_dry:
        for directory in lost:
            store.records.drop_directory(blob.oid, directory)
    is_lost = len(gone) == len(blob.places) or (bool(lost) and len(lost) == len(blob.directories))
    if is_lost and not blob.is_pinned:
        report.forgotten.append(blob.oid)
        if not report.is_dry:
            report.freed_bytes += store.records.forget(blob.oid)


def _forget_earlier_versions(store: Store, blobs: list[Blob], report: GcReport) -> None:
    """Forgets the trees that no directory holds any more, unless this root can still serve all their files."""
    loose = set(store.in_root()) - {*store.trees(), *report.forgotten}
    if not loose:
        return
    known, forgotten = {blob.oid for blob in blobs}, set(report.forgotten)
    for oid in loose - all_begun_versions(store.root):
        with suppress(MegalfsError, OSError):
            listed = listed_files(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX))
            files = {Oid(unhexlify(each)) for each, _, _ in listed}
            if files & forgotten or (files - known and silence_s(store.root.blob_path(oid)) > TREE_AGE_S):
                with _deciding(store, report):
                    if (blob := store.find(oid)) is not None and not (blob.directories or blob.is_pinned):
                        report.freed_bytes += 0 if report.is_dry else store.records.forget(oid)
                        report.forgotten.append(oid)


def _remove_orphans(store: Store, report: GcReport, begun: set[Oid]) -> None:
    """Removes manifests and small blobs that no host's place record and no resumable pull refers to."""
    for manifest_id, oid in [] if report.is_dry else store.index.manifests.noted():
        if oid not in begun:
            with store.index.change():
                store.index.manifests.drop_noted(manifest_id)
    for note in [] if report.is_dry else store.access.notes.unneeded(partial(_needs_list, store, begun)):
        with suppress(OSError):
            if silence_s(note) > TREE_AGE_S:  # else its pull may be about to write
                note.unlink()
    for oid in store.index.unknown(store.records.orphans()) - begun:
        with _deciding(store, report):
            if store.find(oid) is not None or _is_new_tree(store.root, oid):
                continue
            for path in store.sidecars.files_of(oid):
                # this empty mark keeps a wrong manifest from being trusted again
                if path.suffix != ".refuted":
                    report.remove(path)
            if not report.is_dry:
                with suppress(OSError):
                    (store.root.manifests / str(oid)).rmdir()


def _needs_list(store: Store, begun: set[Oid], oid: str, target: str) -> bool:
    """Whether a pull has left bytes of a blob that have no record."""
    has_file = bool(target) and not is_gone(target)
    return Oid.parse(oid) in begun or (has_file and store.index.place_at(Path(target)) is None)


def _is_new_tree(root: Root, oid: Oid) -> bool:
    """Whether a running command may be about to record a tree that it has stored."""
    with suppress(OSError):
        return on_disk.exists(root.blob_path(oid)) and silence_s(root.blob_path(oid)) <= TREE_AGE_S
    return False


class HalfDone(Struct, frozen=True):
    """An unfinished pull. Its verified data stays beside the target until the same command resumes it."""

    target: Path  # a very long name is truncated
    oid: Oid
    size: int  # the blob's size in bytes; 0 if unknown
    bytes_held: int  # estimated from complete chunks
    at_s: int  # the last activity, in seconds since 1970
    is_running: bool
    part: Path
    state: Path


def half_done(root: Root) -> list[HalfDone]:
    """The unfinished pulls in all directories that this root knows."""
    here, found = root.owner(), []
    for directory in _partial_directories(root):
        for path in _hidden_files(directory, STATE_SUFFIX):
            with suppress(OSError):
                state = read_state(path)
                if state is None:
                    continue
                part = path.with_name(path.name.removesuffix(STATE_SUFFIX) + PART_SUFFIX)
                size, share = part.stat().st_size, state.bits().count / state.chunks if state.chunks else 1.0
                name = path.name[1:].rsplit(".", 3)[0]
                found.append(
                    HalfDone(
                        target=named_after(directory / name),
                        oid=state.oid,
                        size=state.size,
                        bytes_held=int(size * share),
                        at_s=int(path.stat().st_mtime),
                        is_running=not is_abandoned(path, state, here),
                        part=part,
                        state=path,
                    )
                )
    return found


def temporaries(root: Root) -> list[Path]:
    """The temporary files in the root whose process was killed before the rename."""
    found = []
    for directory, _, names in os.walk(root.path):
        for name in names:
            with suppress(OSError):
                if _TEMPORARY.match(name) and silence_s(Path(directory, name)) > TEMPORARY_AGE_S:
                    found.append(Path(directory, name))
    return found


def _partial_directories(root: Root) -> list[Path]:
    """Directories in which partials were made; those that are gone are forgotten."""
    found = []
    for entry in root.partials.iterdir() if on_disk.exists(root.partials) else ():
        with suppress(OSError):
            directory = Path(os.fsdecode(entry.read_bytes()))
            if hangs(directory):
                continue
            if directory.is_absolute() and on_disk.exists(directory) and on_disk.is_dir(directory):
                found.append(directory)
            elif not root.is_read_only:
                entry.unlink()
    return found


def _hidden_files(directory: Path, suffix: str) -> list[Path]:
    """A failing disk gives no files. Its directories can seem intact, since the kernel caches their attributes."""
    with suppress(OSError):
        return sorted(on_disk.glob(directory, f".*{suffix}"))
    return []


def _remove_partials(store: Store, directory: Path, report: GcReport) -> set[Oid]:
    """Returns the blobs whose partials stay."""
    here, begun = store.root.owner(), set()
    for state_path in _hidden_files(directory, STATE_SUFFIX):
        with suppress(OSError):
            state = read_state(state_path)
            if is_abandoned(state_path, state, here) and silence_s(state_path) >= PARTIAL_AGE_S:
                part = state_path.with_name(state_path.name.removesuffix(STATE_SUFFIX) + PART_SUFFIX)
                report.partials.append(part)
                report.remove(part)
                report.remove(state_path)
            elif state is not None:
                begun.add(state.oid)
    for part in _hidden_files(directory, PART_SUFFIX):  # its sidecar is gone: a crash between two removals
        state_path = part.with_name(part.name.removesuffix(PART_SUFFIX) + STATE_SUFFIX)
        with suppress(OSError):
            if not on_disk.exists(state_path) and silence_s(part) >= PARTIAL_AGE_S:
                report.partials.append(part)
                report.remove(part)
    for staged in (*_hidden_files(directory, STAGED_SUFFIX), *_hidden_files(directory, NEXT_SUFFIX)):
        with suppress(OSError):
            if silence_s(staged) >= PARTIAL_AGE_S:
                report.partials.append(staged)
                report.remove(staged)
    return begun
