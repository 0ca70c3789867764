"""Finds the oids of large files in Xet V2, for which the Hub lists only a Xet hash. They stay in the cluster."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.catalogs.core.listing import Entry, Listing, foreign_id
from megalfs.catalogs.pull import CatalogStage
from megalfs.catalogs.staging import Shelf, Staging
from megalfs.engine.net.threads import in_daemon_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.net.web.routes import LinkHeaders
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.pull.targets import Wanted
    from megalfs.hub.client import Hub
    from megalfs.hub.core.values import HfFile
    from megalfs.hub.pull.target import HfListing


class XetCatalog:
    """The V2 files of one commit. Implements `catalogs.catalog.Catalog`."""

    def __init__(self, hub: Hub, listing: HfListing) -> None:
        self._hub = hub
        self._listing = listing

    def list(self) -> Listing:
        """Makes no request."""
        files = (file for file in self._listing.files if file.is_xet_only and file.fault() is None)
        url = self._hub.url
        return Listing(
            tuple(Entry(f.path, f.size, foreign_id=foreign_id("xet", url, f.xet_hash, f.size)) for f in files)
        )

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """The commit in the URL keeps two versions apart."""
        repo, commit = self._listing.target.repo, self._listing.commit.id
        return self._hub.url_of(repo, commit, entry.path), self._hub.pull_headers()


def with_oids(files: Iterable[HfFile], staged: Iterable[TreeEntry]) -> list[HfFile]:
    """Gives the staged files their oids."""
    oids = {each.path: each.oid for each in staged}
    return [replace(file, oid=oids.get(file.path, file.oid)) for file in files]


class XetStage(CatalogStage):
    """Stages the V2 files of a pull, and passes the listing with their oids to `done`."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        hub: Hub,
        listing: HfListing,
        directory: Path,
        done: Callable[[HfListing], None],
    ) -> None:
        self._catalog = XetCatalog(hub, listing)
        super().__init__(node, Staging(node, options, self._catalog.link, hub.url))
        self.shelves = [Shelf.of(directory, listing.target.repo.path)]
        self._listing = listing
        self._done = done

    async def run(self, *, is_alone: bool) -> Sequence[Wanted]:  # noqa: ARG002
        """As `Stage.run`. The pull makes the jobs. Without the Hub, only the files of this disk get their oids."""
        if self._listing.commit.is_current:
            staged = await self._staging.run(self._catalog.list(), self.shelves[0])
        else:
            staged = await in_daemon_thread(self._staging.held, self._catalog.list())
        self._done(replace(self._listing, files=with_oids(self._listing.files, staged)))
        return []
