"""Which nodes and addresses a node dials."""

import asyncio
from random import Random
from unittest.mock import AsyncMock, Mock

from megalfs.config import load
from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.protocol.signing import SigningKey
from megalfs.git.repos.gossip import NEIGHBOURS_WANTED, GossipDriver
from megalfs.git.repos.p2p import ADDRESSES_TRIED_MAX, P2p, P2pOptions

OWN, *OTHERS = (SigningKey(bytes([number]) * 32) for number in range(8))


def test_announced_addresses_do_not_crowd_out_the_others():
    key = OTHERS[0].public
    given, reached, *announced = (HostPort("127.0.0.1", port) for port in range(1, 19))
    p2p = Mock(options=P2pOptions(), _reached={key: reached})
    p2p.nodes.return_value = [Mock(key=key, addresses=announced)]
    p2p._repos.nodes.find().addresses = (given, *announced)
    assert {given, reached, announced[0]} <= set(P2p.addresses_of(p2p, key)[:ADDRESSES_TRIED_MAX])


def test_a_dialled_neighbour_counts_once(monkeypatch):
    async def dial(key):
        return AsyncMock(stream=AsyncMock(peer=key, receive=asyncio.Event().wait))

    async def count():
        settings, known = load(flags={}, environ={}), []
        driver = GossipDriver(OWN, settings, bootstrap=(), dial=dial, describe_self=Mock(), rng=Random(0))
        monkeypatch.setattr(driver.gossip, "known", lambda _: known)
        driver._tasks.keep_running(driver._keep_neighbours)
        for other in OTHERS:
            known.append(Mock(key=other.public, signature=bytes(64), payload=b"x"))
            for _ in range(5):
                await asyncio.sleep(0)
        found = len(driver.gossip.peers)
        await driver.close()
        return found

    monkeypatch.setattr("megalfs.git.repos.gossip.KEEPER_S", 0)
    assert asyncio.run(count()) == NEIGHBOURS_WANTED
