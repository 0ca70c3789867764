"""Asks a repository's peers and trackers whether another node has an object."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.pull.blob.offers import ask_offers
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.formats.hostport import HostPort
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.sources import Sources

ASK_S_MAX = 2.0
PEERS_ASKED_MAX = 8


async def is_at_peer(node: PeerNode, named: Sources, oid: Oid) -> bool:
    """Whether a peer reports within `ASK_S_MAX` that it has the whole object. Overdue nodes are skipped."""

    async def has_all(peer: HostPort) -> bool:
        with suppress(MegalfsError):
            offers = await node.peers.unless_overdue(peer, ask_offers(node.calls, peer, oid))
            return any(offer.is_complete for offer in offers)
        return False

    asking: list[asyncio.Task[bool]] = []
    peers = [*named.peers, *await node.announcer.listed_peers(named.trackers, [oid], is_optional=True)]
    try:
        async with asyncio.timeout(ASK_S_MAX):
            own = set(map(str, node.own_addresses())) if peers else set()
            others = [peer for peer in dict.fromkeys(peers) if str(peer) not in own]
            asking = [asyncio.create_task(has_all(peer)) for peer in others[:PEERS_ASKED_MAX]]
            for answer in asyncio.as_completed(asking):
                if await answer:
                    return True
    except TimeoutError:
        pass
    finally:
        for task in asking:
            task.cancel()
    return False
