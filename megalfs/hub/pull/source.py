"""Says what the Hub has for one `hf://` target: its list of files, the URLs of large ones, the bytes of small ones."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec.structs import replace

from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.request import Located
from megalfs.engine.pull.targets import Wanted
from megalfs.errors import NotFoundError, TemporaryError
from megalfs.hub.core.values import HfFile
from megalfs.hub.others import ALONE, Others, found_models
from megalfs.hub.pull.lookup import HfLookup
from megalfs.hub.pull.target import HfAccess, is_on_this_machine
from megalfs.hub.wanted import WantedFile, are_many

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Fetched
    from megalfs.engine.pull.options import PullOptions
    from megalfs.hub.core.values import HfRepo
    from megalfs.hub.pull.target import HfListing, HfTarget


NO_NODE = "HF_ENDPOINT names this machine: if no node runs there, start one or unset HF_ENDPOINT"


class HfSource:
    """One target at the user's endpoint. Caches and other nodes stand in while that is away. Methods block.

    Attributes:
        listing: set by `look_up`.
        may_go_back: whether a stored list may replace files that are perhaps newer.
        has_many: whether the pull has so many files that they are read as a data set's.
    """

    listing: HfListing

    def __init__(
        self, node: PeerNode, options: PullOptions, target: HfTarget, directory: Path | None, access: HfAccess
    ) -> None:
        self.target = target
        self.found = found_models(node, access.cache)
        self.others = Others(node, self.found, more=options.sources.peers)
        self.may_go_back = options.force and not access.spares_newer
        self._has_many = False
        self._node = node
        access = replace(access, directory=directory, root=node.store.root, prefers_cache=self.may_go_back)
        self.lookup = HfLookup.of(node, access, self.others)

    @property
    def access(self) -> HfAccess:
        """The Hub as this user sees it."""
        return self.lookup.access

    @property
    def repo(self) -> HfRepo:
        """The target's repository."""
        return self.target.repo

    def look_up(self) -> None:
        """Asks the Hub for the list of files.

        Raises:
            MegalfsError: the Hub refuses or is unavailable, or there is no such file.
        """
        try:
            self.listing = self.lookup.files(self.target)
        except TemporaryError as error:
            if (
                not self.lookup.is_upstream
                and is_on_this_machine(self.access.hub.url)
                and not self.is_own_node()
            ):
                error.hint = error.hint or NO_NODE
            elif self._node.cluster.is_alone:
                error.hint = error.hint or ALONE
            raise
        self.target = self.listing.target

    def take_oids(self, listing: HfListing) -> None:
        """Replaces the listing by one with the oids that were found by reading its files."""
        self.listing = listing

    def begin(self, files: Sequence[HfFile]) -> None:
        """Notes which files the pull takes, and tells other nodes that this one knows the repository."""
        self.found.note_wanted(self.repo)
        if self.lookup.is_upstream:
            self._has_many = are_many(files)
            self.others.note(self.access.hub, self.repo, self.listing.commit)

    def is_single(self) -> bool:
        """Whether the target is the exact path of one file."""
        return [file.path for file in self.listing.files] == [self.target.path]

    def selects(self, path: str) -> bool:
        """Whether the user has asked for a path. The commit need not have it."""
        if self.target.tag and any(file.path == path for file in self.listing.all_files):
            return any(file.path == path for file in self.listing.files)
        return self.target.names(path) and self.access.chooses(path)

    def cached(self, file: HfFile) -> Path | None:
        """The copy of a file in the user's cache."""
        return self.access.cache.find(self.repo, self.listing.commit.id, file)

    def is_found(self, file: HfFile) -> bool:
        """Whether any cache of this machine has a small file."""
        return self.found.read_small(self.repo, self.listing.commit.id, file) is not None

    def large(self, file: HfFile, name: str) -> Wanted:
        """The blob of a large file, with the Hub as its origin."""
        assert file.oid is not None
        commit = self.listing.commit
        urls = [] if self.access.is_offline else self.access.hub.origins(self.repo, commit.id, file.path)
        located = Located(origins=dict.fromkeys(urls, self.lookup.headers))
        return Wanted(
            oid=file.oid, name=name, size=file.size, located=located, is_secret=commit.is_restricted
        )

    def small(self, file: HfFile) -> WantedFile:
        """A small file, as caches and other nodes are asked for it."""
        return WantedFile(self.access.hub, self.repo, self.listing.commit, file, is_of_many=self._has_many)

    def read_small(self, file: HfFile) -> Fetched:
        """Reads a small file from a cache, another node or the Hub."""
        if self.access.is_offline and file.size > 0 and not self.is_found(file):
            raise self.absence(file)
        return self.lookup.read_small(self.others, self.small(file))

    def absence(self, file: HfFile) -> NotFoundError:
        """The error for a file that an offline pull lacks."""
        text = f"'{escape_for_terminal(file.path)}' of {self.repo.path} is not on this disk"
        return NotFoundError(text, hint="HF_HUB_OFFLINE is set, so only this disk is used")

    def is_own_node(self) -> bool:
        """Whether `HF_ENDPOINT` names this root's node, which is a proxy for `hub_upstream`."""
        port, running = urlsplit(self.access.hub.url).port, self._node.store.root.processes.read_node()
        return is_on_this_machine(self.access.hub.url) and running is not None and port == running.http_port
