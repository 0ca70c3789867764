"""The node's part of `gittorrent://`: it checks that a repository is public, finds peers, and keeps a mirror."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

from megalfs.config import Settings
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.store.repo_db import now_s
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError, TemporaryError
from megalfs.forge.dht.core.dht import Renewals, commit_target
from megalfs.forge.dht.core.server_urls import ServerUrl, refs_digest
from megalfs.forge.dht.dht_calls import COMMITS, COMMITS_MAX, AtTarget
from megalfs.forge.dht.finder import OTHERS_S, Finder, Visit
from megalfs.forge.dht.mirrors import Mirrors
from megalfs.forge.dht.public_check import PublicRepo, check_public
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.pipes import Pipe
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

PEERS_MAX = 8
LOOKUPS_MAX = 3  # commits that are looked up beside the URL
SILENCE_S_MAX = 10.0
START_S_MAX, RATE_MIN = 60.0, 20_000  # after a minute a peer must average so many bytes per second
REVIEW_S = 86400.0


class GittorrentPeers:
    """Peers and mirrors of repositories on git servers."""

    def __init__(
        self, settings: Settings, mirrors: Mirrors, finder: Finder, changed: Callable[[], None]
    ) -> None:
        """
        Args:
            changed: called when a mirror was written or removed.
        """
        self.mirrors = mirrors
        self.settings = settings
        self._finder = finder
        self._changed = changed
        self._tasks = Tasks()

    def start(self) -> None:
        """Begins the daily review of mirrors."""
        self._tasks.keep_running(self._review)

    async def close(self) -> None:
        """Stops."""
        await self._tasks.close()

    async def check(self, url: ServerUrl, digest: str, ca_file: str) -> PublicRepo:
        """Checks that anonymous clients see the same refs as the user. Required before any lookup or mirror.

        Raises:
            MegalfsError: the reason why no peer is used.
        """
        self._finder.check_on()
        public = await self._list(url, ca_file)
        if refs_digest(public.refs) != digest:
            raise PolicyError("the server shows other refs without a login")
        return public

    async def _list(self, url: ServerUrl, ca_file: str) -> PublicRepo:
        try:
            return await check_public(url, mirror_hosts=self.settings.mirror_hosts, ca_file=ca_file)
        except NotAuthorisedError:
            await asyncio.to_thread(self.mirrors.remove, url)  # it may have been public before
            self._changed()
            raise

    async def find(
        self, url: ServerUrl, public: PublicRepo, commits: Sequence[str]
    ) -> list[dict[str, object]]:
        """Peers with the ids to fetch from each, the best first. Raises TemporaryError if the DHT does not answer."""
        shown = set(public.refs.values())
        wanted = tuple(commit for commit in commits if commit in shown)[:COMMITS_MAX]
        found: dict[NodeKey, tuple[RepoId, set[str], set[str]]] = {}

        async def judge(visit: Visit) -> float | None:
            for held in visit.answer.repos[:1]:
                has = set(held.commits).intersection(wanted)
                # A peer that lags has older heads. The server says whether they belong to this repository.
                heads = [head for head in held.heads if head not in has] if len(has) < len(wanted) else []
                older = await asyncio.to_thread(public.has, heads)
                if has or older:
                    found[visit.key] = (RepoId(held.repo), has, older)
            return None if visit.key not in found else 0.0 if len(found) >= PEERS_MAX else OTHERS_S

        if wanted:
            targets = [url.target, *map(commit_target, wanted[:LOOKUPS_MAX])]
            await self._finder.visit(COMMITS, [AtTarget(target, wanted) for target in targets], judge)
        best = sorted(found.items(), key=lambda each: -len(each[1][1]))[:PEERS_MAX]
        return [
            {"key": str(key), "repo": str(repo), "commits": sorted(has | older)}
            for key, (repo, has, older) in best
        ]

    def keep(self, url: ServerUrl, public: PublicRepo, clone: Path) -> None:
        """Fills the mirror from a clone, in the background."""
        if not self.settings.allow_keys:
            self._tasks.start(self._fill(url, public, clone))

    async def _fill(self, url: ServerUrl, public: PublicRepo, clone: Path) -> None:
        try:
            await asyncio.to_thread(
                self.mirrors.fill,
                url,
                public.refs,
                clone,
                ca_file=public.ca_file,
                bytes_max=self.settings.sync_bytes_max,
            )
        except MegalfsError as error:
            log.warning("no mirror of %s is kept: %s", url, error)
        self._changed()

    async def _review(self) -> None:
        """Removes mirrors that are unused, or that their server no longer shows to everyone."""
        checks, clock = Renewals(REVIEW_S), asyncio.get_running_loop().time

        async def review() -> None:
            await asyncio.to_thread(self.mirrors.sweep, now_s())
            self._changed()
            mirrors = await asyncio.to_thread(self.mirrors.all) if self._finder.is_on else ()
            by_target, now = {each.url.target: each for each in mirrors}, clock()
            checks.want(by_target)
            for target in checks.due(now):
                mirror, is_ok = by_target[target], True
                try:
                    await self._list(mirror.url, mirror.ca_file)
                except MegalfsError as error:
                    log.info("%s: %s", mirror.url, error)
                    is_ok = False  # a node often starts before the network does
                checks.done(now, target, is_ok=is_ok)

        await repeat(review, lambda: checks.pause_s(clock()), about="mirrors")


class LimitedPipe:
    """A pipe that fails when the peer is silent, is too slow, or sends too much."""

    def __init__(self, peer: Pipe, bytes_max: int) -> None:
        self.write, self.finish = peer.write, peer.finish
        self._peer = peer
        self._bytes_max = bytes_max
        self._size = 0
        self._deadline = asyncio.get_running_loop().time() + START_S_MAX

    async def read(self) -> bytes:
        """Some bytes; none at the end. Raises TemporaryError at a limit."""
        try:
            async with (
                asyncio.timeout(SILENCE_S_MAX),
                asyncio.timeout_at(self._deadline + self._size / RATE_MIN),
            ):
                block = await self._peer.read()
        except TimeoutError as error:
            raise TemporaryError("the peer is too slow") from error
        self._size += len(block)
        if self._size > self._bytes_max:
            raise TemporaryError("the peer sends more than sync_bytes_max")
        return block
