"""Pulls one address. Its files are staged, which makes the listing a tree, and the engine gives them their names."""

import asyncio
import logging
import math
import os
import stat
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.catalogs.core.listing import QUIET_S
from megalfs.catalogs.first_answer import FirstAnswer
from megalfs.catalogs.opening import open_catalog
from megalfs.catalogs.staging import Shelf, Staging
from megalfs.engine.chunk.tree import Tree
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.disk.target import Directory, in_the_way
from megalfs.engine.formats.whole import INDEX_BYTES_MAX, IncompleteError, judge, series_among
from megalfs.engine.net.threads import StopSignal, in_daemon_thread
from megalfs.engine.net.web.webseed import OtherVersionError
from megalfs.engine.protocol.pathrules import escape_for_terminal, name_fault, work_tree_fault
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.targets import Wanted, is_in_work_tree
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.path_marks import last_versions, pulled_source
from megalfs.engine.store.reasons import CLUSTER
from megalfs.engine.writing.other_sources import replace_others, source_at
from megalfs.errors import (
    CancelledByUserError,
    MegalfsError,
    PolicyError,
    SpaceError,
    TemporaryError,
    UsageError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Listing, Patterns
    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Snapshot, Tally
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.job import Job
    from megalfs.engine.pull.options import PullOptions, Stage
    from megalfs.engine.writing.originals import Originals

log = logging.getLogger(__name__)

LISTINGS_MAX = 3


async def stage_one_version(
    staging: Staging, shelf: Shelf, listing: Listing, list_again: Callable[[], Listing], shown: str
) -> list[TreeEntry]:
    """Stages a listing. If the source changes meanwhile, it stages the new one, and keeps the files that are equal."""
    for _ in range(LISTINGS_MAX):
        was_lenient = staging.is_lenient
        try:
            entries = await staging.run(listing, shelf)
            is_whole = not (listing.may_be_torn and staging.has_fetched)
            if is_whole or (newer := await in_daemon_thread(list_again)).id == listing.id:
                return entries
        except CancelledByUserError, SpaceError:
            raise
        except MegalfsError as error:
            try:
                newer = await in_daemon_thread(list_again)
            except MegalfsError:
                raise error from None
            if newer.id == listing.id and (was_lenient or not isinstance(error, OtherVersionError)):
                raise
        listing = newer
    raise TemporaryError(f"{shown} keeps changing", hint="pull again when its upload is complete")


class CatalogStage:
    """The `Stage` of a catalog, apart from `run`."""

    def __init__(self, node: PeerNode, staging: Staging) -> None:
        self.selects: Callable[[str], bool] | None = None
        self.shelves: list[Shelf] = []
        self._store = node.store
        self._staging = staging

    def tally(self) -> Tally:
        """As `Stage.tally`."""
        return self._staging.tally()

    def progress(self) -> Snapshot:
        """As `Stage.progress`."""
        return self._staging.snapshot()

    def clear(self) -> None:
        """As `Stage.clear`."""
        for shelf in self.shelves:
            shelf.clear(self._store)

    async def wait_until_shared(self) -> None:
        """As `Stage.wait_until_shared`."""
        await self._staging.wait_until_shared()


class CatalogPull(CatalogStage):
    """A `SchemePull` that is its own `Stage`, and has no jobs."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        address: Address,
        user: User,
        patterns: Patterns,
        cwd: Path,
        originals: Originals,
    ) -> None:
        self._first = FirstAnswer()
        self._catalog = open_catalog(address, user, absent_s=options.wait_peers_s, first=self._first)
        super().__init__(
            node,
            Staging(node, options, self._catalog.link, f"{address.scheme}://{address.host}", self._first),
        )
        self.notes: list[str] = []
        self.stop = StopSignal()
        self.stage: Stage | None = self
        self.selects = patterns.select if patterns.include or patterns.exclude else None
        self._patterns = patterns
        self._options = options
        self._address = address
        self._originals = originals
        self._cwd = cwd
        self._source = source_at(address.source.rstrip("/"))
        self._name = address.name
        self._listing: Listing | None = None
        self._earlier: Mapping[str, Oid] = {}

    @property
    def _place(self) -> Path:
        return (self._cwd / (self._options.dest or self._name)).absolute()

    def _shelves(self) -> list[Shelf]:
        return [Shelf.of(each, self._address.source) for each in (self._place.parent, self._place)]

    def look_up(self) -> None:
        """As `SchemePull.look_up`."""
        self._first.is_wanted = not any(each.files() for each in self._shelves())  # else the pull resumes
        whole = self._catalog.list()
        self._name = name = whole.name or self._name
        if self._options.dest is None and (name_fault(name) or name.startswith(".")):
            raise PolicyError(f"the name '{escape_for_terminal(name)}' is refused", hint="give one with -o")
        self._listing = listing = self._chosen(whole)
        self._check_whole(listing.sizes, {})
        is_for_name = self._options.succeeds is not None and not self._options.allows_part
        if is_for_name and listing.may_be_torn and listing.ages_s and listing.quiet_s < QUIET_S:
            raise TemporaryError(
                f"{self._address} has changed within the last minute, so its upload may still run",
                hint=f"publish again in {math.ceil(QUIET_S - listing.quiet_s)} s, or add --allow-incomplete",
            )
        for pattern in () if whole.is_file else self._patterns.unmatched(whole):
            log.warning("the pattern %r matches no file of %s", pattern, self._address)

    def _check_whole(self, sizes: Mapping[str, int], staged: Mapping[str, Oid]) -> None:
        """Raises IncompleteError. Before the files are staged, only their names tell. Blocks."""
        assert self._listing is not None

        def read(path: str) -> bytes | None:
            return self._store.read_bytes(staged[path], bytes_max=INDEX_BYTES_MAX) if staged else None

        def read_start(path: str, count: int) -> bytes | None:
            if not staged:
                return None
            with self._store.open(staged[path]) as opened, opened.path.open("rb") as file:
                return file.read(count)

        if not self._options.allows_part:
            selects = sizes.__contains__ if self._listing.is_file else self.selects
            judge(sizes, read, selects, read_start).check(str(self._address))
            self._check_series(staged)

    def _check_series(self, oids: Mapping[str, Oid | None]) -> None:
        """Raises IncompleteError if only some shards differ from the version that the pull replaces."""
        assert self._listing is not None
        earlier = self._earlier if self._options.succeeds is None else self._options.succeeds
        if fault := self._listing.half_rewritten(earlier, oids):
            way_out = "it counts as whole after 30 minutes of rest, or with --allow-incomplete"
            raise IncompleteError(f"{self._address} is not whole: {fault}; {way_out}")

    def _note_earlier(self, listing: Listing, target: Path) -> None:
        """Finds the shards that the last pull of this address has left at the target. Blocks."""
        top = real_path(target)
        versions = last_versions(self._store.root, top) if os.path.lexists(top) else None
        if versions and self._source in versions.sources.values():
            shards = chain.from_iterable(series_among(each.path for each in listing.entries).values())
            self._earlier = {path: oid for path in shards if (oid := self._originals.blob_at(top / path))}
        if self._options.in_place and not self._options.allows_part:  # it removes them before the download
            self._check_series({each.path: self._staging.presumed(each) for each in listing.entries})

    def _list(self) -> Listing:
        self._listing = self._chosen(self._catalog.list())
        return self._listing

    def _chosen(self, whole: Listing) -> Listing:
        listing = whole.checked(str(self._address), self.selects)
        self.notes = list(listing.notes)
        if listing.is_file or not is_in_work_tree(self._place):
            return listing
        self.notes += [
            f"'{escape_for_terminal(each.path)}' is skipped in a git work tree: {fault}"
            for each in listing.entries
            if (fault := work_tree_fault(each.path))
        ]
        return listing.checked(str(self._address), lambda path: work_tree_fault(path) is None)

    async def run(self, *, is_alone: bool) -> Sequence[Wanted]:
        """As `Stage.run`."""
        with closing(self._first):
            return await self._run(is_alone=is_alone)

    async def _run(self, *, is_alone: bool) -> Sequence[Wanted]:
        assert self._listing is not None
        listing, address, place = self._listing, self._address, self._place
        if not listing.entries:
            return []
        is_inside = await asyncio.to_thread(place.is_dir)  # it may be a mount
        is_inside |= self._options.is_dest_directory
        if not (is_alone or is_inside or self._options.dest is None):
            raise UsageError(
                f"-o {str(self._options.dest)!r} is not a directory, and there are several TARGETs"
            )
        is_nested = self._options.dest is not None and is_inside and (listing.is_file or not is_alone)
        target = place / self._name if is_nested else place
        await self.stop.run(self._refuse_early, listing, target)
        is_named = not is_nested and self._options.dest is not None
        may_replace = is_named or self._options.force or not listing.is_file
        if not may_replace:
            await self.stop.run(
                self._spare_other_file, listing, target, listing.entries[0].size, address.digest
            )
        if not listing.is_file:
            await self.stop.run(self._note_earlier, listing, target)
        if self._options.in_place and not listing.is_file:
            await self.stop.run(self._remove_outdated, listing, target)
        self.shelves = self._shelves()
        entries = await stage_one_version(
            self._staging, self.shelves[is_inside], listing, self._list, str(address)
        )
        oids = {each.path: each.oid for each in entries}
        try:
            await self.stop.run(self._check_whole, {each.path: each.size for each in entries}, oids)
        except IncompleteError:
            if listing.is_file:  # no later pull has a use for a pointer
                await self.stop.run(self.clear)
            raise
        if not may_replace:
            await self.stop.run(self._spare_other_file, listing, target, entries[0].size, entries[0].oid)
        await self.stop.run(self._tell_replaced, listing, target, oids)
        if listing.is_file:
            return [
                Wanted(
                    oid=entries[0].oid,
                    name=self._name,
                    size=entries[0].size,
                    reasons=CLUSTER,
                    source=self._source,
                )
            ]
        tree = await self.stop.run(publish_bytes, self._store, Tree.of(entries).encode(), why=given(CLUSTER))
        return [Wanted(oid=tree.oid, name=self._name, kind="tree", reasons=CLUSTER, source=self._source)]

    def _refuse_early(self, listing: Listing, place: Path) -> None:
        """Finds a user's file that cannot be the listed one. The engine checks all paths, but after the download."""
        for entry in listing.entries if os.path.lexists(place) else ():
            name = (
                str(place) if listing.is_file else f"{place}/{entry.path}"
            )  # a Path costs more than the call
            try:
                found = os.lstat(name)
            except OSError:
                continue
            is_other = stat.S_ISREG(found.st_mode) and entry.size not in {None, found.st_size}
            if is_other and not self._originals.may_replace(target := Path(name)):
                raise in_the_way(target)

    def _remove_outdated(self, listing: Listing, place: Path) -> None:
        """Makes room for the staged files: removes the pulled ones that they will replace. Blocks."""
        top, count = real_path(place), len(self._originals.removed)
        with suppress(OSError), closing(Directory(top)) as directory:
            new = {top / entry.path: self._staging.presumed(entry) for entry in listing.entries}
            outdated = (path for path, oid in new.items() if self._originals.blob_at(path) not in {None, oid})
            self._originals.remove_pulled(directory, outdated)
        del self._originals.removed[count:]  # they are replaced

    def _spare_other_file(self, listing: Listing, target: Path, size: int | None, oid: Oid | None) -> None:
        """Refuses to take another source's file for an earlier version. Blocks."""
        stamp = stamp_of(path := real_path(target)) if os.path.isfile(target) else None  # noqa: PTH113 - never raises
        if stamp is None or not (self._is_other(path, oid) and (oid or size not in {None, stamp.size})):
            return
        source = pulled_source(self._store.root, path)
        if source != self._source and (source or listing.is_named_by_server):
            replace_others([target], str(self._address), may_replace=False)

    def _tell_replaced(self, listing: Listing, target: Path, oids: Mapping[str, Oid]) -> None:
        root, top = self._store.root, real_path(target)
        if not os.path.lexists(top):
            return
        versions = None if listing.is_file else last_versions(root, top)
        sources = set(versions.sources.values()) if versions else {pulled_source(root, top)}
        if sources != {self._source}:
            files = {top if listing.is_file else top / path: oid for path, oid in oids.items()}
            others = [path for path, oid in files.items() if self._is_other(path, oid)]
            replace_others(others, str(self._address), may_replace=True)

    def _is_other(self, path: Path, oid: Oid | None) -> bool:
        """Whether a pull has written another blob there."""
        return self._originals.blob_at(path) not in {None, oid} and self._originals.is_pulled(path)

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """The engine checks the staged files."""

    def begin(self) -> list[Job]:
        """The engine makes their jobs."""
        return []

    def snapshot(self) -> Snapshot | None:
        """`begin` has no progress."""
        return None

    def judge(self) -> None:
        """The stage has judged the files."""

    def finish(self) -> None:
        """Nothing is left to do."""
