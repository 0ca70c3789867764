"""The service that `node start` adds to a node: links, gossip, git over links, and repository sync.

Its port, the gossip, the board and the DHT start only once the root has a repository, or a setting or a command asks
for them. Until then only git's helpers of this user can reach it.
"""

import asyncio
import os
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.config import api_proxies
from megalfs.engine.net.tasks import to_the_end
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.local_routes import LocalRoute
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.errors import MegalfsError
from megalfs.forge.board.bridges.bridge_sync import BridgeSync
from megalfs.forge.board.bridges.relays import RelaySync
from megalfs.forge.board.note_sync import NoteSync
from megalfs.forge.board.patches import PatchKeeper
from megalfs.forge.dht.dht_publisher import DhtPublisher
from megalfs.forge.dht.finder import Finder
from megalfs.forge.dht.gittorrent_peers import GittorrentPeers
from megalfs.forge.dht.mirrors import Mirrors
from megalfs.forge.for_lfs import SharedRepos
from megalfs.forge.repos.cluster_repos import ClusterRepos
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.gossip import STALE_INTERVALS
from megalfs.forge.repos.invitations import Invitations
from megalfs.forge.repos.objects import OBJECT, SharedObjects
from megalfs.forge.repos.p2p import P2p, P2pOptions
from megalfs.forge.repos.server import GitServing
from megalfs.forge.repos.smart_http import SmartHttp
from megalfs.forge.repos.sync import RepoSync
from megalfs.forge.repos.table import Repos
from megalfs.lfs.copies import CopyLfs
from megalfs.lfs.service import LfsService
from megalfs.remotes.helper_protocol import SERVICES
from megalfs.remotes.helper_socket import LocalApi
from megalfs.remotes.lfs_links import LfsLinks

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode, ServiceFactory
    from megalfs.forge.bitcoin.registry_service import RegistryService
    from megalfs.syntax.node_key import NodeKey


class _GossipLinks:
    """Implements `lfs.remote.Links`."""

    def __init__(self, p2p: P2p, sync: RepoSync) -> None:
        self.open = p2p.open
        self.http_addresses = p2p.http_addresses
        self.holders_of = sync.holders_of
        self.catch_up = sync.intake.catch_up


class RepoLayer:
    """Implements `node.node.Service`. It includes the git-lfs service for the repositories' large files."""

    def __init__(self, node: PeerNode, options: P2pOptions, *, home: Repos | None = None) -> None:
        """
        Args:
            home: for a temporary node, the user's own root, which has names and remembers addresses.
        """
        self._is_temporary = home is not None
        self._node = node
        self.repos = Repos(
            node.store.root, node.store.access.membership, node.cluster, lambda: node.settings.allow_keys
        )
        self.p2p = P2p(node, self.repos, options)
        self.sync = RepoSync(
            node, self.repos, self.p2p, on_met=self._met, on_copied=self._copied, on_moved=self._changed
        )
        self.notes = NoteSync(
            lambda: node.settings,
            node.swarms,
            node.now,
            self.repos,
            self.p2p,
            self.sync.sources,
            self.sync.intake,
            on_new=self._changed,
            on_exchanged=self._exchanged,
        )
        self.members = ClusterRepos(node.cluster, self.repos, self.p2p, self.sync)
        self._starting = asyncio.Lock()
        self.patches = PatchKeeper(
            node.store,
            node.settings,
            node.key,
            node.now,
            self.repos,
            self.p2p,
            self.sync.sources,
            self.sync.transfer,
            self.notes.wake,
        )
        self.relays = RelaySync(
            node.store, lambda: node.settings, node.key, node.now, self.repos, self.sync.bring
        )
        proxies = api_proxies(os.environ)  # noqa: TID251 - the node itself has none
        self.bridges = BridgeSync(lambda: node.settings, self.repos, proxies)
        root = node.store.root
        self.objects = SharedObjects(self.repos)
        self.serving = GitServing(root, self.repos, self.objects, self.p2p.key, pushed=self.sync.pushed)
        node.relay.knows.append(self.repos.follows)
        self._registry: RegistryService | None = None
        if node.settings.bitcoin or node.settings.names_from:
            from megalfs.forge.bitcoin import registry_service

            self._registry = registry_service.RegistryService(
                node.store, lambda: node.settings, node.key, home or self.repos, self.p2p, proxies
            )
        resolver = self._registry.resolver if self._registry else None
        self.finder = Finder(node.settings, node.peers, self.p2p, self.sync, home or self.repos, resolver)
        self.publisher = DhtPublisher(node, self.repos, self.p2p, self.finder)
        self.gittorrent = GittorrentPeers(
            node.settings, Mirrors(self.repos), self.finder, self.publisher.wake
        )
        self._local = LocalApi(
            root, home or self.repos, self.p2p, self.serving, self.sync,
            finder=self.finder, gittorrent=self.gittorrent, keeps_copies=home is None, start_links=self._start_links,
        )  # fmt: skip
        for service in SERVICES:
            self.p2p.register(RemoteStream(service, Callers.ANYONE), self.serving.handle)
        self._add_large_files(node)
        Invitations(self.repos, self.p2p, self.sync.pushed)
        self.p2p.register(OBJECT, self.objects.handle)

    def _add_large_files(self, node: PeerNode) -> None:
        shared = SharedRepos(self.repos)
        self.lfs = LfsService(node, shared, _GossipLinks(self.p2p, self.sync))
        self.copies = CopyLfs(
            node.store, lambda: node.settings, node.now, shared, self.lfs.downloads, self.lfs.objects
        )
        LfsLinks(
            self.lfs.downloads,
            self.lfs.intake,
            self.lfs.shared,
            access=node.access,
            repos=self.repos,
            p2p=self.p2p,
            serving=self.serving,
            sync=self.sync,
        )

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """Public routes for repositories, and local routes that need the root's token."""
        return [
            *self.lfs.routes(),
            *SmartHttp(self.repos, self.serving, self.objects).routes(),
            *(self._registry.routes() if self._registry else ()),
            LocalRoute("GET", "/v1/local/p2p/nodes", Users.OWNER, self._nodes),
            LocalRoute("GET", "/v1/local/p2p/place", Users.OWNER, self._place),
            LocalRoute("GET", "/v1/local/p2p/relays/{repo}", Users.OWNER, self._relays),
            LocalRoute("GET", "/v1/local/p2p/dht", Users.OWNER, self._dht),
            LocalRoute("POST", "/v1/local/p2p/wake", Users.OWNER, self._wake),
            LocalRoute("POST", "/v1/local/p2p/sync/{repo}", Users.OWNER, self._sync),
        ]

    async def start(self) -> None:
        """As `node.node.Service`."""
        await self.lfs.start()
        await self._start_if_needed()
        await self._local.start()

    async def _start_if_needed(self) -> None:
        settings, options = self._node.settings, self.p2p.options
        is_asked = options.addr or options.bootstrap or settings.relay or settings.dht or self._registry
        if any((is_asked, self.p2p.address)) or await asyncio.to_thread(self._has_repository):
            await self._start_links()

    def _has_repository(self) -> bool:
        return bool(self.repos.discussed() or Mirrors(self.repos).all())

    async def _start_links(self) -> None:
        """Starts listening, then announces this node's repositories. Later calls do nothing."""
        async with self._starting:
            if self.p2p.address is None:
                await self.p2p.start()
                await to_the_end(self._start_parts())

    async def _start_parts(self) -> None:
        self.copies.start()
        await self.sync.start()
        self.notes.start()
        self.patches.start()
        self.relays.start()
        if not self._is_temporary:
            self.publisher.start()
            self.gittorrent.start()
            self.bridges.start()
            if self._registry is not None:
                self._registry.start()
        self.members.start()
        for tell in self._node.reached.listeners:  # the node has one more port
            tell()

    async def close(self) -> None:
        """Stops the components in reverse order."""
        await self._local.close()
        await self.members.close()
        if self._registry is not None:
            await self._registry.close()
        await self.bridges.close()
        await self.gittorrent.close()
        await self.publisher.close()
        self.finder.dht.close()
        await self.copies.close()
        await self.lfs.close()
        await self.notes.close()
        await self.patches.close()
        await self.relays.close()
        await self.sync.close()
        await self.p2p.close()
        self.repos.close()

    def _copied(self, repo: RepoId) -> None:
        self.copies.queue.add(repo)

    def _exchanged(self, peer: NodeKey, repo: RepoId, bundles: set[Oid], count: int) -> None:
        self.patches.met(peer, repo, bundles, count)

    def _met(self, peer: NodeKey) -> None:
        self.notes.met(peer)
        self.members.met(peer)

    def _changed(self, repo: RepoId) -> None:
        """Called when a repository has new notes or moved branches, or is newly followed."""
        self.notes.wake()
        self.members.changed()
        self.patches.queue.add(repo)
        self.publisher.wake()
        self.relays.wake()
        self.bridges.wake()

    # --- routes ----------------------------------------------------------------------------------------------

    async def _nodes(self, _: web.Request) -> web.Response:
        """Reports known nodes, neighbours, and the counters of dropped gossip."""
        now = time.time()  # noqa: TID251 - compared with announcements of other hosts
        stale_s = STALE_INTERVALS * self.p2p.gossip.interval_s
        neighbours = set(self.p2p.gossip.gossip.peers)
        nodes = [
            {
                "key": str(node.key),
                "alias": node.alias,
                "addresses": [str(address) for address in node.addresses],
                "type": node.node_type,
                "neighbour": node.key in neighbours,
                "stale": node.key not in neighbours and now - node.updated_at > stale_s,
            }
            for node in self.p2p.nodes()
        ]
        counters = dict(self.p2p.gossip.gossip.counters)
        address = str(self.p2p.address) if self.p2p.address else ""
        return web.json_response(
            {"alias": self.p2p.options.alias, "addr": address, "nodes": nodes, "gossip": counters}
        )

    async def _place(self, request: web.Request) -> web.Response:
        """Where others reach this node. With `?start=1`, it begins to listen."""
        await (self._start_links() if "start" in request.query else self._start_if_needed())
        if self.p2p.address is None:
            raise web.HTTPServiceUnavailable(text="megalfs: this node does not listen yet\n")
        addresses, is_public = await self.p2p.endpoints_for_others()
        return web.json_response({"addresses": [*map(str, addresses)], "public": is_public})

    async def _relays(self, request: web.Request) -> web.Response:
        """Reports the failing Nostr relays of a repository, with the reasons."""
        repo, problems = request.match_info["repo"], self.relays.problems
        return web.json_response(
            {relay.url: why for relay, why in problems.items() if why and str(relay.repo) == repo}
        )

    async def _dht(self, _: web.Request) -> web.Response:
        """Whether this node's entries in the DHT are current, and what the limit left out."""
        return web.json_response({"problem": self.publisher.problem, "left_out": self.publisher.left_out()})

    async def _wake(self, _: web.Request) -> web.Response:
        """Wakes the sync loops after a command has changed the table."""
        await self._start_if_needed()
        self.members.changed()
        self.sync.wake()
        self.publisher.wake()
        self.notes.wake()
        self.relays.wake()
        self.bridges.wake()
        return web.json_response({})

    async def _sync(self, request: web.Request) -> web.Response:
        """Updates a repository to its newest state. With `?lfs=1` its large files are kept too, from now on."""
        try:
            return web.json_response(
                await self._bring(RepoId.parse(request.match_info["repo"]), with_lfs="lfs" in request.query)
            )
        except MegalfsError as error:
            return web.json_response({"error": str(error), "hint": error.hint, "code": error.exit_code})

    async def _bring(self, repo: RepoId, *, with_lfs: bool) -> dict[str, object]:
        await self._start_links()
        row, signed = await self.sync.bring(repo)
        answer: dict[str, object] = {
            "path": row.path,
            "name": row.name,
            "creator": str(row.creator),
            "seq": signed.state.seq,
        }
        if with_lfs:
            await asyncio.to_thread(self.repos.keep_lfs, repo)
            kept = await self.copies.keep(repo, is_asked=True)
            answer |= {"large_files": kept.count, "large_bytes": kept.size}
        return answer


def repo_layer(options: P2pOptions) -> ServiceFactory:
    """For `node.api.run_node`."""
    return lambda node: RepoLayer(node, options)
