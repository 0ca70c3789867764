"""Asks a repository's peers and trackers whether another node has an object."""

from typing import TYPE_CHECKING

from megalfs.engine.pull.small.quick_offers import holders_among, seeding

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.engine.swarm.peers import Peers
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.sources import Sources

ASK_S_MAX = 2.0
PEERS_ASKED_MAX = 8


async def is_at_peer(
    peers: Peers,
    announcer: Announcer,
    own_addresses: Callable[[], tuple[HostPort, ...]],
    named: Sources,
    oid: Oid,
) -> bool:
    """Whether a peer reports within `ASK_S_MAX` that it has the whole object. Overdue nodes are skipped."""
    listed = [*named.peers, *await announcer.listed_peers(named.trackers, [oid], is_optional=True)]
    own = set(map(str, own_addresses())) if listed else set()
    others = [peer for peer in dict.fromkeys(listed) if str(peer) not in own][:PEERS_ASKED_MAX]
    return bool(
        others
        and await holders_among(peers, others, oid, seeding, search_s_max=ASK_S_MAX, skips_overdue=True)
    )
