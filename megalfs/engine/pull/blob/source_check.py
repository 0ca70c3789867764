"""Keeps a growing blob from receiving pieces that are more private than its copy.

Only a reader has a file's manifest, and the manifest comes with an access list. But any peer can offer a growing blob
as public, and then name a private holder as a source. So each source must show its list before it joins.
"""

import logging
from typing import TYPE_CHECKING

from megalfs.engine.swarm.questions import OFFERS, WantedBlob
from megalfs.errors import MegalfsError
from megalfs.syntax.node_key import CLUSTER_KEY, NodeKey

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.node.access import Arrival, NodeAccess
    from megalfs.engine.swarm.calls import Calls

log = logging.getLogger(__name__)


class SourceCheck:
    """Compares each source's list with our list at the start of the attempt, on which our peers rely."""

    def __init__(
        self, settings: Settings, cluster: Cluster, calls: Calls, access: NodeAccess, arrival: Arrival
    ) -> None:
        """Blocks."""
        self._settings = settings
        self._cluster = cluster
        self._calls = calls
        self._oid = arrival.oid
        self._readers = access.readers_of(arrival.oid)
        self.is_needed = not any(each.kind in {"hub", "gated"} for each in arrival.reasons())
        """False if the Hub has told this node that the file is gated or public."""

    async def accepts(self, session: Session) -> bool:
        """Whether a peer has pieces, and grants them to all readers of our copy."""
        try:
            held = await self._calls.ask_session(session, OFFERS, WantedBlob(self._oid.raw))
        except MegalfsError as error:
            log.info("peer %s: %s", session.name, error)
            return False
        if held.readers is None:
            return not held.ready_s
        granted = set(map(NodeKey, held.readers))
        if NodeKey.parse(CLUSTER_KEY) in granted:
            granted |= self._settings.allow_keys
        return self._readers is not None and all(map(self._cluster.has, self._readers - granted))
