"""Pulls one file of the Hub to a name of the user's choice: `pull hf://org/model/a/b.gguf -o c.gguf`."""

from __future__ import annotations

import os
from functools import cache, partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import map_os_errors, one_spelling
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.pull.job import Job, small_job
from megalfs.engine.pull.request import Located
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.path_marks import mark_pulled
from megalfs.hub.core.excerpt import Share
from megalfs.hub.pull.model import HfPull
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.values import HfFile
    from megalfs.hub.pull.target import HfAccess, HfListing, HfTarget


def names_file(target: HfTarget, dest: Path) -> bool:
    """Whether DEST may name a file: the target is an exact path with DEST's suffix, and DEST is no directory."""
    suffix = PurePosixPath(target.path).suffix.lower()
    return bool(suffix) and suffix == dest.suffix.lower() and not os.path.isdir(dest)  # noqa: PTH112 - never raises


class HfFilePull(HfPull):
    """Writes neither the cache nor a directory's notes. If the path is a folder of the model, DEST is a directory."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        target: HfTarget,
        dest: Path,
        access: HfAccess,
        originals: Originals,
    ) -> None:
        super().__init__(node, options, target, None, access, Share(), originals)
        self._as_directory = partial(
            super().__init__, node, options, target, dest, access, Share(), originals
        )
        self._dest = one_spelling(dest)

    def look_up(self) -> None:
        """Asks the Hub what the path is."""
        super().look_up()
        assert self._listing is not None
        if [file.path for file in self._listing.files] != [self._target.path]:
            self._as_directory()
            super().look_up()

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Reports a file that is in the way. A small file is checked when it is written."""
        assert self._listing is not None
        if self._directory is not None:
            super().check(conflicts, is_alone=is_alone)
            return
        (file,) = self._listing.files
        if not is_alone:
            conflicts.claim([(self._dest, str(file.oid or file.etag))])
        if file.oid is not None:
            conflicts.check_targets([Job(self._wanted(file), self._dest, is_pointer=False)])

    def finish(self) -> None:
        """Only a directory has notes to update."""
        if self._directory is not None:
            super().finish()

    def _store_list(self, listing: HfListing) -> None:
        """The cache stays as it is."""

    def _in_the_way(self, file: HfFile) -> Path | None:
        return None if self._directory is None else super()._in_the_way(file)

    def _job(self, file: HfFile) -> Job:
        if self._directory is not None:
            return super()._job(file)
        assert self._listing is not None
        dest, store = self._dest, self._node.store
        with map_os_errors(f"cannot make the directory {str(dest.parent)!r}"):
            dest.parent.mkdir(parents=True, exist_ok=True)
        if file.oid is None:
            return small_job(
                dest,
                cache(partial(self._content, file)),
                file.has_content,
                may_replace=lambda: self._originals.may_replace(dest),
                on_write=lambda oid: self._originals.prepare_write(dest, oid, is_expendable=False),
                durable=self._node.settings.durable,
            )
        if not store.holds(file.oid, at=dest):
            mark_pulled(store.root, dest, file.oid)
        found = self._access.cache.find(self._target.repo, self._listing.commit.id, file)
        return Job(self._wanted(file), dest, is_pointer=False, found=found, planned=stamp_of(dest))

    def _wanted(self, file: HfFile) -> Wanted:
        assert self._listing is not None
        assert file.oid is not None
        commit = self._listing.commit
        url = self._access.hub.url_of(self._target.repo, commit.id, file.path)
        located = Located() if self._access.is_offline else Located(origins={url: self._lookup.headers})
        name = self._dest.name
        return Wanted(
            oid=file.oid, name=name, size=file.size, located=located, is_secret=commit.is_restricted
        )

    def _content(self, file: HfFile) -> tuple[bytes, Tally]:
        assert self._listing is not None
        wanted = WantedFile(self._access.hub, self._target.repo, self._listing.commit, file)
        if self._access.is_offline and self._found.read_small(wanted.repo, wanted.commit.id, file) is None:
            raise self._absence(file)
        fetched = self._lookup.read_small(self._others, wanted)
        return fetched.content, fetched.tally()
