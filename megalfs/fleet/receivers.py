"""Finds the followers of a name that lack one version. A trainer waits for them before it ends.

A node knows the machines that report to its cluster's tracker, and the peers that wait for the name's changes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from msgspec import Struct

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


class Followers(Struct, frozen=True):
    """What a node knows of the followers of one step.

    Attributes:
        behind: the names of those that lack it.
        having: the number of those that have it.
        failure: why the tracker has not listed its machines.
    """

    behind: list[str]
    having: int = 0
    failure: str = ""


async def followers_of(
    step: LastStep,
    fleet: Callable[[], Awaitable[dict[str, Any]]],
    *,
    own: Keeping,
    changes: NameChanges,
    peers: Peers,
    access: NodeAccess,
) -> Followers:
    """Asks the tracker and the peers.

    Args:
        fleet: returns the result of `fleet_document`.
        own: what this machine has now. Its last report may be older.
    """
    askers, oid = changes.askers_of(step.name, NodeKey.parse(step.key)), Oid.parse(step.oid)
    sessions = [each for each in peers.sessions.values() if (each.key, each.hello.instance) in askers]
    asks = (
        _has(peers.calls, access, each, oid, is_recent=askers[each.key, each.hello.instance])
        for each in sessions
    )
    (reported, failure), answers = await asyncio.gather(_reported(step, fleet), asyncio.gather(*asks))
    asked = [
        (str(each.key), each.name, has)
        for each, has in zip(sessions, answers, strict=True)
        if has is not None
    ]
    found = [*reported, *asked]
    if any(
        each.name == step.name and _is_step(step, each.have_version, each.version, each.waited)
        for each in own.kept
    ):
        key = str(peers.key.public)
        found = [*(each for each in found if each[0] != key), (key, "", True)]
    behind = {key: name for key, name, has in found if not has}
    return Followers(sorted(behind.values()), len({key for key, _, _ in found} - behind.keys()), failure)


def _is_step(step: LastStep, have_version: str, version: str, waited: int) -> bool:
    """A version is also on the disk while the name's path waits for loads."""
    on_disk = version if waited else have_version
    return bool(on_disk) and step.oid.startswith(on_disk)


async def _reported(
    step: LastStep, fleet: Callable[[], Awaitable[dict[str, Any]]]
) -> tuple[list[tuple[str, str, bool]], str]:
    """Each follower's key and name, and whether it has the step; and why the tracker has not answered."""
    try:
        async with asyncio.timeout(ANSWER_S):
            machines = (await fleet())["nodes"]
    except (MegalfsError, TimeoutError) as error:
        return [], str(error) or "it does not answer"
    return [
        (
            machine["key"],
            machine["name"],
            _is_step(step, kept["have_version"], kept["version"], kept["waited"]),
        )
        for machine in machines
        if not machine["stopped"] and machine["seen"] < SILENT_S
        for kept in machine["kept"]
        if kept["name"] == step.name and kept["follows"]
    ], ""


async def _has(
    calls: Calls, access: NodeAccess, session: Session, oid: Oid, *, is_recent: bool
) -> bool | None:
    """None for a node that is no follower. One that answers, but has not asked for changes lately, has stopped."""
    if not await asyncio.to_thread(access.may_read, session.key, oid):
        return None
    try:
        async with asyncio.timeout(ANSWER_S):
            has = await has_tree(calls, session, oid)
    except TimeoutError:
        return False
    except MegalfsError:  # if it has ended, the next look does not find its session
        has = False
    return has if is_recent else None
