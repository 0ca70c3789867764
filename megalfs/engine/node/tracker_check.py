"""Checks that other machines can reach this node through its trackers, before a link or a code is printed."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from megalfs.config import Settings
    from megalfs.engine.node.reached import Reached
    from megalfs.engine.swarm.peers import Peers

CHECK_S_MAX = 15.0  # a relay first tries for some seconds to dial the node


async def tracker_warnings(
    settings: Settings, peers: Peers, reached: Reached, trackers: Sequence[str]
) -> list[str]:
    """One line for each tracker that does not answer, or that neither reaches this node nor relays for it."""
    checks = await ask_all(
        peers, trackers, partial(_check, settings, peers, reached), is_enough=lambda line: line is None
    )
    return [
        f"the tracker {tracker} does not answer: {result}" if isinstance(result, MegalfsError) else result
        for tracker, result in checks.items()
        if result is not None
    ]


async def _check(settings: Settings, peers: Peers, reached: Reached, tracker: str) -> str | None:
    endpoint = endpoint_of(tracker)
    try:
        async with asyncio.timeout(CHECK_S_MAX):
            await peers.connect(endpoint.host, endpoint.port)
            await reached.settle_with(endpoint)
    except OwnNodeError:
        return None
    except TimeoutError as error:
        raise TemporaryError("timed out") from error
    if reached.is_confirmed or settings.advertise is not None:
        return None
    return f"the tracker {tracker} cannot reach this machine and does not relay; it needs relay = true"
