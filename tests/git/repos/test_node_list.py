"""What a node reports about the nodes that it knows."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import MagicMock

from megalfs.engine.protocol.signing import SigningKey
from megalfs.git.helpers.service import RepoLayer
from megalfs.git.repos.known_nodes import KnownNode


def test_a_neighbour_with_a_slow_clock_is_not_stale() -> None:
    near, far = (SigningKey(bytes([number]) * 32).public for number in range(2))
    layer = MagicMock()
    layer.p2p.options.alias = "ann"
    layer.p2p.gossip = MagicMock(interval_s=20, gossip=MagicMock(peers=[near], counters={}))
    layer.p2p.nodes.return_value = [KnownNode(key, "", (), (), "full", "1", 1000) for key in (near, far)]
    answer = asyncio.run(RepoLayer._nodes(layer, MagicMock()))
    assert [node["stale"] for node in json.loads(answer.text or "")["nodes"]] == [False, True]
