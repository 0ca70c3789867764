"""Machines that have the key of this one: copies of one disk, or one that was set up from another's backup.

Trackers would take them for one machine, and either could sign what the other one publishes. So each says where it is
under an id that is made from its key, as it says which files it has; and asks now and then who else does.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.core.fleet import Trouble
from megalfs.errors import MegalfsError
from megalfs.formats.ids import Oid
from megalfs.node.calls import OwnNodeError

if TYPE_CHECKING:
    from megalfs.core.node_key import NodeKey
    from megalfs.formats.hostport import HostPort
    from megalfs.node.node import PeerNode

log = logging.getLogger(__name__)

LOOK_S = 300.0
FIRST_S = 5.0  # by then the trackers have heard of us, and the other one sees us too
TROUBLE = "twin"


def id_of(key: NodeKey) -> Oid:
    """What trackers are told of who has a key."""
    return Oid(hashlib.sha256(b"megalfs:key:v1\0" + key.raw).digest())


async def find_twin(node: PeerNode) -> HostPort | None:
    """Where another machine answers with the key of this node, as far as the trackers know."""
    key = node.key.public
    for tracker in node.settings.trackers:
        with suppress(MegalfsError):
            for place in await node.announcer.ask(tracker, id_of(key)):
                with suppress(OwnNodeError, MegalfsError):
                    session = await node.hub.connect(place.host, place.port)
                    if session.key == key:
                        return place
    return None


async def watch_twins(node: PeerNode) -> None:
    """Says so as long as there is one. Both do: whoever looks after either of them hears of it."""
    node.announcer.also.add(id_of(node.key.public))
    await asyncio.sleep(FIRST_S)
    while True:
        twin = await find_twin(node)
        if twin is None:
            node.troubles.pop(TROUBLE, None)
        elif TROUBLE not in node.troubles:
            text = f"{twin} has the same key as this machine, such as a copy of its disk"
            hint = "megalfs auth renew on one of them, and start its node again"
            node.troubles[TROUBLE] = Trouble(text, hint, is_bad=True)
            log.warning("%s: %s", text, hint)
        await asyncio.sleep(LOOK_S)
