"""One file of a model that a client asks for, and the Hub as that client sees it."""

from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.net.retries import BRIEF, NONE
from megalfs.engine.net.web.reader import Reader, is_passing_for_client
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.pull.request import Located, PullRequest
from megalfs.engine.pull.small.in_memory import FILES_MIN
from megalfs.errors import TemporaryError
from megalfs.hub.readers import reasons_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping
    from pathlib import Path

    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.limiter import Limiter
    from megalfs.engine.store.reasons import Reasons
    from megalfs.hub.client import Hub
    from megalfs.hub.core.values import Commit, HfFile, HfRepo


def are_many(files: Iterable[HfFile]) -> bool:
    """Whether enough files are outside LFS to count as a data set."""
    return sum(file.oid is None for file in files) >= FILES_MIN


class WantedFile(Struct, frozen=True):
    """A file of a commit, and the Hub with the client's token.

    Attributes:
        is_listed: a list of files names it. Otherwise see `unlisted.py`.
        is_of_many: it belongs to a data set. If it is small, it comes from other nodes first, through memory.
        listed: the files of its commit, if a client may ask for those next.
    """

    hub: Hub
    repo: HfRepo
    commit: Commit
    file: HfFile
    is_listed: bool = True
    is_of_many: bool = False
    listed: Collection[HfFile] = ()

    @property
    def oid(self) -> Oid:
        """The SHA-256, which only large files have."""
        assert self.file.oid is not None
        return self.file.oid

    @property
    def url(self) -> str:
        """The file's URL at the Hub."""
        return self.hub.url_of(self.repo, self.commit.id, self.file.path)

    @property
    def origins(self) -> dict[str, Mapping[str, str]]:
        """The headers for each URL of the file. A model of the cluster has none."""
        return dict.fromkeys(self.hub.origins(self.repo, self.commit.id, self.file.path), self.hub.headers)

    @property
    def reasons(self) -> Reasons:
        """Why a new copy of the file is served."""
        return reasons_of(self.commit) if self.hub.own_reasons is None else self.hub.own_reasons

    @property
    def is_hub_away(self) -> bool:
        """Whether the Hub cannot send the file now."""
        with suppress(TemporaryError):
            self.hub.check_here()
            return not self.commit.is_current
        return True

    def check_size(self, size: int) -> None:
        """Raises TemporaryError if the proven file has another size. A cache may list an edited file's size."""
        if size != self.file.size and not self.commit.is_current:
            raise TemporaryError(
                f"a cache has a changed {self.file.path!r}, and {self.hub.url} did not answer"
            )

    def request(self, settings: Settings, target: Path) -> PullRequest:
        """The pull of a large file into the cache. A file at `target` must be a damaged one that megalfs wrote."""
        return PullRequest(
            oid=self.oid,
            target=target,
            name=self.file.path,
            size=self.file.size,
            sources=settings.sources,
            located=Located(origins=self.origins),
            is_secret=self.commit.is_restricted,
            reasons=self.reasons,
            uses_lan=settings.discover,
            may_replace=lambda: True,
            syncs=False,  # the node syncs the file once no client waits
        )

    def reader(self, limiter: Limiter, *, may_wait: bool = True) -> Reader:
        """The Hub as a source of its bytes. Without `may_wait`, a read is one request for exactly its range."""
        if not self.origins:
            self.hub.check_here()
        origin = Origin(self.url, headers=self.hub.headers, proxies=self.hub.proxies, may_pause=may_wait)
        patience = BRIEF if may_wait else NONE
        return Reader(
            origin,
            self.file.size,
            limiter,
            patience=patience,
            is_passing=is_passing_for_client,
            may_skip=may_wait,
        )
