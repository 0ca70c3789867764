"""Places a model's files in a directory, whose notes say which of them a pull has written.

With `--layers` or `--experts`, the directory gets parts of the weights in place of the files that hold them.
"""

import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import drop_link
from megalfs.engine.disk.foreign import is_in_cache
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import is_folder, kind_of, real_path
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.disk.target import among_other_pulls, in_the_way, make_parent
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import is_weights
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.protocol.pathrules import escape_for_terminal, parents_of, work_tree_fault
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.pull.job import Job
from megalfs.engine.pull.targets import Wanted, is_in_work_tree
from megalfs.engine.pull.update import Update
from megalfs.engine.store.path_marks import (
    is_found,
    mark_pulled,
    note_found,
    note_writing,
    pulled_at,
    pulled_source,
    unmark_pulled,
)
from megalfs.engine.writing.other_sources import replace_others, source_at
from megalfs.engine.writing.switches import remove_unfinished
from megalfs.errors import MegalfsError, PolicyError
from megalfs.hub.cache.directory import NOTES, HfDirectory, holds_file
from megalfs.hub.cache.lists import record_list, recorded_list
from megalfs.hub.cache.notes import is_local_download
from megalfs.hub.core.model_files import WEIGHTS, folder_of
from megalfs.hub.core.values import CachedCommit, HfFile, is_commit, is_provisional
from megalfs.hub.pull.destination import differs, note_unknown, refusal, write_small
from megalfs.hub.pull.share import HfShare
from megalfs.hub.pull.target import OtherVersionError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.excerpt import Share
    from megalfs.hub.pull.source import HfSource


class IntoDirectory:
    """A `Destination`.

    Attributes:
        notes: for the user.
    """

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        source: HfSource,
        originals: Originals,
        stop: StopSignal,
        *,
        typed: Path,
        selection: str,
        share: Share,
        may_give_out: bool,
    ) -> None:
        """
        Args:
            typed: the directory as the user has spelled it.
            selection: as in `HfDirectory`.
            may_give_out: as in `HfReasons`.
        """
        self.notes: list[str] = []
        self._node = node
        self._options = options
        self._source = source
        self._originals = originals
        self._stop = stop
        self._typed, self._directory = typed, real_path(typed)
        self._share = share
        self._may_give_out = may_give_out
        self._written = HfDirectory(node.store, self._directory, selection, source.repo.path)
        self._update = Update(
            node.store,
            lambda: node.found,
            originals,
            self._directory,
            lambda: self._written.present(self._dropped()),
        )
        self._changed: set[str] = set()  # the files that wait for each other
        self._is_update = False  # the directory has another version
        self._excerpts: HfShare | None = None
        self._made: list[Job] = []  # the files that `--layers` and `--experts` make
        self._linked: dict[str, bool] = {}  # see `_is_linked`
        self._marked: list[Path] = []  # see `_is_users`
        self._outdated: dict[str, bool] = {}  # see `_follows_the_hub`
        self._recorded: dict[str, Oid] = {}  # by file: the indexed blob at a target that is not written yet

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Reports the files that are in the way."""
        directory = self._directory
        follow_move(self._node.store, self._typed, is_download=is_folder(self._typed / NOTES))
        is_work_tree = is_in_work_tree(directory)
        files = [
            each
            for each in self._source.listing.files
            if not (each.fault() or (is_work_tree and work_tree_fault(each.path)))
        ]
        if self._share:  # only the headers of the weights tell which of them are written
            files = [each for each in files if not each.path.endswith((*WEIGHTS, ".index.json"))]
        if not is_alone:
            conflicts.reserve((directory / each.path, str(each.oid or each.etag)) for each in files)
        jobs: list[Job] = []
        for file in files:
            self._stop.go_on()
            check = partial(self._check_file, file, jobs)
            conflicts.attempt(partial(among_other_pulls, directory / file.path, check))
        conflicts.check_targets(jobs)
        others = [directory / each.path for each in files if self._is_of_other(each)]
        may_replace = self._options.force or self._source.access.keeps_dropped or not self._source.is_single()
        conflicts.attempt(
            partial(replace_others, others, f"hf://{self._source.repo.path}", may_replace=may_replace)
        )
        if not self._options.in_place:
            self._find_changed(conflicts, [each for each in files if not self._is_linked(each)])

    def _is_of_other(self, file: HfFile) -> bool:
        """Whether a pull from another source has written other bytes at a file's path."""
        store, place, written = self._node.store, self._directory / file.path, self._written
        if not os.path.lexists(place) or written.has_note(file) or written.is_of_model(file.path):
            return False
        if pulled_source(store.root, place) == source_at(f"hf://{self._source.repo.path}/{file.path}"):
            return False
        if not (written.is_unedited(file.path) or self._originals.is_pulled(place)):
            return False
        return not holds_file(store, place, file)

    def _find_changed(self, conflicts: Conflicts, files: Iterable[HfFile]) -> None:
        """Notes the new and the changed files, unless there is only one new file."""

        def differs_now(file: HfFile, place: Path) -> bool:
            if not os.path.lexists(place):
                return True
            if file.oid is None:
                return not holds_file(self._node.store, place, file)
            job = Job(Wanted(oid=file.oid, name=place.name, size=file.size), place, is_pointer=False)
            return self._follows_the_hub(file) or conflicts.differs(job)

        changed = {file.path for file in files if differs_now(file, self._directory / file.path)}
        self._is_update = any(os.path.lexists(self._directory / path) for path in changed) or bool(
            self._written.present(self._dropped())
        )
        if self._is_update or self._share or len(changed) > 1:
            self._changed = changed

    def _dropped(self) -> list[tuple[str, HfFile]]:
        """The notes of the files that go with the old version."""
        source, listing = self._source, self._source.listing
        is_listed = listing.commit.is_current and not is_provisional(listing.all_files)
        is_single = source.is_single() or [file.path for file in listing.files] == [source.target.pattern]
        if is_single or not is_listed or self._options.delete is False:
            return []
        paths = {file.path for file in listing.all_files}
        folders = {folder_of(file) for file in listing.files if is_weights(file.path)}

        def is_replaced(path: str) -> bool:
            """A loader may prefer old weights to the new ones beside them."""
            return source.selects(path) and (
                source.access.keeps_dropped or path.rpartition("/")[0] in folders
            )

        return self._written.dropped(paths, is_replaced, only_weights=source.access.keeps_dropped)

    def allowed(self, files: Iterable[HfFile]) -> list[HfFile]:
        """Leaves out files that would configure git, if the directory is in a work tree."""
        is_work_tree, allowed = is_in_work_tree(self._directory), []
        for file in files:
            if is_work_tree and (fault := work_tree_fault(file.path)) is not None:
                self.notes.append(
                    f"'{escape_for_terminal(file.path)}' is skipped in a git work tree: {fault}"
                )
            else:
                allowed.append(file)
        return allowed

    def begin(self, files: list[HfFile]) -> tuple[list[Job], list[HfFile]]:
        """Makes the directory and the jobs for parts of weights, and records the list of files."""
        source, listing, directory = self._source, self._source.listing, self._directory
        with map_os_errors(f"cannot make the directory {str(self._typed)!r}"):
            self._typed.mkdir(parents=True, exist_ok=True)
        if self._is_update and (changed := [each for each in files if each.path in self._changed]):
            self._update.check_room({directory / each.path: (each.oid, each.size) for each in changed})
        if self._share:
            self._excerpts = share = HfShare(
                self._node,
                self._options,
                source.repo,
                listing.commit,
                directory,
                self._share,
                self._originals,
                None if self._options.in_place else self._update,
            )
            self._made, files = share.split(files, source.lookup)
            self.notes += share.notes
        if not listing.is_of_url:
            if not (listing.is_confirmed or source.may_go_back or is_commit(source.target.revision)):
                self._check_version(files)
            if not (source.is_single() or is_provisional(listing.all_files)):
                whole = CachedCommit(listing.commit.id, listing.all_files)
                record_list(self._node.store.root, directory, source.repo, source.target.revision, whole)
        return [self._as_typed(job) for job in self._made], files

    def fault(self, file: HfFile) -> MegalfsError | None:
        """A name that megalfs needs, a file that an offline pull lacks, or a user's file that is in the way."""
        place = self._directory / file.path
        if f"/{NOTES}/" in f"/{file.path}/":
            shown = escape_for_terminal(file.path)
            return PolicyError(f"the name '{shown}' is refused: megalfs keeps its notes there")
        if self._source.access.is_offline and not on_disk.exists(place) and self._source.cached(file) is None:
            return self._source.absence(file)
        return refusal(self._source.repo, file, place) if self._is_in_the_way(file) else None

    def job(self, file: HfFile) -> Job:
        """The job that writes a file, or that proves the one behind the user's symlink."""
        return self._as_typed(self._linked_job(file) if self._is_linked(file) else self._writing_job(file))

    def finish(self, jobs: Sequence[tuple[HfFile, Job]]) -> None:
        """Updates the directory's notes, and removes the files that a complete new version lacks."""
        written = self._written
        for target in self._marked:
            unmark_pulled(self._node.store.root, target)
        written.forget_others(file for file, job in jobs if job.has_arrived)
        for file, job in jobs:
            if job.has_arrived:
                has_changed = self._recorded.get(file.path, job.wanted.oid) != job.wanted.oid
                if has_changed and not written.has_note(file):
                    note_found(self._node.store.root, job.target)  # its user has put it over a pulled file
        for job in (each for each in self._made if each.final is not None and each.has_arrived):
            path, oid = job.target.relative_to(self._directory).as_posix(), job.wanted.oid
            excerpt = HfFile(path, job.size, str(oid), oid)
            if self._originals.is_pulled(job.target):
                written.note(excerpt)
            written.forget_others([excerpt])
        if self._excerpts is not None and all(job.has_arrived for job in self._made):
            self._excerpts.drop_unchosen()
        if all(job.has_arrived for _, job in jobs):
            written.remove_dropped(self._dropped(), self._originals)
            if self._changed:
                remove_unfinished(self._node.store, self._directory, self._source.selects)

    def _check_file(self, file: HfFile, jobs: list[Job]) -> None:
        """Raises PolicyError for a conflict. A large file gets a job instead, which only serves the check."""
        place = self._directory / file.path
        if self._is_linked(file):
            return
        for folder in map(self._directory.joinpath, parents_of(file.path)):
            if os.path.lexists(folder) and (on_disk.is_symlink(folder) or not is_folder(folder)):
                raise PolicyError(
                    f"will not write below {str(folder)!r}: it is a {kind_of(folder.lstat().st_mode)}"
                )
        if not os.path.lexists(place) or self._follows_the_hub(file):
            return
        if self._options.force and is_in_cache(real_path(place)):
            return
        if self._is_in_the_way(file):
            raise refusal(self._source.repo, file, place)
        if file.oid is not None:
            jobs.append(Job(Wanted(oid=file.oid, name=place.name, size=file.size), place, is_pointer=False))
        elif not (self._originals.may_replace(place) or holds_file(self._node.store, place, file)):
            raise in_the_way(place)

    def _check_version(self, files: Iterable[HfFile]) -> None:
        """Raises OtherVersionError if a stored list would replace a file, since that file may be newer."""
        commit, target, directory = self._source.listing.commit, self._source.target, self._directory
        last = recorded_list(self._node.store.root, directory, target.repo, target.revision)
        if commit.is_current and last is not None and last.id != commit.id:
            # The Hub has named this commit to this root since the last pull, so that pull's files are older.
            older = {file.path for file in last.files if self._written.has_note(file)}
            files = [file for file in files if file.path not in older and self._written.is_own(file.path)]
        for file in files:
            if file.fault() is not None or not on_disk.is_file(place := directory / file.path):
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
                    f"{str(place)!r} differs from the stored list of {self._source.repo.path}, and may be newer",
                    hint="pull again when the Hub answers; --force replaces it now",
                )

    def _is_in_the_way(self, file: HfFile) -> bool:
        """Whether the pull would overwrite a found file, and has no `--force` to do so."""
        store, place = self._node.store, self._directory / file.path
        if self._options.force or not is_found(store.root, place) or self._follows_the_hub(file):
            return False
        return differs(store, file, place)

    def _follows_the_hub(self, file: HfFile) -> bool:
        """Whether the directory has another version of a file that a pull wrote, perhaps on another machine."""
        if file.path not in self._outdated:
            self._outdated[file.path] = self._written.is_outdated(file)
        return self._outdated[file.path]

    def _is_linked(self, file: HfFile) -> bool:
        """Whether the directory holds the right file behind its user's symlink."""
        if self._node.settings.link == "sym":
            return False
        if file.path not in self._linked:
            is_link = on_disk.exists(place := self._directory / file.path) and real_path(place) != place
            self._linked[file.path] = is_link and holds_file(self._node.store, real_path(place), file)
        return self._linked[file.path]

    def _linked_job(self, file: HfFile) -> Job:
        """The job for a right file that the directory holds behind its user's symlink. Nothing is written there."""
        store, real = self._node.store, real_path(place := self._directory / file.path)
        if store.index.place_at(real) is None:
            note_found(store.root, real)
        if file.oid is None:
            job = self._small_job(file, real, lambda: False)
        else:
            wanted = Wanted(oid=file.oid, name=place.name, size=file.size)
            job = Job(
                wanted, real, is_pointer=False, found=real, refusal=refusal(self._source.repo, file, real)
            )
        job.typed = place
        return job

    def _writing_job(self, file: HfFile) -> Job:
        store, found = self._node.store, self._source.cached(file)
        target = make_parent(self._directory, file.path)
        is_of_client = self._is_users(file, target) or is_local_download(self._directory, file.path)
        if (known := store.index.place_at(target.absolute())) is not None:
            self._recorded[file.path] = known[0]
        if self._options.force and (goal := real_path(target)) != found and is_in_cache(goal):
            drop_link(target)  # huggingface_hub before 0.23 linked large files to the cache
        if is_of_client:
            note_unknown(store, target)
        planned, is_outdated = stamp_of(target), self._follows_the_hub(file)
        is_waiting = file.path in self._changed
        if file.oid is not None:
            wanted, on_write = self._source.large(file, target.name), partial(self._note_written, file)
            job = Job(wanted, target, is_pointer=is_outdated, found=found, planned=planned, on_write=on_write)
            if is_waiting:
                self._update.hold_back(job)
        elif is_waiting:
            job = self._small_job(file, self._update.waiting_path(target, file.etag), lambda: True)
            job.update, job.named, job.is_pointer, job.planned = self._update, target, is_outdated, planned
        else:
            job = self._small_job(file, target, lambda: is_outdated and planned in {None, stamp_of(target)})
        return job

    def _as_typed(self, job: Job) -> Job:
        """Shows a job's path by way of the symlink that the user has named."""
        if self._typed != self._directory and job.error is None:
            job.typed = self._typed / job.path.relative_to(self._directory)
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

    def _small_job(self, file: HfFile, target: Path, is_expendable: Callable[[], bool]) -> Job:
        read = partial(self._read_small, file, target)
        job = write_small(self._node.settings, self._originals, file, target, read, is_expendable)
        if self._may_give_out:
            self._source.others.note_small(self._source.repo, file.etag, job.wanted.oid)
        return job

    def _read_small(self, file: HfFile, target: Path) -> tuple[bytes, Tally]:
        """Reads a small file that is about to be written to `target`."""
        fetched = self._source.read_small(file)
        self._stop.go_on()
        if self._source.lookup.is_upstream:
            self._source.others.keep_small(self._source.small(file), fetched.content)
        note_writing(self._node.store.root, target)
        self._note_written(file)
        return fetched.content, fetched.tally()

    def _note_written(self, file: HfFile) -> None:
        self._recorded.pop(file.path, None)
        self._written.note(file)
