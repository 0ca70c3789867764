"""Detects other machines with this node's key, such as disk clones or restored backups.

Trackers would treat them as one machine, and either could sign what the other publishes. So each node announces an id
derived from its key, as it announces a file. It periodically asks which other nodes announce that id.
"""

import asyncio
import hashlib
import logging
from contextlib import suppress

from megalfs.config import Settings
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.health import Trouble
from megalfs.engine.swarm.announcer import Announcer, Provider
from megalfs.engine.swarm.peers import Peers
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

LOOK_S = 300.0
FIRST_S = 5.0  # by then the trackers have our announcement, and the other machine sees us too
TROUBLE = "same key"


def id_of(key: NodeKey) -> Oid:
    """The id that nodes with this key announce to trackers."""
    return Oid(hashlib.sha256(b"megalfs:key:v1\0" + key.raw).digest())


async def find_same_key(settings: Settings, peers: Peers, announcer: Announcer) -> HostPort | None:
    """Where another machine answers with the key of this node, as far as the trackers know."""
    key = peers.key.public
    for endpoint in await announcer.listed_peers(settings.trackers, [id_of(key)]):
        with suppress(MegalfsError):
            if (await peers.connect(endpoint.host, endpoint.port)).key == key:
                return endpoint
    return None


async def watch_same_key(
    settings: Settings, peers: Peers, announcer: Announcer, troubles: dict[str, Trouble]
) -> None:
    """Reports such a machine for as long as it exists. Both machines do so, which warns the operators of both."""
    ids = {id_of(peers.key.public)}
    announcer.add(Provider(services=lambda: ids))
    await asyncio.sleep(FIRST_S)
    while True:
        other = await find_same_key(settings, peers, announcer)
        if other is None:
            troubles.pop(TROUBLE, None)
        elif TROUBLE not in troubles:
            text = f"{other} has the same key as this machine, such as a copy of its disk"
            hint = "megalfs auth renew on one of them, and start its node again"
            troubles[TROUBLE] = Trouble(text, hint, is_bad=True)
            log.warning("%s: %s", text, hint)
        await asyncio.sleep(LOOK_S)
