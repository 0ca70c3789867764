"""The manifests of one pull: loads them, and remembers which ones failed."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Sequence, Set
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.chunk.growing import Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.pull.blob.comparison import find_liars
from megalfs.engine.pull.blob.referred_manifest import referred_manifest
from megalfs.engine.pull.blob.rounds import Rounds
from megalfs.engine.pull.blob.sources import BlobSources
from megalfs.engine.pull.core.ranking import Candidate, rank
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import (
    MegalfsError,
    NotFoundError,
    TemporaryError,
)

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.signing import ManifestSignature

log = logging.getLogger(__name__)


# On a saturated link the manifest may time out once. Without it, the file would come from a single peer.
MANIFEST_TRIES = 2
# A manifest that starves this often in a row without progress stays given up. So a seeder cannot hold a pull for ever
# by leaving and returning.
STARVATIONS_MAX = 3


class _Starvation(Struct, frozen=True):
    """The last time that a manifest lacked sources."""

    arrivals: int  # of its seeders until then
    bytes_verified: int
    count: int  # in a row without progress


def candidate_of(manifest: Manifest) -> Candidate:
    """A manifest that no peer offers, as a candidate."""
    return Candidate(manifest.id, (), manifest.size, None, manifest.has_states)


class Manifests:
    """The manifests of one blob.

    Attributes:
        refuted: false manifests.
        handed: signatures that callers sent with their manifests.
        notes: lines for the pull's summary.
    """

    def __init__(self, node: PeerNode, request: PullRequest, sources: BlobSources) -> None:
        self._node = node
        self._request = request
        self._sources = sources
        self._unanswered: Counter[ManifestId] = Counter()
        self._starvations: dict[ManifestId, _Starvation] = {}
        self.rounds = Rounds(node.key, request, sources)
        self.refuted: set[ManifestId] = set()
        self.compared: set[ManifestId] = set()
        self.handed: set[ManifestSignature] = set()
        self.notes: list[str] = []

    @property
    def starved(self) -> set[ManifestId]:
        """The manifests whose missing pieces no source has. A seeder that appears or returns revives its manifest."""
        arrivals = self._sources.offers.arrivals
        return {
            manifest_id
            for manifest_id, last in self._starvations.items()
            if last.arrivals == arrivals[manifest_id] or last.count >= STARVATIONS_MAX
        }

    @property
    def has_starved(self) -> bool:
        """Whether a manifest has lacked sources, even if it is revived now."""
        return bool(self._starvations)

    def starve(self, manifest_id: ManifestId, *, bytes_verified: int = 0) -> None:
        """Gives a manifest up for lack of sources."""
        last = self._starvations.get(manifest_id, _Starvation(0, 0, 0))
        self._starvations[manifest_id] = _Starvation(
            arrivals=self._sources.offers.arrivals[manifest_id],
            bytes_verified=max(bytes_verified, last.bytes_verified),
            count=1 if bytes_verified > last.bytes_verified else last.count + 1,
        )

    def revive_all(self) -> None:
        """Makes the starved manifests candidates again."""
        self._starvations.clear()

    def has_revived(self) -> bool:
        """Whether a manifest that once starved is a candidate again."""
        return any(each.manifest_id in self._starvations for each in self.ranked())

    def ranked(self) -> list[Candidate]:
        """The offered manifests that have not failed, best first."""
        return rank(
            self._sources.offers.offers(),
            refuted=self.refuted | self.starved,
            named=self._request.manifest,
            trusted_keys=self._request.sources.keys,
            size=self._request.size,
            is_member=self._node.cluster.has,
        )

    def growing(self) -> Candidate | None:
        """The current round of the growing blob, unless it has starved."""
        growing = self.rounds.current()
        return None if growing is None or growing.id in self.starved else candidate_of(growing)

    async def local(self) -> Candidate | None:
        """A manifest from a caller, an origin or this root. It is needed only if no peer offers one."""
        if not (self._sources.origins or self._sources.callers) or self.ranked():
            return None
        return await in_daemon_thread(self._find_local, self.refuted | self.starved)

    def _find_local(self, failed: Set[ManifestId]) -> Candidate | None:
        known, store, oid = self._sources.manifests, self._node.store, self._request.oid
        for manifest in list(known.values()):
            if manifest.id not in failed and not isinstance(manifest, Growing):
                return candidate_of(manifest)
        for manifest_id in store.manifests.of(oid):
            if manifest_id not in failed:
                with contextlib.suppress(NotFoundError):
                    known[manifest_id] = store.manifests.load(manifest_id, oid)
                    return candidate_of(known[manifest_id])
        return None

    async def load(self, candidate: Candidate) -> Manifest | None:
        """The candidate's manifest. Records a failure and returns None."""
        manifest_id = candidate.manifest_id
        try:
            return await self._fetch(candidate)
        except TemporaryError as error:
            # Busy or vanished peers say nothing about the manifest itself.
            log.info("manifest %s: %s", manifest_id, error)
            self._unanswered[manifest_id] += 1
            if self._unanswered[manifest_id] >= MANIFEST_TRIES:
                del self._unanswered[manifest_id]
                self.starve(manifest_id)
                await self._sources.offers.confirm()  # the plan waits for a peer that is away
        except MegalfsError as error:
            log.warning("manifest %s: %s", manifest_id, error)
            self.refuted.add(manifest_id)
        return None

    async def _fetch(self, candidate: Candidate) -> Manifest:
        sources, manifest_id = self._sources, candidate.manifest_id
        manifest = sources.manifests.get(manifest_id) or self.rounds.offered(candidate)
        manifest = manifest or await referred_manifest(self._node, self._request, candidate)
        if manifest is None:
            manifest = await sources.offers.fetch_manifest(manifest_id, size_max=self._request.size)
        sources.manifests[manifest_id] = manifest
        return manifest

    async def compare(self, candidates: Sequence[Candidate]) -> None:
        """Compares manifests with each other, and refutes the false ones."""
        self.compared.update(each.manifest_id for each in candidates)
        for manifest_id in await find_liars(candidates, self._fetch, self._node.peer_http):
            await self.refute(manifest_id)

    async def refute(self, manifest_id: ManifestId) -> None:
        """Drops a false manifest, from the root too."""
        self.notes.append(f"manifest {manifest_id} is false and was dropped")
        log.info("%s", self.notes[-1])
        self.refuted.add(manifest_id)
        await asyncio.to_thread(self._node.store.manifests.refute, manifest_id, self._request.oid)

    def signatures(self, manifest_id: ManifestId) -> list[ManifestSignature]:
        """The valid signatures that peers and callers sent."""
        sent = self._sources.offers.signatures(manifest_id) | self.handed
        return [each for each in sent if each.is_genuine(manifest_id)]
