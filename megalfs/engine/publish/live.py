"""Takes and removes the snapshots of `publish --live`. `engine/store/snapshots.py` says where they lie.

The last steps stay because a difference needs its base at both ends. An older one stays while it is being fetched, so
that a machine which joins a running training arrives. Young ones stay too: a distant server needs some round trips from
the news of a step to its first request, and a fast trainer pushes many steps meanwhile.

Up to 3 older steps stay for 10 s after their last byte was sent, or for 60 s if their receiver is late.

Young steps are those of the last 10 s, up to 1 GiB. The newest survives `gc` and restarts.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.cpus import Progress, side_by_side
from megalfs.engine.disk.copying import copy_file, reflink
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.stamp import ChangedError, Stamp, settle
from megalfs.engine.publish.scan import FileFound
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.engine.store.handing import hand_blob
from megalfs.engine.store.reasons import Reason, Reasons
from megalfs.engine.store.snapshots import (
    NEXT,
    Snapshot,
    all_directories,
    begin_snapshot,
    directory_of,
    is_staged,
    locked,
    snapshots_in,
)
from megalfs.engine.store.touched import SMALL_FILE_BYTES_MAX

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.store.blob_access import BlobAccess, Why
    from megalfs.engine.store.blobs import Store

LAST_STEPS = 3
FETCHED_MAX = 3  # older snapshots
YOUNG_S, YOUNG_BYTES_MAX = 10.0, 1 << 30  # larger steps take so long that the last ones suffice
SENDING_S = 10.0  # a slow receiver empties its buffers for this long
BASE_S = 60.0  # a late receiver then needs its version as the base of the newest


class Copy(Struct, frozen=True):
    """The files that are published in place of a path.

    Attributes:
        files: those of a directory.
        originals: the real path of each file's original, by its own path.
    """

    path: Path
    files: list[FileFound]
    originals: dict[str, str]

    def reasons(self, why: Why) -> Why:
        """Gives each file the reasons of its original. A public one names it, so that later readers apply too."""

        def of_copies(access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
            originals = [(self.originals.get(path, path), oid) for path, oid in files]
            return [
                frozenset(
                    Reason("public", original, rank=each.rank)
                    if each[:2] == ("public", "") and original != path
                    else each
                    for each in reasons
                )
                for (path, _), (original, _), reasons in zip(
                    files, originals, why(access, originals), strict=True
                )
            ]

        return of_copies

    def record(self, store: Store, why: Why, manifests: Mapping[str, EncodedManifest]) -> None:
        """Records files that were hashed while they were written, by name, so that they are not read again."""
        for name, manifest in manifests.items():
            if manifest.size > SMALL_FILE_BYTES_MAX:
                settle((path := self.path / name).stat())
                [reasons] = why(store.access, [(str(path), manifest.oid)])
                store.records.adopt(path, manifest, reasons, is_computed=True)


@contextmanager
def copied(
    store: Store,
    name: str,
    path: Path,
    files: Sequence[FileFound] | None,
    go_on: Callable[[int], None] | None,
) -> Iterator[Copy]:
    """Takes a snapshot of a file, or of the `files` of a directory. It is removed again if the block fails.

    Args:
        go_on: called with 0 now and then; it may raise to stop the copying.

    Raises:
        ChangedError: a file changed meanwhile.
    """
    with locked(directory := directory_of(store.root, name)):
        snapshot = begin_snapshot(
            directory, name, tuple(dict.fromkeys([one_spelling(path), real_path(path)]))
        )
        try:
            with map_os_errors(f"cannot take a snapshot of {str(path)!r} in {str(directory)!r}"):
                copy = _fill(snapshot, path, files, go_on, moves=is_staged(store.root, path, name))
            yield copy
        except BaseException:
            _remove(store, snapshot)
            raise


def _fill(
    snapshot: Snapshot,
    path: Path,
    files: Sequence[FileFound] | None,
    go_on: Callable[[int], None] | None,
    *,
    moves: bool,
) -> Copy:
    copy = Copy(snapshot.path, [], {})

    def take(file: FileFound, progress: Progress) -> tuple[FileFound, Path, Path]:
        source, target = real_path(path / file.name), copy.path / file.name
        target.parent.mkdir(parents=True, exist_ok=True)
        if moves:
            source.rename(target)
        else:
            if not reflink(source, target):
                copy_file(source, target, progress)
            if not file.stamp.is_untouched(Stamp.of(source.stat())):
                raise ChangedError(f"{str(source)!r} changed while it was copied")
        return file, source, target

    if files is None:
        files = [FileFound("", Stamp.of(path.stat()), False, False)]
    works = ((0 if moves else file.stamp.size, partial(take, file)) for file in files)
    for file, source, target in list(side_by_side(works, None if go_on is None else lambda _: go_on(0))):
        copy.files.append(replace(file, stamp=Stamp.of(target.stat()), is_link=False))
        copy.originals[str(target)] = str(source)
    return copy


def prune(store: Store, name: str) -> None:
    """Removes the snapshots of a name that no receiver needs any more."""
    with locked(directory := directory_of(store.root, name)):
        room, since = YOUNG_BYTES_MAX, time.time() - YOUNG_S  # noqa: TID251 - compared with the times of files
        for snapshot in _unneeded(store, directory, LAST_STEPS):
            if _time_of(snapshot.note) > since and _served_as(store, snapshot) is not None:
                room -= sum(file.stat().st_size for file in _files_below(snapshot.folder))
                if room >= 0:
                    continue
            _remove(store, snapshot)


def hand_snapshots(store: Store, name: str) -> None:
    """Lets a node that serves only what it is given serve a name's earlier snapshots. Their readers still apply."""
    for each in snapshots_in(directory_of(store.root, name)):
        if (oid := _served_as(store, each)) is not None:
            hand_blob(store.root, oid, "tree" if on_disk.is_dir(each.path) else "blob")


def remove_newest(store: Store, name: str, oid: Oid) -> None:
    """Removes the newest snapshot of a version that the name will not point to."""
    with locked(directory := directory_of(store.root, name)):
        if found := next((each for each in snapshots_in(directory) if _served_as(store, each) == oid), None):
            _remove(store, found)


def sent_ages(store: Store, name: str) -> dict[Oid, float]:
    """For each version of a name that was sent lately, the seconds since then."""
    now = time.time()  # noqa: TID251 - compared with the times of files
    return {
        oid: age_s
        for each in reversed(snapshots_in(directory_of(store.root, name)))
        if (age_s := now - _time_of(each.sent_mark)) < BASE_S and (oid := _served_as(store, each))
    }


def note_sent(store: Store, name: str, ages: Mapping[Oid, float]) -> None:
    """Takes over the `sent_ages` of machines that have other files of the same versions."""
    now = time.time()  # noqa: TID251 - compared with the times of files
    for each in snapshots_in(directory_of(store.root, name)) if ages else ():
        oid = _served_as(store, each)
        if oid is not None and oid in ages and (at := now - ages[oid]) > _time_of(each.sent_mark):
            with suppress(OSError):
                each.sent_mark.touch()
                os.utime(each.sent_mark, (at, at))


def unpublish_snapshots(store: Store, name: str, *, is_dry: bool) -> int:
    """Stops serving the snapshots of a name, and returns their number. They may be the only copies, so they stay."""
    if not on_disk.exists(directory := directory_of(store.root, name)):
        return 0
    with locked(directory):
        snapshots = snapshots_in(directory)
        count = sum(_served_as(store, each) is not None for each in snapshots)
        for snapshot in () if is_dry else snapshots:
            _forget(store, snapshot)
    return count


def collect_snapshots(store: Store, remove: Callable[[Path], None], *, is_dry: bool) -> None:
    """For `gc`: removes all snapshots but each name's newest, and those that are being fetched.

    Args:
        remove: deletes and counts one file.
    """
    for directory in all_directories(store.root):
        with locked(directory, NEXT), locked(directory):
            for file in _files_below(directory / NEXT):
                remove(file)
            for snapshot in _unneeded(store, directory, 1):
                if not is_dry:
                    _forget(store, snapshot)
                for file in _files_below(snapshot.folder):
                    remove(file)
                if not is_dry:
                    _remove(store, snapshot)


def _files_below(folder: Path) -> list[Path]:
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


def _unneeded(store: Store, directory: Path, count: int) -> list[Snapshot]:
    """All but the last `count` versions, named and labelled ones, pinned ones and some that are being fetched."""
    snapshots = snapshots_in(directory)
    served = [(each, oid) for each in snapshots if (oid := _served_as(store, each)) is not None]
    newest = {oid: each for each, oid in reversed(served)}
    distinct = [each for each, oid in served if newest[oid] is each]
    needed = distinct[:count]
    own, records = store.root.identity.public_key(), store.names.all() if len(distinct) > count else []
    named = {each.record.oid for each in records if each.key == own and not each.record.is_withdrawn}
    for oid, each in newest.items():
        if oid in named or ((blob := store.find(oid)) and blob.is_pinned):
            needed.append(each)
    made = [_time_of(each.note) for each, _ in served]
    now, fetched = time.time(), []  # noqa: TID251 - compared with the times of files
    for at, (each, _) in enumerate(served):
        sent = _time_of(each.sent_mark)
        is_late = at < 2 or sent > made[at - 2]
        if each not in needed and now - sent < (BASE_S if is_late else SENDING_S):
            fetched.append((now - sent < SENDING_S, sent - made[at], at))
    # The longest fetches have the most to lose.
    needed += [served[at][0] for _, _, at in sorted(fetched, reverse=True)[:FETCHED_MAX]]
    return [each for each in snapshots if each not in needed]


def _time_of(file: Path) -> float:
    with suppress(OSError):
        return file.stat().st_mtime
    return 0.0


def _served_as(store: Store, snapshot: Snapshot) -> Oid | None:
    """None for a snapshot that was unpublished, or whose command was killed."""
    if not snapshot.sources:
        return None
    place = store.index.place_at(snapshot.path)
    return store.index.directory_at(snapshot.path) if place is None else place[0]


def _forget(store: Store, snapshot: Snapshot) -> None:
    forget_files(store, dict(store.index.below(snapshot.folder)))
    for directory, oid in store.index.directories().items():
        if directory.parent == snapshot.folder:
            with store.index.change():
                store.records.drop_directory(oid, directory)
                if (blob := store.find(oid)) is not None and not blob.directories:
                    store.records.forget(oid)


def _remove(store: Store, snapshot: Snapshot) -> None:
    _forget(store, snapshot)
    with map_os_errors(f"cannot remove {str(snapshot.folder)!r}"):
        shutil.rmtree(snapshot.folder, ignore_errors=True)  # NFS keeps a file that the node has open
        if not on_disk.exists(snapshot.folder):
            snapshot.sent_mark.unlink(missing_ok=True)
            snapshot.note.unlink(missing_ok=True)
