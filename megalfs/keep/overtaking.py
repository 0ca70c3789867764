"""Decides whether a running fetch finishes although its name has moved on.

It normally does: a machine that always started on the newest version would get none from a trainer that is faster than
the link. It does not after a rollback, or if it has lost its sources. The publisher's record says whether it is a
rollback.

The sources count as lost after 3 s without a peer, or 30 s without a byte. Verified bytes are kept.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.tally import Snapshot

if TYPE_CHECKING:
    pass

LOOK_S = 0.1
DESERTED_S = 3.0  # without a byte, after all peers have left
STALLED_S = 30.0  # without a byte otherwise; the other peers may lack the same pieces


def continues(begun: SignedName, newest: SignedName | None) -> bool:
    """Whether two records have one name and one publisher. They differ after a channel was withdrawn."""
    return newest is not None and (newest.key, newest.record.name) == (begun.key, begun.record.name)


async def until_pointless(
    clock: Callable[[], float],
    begun: SignedName,
    *,
    newest: Callable[[], SignedName | None],
    progress: Callable[[], Snapshot],
) -> None:
    """Returns when the fetch of `begun` should give way to the newest version."""
    done, done_at = (-1, -1), clock()
    while (signed := newest()) is not None and continues(begun, signed):
        if signed.record.is_rollback and signed.record.oid != begun.record.oid:
            return
        now = progress()
        is_proving = 0 < now.bytes_total <= now.bytes_verified or now.phase == "proving"
        if done != (done := (now.bytes_verified, now.bytes_wire)) or is_proving:
            done_at = clock()
        if clock() - done_at > (DESERTED_S if now.bytes_verified and not now.peer_count else STALLED_S):
            return
        await asyncio.sleep(LOOK_S)
