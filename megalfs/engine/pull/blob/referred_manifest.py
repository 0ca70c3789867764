"""Takes a manifest from another leecher, to which a seeder refers.

All followers of a name start together, so at first only the publisher offers the manifest. For eight followers, its
copies are half as large as the difference of a training step. A referral costs a round trip, so plain pulls take none.
"""

import logging
from typing import TYPE_CHECKING

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.node.answers import SHORT_BYTES_MAX
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.pull.blob.offers import fetch_manifest
from megalfs.engine.pull.core.ranking import Candidate
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.swarm.questions import REFERRALS, WantedReferrals
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)

PATIENCE = Patience(2.0, pause_s_max=0.02)  # the other leecher may itself be waiting for the manifest


async def referred_manifest(node: PeerNode, request: PullRequest, candidate: Candidate) -> Manifest | None:
    """Returns None if the manifest should come from a peer that offers it."""
    has_publisher = request.sources.keys or node.settings.follows_members
    is_followed = node.services and has_publisher and not request.located.origins
    if not (is_followed and candidate.peers and candidate.size > SHORT_BYTES_MAX):
        return None
    seeder, wanted = candidate.peers[0], WantedReferrals([request.oid.raw], request.is_shared)
    try:
        call = node.calls.ask_with_session(seeder, REFERRALS, wanted)
        session, answer = await node.peers.dialler.unless_overdue(seeder, call)
        if any(answer.leechers[:1]):
            named = HostPort.parse(answer.leechers[0])
            leecher = HostPort(host_named_by(session.host, named.host), named.port)
            return await _once_it_has(node, leecher, request.oid, candidate)
    except MegalfsError as error:
        log.info("manifest %s: %s", candidate.manifest_id, error)
    return None


async def _once_it_has(node: PeerNode, leecher: HostPort, oid: Oid, candidate: Candidate) -> Manifest:
    async def fetch() -> Manifest:
        work = fetch_manifest(node.calls, leecher, oid, candidate.manifest_id, size_max=candidate.size)
        return await node.peers.dialler.unless_overdue(leecher, work)

    return await Retries(PATIENCE, is_passing=lambda error: isinstance(error, NotFoundError)).run_async(fetch)
