"""Finds the conflicts of a whole command before its first byte, so that a refusal changes no file."""

import logging
import os
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.disk.target import among_other_pulls, in_the_way, two_contents
from megalfs.engine.net.threads import each_in_daemon_thread
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.publish.ingest import hash_path
from megalfs.engine.store.path_marks import BY_ADDRESS, pulled_at, pulled_source
from megalfs.engine.store.reasons import CLUSTER
from megalfs.engine.store.records import HashedFile
from megalfs.engine.writing.link_file import is_own_link
from megalfs.engine.writing.other_sources import replace_others
from megalfs.errors import CancelledByUserError, MegalfsError, PolicyError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from megalfs.engine.net.threads import StopSignal
    from megalfs.engine.pull.job import Job
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.originals import Originals

log = logging.getLogger(__name__)

TRANSACTION_S_MAX = 1.0  # other writers wait meanwhile
HASHED_AT_ONCE = 4  # large files, as many as are pulled at once


class Conflicts:
    """Collects the refusals of one command. Methods block.

    Attributes:
        equal: the unknown targets that have the right bytes already. Their jobs need not hash them again.
    """

    def __init__(
        self,
        store: Store,
        originals: Originals,
        stop: StopSignal,
        *,
        keeps_links: bool,
        unedited: Path | None,
    ) -> None:
        """
        Args:
            keeps_links: the setting `link` is "sym".
            unedited: as in `PullOptions`.
        """
        self.equal: dict[Path, HashedFile] = {}
        self._store = store
        self._originals = originals
        self._stop = stop
        self._keeps_links = keeps_links
        self._unedited = unedited
        self._refusals: list[PolicyError] = []
        self._reserved: dict[Path, object] = {}

    def add(self, refusal: PolicyError) -> None:
        """Notes a conflict that the caller has found."""
        self._refusals.append(refusal)

    def attempt(self, check: Callable[[], object]) -> None:
        """Runs a check that raises PolicyError for a conflict."""
        try:
            check()
        except PolicyError as refusal:
            self.add(refusal)

    def reserve(self, files: Iterable[tuple[Path, object]]) -> None:
        """Notes the paths of one of several TARGETs, each with an id of its content."""
        for path, content in files:
            if self._reserved.setdefault(path, content) != content:
                self.add(two_contents(path))

    def check_targets(self, jobs: Sequence[Job]) -> None:
        """Looks at the file that each job finds in its way."""
        there = [job for job in jobs if not job.is_settled and os.path.lexists(job.target)]
        large = [job for job in there if (job.wanted.size or BULK_BYTES_MAX + 1) > BULK_BYTES_MAX]
        others = set(large)
        waiting = deque(job for job in there if job not in others)
        while waiting:
            with self._store.index.change():  # touched files get new records
                commit_at = time.monotonic() + TRANSACTION_S_MAX
                while waiting and time.monotonic() < commit_at:
                    self._check(waiting.popleft())
        each_in_daemon_thread(self._check, large, at_once=HASHED_AT_ONCE)

    def differs(self, job: Job) -> bool:
        """Whether a job's target is missing, or has other bytes. An unknown file is hashed."""
        target, wanted = job.target, job.wanted
        if job.is_settled or target in self.equal:
            return False
        if not os.path.lexists(target):
            return True
        if on_disk.is_symlink(target):
            return not self._store.oid_among(real_path(target), {wanted.oid: wanted.size}, self._stop.go_on)
        known = self._originals.blob_at(target)
        return not self._is_equal(job) if known is None else known != wanted.oid

    def raise_any(self) -> None:
        """Raises one PolicyError for all conflicts. It names the first, and the others are logged."""
        folders = {
            folder
            for parent in {path.parent for path in self._reserved}
            for folder in (parent, *parent.parents)
        }
        self._refusals += map(two_contents, folders.intersection(self._reserved))
        self._reserved = {}
        if not self._refusals:
            return
        first, *others = sorted({str(each): each for each in self._refusals}.values(), key=str)
        for other in others:
            log.warning("%s", other)
        if not others:
            raise first
        raise PolicyError(
            f"{len(others) + 1} paths are in the way, so nothing is pulled: {first}", hint=first.hint
        )

    def _check(self, job: Job) -> None:
        self._stop.go_on()
        try:
            among_other_pulls(job.target, partial(self._check_once, job))
        except PolicyError as refusal:
            self.add(job.refusal if isinstance(job.refusal, PolicyError) else refusal)
        except CancelledByUserError:
            raise
        except MegalfsError:  # the disk fails, which the job reports
            pass

    def _check_once(self, job: Job) -> None:
        target, wanted, originals = job.target, job.wanted, self._originals
        if self._keeps_links and on_disk.is_symlink(target):
            sizes = {wanted.oid: wanted.size}
            if is_own_link(self._store, target) or self._store.oid_among(
                real_path(target), sizes, self._stop.go_on
            ):
                return
        if job.is_expendable and not on_disk.is_symlink(target):
            return
        originals.distrust_old_entry(target, wanted.oid)
        if originals.may_replace(target) or originals.blob_at(target) == wanted.oid:
            self._tell_replaced(job)
            return
        if not (is_kept_link(target, self._unedited) or self._is_equal(job)):
            raise in_the_way(target)

    def _tell_replaced(self, job: Job) -> None:
        """Says that a peer's or a publisher's file replaces a download. Each scheme speaks for its own files."""
        root, target, source = self._store.root, job.target, job.wanted.source
        if (
            source
            and not source.startswith(BY_ADDRESS)
            and pulled_source(root, target).startswith(BY_ADDRESS)
        ):
            is_other = job.wanted.oid != pulled_at(root, target) == self._originals.blob_at(target)
            replace_others([target] if is_other else [], "this pull", may_replace=True)

    def _is_equal(self, job: Job) -> bool:
        target, wanted = job.target, job.wanted
        if (stamp := stamp_of(target)) is None or wanted.size not in {None, stamp.size}:
            return False
        try:
            manifest, stamp = hash_path(target, None, self._stop.go_on)
        except CancelledByUserError:
            raise
        except MegalfsError:  # it is written to, or may not be read
            return False
        if manifest.oid == wanted.oid:
            self.equal[target] = HashedFile(str(target), manifest, stamp, CLUSTER)
        return manifest.oid == wanted.oid


def is_kept_link(target: Path, unedited: Path | None) -> bool:
    """Whether a file of a kept version has another hard link. That link keeps an edit."""
    with suppress(OSError):
        return unedited is not None and target.is_relative_to(unedited) and target.stat().st_nlink > 1
    return False
