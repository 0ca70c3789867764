"""Asks the Hub for a command or a Python function, and waits for it as long as the Hub's clients do."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Self

from msgspec.structs import replace

from megalfs.core.hf import is_provisional, merged
from megalfs.errors import NotFoundError
from megalfs.net.hf import HubFailureError, HubLimitError
from megalfs.node.hf.answers import HubAnswers, KnownHub
from megalfs.node.hf.others import Others, found_models

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.core.hf import CachedCommit, HfRepo
    from megalfs.net.routes import LinkHeaders
    from megalfs.node.hf.wanted import WantedFile
    from megalfs.node.node import PeerNode
    from megalfs.node.pull.hf_target import HfAccess, HfListing, HfTarget
    from megalfs.store.hf_found import FoundModels


class HfLookup:
    """One for each target. Methods block.

    Attributes:
        access: the given one, with a Hub that remembers its answers and failures.
    """

    def __init__(
        self,
        access: HfAccess,
        others: Others | None = None,
        cached: Callable[[HfRepo, str], CachedCommit | None] | None = None,
    ) -> None:
        """`others` and `cached` stand in for the Hub while it is away."""
        hub, self._answers = access.hub, HubAnswers(others)
        known = KnownHub(hub.url, hub.token, hub.proxies, answers=self._answers, cached=cached)
        self.access = replace(access, hub=known)
        self.is_upstream = others is not None

    @classmethod
    def of(cls, node: PeerNode, access: HfAccess, others: Others) -> Self:
        """The lookup of a node. Kept answers and other caches stand in for `hub_upstream` only."""
        if not access.hub.url or access.hub.url != (node.settings.hub_upstream or "").rstrip("/"):
            return cls(access)
        return cls(access, others, partial(_cached, found_models(node, access.cache), others))

    @property
    def headers(self) -> LinkHeaders:
        """The headers for a large file, with the time for which a failing Hub is tried again."""
        return self.access.hub.pull_headers(retry_s=self._answers.outage.retry_s)

    def files(self, target: HfTarget) -> HfListing:
        """As `HfAccess.files`."""
        return self._answers.outage.outlasting(self.access.hub, partial(self._resolve, target))

    def read_small(self, others: Others, wanted: WantedFile) -> bytes:
        """As `Others.read_small`."""
        return self._answers.outage.outlasting(wanted.hub, partial(others.read_small, wanted))

    def _resolve(self, target: HfTarget) -> HfListing:
        """A file that only a cache denies is worth another try at a Hub that is busy."""
        try:
            return self.access.files(target)
        except NotFoundError:
            if isinstance(failure := self._answers.failure, HubFailureError | HubLimitError):
                raise failure from None
            raise


def _cached(found: FoundModels, others: Others, repo: HfRepo, revision: str) -> CachedCommit | None:
    """A revision from this machine's caches. The cluster's caches add the files that those do not list."""
    own = found.listing(repo, revision)
    if own is not None and not is_provisional(own.files):
        return own
    return merged([own, others.cached(repo, revision if own is None else own.id)])
