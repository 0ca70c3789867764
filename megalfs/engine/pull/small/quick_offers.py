"""A quick search for peers that offer a blob. Shortcuts use it, and leave long waits to the ordinary pull."""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.pull.blob.offers import Offers
from megalfs.engine.pull.core.ranking import PeerAnswer

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.swarm.peers import Peers
    from megalfs.syntax.hostport import HostPort

Holders = Callable[[Offers], list["HostPort"]]


def offering(offers: Offers) -> list[HostPort]:
    """The peers that offer any part of the blob."""
    return list(dict.fromkeys(offer.peer for offer in offers.offers()))


def seeding(offers: Offers) -> list[HostPort]:
    """The peers that offer the whole blob."""
    return list(dict.fromkeys(offer.peer for offer in offers.offers() if offer.is_complete))


def promising(offers: Offers) -> list[HostPort]:
    """The peers that have the blob, or are still hashing their files."""
    answers = offers.answers().items()
    return [peer for peer, answer in answers if answer in {PeerAnswer.OFFERS, PeerAnswer.NOT_YET}]


async def await_holders(
    holders: Callable[[], list[HostPort]],
    changed: asyncio.Event,
    patience_s: Callable[[], float],
    *,
    search_s_max: float = math.inf,
    more_s: float = 0.0,
) -> list[HostPort]:
    """Returns `more_s` after the first holder is known, or when no answer is worth waiting for.

    Args:
        changed: set after each answer.
        patience_s: how much longer the outstanding answers are worth waiting for.
    """
    clock = asyncio.get_running_loop().time
    until = clock() + search_s_max
    while True:
        if found := holders():
            until = min(until, clock() + more_s)
        if (left_s := min(until - clock(), patience_s())) <= 0:
            return found
        await wait_at_most(left_s, changed)
        changed.clear()


async def holders_among(
    sessions: Peers,
    peers: Sequence[HostPort],
    oid: Oid,
    holders: Holders,
    *,
    search_s_max: float,
    more_s: float = 0.0,
    skips_overdue: bool = False,
) -> list[HostPort]:
    """Asks these peers, as `await_holders`. It fetches no bytes, so it adopts no access lists."""
    changed = asyncio.Event()
    offers = Offers(oid, sessions.calls, changed=changed.set, restricted=lambda *_: asyncio.sleep(0))

    def patience_s() -> float:
        asked = (peer for peer, answer in offers.answers().items() if answer is PeerAnswer.ASKING)
        return max(
            (sessions.dialler.patience_s(peer) if skips_overdue else math.inf for peer in asked),
            default=0.0,
        )

    offers.add(peers)
    try:
        return await await_holders(
            lambda: holders(offers), changed, patience_s, search_s_max=search_s_max, more_s=more_s
        )
    finally:
        await offers.close()
