"""Decides whether a running fetch finishes although its name has moved on.

It normally does: a machine that always started on the newest version would get none from a trainer that is faster than
the link. It does not after a rollback, or if it has lost its sources. A record does not say that it is a rollback. An
earlier record of the same version shows that, and a machine that joined late asks its peers for one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.node_key import NodeKey
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.store.naming import known_records
from megalfs.engine.swarm.calls import Asker, Digest32
from megalfs.engine.swarm.questions import Records
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.node.node import PeerNode

LOOK_S = 0.1
DESERTED_S = 3.0  # without a byte, after all peers have left
STALLED_S = 30.0  # without a byte otherwise; the other peers may lack the same pieces
ASKED_MAX = 4
ANSWER_S_MAX = 2.0


class _WantedFirst(Struct):
    """`first`: requests the earliest record in which a key gave a name to a blob."""

    name: str
    key: Digest32
    oid: Digest32


def serve_first_records(node: PeerNode) -> None:
    """Answers the nodes that may read a version."""

    def find(asker: Asker, wanted: _WantedFirst) -> Records:
        oid, key = Oid(wanted.oid), NodeKey(wanted.key)
        known = known_records(node.store, wanted.name) if node.may_read(asker.key, oid) else []
        return Records([each.encode() for each in known if (each.key, each.record.oid) == (key, oid)][:1])

    node.calls.serve("first", _WantedFirst, lambda asker, wanted: for_asker(find, asker, wanted))


def continues(begun: SignedName, newest: SignedName | None) -> bool:
    """Whether two records have one name and one publisher. They differ after a channel was withdrawn."""
    return newest is not None and (newest.key, newest.record.name) == (begun.key, begun.record.name)


async def until_pointless(
    node: PeerNode,
    begun: SignedName,
    *,
    newest: Callable[[], SignedName | None],
    progress: Callable[[], Snapshot],
) -> None:
    """Returns when the fetch of `begun` should give way to the newest version."""
    checked, done, done_at = begun, (-1, -1), node.now()
    while (signed := newest()) is not None and continues(begun, signed):
        if signed != checked and await _is_rollback(node, begun, checked := signed):
            return
        now = progress()
        is_proving = 0 < now.bytes_total <= now.bytes_verified or now.phase == "proving"
        if done != (done := (now.bytes_verified, now.bytes_wire)) or is_proving:
            done_at = node.now()
        if node.now() - done_at > (DESERTED_S if now.bytes_verified and not now.peer_count else STALLED_S):
            return
        await asyncio.sleep(LOOK_S)


async def _is_rollback(node: PeerNode, begun: SignedName, newest: SignedName) -> bool:
    """Whether the name has returned to a version from before `begun`."""
    oid = newest.record.oid

    def is_shown_by(records: Sequence[SignedName]) -> bool:
        earlier = (each.record for each in records if continues(begun, each))
        return any(each.oid == oid and each.seq < begun.record.seq for each in earlier)

    async def ask(session: Session) -> list[SignedName]:
        wanted = _WantedFirst(newest.record.name, newest.key.raw, oid.raw)
        with suppress(MegalfsError, TimeoutError):
            async with asyncio.timeout(ANSWER_S_MAX):
                answer = await node.calls.ask_session(session, "first", wanted, Records)
                return [SignedName.parse(each) for each in answer.records[:1]]
        return []

    if oid == begun.record.oid:
        return False
    with suppress(MegalfsError):
        if is_shown_by(await asyncio.to_thread(known_records, node.store, newest.record.name)):
            return True
    sources = [each for each in node.peers.sessions.values() if each.joined]
    publishers = [each for each in node.peers.sessions.values() if each.key == newest.key]
    answers = await asyncio.gather(*map(ask, (publishers or sources)[:ASKED_MAX]))
    return any(map(is_shown_by, answers))
