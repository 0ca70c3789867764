"""Asks the Hub for a command or a Python function, and waits for it as long as the Hub's clients do."""

from functools import partial
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Self

from msgspec.structs import replace

from megalfs.engine.protocol.tally import Fetched
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.hub.answers import HubAnswers, KnownHub
from megalfs.hub.client import HubFailureError, HubLimitError, HubRefusalError
from megalfs.hub.core.owners import is_reserved
from megalfs.hub.core.values import MASK, Commit, is_commit, is_provisional, merged, xet_only_error
from megalfs.hub.others import Others, found_models
from megalfs.hub.proxy.unlisted import describe, is_verdict
from megalfs.hub.pull.target import HfListing

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.net.web.routes import LinkHeaders
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.core.values import CachedCommit, HfRepo
    from megalfs.hub.pull.target import HfAccess, HfTarget
    from megalfs.hub.wanted import WantedFile


class HfLookup:
    """One for each target. Methods block.

    Attributes:
        access: the given one, with a Hub that remembers its answers and failures.
    """

    def __init__(
        self,
        access: HfAccess,
        others: Others | None = None,
        cached: Callable[[HfRepo, str, float | None], CachedCommit | None] | None = None,
        node: PeerNode | None = None,
    ) -> None:
        """`others` and `cached` stand in for the Hub while it is away. `node` looks up reserved models."""
        self._node = node
        hub, self._answers = access.hub, HubAnswers(others)
        known = KnownHub(hub.url, hub.token, hub.proxies, answers=self._answers, cached=cached)
        if access.directory is None:
            known = replace(known, own_commit=access.cache.loadable_commit)
        self.access = replace(access, hub=known)
        self.is_upstream = others is not None

    @classmethod
    def of(cls, node: PeerNode, access: HfAccess, others: Others) -> Self:
        """The lookup of a node. Kept answers and other caches stand in for `hub_upstream` only."""
        if not access.hub.url or access.hub.url != (node.settings.hub_upstream or "").rstrip("/"):
            return cls(access, node=node)
        return cls(
            access, others, partial(_cached, access.cache, found_models(node, access.cache), others), node
        )

    @property
    def headers(self) -> LinkHeaders:
        """The headers for a large file, with the time for which a failing Hub is tried again."""
        return self.access.hub.pull_headers(retry_s=self._answers.outage.retry_s)

    def files(self, target: HfTarget) -> HfListing:
        """As `HfAccess.files`. `access` then has the user's token."""
        if (node := self._node) and node.orders and not self.access.is_offline:
            node.calls.from_thread(node.orders.confirm())
            self.access = replace(self.access, owners=node.hub_owners)
        access = self.access
        is_ours = is_reserved(access.owners, target.repo.name) and not access.is_offline
        if (
            node and is_ours and not (access.is_at_node and node.cluster.is_alone)
        ):  # without the secret, ask the node
            return self._of_cluster(node, target)
        access = self.access.logged_in()
        if isinstance(access.hub, KnownHub):
            access = replace(access, hub=replace(access.hub, awaits_branch=not target.path))
        self.access = access
        return self._answers.outage.outlasting(
            self.access.hub, partial(self._resolve, target), self.access.absent_s
        )

    def _of_cluster(self, node: PeerNode, target: HfTarget) -> HfListing:
        from megalfs.hub.private.models import THE_CLUSTER, ClusterHub, Models

        models = Models(node)
        record = node.calls.from_thread(models.record(target.repo, target.revision))
        hub = ClusterHub(THE_CLUSTER, model=node.calls.from_thread(models.model(record)))
        self.access, self.is_upstream = replace(self.access, hub=hub), False
        return self.access.files(target)

    def read_small(self, others: Others, wanted: WantedFile) -> Fetched:
        """As `Others.read_small`."""
        if self._node is not None and not wanted.origins:
            from megalfs.hub.private.models import Models

            return Fetched(self._node.calls.from_thread(Models(self._node).content(wanted)))
        return self._answers.outage.outlasting(wanted.hub, partial(others.read_small, wanted))

    def _resolve(self, target: HfTarget) -> HfListing:
        """Lists a target once. A file that only a cache denies is worth another try at a Hub that is busy."""
        try:
            return self.access.files(target)
        except MegalfsError as error:
            failure = self._answers.failure
            is_denied = isinstance(error, NotFoundError) and not isinstance(error, HubRefusalError)
            is_of_api = failure is not None if is_denied else not is_verdict(error)
            if is_of_api and (listing := self._single_file(target)) is not None:
                return listing
            if isinstance(error, NotFoundError) and isinstance(failure, HubFailureError | HubLimitError):
                raise failure from None
            raise

    def _single_file(self, target: HfTarget) -> HfListing | None:
        """A file as its own URL describes it, if that names its commit and hash. It counts as private."""
        hub, repo, path = self.access.hub, target.repo, target.path
        if self.access.is_offline or not hub.url or not path:
            return None
        if not hub.serves_files(repo.file_path(target.revision, path)):
            return None
        try:
            wanted, commit = describe(hub, repo, target.revision, path)
        except MegalfsError as error:
            code = error.reply.header("X-Error-Code") if isinstance(error, HubRefusalError) else ""
            if is_verdict(error) or (code == "EntryNotFound" and PurePosixPath(path).suffix):
                raise
            return None  # the path may be that of a directory
        if wanted.file.is_xet_only:
            raise xet_only_error(repo, wanted.file)
        file = replace(wanted.file, xet_hash=MASK)
        if not (is_commit(commit) and (file.oid or is_commit(file.git_id)) and self.access.chosen([file])):
            return None
        unchecked = Commit(commit, is_restricted=True, is_current=False)
        listing = HfListing(target, unchecked, [file], [file], is_of_url=True)
        self.access.on_listing(listing)
        return listing


def _cached(
    cache: HfCache, found: FoundModels, others: Others, repo: HfRepo, revision: str, within_s: float | None
) -> CachedCommit | None:
    """A revision from this machine's caches. The cluster's caches add the files that those do not list."""
    own = (
        found.listing(repo, revision) if cache.commit(repo, revision) else found.best_listing(repo, revision)
    )
    if own is not None and not is_provisional(own.files):
        return own
    return merged([own, others.cached(repo, revision if own is None else own.id, within_s)])
