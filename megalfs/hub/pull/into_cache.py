"""Places a model's files in the cache of the Hub's clients: blobs, the snapshot's links, and the ref.

Files that are in the cache already stay untouched, also behind symlinks.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import drop_link
from megalfs.engine.disk.paths import is_folder, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.pull.job import Job
from megalfs.engine.store.path_marks import (
    mark_pulled,
    note_writing,
    pulled_at,
    unmark_pulled,
)
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.cache.found import is_users_blob
from megalfs.hub.core.values import HfFile, is_commit
from megalfs.hub.pull.destination import differs, note_unknown, refusal, write_small

if TYPE_CHECKING:
    from collections.abc import Sequence

    from megalfs.config import Settings
    from megalfs.engine.protocol.tally import Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.values import Commit
    from megalfs.hub.pull.source import HfSource


log = logging.getLogger(__name__)


class IntoCache:
    """A `Destination`."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        options: PullOptions,
        source: HfSource,
        originals: Originals,
        stop: StopSignal,
    ) -> None:
        self._store = store
        self._settings = settings
        self._options = options
        self._source = source
        self._originals = originals
        self._stop = stop
        self._stray_links: dict[str, Path] = {}  # the user's symlinks that `--force` replaces, by file
        self._blob_links: dict[Path, Path] = {}  # blobs that are symlinks, and where they lead
        self._marked: list[Path] = []  # targets that may be marked as pulled until the pull ends
        self._unshown: list[HfFile] = []  # see `_show_early`

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:  # noqa: ARG002 - TARGETs share the cache
        """Reports the files that their user has edited."""
        for file in () if self._options.force else self._source.listing.files:
            self._stop.go_on()
            conflicts.attempt(partial(self._check_file, file))

    def allowed(self, files: Iterable[HfFile]) -> list[HfFile]:
        """All files."""
        return list(files)

    def begin(self, files: list[HfFile]) -> tuple[list[Job], list[HfFile]]:
        """Puts the list of files into the cache. It tells clients which files an interrupted pull left out."""
        cache, repo, listing = self._source.access.cache, self._source.repo, self._source.listing
        if [file.path for file in files] not in (
            [],
            [self._source.target.pattern],
        ):  # clients store none for one file
            if not self._source.access.is_offline:
                cache.begin_snapshot(repo, listing.commit.id)
            with suppress(MegalfsError):  # a read-only cache works without it
                cache.set_files(repo, listing.commit.id, listing.all_files)
        return [], files

    def fault(self, file: HfFile) -> MegalfsError | None:
        """A file that an offline pull lacks, or a small file that its user has edited."""
        if self._source.access.is_offline and self._source.cached(file) is None:
            return self._source.absence(file)
        if file.oid is None and not self._options.force and (place := self._edited(file)) is not None:
            return refusal(self._source.repo, file, place)
        return None

    def job(self, file: HfFile) -> Job:
        """The job that fills a file's blob, or its place in a snapshot without symlinks."""
        # A large file is hashed by its job. The owner is checked first, since another pull may add the blob meanwhile.
        is_guarded = file.oid is not None and not self._options.force
        theirs = self._foreign_copy(file) if is_guarded else None
        shown = (
            self._source.access.cache.snapshot(self._source.repo, self._source.listing.commit.id) / file.path
        )
        target, found = self._place(file, shown, is_foreign=theirs is not None)
        if file.oid is None:
            job = self._small_job(file, target)
            job.shown = shown
            return job
        with suppress(OSError):
            self._blob_links[target] = target.readlink()
            if is_guarded and theirs is None and _size_of(target) != file.size:
                drop_link(target)  # it leads to an empty file, or to a damaged one that megalfs wrote
        return Job(
            self._source.large(file, Path(file.path).name),
            target,
            is_pointer=True,
            shown=shown,
            found=found,
            refusal=None if theirs is None else refusal(self._source.repo, file, theirs),
            on_downloaded=partial(self._show_early, file),
        )

    def finish(self, jobs: Sequence[tuple[HfFile, Job]]) -> None:
        """Links the pulled files into the snapshot, and writes the ref."""
        for target in self._marked:
            unmark_pulled(self._store.root, target)
        cache, repo, commit = self._source.access.cache, self._source.repo, self._source.listing.commit
        for file, job in jobs:
            if job.error is None:
                self._drop_stray_link(file, job)
                cache.show(repo, commit.id, file)
            elif (goal := self._blob_links.get(job.target)) is not None:
                with suppress(OSError):  # the job may have removed the symlink to make room
                    job.target.symlink_to(goal)
        if not is_folder(cache.snapshot(repo, commit.id)):
            return  # `hf cache ls` skips a repository whose ref has no snapshot
        failed = [job for _, job in jobs if job.error]
        if failed and (len(failed) == len(jobs) or cache.commit(repo, self._source.target.revision)):
            return  # offline clients would get an empty snapshot, or a part in place of a whole one
        try:
            if not is_commit(self._source.target.revision) and (
                self._source.listing.is_of_url or self._is_newest(commit)
            ):
                cache.set_ref(repo, self._source.target.revision, commit.id)
        except MegalfsError as error:  # the files are there all the same
            log.warning("%s: programs that are offline may not find %s", error, repo.path)

    def _check_file(self, file: HfFile) -> None:
        """Raises PolicyError for a file that its user has edited. Only its job hashes a large one."""
        if file.fault() or file.is_xet_only:
            return
        if file.oid is None:
            place = self._edited(file)
        elif (place := self._foreign_copy(file)) is not None:
            may_be_right = self._store.oid_at(place) in {None, file.oid}
            place = None if may_be_right and _size_of(place) == file.size else place
        if place is not None:
            raise refusal(self._source.repo, file, place)

    def _edited(self, file: HfFile) -> Path | None:
        """The cached copy of a small file, if its user has changed it."""
        theirs = self._foreign_copy(file)
        return theirs if theirs is not None and differs(self._store, file, theirs) else None

    def _foreign_copy(self, file: HfFile) -> Path | None:
        """The cached file that clients read, if it has any bytes and may be its user's."""
        repo, commit, cache = self._source.repo, self._source.listing.commit.id, self._source.access.cache
        if (place := cache.stray(repo, commit, file)) is None:
            place = real_path(cache.blob(repo, file))
            is_users = cache.has_bytes(repo, file) and is_users_blob(self._store, file, place)
            return place if is_users and self._uses_blob(file) else None
        if place != real_path(cache.snapshot(repo, commit)) / file.path:
            return place  # the user's symlink leads there
        return place if _size_of(place) != 0 else None

    def _uses_blob(self, file: HfFile) -> bool:
        """Whether the snapshot links to a file's blob, or will. Otherwise a client may move the blob at any moment."""
        repo, cache = self._source.repo, self._source.access.cache
        shown = cache.snapshot(repo, self._source.listing.commit.id) / file.path
        return (on_disk.exists(shown) and on_disk.is_symlink(shown)) or cache.has_symlinks(repo)

    def _place(self, file: HfFile, shown: Path, *, is_foreign: bool) -> tuple[Path, Path | None]:
        """Prepares the target of a file. Returns it, with a cached file that may have the right bytes."""
        repo, commit, cache = self._source.repo, self._source.listing.commit.id, self._source.access.cache
        found = self._source.cached(file)
        if (stray := cache.stray(repo, commit, file)) is not None:
            found = stray if _size_of(stray) == file.size else None
            target = shown if is_foreign else self._stray_target(file, found)
        elif not self._uses_blob(file):
            drop_link(target := cache.make_shown(repo, commit, file))
        elif found is None or not cache.is_in_place(found, repo, commit, file):
            target = cache.begin_blob(repo, commit, file)
        elif file.oid is not None:
            target = cache.blob(repo, file)
        else:
            is_right = file.has_content(found.read_bytes())
            target = found if is_right else cache.make_blob(repo, file)
        self._marked.append(target)
        return target, found

    def _stray_target(self, file: HfFile, found: Path | None) -> Path:
        """The target of a file that the snapshot holds apart from its blob."""
        if file.oid is None and found is not None and file.has_content(found.read_bytes()):
            return found
        shown = self._source.access.cache.make_shown(self._source.repo, self._source.listing.commit.id, file)
        if not on_disk.is_symlink(shown):
            return shown
        self._stray_links[file.path] = shown  # it stays until the blob has arrived
        return self._source.access.cache.make_blob(self._source.repo, file)

    def _small_job(self, file: HfFile, target: Path) -> Job:
        store = self._store
        if pulled_at(store.root, target) is None:  # a large file is marked as found when it is hashed
            note_unknown(store, target)
        read = cache(partial(self._read_small, file, target))
        if on_disk.is_symlink(target):  # the blob was moved, and has other content now
            read()  # the link stays if the file cannot be read
            drop_link(target)
        job = write_small(self._settings, self._originals, file, target, read, is_expendable=lambda: True)
        self._unshown.append(file)
        return job

    def _read_small(self, file: HfFile, target: Path) -> tuple[bytes, Tally]:
        """Reads a small file that is about to be written to `target`."""
        fetched, root = self._source.read_small(file), self._store.root
        self._stop.go_on()
        note_writing(root, target)
        mark_pulled(
            root, target, Oid(bytes(32))
        )  # only now, since a client may take over after an interrupted pull
        return fetched.content, fetched.tally()

    def _show_early(self, file: HfFile) -> None:
        """Links a downloaded file and the small ones, in case the pull is interrupted. `finish` reports errors.

        `hf cache` counts only linked blobs. The ref waits for the end, since old clients load partial snapshots.
        """
        cache, repo = self._source.access.cache, self._source.repo
        small, self._unshown = self._unshown, []
        with suppress(MegalfsError, OSError):
            for each in (file, *small):
                cache.show(repo, self._source.listing.commit.id, each)

    def _drop_stray_link(self, file: HfFile, job: Job) -> None:
        """Removes the user's symlink from the snapshot, unless it leads to the right bytes."""
        link = self._stray_links.get(file.path)
        if link is None or not on_disk.exists(job.target):
            return
        if job.found is None or self._store.oid_at(job.found) != job.wanted.oid:
            drop_link(link)

    def _is_newest(self, commit: Commit) -> bool:
        """Whether to write the ref. While the Hub is away, an existing ref may be newer."""
        if self._source.access.cache.commit(self._source.repo, self._source.target.revision) is None:
            return True
        with suppress(TemporaryError):
            self._source.access.hub.check_here()
            return commit.is_current
        return False


def _size_of(path: Path) -> int | None:
    with suppress(OSError):
        return path.stat().st_size
    return None
