"""Makes the request for each blob of a command, from its TARGET, the options and the settings."""

from collections.abc import Callable
from pathlib import Path

from megalfs.config import Settings
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import Located, PullRequest
from megalfs.engine.pull.targets import Wanted
from megalfs.syntax.sources import Sources


class Requests:
    """The requests of one command.

    Attributes:
        latest: the request that was made last, for the progress.
    """

    def __init__(self, settings: Settings, options: PullOptions, disk: FromDisk, *, uses_lan: bool) -> None:
        self.latest: PullRequest | None = None
        self._settings = settings
        self._options = options
        self._disk = disk
        self._uses_lan = uses_lan
        self._merged_sources: dict[Sources, Sources] = {}

    def make(
        self, wanted: Wanted, target: Path, *, may_replace: Callable[[], bool], is_executable: bool = False
    ) -> PullRequest:
        """The request for one blob."""
        options = self._options
        self.latest = PullRequest(
            oid=wanted.oid,
            target=target,
            name=wanted.name,
            in_tree=wanted.in_tree,
            size=wanted.size,
            manifest=wanted.manifest,
            sources=self._sources_of(wanted),
            located=wanted.located or options.located.get(wanted.oid, Located()),
            # A link gives only one of the publisher's addresses. LAN discovery may find a better one.
            uses_lan=self._uses_lan and not wanted.sources.trackers,
            may_replace=may_replace,
            is_executable=is_executable,
            wait_peers_s=options.wait_peers_s,
            wait_lost_s=options.wait_lost_s,
            is_shared=self._settings.share,
            reasons=self._disk.wanted_reasons(wanted),
            is_secret=wanted.is_secret or options.is_secret,
        )
        return self.latest

    def asked(self) -> tuple[str, ...]:
        """The sources of the latest file. During name lookup, the sources that the user named."""
        latest = self.latest
        sources = latest.sources if latest is not None else self._options.sources | self._settings.sources
        uses_lan = latest.uses_lan if latest is not None else self._uses_lan
        return (
            *(["the LAN"] if uses_lan else []),
            *map(str, (*sources.peers, *sources.trackers, *sources.origins)),
        )

    def _sources_of(self, wanted: Wanted) -> Sources:
        """All sources for a file, starting with the TARGET's own. Cached, since a tree's files share them."""
        if wanted.sources not in self._merged_sources:
            self._merged_sources[wanted.sources] = (
                wanted.sources | self._options.sources | self._settings.sources
            )
        return self._merged_sources[wanted.sources]
