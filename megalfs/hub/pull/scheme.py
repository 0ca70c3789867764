"""Adds `hf://` to a pull: the `Scheme` of `engine/pull/options.py`."""

import logging
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.engine.net import reach
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.writing.mirror import HUB_CACHE
from megalfs.errors import MegalfsError, UsageError
from megalfs.hub.core.excerpt import Share
from megalfs.hub.core.pages import target_of_page
from megalfs.hub.others import found_models
from megalfs.hub.pull.target import HfAccess, HfTarget

if TYPE_CHECKING:
    from collections.abc import Sequence

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import Command, Lister, PullOptions, SchemePull
    from megalfs.engine.writing.originals import Originals

log = logging.getLogger(__name__)


class HfScheme(Struct, frozen=True):
    """The Hub as this user sees it, and the parts to pull of its models."""

    access: HfAccess
    share: Share = field(default_factory=Share)

    @property
    def lister(self) -> Lister:
        """This scheme lists its files itself."""
        return self

    def takes(self, target: str) -> bool:
        """Whether a TARGET names a repository of the Hub."""
        return target_of_page(target, self.access.hub.url).startswith(HF_SCHEME)

    def _parse(self, target: str) -> HfTarget:
        return HfTarget.parse(target_of_page(target, self.access.hub.url))

    def describe(self, target: str) -> dict[str, object]:
        """The repository and the revision. It has the files too, unless the Hub is off or away."""
        named = self._parse(target)
        facts: dict[str, object] = {"kind": "hub", "repository": named.repo.path, "revision": named.revision}
        try:
            files = self.access.logged_in().files(named).files
        except MegalfsError as error:
            if not (error.is_retryable or self.access.is_offline or not self.access.hub.url):
                raise
            log.warning("the files of %s are unknown: %s", named.repo.path, error)
            return facts
        if self.share:
            log.warning("these are whole files; --layers and --experts fetch parts of them")
        listed = [{"path": file.path, "size": file.size} for file in files]
        return facts | {"size": sum(file.size for file in files), "files": listed}

    def around(self, node: PeerNode, command: Command) -> AbstractAsyncContextManager[Command]:
        """Offers the models that this user has already to every pull of the command."""
        if self.share and (other := next((each for each in command.targets if not self.takes(each)), None)):
            raise UsageError(f"--layers and --experts are for models at {HF_SCHEME}, not for '{other}'")
        reach.guide(self.access.hub.url)
        found_models(node, self.access.cache)
        return nullcontext(command)

    def lock_key(self, targets: Sequence[str]) -> tuple[Path | None, object]:
        """Whole models go to the cache."""
        if not any(map(self.takes, targets)):
            return None, None
        access, is_cached = self.access, not self.share and all(map(self.takes, targets))
        what = self.share, access.hub.url, access.include, access.exclude, access.is_offline
        return access.cache.directory if is_cached else None, what

    def own_directories(self, node: PeerNode) -> dict[Path, str]:
        """The caches of this user's clients."""
        return dict.fromkeys([self.access.cache.directory, *map(Path, node.settings.hub_caches)], HUB_CACHE)

    def open(
        self, node: PeerNode, options: PullOptions, target: str, cwd: Path, originals: Originals
    ) -> SchemePull:
        """The pull of one model."""
        from megalfs.hub.pull.model import HfPull  # with its modules, 4 % of a pull's start

        named = self._parse(target)
        directory = None if options.dest is None else cwd / options.dest
        if self.share and directory is None:  # never the cache, whose files are whole
            directory = cwd / named.repo.name.rpartition("/")[2]
        return HfPull(node, options, named, directory, self.access, self.share, originals)
