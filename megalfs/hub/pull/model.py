"""Pulls files from the Hugging Face Hub.

Without a destination directory, files go into the cache of the Hub's clients. A large file is a blob: the Hub lists its
oid, and acts as an origin. Small files have only a git id, so this module reads them itself. Files that are in the
cache already stay untouched, also behind symlinks.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec.structs import replace

from megalfs.engine.disk.claim import remove_overtaken
from megalfs.engine.disk.files import drop_link, exists, is_folder, kind_of, map_os_errors, real_path
from megalfs.engine.disk.foreign import is_in_cache
from megalfs.engine.disk.stamp import ChangedError, stamp_of
from megalfs.engine.disk.target import TRIES_MAX, among_other_pulls, in_the_way, make_parent
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import StopSignal, each_in_daemon_thread
from megalfs.engine.protocol.pathrules import escape_for_terminal, parents_of, work_tree_fault
from megalfs.engine.protocol.places import is_loopback
from megalfs.engine.publish.ingest import publish_many, take_up
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.pull.job import Job, Jobs, small_job
from megalfs.engine.pull.request import Located
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.path_marks import (
    is_found,
    mark_pulled,
    note_found,
    note_writing,
    pulled_at,
    unmark_pulled,
)
from megalfs.engine.store.reasons import CLUSTER, FOUND, HUB, NO_SHARE, PUBLIC, Reason, gated
from megalfs.errors import MegalfsError, NotFoundError, PolicyError, TemporaryError
from megalfs.hub.cache.directory import NOTES, HfDirectory, holds_file
from megalfs.hub.cache.found import is_users_blob
from megalfs.hub.cache.lists import record_list, recorded_list
from megalfs.hub.cache.notes import is_local_download
from megalfs.hub.cache.unsynced import marked_in, recover
from megalfs.hub.core.model_files import WEIGHTS
from megalfs.hub.core.values import CachedCommit, HfFile, is_commit, is_provisional, xet_only_error
from megalfs.hub.others import ALONE, Others, found_models
from megalfs.hub.pull.lookup import HfLookup
from megalfs.hub.pull.share import HfShare
from megalfs.hub.pull.target import HfAccess, OtherVersionError
from megalfs.hub.readers import follow_hub, reasons_of
from megalfs.hub.wanted import WantedFile, are_many

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Snapshot, Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.options import PullOptions, Stage
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.excerpt import Share
    from megalfs.hub.core.values import Commit
    from megalfs.hub.pull.target import HfListing, HfTarget

log = logging.getLogger(__name__)

NO_NODE = "HF_ENDPOINT names this machine: if no node runs there, start one or unset HF_ENDPOINT"
READ_AT_ONCE = 8  # small files: a model has some dozen, and each costs a round trip or two


class HfPull:
    """Resolves one `hf://` target, and places its files. Methods block."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        target: HfTarget,
        directory: Path | None,
        access: HfAccess,
        share: Share,
        originals: Originals,
    ) -> None:
        """
        Args:
            directory: the destination, or None for the cache.
        """
        self._share = share
        self._typed, directory = directory, None if directory is None else real_path(directory)
        self._node = node
        self._options = options
        self._found = found_models(node, access.cache)
        self._others = Others(node, self._found, more=options.sources.peers)
        self._may_go_back = options.force and not access.spares_newer
        access = replace(
            access, directory=directory, root=node.store.root.path, prefers_cache=self._may_go_back
        )
        self._lookup = HfLookup.of(node, access, self._others)
        self._is_upstream = self._lookup.is_upstream
        self._target = target
        self._directory = directory
        self._listing: HfListing | None = None
        self._originals = originals
        self._has_many = False
        self._of_xet: set[Oid | None] = (
            set()
        )  # the Hub has not listed these oids, so it does not decide their readers
        self._linked: dict[str, bool] = {}  # see `_is_linked`
        self._jobs: list[tuple[HfFile, Job]] = []
        self._made: list[Job] = []  # the files that `--layers` and `--experts` make
        self._may_give_out = self._is_upstream or self._is_own_node()
        self._endpoint = hashlib.sha256(self._access.hub.url.encode()).hexdigest()[:32]
        self._small_found: set[Oid] = set()  # small files from caches, if the Hub is another endpoint
        self._stray_links: dict[str, Path] = {}  # the user's symlinks that `--force` replaces, by file
        self._blob_links: dict[Path, Path] = {}  # blobs that are symlinks, and where they lead
        self._unshown: list[HfFile] = []  # see `_show_early`
        self._marked: list[Path] = []  # see `_is_users`
        self._outdated: dict[str, bool] = {}  # see `_follows_the_hub`
        self._recorded: dict[str, Oid] = {}  # by file: the indexed blob at a target that is not written yet
        chosen = self._access.include, self._access.exclude, self._access.keeps_dropped
        selection = repr((target.repo.path, target.revision, target.pattern, *chosen))
        self._written = None if directory is None else HfDirectory(node.store, directory, selection)
        self.notes: list[str] = []
        self.stage: Stage | None = None
        self.stop = StopSignal()  # `begin` then writes no further file
        self._bytes_total = 0
        self._read = Jobs()  # the small files that `begin` has written so far

    @property
    def _access(self) -> HfAccess:
        return self._lookup.access

    def look_up(self) -> None:
        """Asks the Hub for the list of files.

        Raises:
            MegalfsError: the Hub refuses or is unavailable, or there is no such file.
        """
        try:
            listing = self._lookup.files(self._target)
        except TemporaryError as error:
            if not self._is_upstream and self._is_on_this_machine() and not self._is_own_node():
                error.hint = error.hint or NO_NODE
            elif self._node.cluster.is_alone:
                error.hint = error.hint or ALONE
            raise
        self._listing, self._target = listing, listing.target
        if not self._share and any(file.is_xet_only for file in listing.files):
            from megalfs.hub.pull.xet_v2 import XetStage

            place = self._directory or self._access.cache.directory
            self.stage = XetStage(self._node, self._options, self._access.hub, listing, place, self._staged)

    def _staged(self, listing: HfListing) -> None:
        assert self._listing is not None
        self._of_xet = {
            new.oid for new, old in zip(listing.files, self._listing.files, strict=True) if new != old
        }
        self._listing = listing

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Reports the files that are in the way, in the directory or in the cache."""
        assert self._listing is not None
        if self._typed is None or (directory := self._directory) is None:
            for file in () if self._options.force else self._listing.files:
                self.stop.go_on()
                conflicts.attempt(partial(self._check_cached, file))
            return
        follow_move(self._node.store, self._typed, is_download=is_folder(self._typed / NOTES))
        is_work_tree = _is_in_work_tree(directory)
        files = [
            each
            for each in self._listing.files
            if not (each.fault() or (is_work_tree and work_tree_fault(each.path)))
        ]
        if self._share:  # only the headers of the weights tell which of them are written
            files = [each for each in files if not each.path.endswith((*WEIGHTS, ".index.json"))]
        if not is_alone:
            conflicts.claim((directory / each.path, str(each.oid or each.etag)) for each in files)
        jobs: list[Job] = []
        for file in files:
            self.stop.go_on()
            check = partial(self._check_file, file, directory, jobs)
            conflicts.attempt(partial(among_other_pulls, directory / file.path, check))
        conflicts.check_targets(jobs)

    def _check_cached(self, file: HfFile) -> None:
        """Raises PolicyError for a file that its user has edited. Only its job hashes a large one."""
        if file.fault() or file.is_xet_only:
            return
        if file.oid is None:
            place = self._in_the_way(file)
        elif (place := self._foreign_copy(file)) is not None:
            may_be_right = self._node.store.oid_at(place) in {None, file.oid}
            place = None if may_be_right and _size_of(place) == file.size else place
        if place is not None:
            raise self._refusal(file, place)

    def _check_file(self, file: HfFile, directory: Path, jobs: list[Job]) -> None:
        """Raises PolicyError for a conflict. A large file gets a job instead, which only serves the check."""
        place = directory / file.path
        if self._is_linked(file):
            return
        for folder in map(directory.joinpath, parents_of(file.path)):
            if os.path.lexists(folder) and (folder.is_symlink() or not is_folder(folder)):
                raise PolicyError(
                    f"will not write below {str(folder)!r}: it is a {kind_of(folder.lstat().st_mode)}"
                )
        if not os.path.lexists(place) or self._follows_the_hub(file):
            return
        if self._options.force and is_in_cache(real_path(place)):
            return
        if not self._options.force and self._in_the_way(file) is not None:
            raise self._refusal(file, place)
        if file.oid is not None:
            jobs.append(Job(Wanted(oid=file.oid, name=place.name, size=file.size), place, is_pointer=False))
        elif not (self._originals.may_replace(place) or holds_file(self._node.store, place, file)):
            raise in_the_way(place)

    def begin(self) -> list[Job]:
        """Reads the small files of the list; the large ones are left to be pulled.

        Raises:
            MegalfsError: the Hub refuses or is unavailable, or a target may not be replaced.
        """
        assert self._listing is not None
        listing, commit = self._listing, self._listing.commit
        files = list(self._allowed(listing.files))
        is_single = [file.path for file in listing.files] == [self._target.path]
        if is_provisional(listing.all_files) and not (is_single or self._access.is_offline):
            self.notes.append(f"{self._target.repo.path} may have more files: the Hub's list is unavailable")
        if self._is_upstream:
            self._has_many = are_many(files)
            self._others.note(self._access.hub, self._target.repo, commit)
        if not self._found.would_wait(self._target.repo):
            folder = self._access.cache.directory / self._target.repo.folder
            recover(self._node.store, marked_in([folder]), self.stop.go_on)
        for file in files:
            self._found.look_for(self._target.repo, commit.id, file)
        if self._typed is not None:
            with map_os_errors(f"cannot make the directory {str(self._typed)!r}"):
                self._typed.mkdir(parents=True, exist_ok=True)
        made: list[Job] = []
        if self._share:
            assert self._directory is not None
            share = HfShare(
                self._node,
                self._options,
                self._target.repo,
                commit,
                self._directory,
                self._share,
                self._originals,
            )
            made, files = share.split(files, self._lookup)
            self._made = made
            self.notes += share.notes
        if self._directory is not None and not listing.is_of_url:
            if not (listing.is_confirmed or self._may_go_back or is_commit(self._target.revision)):
                self._check_version(self._directory, files)
            if not (is_single or is_provisional(listing.all_files)):
                whole, root = CachedCommit(commit.id, listing.all_files), self._node.store.root.path
                record_list(root, self._directory, self._target.repo, self._target.revision, whole)
        # Clients store no list for a single file.
        if self._directory is None and [file.path for file in files] not in ([], [self._target.pattern]):
            self._store_list(listing)
        self._bytes_total = sum(file.size for file in files)
        # Only missing small files need the network now. For the others, threads would compete for the interpreter.
        missing = [file for file in files if file.oid is None and not self._is_cached(file)]
        jobs = each_in_daemon_thread(self._counted_job, missing, at_once=READ_AT_ONCE)
        read = dict(zip(missing, jobs, strict=True))
        self._jobs = [(file, read.get(file) or self._job_or_fault(file)) for file in files]
        self._unshown = [file for file, job in self._jobs if job.final is not None]
        jobs = [job for _, job in self._jobs]
        # An excerpt sets its readers once it has an oid.
        self._set_reasons(commit, [job for job in jobs + made if job.error is None and job.pull is None])
        self._record([job for job in jobs + made if job.final is not None])
        if self._typed is not None and self._directory is not None and self._typed != self._directory:
            for job in (each for each in jobs + made if each.error is None):
                job.typed = self._typed / job.path.relative_to(self._directory)
        return jobs + made

    def snapshot(self) -> Snapshot | None:
        """The progress of the small files that `begin` writes."""
        return replace(self._read.snapshot(), bytes_total=self._bytes_total) if len(self._read) else None

    def _store_list(self, listing: HfListing) -> None:
        """Puts the list of files into the cache. It tells clients which files an interrupted pull left out."""
        cache, repo, commit = self._access.cache, self._target.repo, listing.commit.id
        if not self._access.is_offline:
            cache.begin_snapshot(repo, commit)
        with suppress(MegalfsError):  # a read-only cache works without it
            cache.set_files(repo, commit, listing.all_files)

    def _check_version(self, directory: Path, files: Iterable[HfFile]) -> None:
        """Raises OtherVersionError if a stored list would replace a file, since that file may be newer."""
        assert self._listing is not None
        assert self._written is not None
        commit, target = self._listing.commit, self._target
        last = recorded_list(self._node.store.root.path, directory, target.repo, target.revision)
        if commit.is_current and last is not None and last.id != commit.id:
            # The Hub has named this commit to this root since the last pull, so that pull's files are older.
            older = {file.path for file in last.files if self._written.has_note(file)}
            files = [file for file in files if file.path not in older and self._written.is_own(file.path)]
        for file in files:
            if file.fault() is not None or not (place := directory / file.path).is_file():
                continue
            if self._follows_the_hub(file) and self._written.has_note(file):
                continue  # an interrupted pull was about to update it
            if self._options.force:
                is_pulled = last is not None or self._written.is_own(file.path)
                is_replaceable = is_pulled or is_local_download(directory, file.path)
            else:
                is_replaceable = self._follows_the_hub(file)
            if is_replaceable and not holds_file(self._node.store, place, file):
                raise OtherVersionError(
                    f"{str(place)!r} differs from the stored list of {self._target.repo.path}, and may be newer",
                    hint="pull again when the Hub answers; --force replaces it now",
                )

    def _counted_job(self, file: HfFile) -> Job:
        self._read.extend([job := self._job_or_fault(file)])
        return job

    def _record(self, jobs: list[Job]) -> None:
        """Adds small files to the index. Another pull or a client may replace one meanwhile."""
        store = self._node.store
        try:
            for reasons in {job.wanted.reasons for job in jobs}:
                paths = [job.target for job in jobs if job.wanted.reasons == reasons]
                list(publish_many(store, paths, why=given(reasons or FOUND)))
        except (ChangedError, NotFoundError):
            for job in jobs:
                for _ in range(TRIES_MAX):
                    if take_up(
                        store, job.target.resolve(), job.wanted.oid, why=given(job.wanted.reasons or FOUND)
                    ):
                        break

    def _show_early(self, file: HfFile) -> None:
        """Links a downloaded file and the small ones, in case the pull is interrupted. `finish` reports errors.

        `hf cache` counts only linked blobs. The ref waits for the end, since old clients load partial snapshots.
        """
        assert self._listing is not None
        cache, repo = self._access.cache, self._target.repo
        small, self._unshown = self._unshown, []
        with suppress(MegalfsError, OSError):
            for each in (file, *small):
                cache.show(repo, self._listing.commit.id, each)

    def finish(self) -> None:
        """Links the pulled files into the snapshot, and writes the ref."""
        assert self._listing is not None
        for target in self._marked:
            unmark_pulled(self._node.store.root, target)
        done = [(job.target, job.wanted.oid) for _, job in self._jobs if job.final is not None]
        remove_overtaken(done, self._node.store.root.owner())
        if self._written is not None:
            self._finish_directory(self._written, self._listing)
            return
        cache, repo, commit = self._access.cache, self._target.repo, self._listing.commit
        for file, job in self._jobs:
            if job.error is None:
                self._drop_stray_link(file, job)
                cache.show(repo, commit.id, file)
            elif (goal := self._blob_links.get(job.target)) is not None:
                with suppress(OSError):  # the job may have removed the symlink to make room
                    job.target.symlink_to(goal)
        if not is_folder(cache.snapshot(repo, commit.id)):
            return  # `hf cache ls` skips a repository whose ref has no snapshot
        if self._jobs and all(job.error for _, job in self._jobs):
            return  # offline clients would get an empty snapshot, perhaps in place of a whole one
        try:
            if not is_commit(self._target.revision) and (self._listing.is_of_url or self._is_newest(commit)):
                cache.set_ref(repo, self._target.revision, commit.id)
        except MegalfsError as error:  # the files are there all the same
            log.warning("%s: programs that are offline may not find %s", error, repo.path)

    def _finish_directory(self, written: HfDirectory, listing: HfListing) -> None:
        """Updates the directory's notes, and removes the files that a complete new version lacks."""
        written.forget_others(file for file, job in self._jobs if job.error is None)
        for file, job in self._jobs:
            if job.error is None:
                has_changed = self._recorded.get(file.path, job.wanted.oid) != job.wanted.oid
                if has_changed and not written.has_note(file):
                    note_found(self._node.store.root, job.target)  # its user has put it over a pulled file
        for job in (each for each in self._made if each.final is not None):
            assert self._directory is not None
            path, oid = job.target.relative_to(self._directory).as_posix(), job.wanted.oid
            excerpt = HfFile(path, job.size, str(oid), oid)
            if self._originals.is_pulled(job.target):
                written.note(excerpt)
            written.forget_others([excerpt])
        is_complete = all(job.error is None for _, job in self._jobs)
        is_listed = listing.commit.is_current and not is_provisional(listing.all_files)
        is_single = [file.path for file in listing.files] == [self._target.pattern]
        may_remove = not self._access.keeps_dropped and self._options.delete is not False
        if is_complete and is_listed and not is_single and may_remove:
            written.remove_dropped({file.path for file in listing.all_files}, self._originals)

    def _note_written(self, file: HfFile) -> None:
        if self._written is not None:
            self._recorded.pop(file.path, None)
            self._written.note(file)

    def _drop_stray_link(self, file: HfFile, job: Job) -> None:
        """Removes the user's symlink from the snapshot, unless it leads to the right bytes."""
        link = self._stray_links.get(file.path)
        if link is None or not job.target.exists():
            return
        if job.found is None or self._node.store.oid_at(job.found) != job.wanted.oid:
            drop_link(link)

    def _is_own_node(self) -> bool:
        """Whether `HF_ENDPOINT` names this root's node, which is a proxy for `hub_upstream`."""
        port, running = urlsplit(self._access.hub.url).port, self._node.store.root.processes.read_node()
        return self._is_on_this_machine() and running is not None and port == running.http_port

    def _is_on_this_machine(self) -> bool:
        host = urlsplit(self._access.hub.url).hostname or ""
        return host == "localhost" or is_loopback(host)

    def _is_newest(self, commit: Commit) -> bool:
        """Whether to write the ref. While the Hub is away, an existing ref may be newer."""
        if self._access.cache.commit(self._target.repo, self._target.revision) is None:
            return True
        with suppress(TemporaryError):
            self._access.hub.check_here()
            return commit.is_current
        return False

    def _set_reasons(self, commit: Commit, jobs: list[Job]) -> None:
        """Applies the Hub's answer to the files that are here, and gives it to the jobs for their new files.

        Another endpoint opens neither found files nor those that it has not closed itself. While the Hub is away, a
        public file stays public.
        """
        node, oids = self._node, {job.wanted.oid for job in jobs} - self._of_xet
        may_tell = commit.is_current if commit.is_restricted else node.settings.share
        if self._may_give_out:
            reasons = reasons_of(commit)
            follow_hub(node, oids if may_tell else (), reasons)
        else:
            reasons = gated(self._endpoint, is_certain=commit.is_current) if commit.is_restricted else PUBLIC
            answer = reasons if commit.is_restricted else frozenset({Reason("public", self._endpoint)})
            node.access.follow_hub(oids if may_tell else (), answer)
        is_final = self._may_give_out and (commit.is_current or not commit.is_restricted)
        for job in jobs:
            oid, own = job.wanted.oid, reasons
            if oid in self._of_xet:
                own = CLUSTER
            elif not is_final and (oid in self._small_found or self._found.is_unshared(oid)):
                own = FOUND
            elif not commit.is_current and self._found.is_shared(oid):
                own = HUB
            job.wanted = replace(job.wanted, reasons=own if node.settings.share else own | NO_SHARE)

    def _allowed(self, files: Iterable[HfFile]) -> Iterable[HfFile]:
        """Leaves out files that would configure git, if the directory is in a work tree."""
        directory = self._directory
        is_work_tree = directory is not None and _is_in_work_tree(directory)
        for file in files:
            if is_work_tree and (fault := work_tree_fault(file.path)) is not None:
                self.notes.append(
                    f"'{escape_for_terminal(file.path)}' is skipped in a git work tree: {fault}"
                )
            else:
                yield file

    def _job_or_fault(self, file: HfFile) -> Job:
        """The job for a file. An impossible file gets a failed job, so that the other files still arrive."""
        self.stop.go_on()
        shown = escape_for_terminal(file.path)
        if (fault := file.fault()) is not None:
            error: MegalfsError = PolicyError(
                f"the name '{shown}' is refused: {fault}", hint="--exclude leaves it out"
            )
        elif self._written is not None and f"/{NOTES}/" in f"/{file.path}/":
            error = PolicyError(f"the name '{shown}' is refused: megalfs keeps its notes there")
        elif file.is_xet_only:
            error = xet_only_error(self._target.repo, file)
        elif self._access.is_offline and not self._is_here(file):
            error = self._absence(file)
        elif not self._options.force and (place := self._in_the_way(file)) is not None:
            error = self._refusal(file, place)
        else:
            return self._linked_job(file) or self._job(file)
        job = Job(Wanted(oid=file.oid or Oid(bytes(32)), name=shown), Path(shown), is_pointer=False)
        job.error = error
        return job

    def _absence(self, file: HfFile) -> NotFoundError:
        text = f"'{escape_for_terminal(file.path)}' of {self._target.repo.path} is not on this disk"
        return NotFoundError(text, hint="HF_HUB_OFFLINE is set, so only this disk is used")

    def _refusal(self, file: HfFile, place: Path) -> PolicyError:
        shown, repo = escape_for_terminal(file.path), self._target.repo.path
        if exists(place) and not os.access(place, os.R_OK):
            text = f"{str(place)!r}, which is '{shown}' of {repo}, is not readable by this user"
            return PolicyError(
                text, hint="its owner can allow that with chmod; -o DIR pulls the model elsewhere"
            )
        text = f"{str(place)!r} differs from '{shown}' of {repo}, and megalfs did not write it"
        return PolicyError(text, hint="--force replaces it; in Python, force_download=True")

    def _foreign_copy(self, file: HfFile) -> Path | None:
        """The cached file that clients read, if it has any bytes and may be its user's."""
        assert self._listing is not None
        repo, commit, cache = self._target.repo, self._listing.commit.id, self._access.cache
        if (place := cache.stray(repo, commit, file)) is None:
            place = real_path(cache.blob(repo, file))
            is_users = cache.has_bytes(repo, file) and is_users_blob(self._node.store, file, place)
            return place if is_users and self._uses_blob(file) else None
        if place != real_path(cache.snapshot(repo, commit)) / file.path:
            return place  # the user's symlink leads there
        return place if _size_of(place) != 0 else None

    def _uses_blob(self, file: HfFile) -> bool:
        """Whether the snapshot links to a file's blob, or will. Otherwise a client may move the blob at any moment."""
        assert self._listing is not None
        repo, cache = self._target.repo, self._access.cache
        shown = cache.snapshot(repo, self._listing.commit.id) / file.path
        return (exists(shown) and shown.is_symlink()) or cache.has_symlinks(repo)

    def _in_the_way(self, file: HfFile) -> Path | None:
        """A found file that the pull would overwrite: another version, or a small file that its user has edited."""
        store = self._node.store
        if self._directory is not None:
            place = self._directory / file.path
            if not is_found(store.root, place) or self._follows_the_hub(file):
                return None
        elif file.oid is None and (theirs := self._foreign_copy(file)) is not None:
            place = theirs
        else:
            return None
        if file.oid is not None:  # a file that the index does not know is hashed by its job
            return None if store.oid_at(place) in {None, file.oid} else place
        # Other errors are those of the disk, and `--force` is no remedy for them.
        with map_os_errors(f"cannot read {str(place)!r}"), suppress(FileNotFoundError, PermissionError):
            if place.is_file() and place.stat().st_size == file.size and file.has_content(place.read_bytes()):
                return None
        return place

    def _follows_the_hub(self, file: HfFile) -> bool:
        """Whether the directory has another version of a file that a pull wrote, perhaps on another machine."""
        assert self._written is not None
        if file.path not in self._outdated:
            self._outdated[file.path] = self._written.is_outdated(file)
        return self._outdated[file.path]

    def _is_here(self, file: HfFile) -> bool:
        is_in_directory = self._directory is not None and (self._directory / file.path).exists()
        return is_in_directory or self._is_cached(file)

    def _is_cached(self, file: HfFile) -> bool:
        assert self._listing is not None
        return self._access.cache.find(self._target.repo, self._listing.commit.id, file) is not None

    def _is_linked(self, file: HfFile) -> bool:
        """Whether the directory holds the right file behind its user's symlink."""
        if self._directory is None or self._node.settings.link == "sym":
            return False
        if file.path not in self._linked:
            is_link = exists(place := self._directory / file.path) and real_path(place) != place
            self._linked[file.path] = is_link and holds_file(self._node.store, real_path(place), file)
        return self._linked[file.path]

    def _linked_job(self, file: HfFile) -> Job | None:
        """The job for a right file that the directory holds behind its user's symlink. Nothing is written there."""
        if self._directory is None or not self._is_linked(file):
            return None
        store, real = self._node.store, real_path(place := self._directory / file.path)
        if store.index.place_at(real) is None:
            note_found(store.root, real)
        if file.oid is None:
            job = self._small_job(file, real, lambda: False)
        else:
            wanted = Wanted(oid=file.oid, name=place.name, size=file.size)
            job = Job(wanted, real, is_pointer=False, found=real, refusal=self._refusal(file, real))
        job.typed = place
        return job

    def _job(self, file: HfFile) -> Job:
        assert self._listing is not None
        repo, commit, cache = self._target.repo, self._listing.commit.id, self._access.cache
        root = self._node.store.root
        # A large file is hashed by its job. The owner is checked first, since another pull may add the blob meanwhile.
        is_guarded = file.oid is not None and self._directory is None and not self._options.force
        theirs = self._foreign_copy(file) if is_guarded else None
        found = cache.find(repo, commit, file)
        if self._directory is None:
            shown = cache.snapshot(repo, commit) / file.path
            if (stray := cache.stray(repo, commit, file)) is not None:
                found = stray if _size_of(stray) == file.size else None
                target = shown if theirs is not None else self._stray_target(file, found)
            elif not self._uses_blob(file):
                drop_link(target := cache.make_shown(repo, commit, file))
            elif found is None or not cache.is_in_place(found, repo, commit, file):
                target = cache.begin_blob(repo, commit, file)
            elif file.oid is not None:
                target = cache.blob(repo, file)
            else:
                is_right = file.has_content(found.read_bytes())
                target = found if is_right else cache.make_blob(repo, file)
            # A large file is marked as found when it is hashed.
            is_of_client = file.oid is None and target.is_file() and pulled_at(root, target) is None
            self._marked.append(target)
        else:
            target, shown = make_parent(self._directory, file.path), None
            is_of_client = self._is_users(file, target) or is_local_download(self._directory, file.path)
            if (known := self._node.store.index.place_at(target.absolute())) is not None:
                self._recorded[file.path] = known[0]
            if self._options.force and (goal := real_path(target)) != found and is_in_cache(goal):
                drop_link(target)  # huggingface_hub before 0.23 linked large files to the cache
        if is_of_client and target.is_file() and self._node.store.index.place_at(target.absolute()) is None:
            note_found(root, target)
        planned = None if self._directory is None else stamp_of(target)
        is_replaceable = self._directory is None or self._follows_the_hub(file)
        if file.oid is None:
            job = self._small_job(
                file, target, lambda: is_replaceable and planned in {None, stamp_of(target)}
            )
            job.shown = shown
            return job
        url = self._access.hub.url_of(repo, commit, file.path)
        located = Located() if self._access.is_offline else Located(origins={url: self._lookup.headers})
        name, is_secret = Path(file.path).name, self._listing.commit.is_restricted
        wanted = Wanted(oid=file.oid, name=name, size=file.size, located=located, is_secret=is_secret)
        with suppress(OSError):
            self._blob_links[target] = target.readlink()
            if is_guarded and theirs is None and _size_of(target) != file.size:
                drop_link(target)  # it leads to an empty file, or to a damaged one that megalfs wrote
        refusal = None if theirs is None else self._refusal(file, theirs)
        job = Job(wanted, target, is_pointer=is_replaceable, shown=shown, found=found, refusal=refusal)
        job.planned = planned
        job.on_write = partial(self._note_written, file)
        if shown is not None:
            job.on_downloaded = partial(self._show_early, file)
        return job

    def _small_job(self, file: HfFile, target: Path, is_replaceable: Callable[[], bool]) -> Job:
        """Writes a small file, unless the target has its content."""
        assert self._listing is not None
        repo, commit = self._target.repo, self._listing.commit.id
        was_cached = not self._may_give_out and self._found.read_small(repo, commit, file) is not None
        read = cache(partial(self._read_small, file, target))
        if self._directory is None and target.is_symlink():  # the blob was moved, and has other content now
            read()  # the link stays if the file cannot be read
            drop_link(target)
        job = small_job(
            target,
            read,
            file.has_content,
            may_replace=lambda: is_replaceable() or self._originals.may_replace(target),
            on_write=lambda oid: self._originals.prepare_write(target, oid, is_expendable=is_replaceable()),
            durable=self._node.settings.durable,
        )
        if self._directory is not None and self._may_give_out:
            self._others.note_small(repo, file.etag, job.wanted.oid)
        if was_cached:
            self._small_found.add(job.wanted.oid)
        return job

    def _is_users(self, file: HfFile, target: Path) -> bool:
        """Whether a file in the directory is the user's, unless the index knows it.

        A pull writes a file before it records it. So a new target is marked until the pull ends. The mark tells
        other pulls who wrote the file, also after a crash.
        """
        root = self._node.store.root
        if os.path.lexists(target):
            return pulled_at(root, target) is None
        mark_pulled(root, target, file.oid or Oid(bytes(32)))
        self._marked.append(target)
        return False

    def _stray_target(self, file: HfFile, found: Path | None) -> Path:
        """The target of a file that the snapshot holds apart from its blob."""
        assert self._listing is not None
        if file.oid is None and found is not None and file.has_content(found.read_bytes()):
            return found
        shown = self._access.cache.make_shown(self._target.repo, self._listing.commit.id, file)
        if not shown.is_symlink():
            return shown
        self._stray_links[file.path] = shown  # it stays until the blob has arrived
        return self._access.cache.make_blob(self._target.repo, file)

    def _read_small(self, file: HfFile, target: Path) -> tuple[bytes, Tally]:
        """Reads a small file that is about to be written to `target`."""
        assert self._listing is not None
        wanted = WantedFile(
            self._access.hub, self._target.repo, self._listing.commit, file, is_of_many=self._has_many
        )
        needs_copy = self._access.is_offline and file.size > 0
        if needs_copy and self._found.read_small(wanted.repo, wanted.commit.id, file) is None:
            raise self._absence(file)
        fetched = self._lookup.read_small(self._others, wanted)
        self.stop.go_on()
        if self._directory is not None and self._is_upstream:
            self._others.keep_small(wanted, fetched.content)
        note_writing(self._node.store.root, target)
        self._note_written(file)
        if self._directory is None:  # only now, since a client may take over after an interrupted pull
            mark_pulled(self._node.store.root, target, Oid(bytes(32)))
        return fetched.content, fetched.tally()


def _is_in_work_tree(directory: Path) -> bool:
    return any((each / ".git").exists() for each in (directory.absolute(), *directory.absolute().parents))


def _size_of(path: Path) -> int | None:
    with suppress(OSError):
        return path.stat().st_size
    return None
