"""Finds the peers that say they have a bundle, and fetches it: from the swarm first, then over links."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.publish.ingest import take_up
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.blob_access import given
from megalfs.errors import IntegrityError, MegalfsError, RemoteProtocolError, TemporaryError
from megalfs.forge.repos.bundle_access import adopt_bundle, may_use, of_repo
from megalfs.forge.repos.core.repo_state import BundleRef
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.core.sync import holders
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos
    from megalfs.forge.repos.transfer import BundleTransfer

log = logging.getLogger(__name__)

SWARM_WAIT_S = 5.0
FOUND_MAX = 8
Blame = Callable[[NodeKey, RepoId, str], Awaitable[None]]


class BundleSources:
    """Locates bundles, on this node and on peers."""

    def __init__(
        self, node: PeerNode, repos: Repos, p2p: P2p, transfer: BundleTransfer, blame: Blame
    ) -> None:
        self._node = node
        self._repos = repos
        self._p2p = p2p
        self._transfer = transfer
        self._blame = blame
        self._found: dict[RepoId, list[NodeKey]] = {}

    def add_holder(self, repo: RepoId, key: NodeKey) -> None:
        """Records, in memory, a node that the DHT or our cluster named and gossip does not know."""
        self._found[repo] = list(dict.fromkeys([key, *self._found.get(repo, ())]))[:FOUND_MAX]

    def holders(self, repo: RepoId) -> list[NodeKey]:
        """The peers that say they have a repository: its owner first, then those with the newest bundles."""
        row = self._repos.find(repo)
        gossiped = holders(self._p2p.gossip.gossip, repo, row.creator if row else None, self._p2p.key)
        return list(dict.fromkeys([*gossiped, *self._found.get(repo, ())]))

    def swarm_of(self, repo: RepoId) -> tuple[HostPort, ...]:
        """The swarm addresses of a repository's holders."""
        return self.addresses(self.holders(repo))

    def addresses(self, keys: Iterable[NodeKey]) -> tuple[HostPort, ...]:
        """Swarm addresses of nodes, as they announce them."""
        http = {node.key: node.http for node in self._p2p.nodes()}
        keys = list(keys)
        for key in set(keys) & {key for found in self._found.values() for key in found}:
            http[key] = http.get(key) or self._p2p.addresses_of(key)  # both ports serve the swarm
        return tuple(dict.fromkeys(address for key in keys for address in http.get(key, ())))

    def is_held(self, repo: RepoId, bundle: BundleRef) -> bool:
        """Whether this node has the whole bundle, and the repository may use it."""
        return self._node.store.holds(bundle.oid) and may_use(self._node.store, self._repos, repo, bundle.oid)

    def place_of(self, bundle: BundleRef) -> Path:
        """The bundle's file; raises TemporaryError if it is not here."""
        blob = self._node.store.find(bundle.oid)
        if blob is None or not blob.places:
            raise TemporaryError(f"the bundle {bundle.oid} is not here")
        return blob.places[0].path

    async def fetch(self, repo: RepoId, bundle: BundleRef) -> None:
        """Fetches a bundle from the swarm, or over a link to a holder if no swarm port is reachable.

        A blob with other readers must come over a link, which proves that the repository's holders have it.

        Raises:
            MegalfsError: the error from the last source that was tried.
        """
        log.info("requesting the bundle %s of %s", bundle.oid, repo)
        await self._fetch(repo, bundle)
        log.info("received the bundle %s of %s: %d bytes", bundle.oid, repo, bundle.size)

    async def _fetch(self, repo: RepoId, bundle: BundleRef) -> None:
        path = self._repos.bundle_path(str(bundle.oid))
        peers = self.holders(repo)
        request = PullRequest(
            oid=bundle.oid,
            target=path,
            name=path.name,
            size=bundle.size,
            sources=Sources(peers=self.addresses(peers), trackers=self._node.settings.trackers),
            may_replace=lambda: True,
            wait_peers_s=SWARM_WAIT_S,
            reasons=of_repo(repo),
        )
        failure: MegalfsError = TemporaryError(f"no known peer has {path.name}")
        is_usable = await asyncio.to_thread(may_use, self._node.store, self._repos, repo, bundle.oid)
        is_left_over = is_usable and on_disk.exists(path)  # `repo remove` keeps the files of a copy
        if is_left_over and await asyncio.to_thread(
            take_up, self._node.store, path, bundle.oid, why=given(of_repo(repo))
        ):
            return
        if is_usable and request.sources:
            try:
                await Pull(self._node, request).run()
                if await asyncio.to_thread(may_use, self._node.store, self._repos, repo, bundle.oid):
                    return
            except MegalfsError as error:
                failure = error
        for peer in peers:
            try:
                await self._transfer.fetch_bundle(peer, repo, bundle, path)
            except (IntegrityError, RemoteProtocolError) as error:
                await self._blame(peer, repo, "sent a bundle that is not the one of the state")
                failure = error
            except MegalfsError as error:
                failure = error
            else:
                await asyncio.to_thread(adopt_bundle, self._node.store, self._repos, repo, bundle.oid)
                return
        raise failure
