"""The sources of one blob: peers, trackers, LAN neighbours, origins and buckets."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from typing import TYPE_CHECKING

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.http import HttpClient, shown_url
from megalfs.engine.net.web.s3 import Bucket
from megalfs.engine.net.web.webseed import Origin, origin_url
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.pull.blob.offers import Offers, fetch_origin_manifest, node_url
from megalfs.engine.pull.blob.stream import PlainSource, has_failed, note_failure
from megalfs.engine.pull.core.ranking import PeerAnswer
from megalfs.engine.pull.request import Located, PullRequest
from megalfs.engine.swarm.asking import lookups_of
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import endpoint_of
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)


# Trackers are asked often at first, because nodes that start together find each other only there.
TRACKER_INTERVAL_S_MIN = 0.2
TRACKER_INTERVAL_S_MAX = 5.0
STAND_INS_S = 1.0


class BlobSources:
    """Looks for sources in the background, and calls `changed` after each answer.

    Attributes:
        origins: the request headers for each URL.
        callers: instance ids of nodes that dialled this node to hand over the blob.
        manifests: the manifests that are known without asking a peer.
        size: from the request, or else from an origin.
    """

    def __init__(
        self,
        node: PeerNode,
        request: PullRequest,
        changed: Callable[[], None],
        narrow: Callable[[Collection[NodeKey]], None] = lambda _: None,
    ) -> None:
        """`narrow` takes the access list of a peer, and may block."""
        self._narrow = narrow
        self._node = node
        self._request = request
        self._changed = changed
        self._tasks = Tasks()
        self._buckets = {each for each in request.sources.origins if each.startswith(S3_SCHEME)}
        self._late = set(request.located.late)
        self._asking_origins: asyncio.Task[None] | None = None
        self.started_at = asyncio.get_running_loop().time()
        self.offers = Offers(request.oid, node.calls, changed=changed, restricted=self._restricted)
        self.origins: dict[str, Mapping[str, str]] = {
            origin_url(each, oid=request.oid, name=request.name, in_tree=request.in_tree): {}
            for each in request.sources.origins
            if each not in self._buckets
        } | dict(request.located.origins)
        self.callers: set[bytes] = set()
        self.manifests = {manifest.id: manifest for manifest in request.located.manifests}
        self.size = request.size
        self.silent_trackers = dict.fromkeys(request.sources.trackers, "timed out")  # with the reason
        self.unasked_trackers = set(request.sources.trackers)  # until the first request ends
        self._answers = Counter[str]()  # of each tracker
        self.bucket_error: MegalfsError | None = None

    def start(self, *, opens_sessions: bool) -> None:
        """Asks all sources that the request names."""
        named = self._request.sources
        self.offers.add(named.peers)
        if opens_sessions:
            # A peer that only a repository names is untrusted, and must make an offer first.
            self._node.peers.expect([peer for peer in named.peers if str(peer) not in named.strangers])
        if self._request.uses_lan:
            self._node.neighbours.listen(self.offers.add)
        for tracker in named.trackers:
            self._tasks.start(self._ask_tracker(tracker))
        if any(each in self._node.settings.trackers for each in named.trackers):
            self._tasks.start(repeat(self._ask_stand_ins, lambda: STAND_INS_S))
        for url in self._buckets:
            self._tasks.start(self._ask_bucket(url))
        for answer in self._late:
            self._tasks.start(self._hear_late(answer))

    async def close(self) -> None:
        """Stops asking."""
        self._node.neighbours.unlisten(self.offers.add)
        await self._tasks.close()
        await self.offers.close()

    @property
    def are_members(self) -> bool:
        """Whether a member asks only the nodes of its settings. Readers and logins then explain no failure."""
        asked, own = self._request.sources, self._node.settings.sources
        has_others = set(asked.peers) - set(own.peers) or set(asked.trackers) - set(own.trackers)
        return not (self._node.cluster.is_alone or has_others)

    @property
    def is_locating(self) -> bool:
        """Whether a bucket or an LFS server has yet to say if it has the blob. An origin replaces an overdue one."""
        if self.origins:
            waited_s = asyncio.get_running_loop().time() - self.started_at
            return not all(lookups_of(url).is_overdue(waited_s) for url in self._buckets)
        return bool(self._buckets or self._late)

    @property
    def is_asking(self) -> bool:
        """Whether a source has yet to give its first answer."""
        return bool(
            self.is_locating or self.silent_trackers or PeerAnswer.ASKING in self.offers.answers().values()
        )

    def patience_s(self) -> float:
        """The time left for a first answer from the LAN, a tracker or a peer. 0 means that an origin may be used."""
        if self._request.uses_lan and (left_s := self._node.neighbours.patience_s):
            return left_s
        peers = [peer for peer, answer in self.offers.answers().items() if answer is PeerAnswer.ASKING]
        endpoints = [*map(endpoint_of, self.unasked_trackers), *peers]
        return next(filter(None, map(self._node.peers.dialler.patience_s, endpoints)), 0.0)

    def may_meet_more(self, declined: Set[HostPort]) -> bool:
        """Whether a tracker may list more peers, or a peer has not declined the swarm. Overdue ones do not count.

        A tracker's second answer has the nodes that began together with this one. Later ones find this node there.
        """
        trackers = (each for each in self._request.sources.trackers if self._answers[each] < 2)
        endpoints = [*map(endpoint_of, trackers), *(self.offers.answers().keys() - declined)]
        return any(map(self._node.peers.dialler.patience_s, endpoints))

    @property
    def may_have_blob(self) -> bool:
        """Whether there is an origin, an offer, a peer hashing a large blob, or a source yet to answer."""
        is_large = (self.size or 0) > BULK_BYTES_MAX
        is_hashing = is_large and PeerAnswer.NOT_YET in self.offers.answers().values()
        return bool(self.origins or self.offers.offers() or self.is_asking or is_hashing)

    def plain(self) -> list[PlainSource]:
        """The sources that may send the blob over HTTP, origins first."""
        origins = [
            PlainSource(shown_url(url), url, is_origin=True, headers=headers)
            for url, headers in self.origins.items()
        ]
        path = f"/v1/file/{self._request.oid}"
        peers = [
            PlainSource(str(peer), node_url(peer, path), is_origin=False, private=self._node.key)
            for peer, answer in self.offers.answers().items()
            if answer is PeerAnswer.OFFERS
        ]
        return origins + peers

    def ask_origins(self) -> bool:
        """Asks each origin once for a manifest, or else for the size. Returns whether an answer is outstanding."""
        if self._asking_origins is None:
            path = f"/v1/file/{self._request.oid}"
            if not any(self.size is None or url.endswith(path) for url in self.origins):
                return False
            self._asking_origins = self._tasks.start(in_daemon_thread(self._ask_origins))
            self._asking_origins.add_done_callback(lambda _: self._changed())
        return not self._asking_origins.done()

    def _ask_origins(self) -> None:
        client = HttpClient(proxies=self._node.proxies)
        for url, headers in sorted(self.origins.items(), key=lambda each: has_failed(each[0])):
            if (found := fetch_origin_manifest(client, url, self._request.oid)) is not None:
                self.manifests[found.id] = found
            elif self.size is None:
                try:
                    self.size = Origin(url, proxies=self._node.proxies, headers=headers).size()
                except MegalfsError as error:
                    note_failure(url, error)

    async def _ask_bucket(self, url: str) -> None:
        """Turns a bucket that has the blob into an origin. The other buckets are then no longer awaited."""
        request = self._request
        try:
            found, manifest = await lookups_of(url).run(
                lambda: Bucket(url).find(
                    request.oid, request.size, name=request.name, in_tree=request.in_tree
                )
            )
        except MegalfsError as error:
            log.info("%s: %s", url, error)
            self.bucket_error = error
        else:
            self.origins[found] = {}
            if manifest is not None:
                self.manifests.setdefault(manifest.id, manifest)
            self._buckets.clear()
        finally:
            self._buckets.discard(url)
            self._changed()

    async def _hear_late(self, answer: asyncio.Task[Located]) -> None:
        try:
            located = await asyncio.shield(answer)  # other pulls may wait for it too
            self.origins |= located.origins
            for manifest in located.manifests:
                self.manifests.setdefault(manifest.id, manifest)
        finally:
            self._late.discard(answer)
            self._changed()

    async def _ask_tracker(self, tracker: str) -> None:
        announcer, pause_s = self._node.announcer, TRACKER_INTERVAL_S_MIN / 2

        async def ask() -> None:
            nonlocal pause_s
            try:
                self.offers.add(
                    await announcer.ask(tracker, self._request.oid, is_secret=self._request.is_secret)
                )
                self.silent_trackers.pop(tracker, None)
            except MegalfsError as error:
                if tracker in self.silent_trackers:
                    self.silent_trackers[tracker] = str(error)
                log.info("tracker %s: %s", tracker, error)
            self.unasked_trackers.discard(tracker)
            self._answers[tracker] += 1
            self._changed()
            pause_s = min(2 * pause_s, TRACKER_INTERVAL_S_MAX)

        await repeat(ask, lambda: pause_s)

    async def _ask_stand_ins(self) -> None:
        """Adds the members on the LAN while no tracker answers. A slow tracker's answer still counts later."""
        if members := await self._node.naming.stand_ins.members():
            self.offers.add(members)

    async def adopt_lists(self, manifest: Manifest) -> None:
        """Adopts the access lists of a manifest's peers. A stranger's earlier offer makes `_restricted` skip them."""
        for readers in await self.offers.access_lists(manifest):
            await asyncio.to_thread(self._narrow, readers)

    async def _restricted(self, peer: HostPort, readers: Sequence[NodeKey]) -> None:
        """Adopts a peer's access list for the blob.

        If other peers offer the blob, only a named peer may restrict it. Otherwise any peer could stop a swarm.
        """
        if peer in self._request.sources.peers or not self.offers.offers():
            await asyncio.to_thread(self._narrow, readers)
