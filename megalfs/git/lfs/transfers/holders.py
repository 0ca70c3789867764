"""Asks a repository's peers and trackers whether another node has an object."""

from __future__ import annotations

from typing import TYPE_CHECKING

from megalfs.engine.pull.small.quick_offers import holders_among, seeding

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.sources import Sources

ASK_S_MAX = 2.0
PEERS_ASKED_MAX = 8


async def is_at_peer(node: PeerNode, named: Sources, oid: Oid) -> bool:
    """Whether a peer reports within `ASK_S_MAX` that it has the whole object. Overdue nodes are skipped."""
    peers = [*named.peers, *await node.announcer.listed_peers(named.trackers, [oid], is_optional=True)]
    own = set(map(str, node.own_addresses())) if peers else set()
    others = [peer for peer in dict.fromkeys(peers) if str(peer) not in own][:PEERS_ASKED_MAX]
    return bool(
        others and await holders_among(node, others, oid, seeding, search_s_max=ASK_S_MAX, skips_overdue=True)
    )
