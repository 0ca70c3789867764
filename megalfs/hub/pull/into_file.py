"""Places one file of the Hub at a name of the user's choice: `pull hf://org/model/a/b.gguf -o c.gguf`."""

import os
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.pull.job import Job
from megalfs.engine.store.path_marks import mark_pulled, pulled_source
from megalfs.engine.writing.other_sources import replace_others, source_at
from megalfs.hub.cache.directory import holds_file
from megalfs.hub.pull.destination import write_small

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from megalfs.config import Settings
    from megalfs.engine.protocol.tally import Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.originals import Originals
    from megalfs.errors import MegalfsError
    from megalfs.hub.core.values import HfFile
    from megalfs.hub.pull.source import HfSource
    from megalfs.hub.pull.target import HfTarget


def names_file(target: HfTarget, dest: Path) -> bool:
    """Whether DEST may name a file: the target is an exact path with DEST's suffix, and DEST is no directory."""
    suffix = PurePosixPath(target.path).suffix.lower()
    return bool(suffix) and suffix == dest.suffix.lower() and not os.path.isdir(dest)  # noqa: PTH112 - never raises


class IntoFile:
    """A `Destination`. It writes neither the cache nor a directory's notes."""

    def __init__(
        self, store: Store, settings: Settings, source: HfSource, originals: Originals, dest: Path
    ) -> None:
        self._store = store
        self._settings = settings
        self._source = source
        self._originals = originals
        self._dest = one_spelling(dest)

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Reports a file that is in the way. A small file is checked when it is written."""
        (file,) = self._source.listing.files
        if not is_alone:
            conflicts.reserve([(self._dest, str(file.oid or file.etag))])
        if file.oid is not None:
            conflicts.check_targets(
                [Job(self._source.large(file, self._dest.name), self._dest, is_pointer=False)]
            )
        store, dest, shown = self._store, self._dest, self._address(file)
        is_other = pulled_source(store.root, dest) != source_at(shown) and self._originals.is_pulled(dest)
        if is_other and not holds_file(store, dest, file):
            replace_others([dest], shown, may_replace=True)

    def _address(self, file: HfFile) -> str:
        return f"hf://{self._source.repo.path}/{file.path}"

    def allowed(self, files: Iterable[HfFile]) -> list[HfFile]:
        """The file, since the user has chosen its name."""
        return list(files)

    def begin(self, files: list[HfFile]) -> tuple[list[Job], list[HfFile]]:
        """Nothing needs to be prepared."""
        return [], files

    def fault(self, file: HfFile) -> MegalfsError | None:
        """A file that an offline pull lacks."""
        is_absent = self._source.access.is_offline and self._source.cached(file) is None
        return self._source.absence(file) if is_absent else None

    def job(self, file: HfFile) -> Job:
        """The job that writes DEST."""
        dest, store = self._dest, self._store
        with map_os_errors(f"cannot make the directory {str(dest.parent)!r}"):
            dest.parent.mkdir(parents=True, exist_ok=True)
        if file.oid is None:
            read = partial(self._read_small, file)
            job = write_small(self._settings, self._originals, file, dest, read, is_expendable=lambda: False)
            if job.error is None and self._originals.is_pulled(dest):
                mark_pulled(store.root, dest, job.wanted.oid, source_at(self._address(file)))
            return job
        if not store.holds(file.oid, at=dest):
            mark_pulled(store.root, dest, file.oid, source_at(self._address(file)))
        wanted, found = self._source.large(file, dest.name), self._source.cached(file)
        return Job(wanted, dest, is_pointer=False, found=found, planned=stamp_of(dest))

    def finish(self, jobs: Sequence[tuple[HfFile, Job]]) -> None:
        """A single file has no notes."""

    def _read_small(self, file: HfFile) -> tuple[bytes, Tally]:
        fetched = self._source.read_small(file)
        return fetched.content, fetched.tally()
