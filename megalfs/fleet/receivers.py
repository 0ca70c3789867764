"""Finds the followers of a name that lack one version. A trainer waits for them before it ends.

A node knows the machines that report to its cluster's tracker, and the peers that wait for the name's changes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from megalfs.engine.formats.ids import Oid
from megalfs.errors import MegalfsError
from megalfs.fleet.core.machines import SILENT_S
from megalfs.keep.copies import has_tree
from megalfs.keep.core.lease import LastStep
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.names.changes import NameChanges
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.protocol.health import Keeping
    from megalfs.engine.swarm.calls import Calls
    from megalfs.engine.swarm.peers import Peers

ANSWER_S = 3.0


async def behind(
    step: LastStep,
    fleet: Callable[[], Awaitable[dict[str, Any]]],
    *,
    own: Keeping,
    changes: NameChanges,
    peers: Peers,
    access: NodeAccess,
) -> list[str]:
    """The names of the machines that lack a step.

    Args:
        fleet: returns the result of `fleet_document`.
        own: what this machine has now. Its last report may be older.
    """
    askers, oid = changes.askers_of(step.name, NodeKey.parse(step.key)), Oid.parse(step.oid)
    sessions = [each for each in peers.sessions.values() if (each.key, each.hello.instance) in askers]
    asks = (
        _lacks(peers.calls, access, each, oid, is_recent=askers[each.key, each.hello.instance])
        for each in sessions
    )
    reported, lacking = await asyncio.gather(_reported(step, fleet), asyncio.gather(*asks))
    asked = {str(each.key): each.name for each, lacks in zip(sessions, lacking, strict=True) if lacks}
    if any(each.name == step.name and step.oid.startswith(each.have_version or "none") for each in own.kept):
        reported.pop(str(peers.key.public), None)
    return sorted((asked | reported).values())


async def _reported(step: LastStep, fleet: Callable[[], Awaitable[dict[str, Any]]]) -> dict[str, str]:
    with suppress(MegalfsError, TimeoutError):
        async with asyncio.timeout(ANSWER_S):
            return {
                machine["key"]: machine["name"]
                for machine in (await fleet())["nodes"]
                if not machine["stopped"] and machine["seen"] < SILENT_S
                for kept in machine["kept"]
                if kept["name"] == step.name and kept["follows"]
                if not step.oid.startswith(kept["have_version"] or "none")
            }
    return {}


async def _lacks(calls: Calls, access: NodeAccess, session: Session, oid: Oid, *, is_recent: bool) -> bool:
    """A node that answers, but has not asked for changes lately, has stopped following."""
    if not await asyncio.to_thread(access.may_read, session.key, oid):
        return False
    try:
        async with asyncio.timeout(ANSWER_S):
            return not await has_tree(calls, session, oid) and is_recent
    except TimeoutError:
        return True
    except MegalfsError:  # it has ended
        return False
