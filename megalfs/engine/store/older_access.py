"""Translates the access rules of format 1 into reasons. No blob gains a reader.

There, `restricted` lists the subjects of a blob: paths, repositories, remotes, trees, the blob itself, and two marks.
A blob is public if it has no subject, or one without rows in `readers`.
"""

import hashlib
import logging
import os
from collections import defaultdict
from functools import cache
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.mounts import real_unless_hanging
from megalfs.engine.disk.paths import entries, has_bytes, real_path
from megalfs.engine.disk.syncs import sync_files, sync_noted
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.store.access import path_of, subject_text
from megalfs.engine.store.arrivals import ANY_TARGET
from megalfs.engine.store.path_marks import HUB_ANSWERS
from megalfs.engine.store.reasons import (
    EVERYONE,
    FOUND,
    LOST,
    PUBLIC,
    TWIN,
    Lists,
    Presence,
    Reason,
    Reasons,
    audience,
    copy_for,
    covered,
    encode_reasons,
    gated,
)
from megalfs.engine.store.repo_db import OLDER_VERSION, RepoDb
from megalfs.engine.store.root import REPOS_NAME
from megalfs.engine.store.state import FileState, place_state

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.engine.store.blob_access import BlobAccess
    from megalfs.engine.store.index import Blob

log = logging.getLogger(__name__)

_FOUND, _GATED = (hashlib.sha256(b"megalfs:%s:v1" % each).hexdigest() for each in (b"found", b"gated"))
_CLOSED_BY = "closed-by-1.log"  # the other endpoint that said that a blob is gated
_REPO = "did:repo:"


class _OlderRules:
    """The tables of format 1, in memory."""

    def __init__(self, access: BlobAccess, db: RepoDb | None) -> None:
        self.subjects: dict[str, set[str]] = defaultdict(set)
        self.readers: dict[str, frozenset[str]] = {}
        self._closed_by = key_log(access.root.host, _CLOSED_BY).read()
        if db is not None:
            for oid, subject in db.rows("SELECT oid, subject FROM restricted"):
                self.subjects[str(oid)].add(str(subject))
            for subject, keys in db.rows("SELECT subject, group_concat(key) FROM readers GROUP BY subject"):
                self.readers[str(subject)] = frozenset(str(keys).split(","))
        paths = {path_of(each): keys for each, keys in self.readers.items() if each.startswith("/")}
        # A git-lfs storage with only our own key was the subject of hidden objects.
        self.storages = {each for each, keys in paths.items() if len(keys) == 1 and _is_storage(Path(each))}
        private = {each: keys for each, keys in paths.items() if each not in self.storages}
        self.lists = Lists(private, self.readers.get, root=f"{real_path(access.root.path)}/")
        self._real = cache(lambda path: real_unless_hanging(Path(path)))

    def is_public(self, oid: Oid) -> bool:
        subjects = self.subjects.get(str(oid), ())
        return not subjects or any(each not in self.readers for each in subjects)

    def reasons(self, oid: Oid) -> Reasons:
        """All reasons of a blob, wherever its files are."""
        subjects, found = self.subjects.get(str(oid), set()), set[Reason]()
        for subject in subjects:
            keys = self.readers.get(subject)
            if subject.startswith(_REPO):
                found.add(Reason("repo", subject))
            elif keys is None:
                found |= PUBLIC
            elif subject == _FOUND:
                found |= FOUND
            elif subject == _GATED or (subject == str(oid) and _GATED in subjects):
                found |= gated(self._closed_by.get(str(oid), ""))
            elif not subject.startswith("/"):
                found |= copy_for(keys)
            elif (path := path_of(subject)) in self.storages:
                found.add(Reason("hidden", path))
            else:
                found.add(Reason("path", path, tuple(sorted(keys))))
        if self.is_public(oid):
            return frozenset(each._replace(rank=0) for each in found) or PUBLIC
        return frozenset(found)

    def of_files(self, blob: Blob, is_in_root: Iterable[bool]) -> list[Reasons]:
        """The reasons of each file of a blob.

        A path goes to the files that it contains. If none of them holds the blob now, as after a move, it goes to all.
        """
        reasons = self.reasons(blob.oid)
        if reasons == PUBLIC and not (self.lists.paths or blob.directories):
            return [PUBLIC] * len(blob.places)
        paths = {each for each in reasons if each.kind == "path"}
        chosen = [reasons - paths for _ in blob.places]
        for reason in paths:
            top = self._real(reason.name)
            inside = [
                place.path.is_relative_to(reason.name) or place.path.is_relative_to(top)
                for place in blob.places
            ]
            states = (place_state(each, blob.size, may_wait=False) for each in compress(blob.places, inside))
            is_held = FileState.WHOLE in states
            chosen = [
                each | {reason} if is_in or not is_held else each
                for each, is_in in zip(chosen, inside, strict=True)
            ]
        named = {Reason("public", str(self._real(each))) for each in blob.directories}
        for number, (place, is_tree) in enumerate(zip(blob.places, is_in_root, strict=True)):
            own = chosen[number]
            own = own - PUBLIC | named if is_tree and named and own >= PUBLIC else own
            chosen[number] = frozenset(covered(each, str(place.path), self.lists) for each in own) or TWIN
        return chosen


def _is_storage(path: Path) -> bool:
    return path.name == "lfs" and os.access(path.parent / "HEAD", os.F_OK)


def import_access(access: BlobAccess) -> None:
    """Gives every recorded file its reasons, in one transaction. Warns of the files that stop being public."""
    root, index = access.root, access.index
    path, db = root.host / REPOS_NAME, None
    if has_bytes(path):
        db = RepoDb(path, is_upgraded=False)
        if db.upgrade(OLDER_VERSION) > OLDER_VERSION:  # only the mark of the format was lost
            db.close()
            return
    elif index.file.ask("SELECT 1 FROM places WHERE reasons NOT IN ('', ?) LIMIT 1", (encode_reasons(LOST),)):
        return  # a copy of records that have their reasons
    try:
        older = _OlderRules(access, db)
        closed = []
        with index.change():
            for blob in access.index.blobs():
                chosen = older.of_files(blob, (root.has_blob_at(place.path) for place in blob.places))
                for place, reasons in zip(blob.places, chosen, strict=True):
                    index.set_reasons(blob.oid, place.path, reasons)
                if older.is_public(blob.oid) and any(each != PUBLIC for each in chosen):
                    closed.append(blob)
        for oid, files in access.files(blob.oid for blob in closed).items():
            if audience(files, older.lists) is not EVERYONE:
                directories = [each for blob in access.index.blobs([oid]) for each in blob.directories]
                paths = (file.path for file in files if file.presence is not Presence.GONE)
                for each in directories or paths:
                    log.warning(
                        "%s was public, but lies below a private path; only its readers get it now", each
                    )
        if not root.is_read_only:
            _import_unrecorded(access, older)
            sync_noted()
            sync_files(entries(root.places))
            index.file.sync()
            if db is not None:
                db.upgrade()  # this drops `restricted`, so the reasons must be on the disk
                with db.writing() as tables:
                    rows = [(subject_text(each),) for each in older.storages]
                    tables.executemany("DELETE FROM readers WHERE subject = ?", rows)
    finally:
        if db is not None:
            db.close()


def _import_unrecorded(access: BlobAccess, older: _OlderRules) -> None:
    """Keeps the lists of blobs without a file: named ones, left-over bundles, found files and unfinished pulls."""
    host = access.root.host
    private = [oid for oid in map(Oid.parse, older.subjects) if not older.is_public(oid)]
    gone = set(private) - {oid for oid, _ in access.index.places_of(private)}
    kept = {str(SignedName.parse(each).record.oid) for each in access.index.names.all()} | {
        each.stem for each in entries(host / "repos/bundles")
    }
    by_keys: dict[frozenset[str], list[Oid]] = defaultdict(list)
    for oid in gone:
        if str(oid) in kept:
            access.set_last_reasons(oid, older.reasons(oid))
        if _GATED in older.subjects[str(oid)]:
            key_log(host, HUB_ANSWERS).put(str(oid), "gated")
        elif str(oid) in older.subjects[str(oid)]:
            by_keys[older.readers[str(oid)]].append(oid)
    for keys, oids in by_keys.items() if entries(access.root.partials) else ():
        access.notes.put(keys, [(oid, ANY_TARGET) for oid in oids])
