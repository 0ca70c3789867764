"""Gossip recovers when NTP sets back a clock that was ahead."""

from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from megalfs.config import load
from megalfs.engine.protocol.signing import SigningKey
from megalfs.git.repos.core.announcements import NodeBody, RepoBody
from megalfs.git.repos.core.repoid import RepoId
from megalfs.git.repos.gossip import GossipDriver

KEYS = [SigningKey(bytes([number]) * 32) for number in (1, 2)]
REPOS = [RepoBody(RepoId.of("a" * 40, key.public), "tiny", "", "a" * 40, 1, "0" * 64) for key in KEYS]
NODE = NodeBody("node", (), (), "full", "0.1", "0" * 64)


class Pair:
    """Two neighbours with separate clocks. Each announces a repository."""

    def __init__(self, monkeypatch, ahead_s):
        self.now, self.ahead_s, self.turn, self.frames = 1.8e9, ahead_s, 0, []
        monkeypatch.setattr("megalfs.git.repos.gossip._now", self.clock)
        monkeypatch.setattr(GossipDriver, "_send", lambda *sent: self.frames.append((1 - self.turn, sent[2])))
        settings = load(flags={}, environ={})
        self.nodes = [
            GossipDriver(
                key, settings, bootstrap=(), dial=Mock(), describe_self=lambda _: NODE, rng=Random(0)
            )
            for key in KEYS
        ]
        for number in (0, 1):
            self.on(number).gossip.connected(self.clock(), KEYS[1 - number].public)
            self.on(number).announce(REPOS[number])

    def clock(self):
        return self.now + self.ahead_s[self.turn]

    def on(self, number):
        self.turn = number
        return self.nodes[number]

    def run(self):
        for number in (0, 1) * 3:
            self.now += 5
            self.on(number).tick()
            while self.frames:
                to, frame = self.frames.pop(0)
                node = self.on(to)
                node._perform(node.gossip.receive(self.clock(), KEYS[1 - to].public, frame))


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("ahead_s", [(900, 0), (7200, 0), (366 * 86400, 0), (7200, 7200)])
def test_neighbours_agree_soon_after_a_clock_was_set_back(monkeypatch, ahead_s, is_removed):
    pair, own = Pair(monkeypatch, ahead_s), replace(REPOS[0], is_removed=is_removed)
    pair.run()
    pair.ahead_s = 0, 0
    if is_removed:
        pair.on(0).announce(own)
    pair.run()
    for node in pair.nodes:
        assert {each.body for each in node.gossip.known("repo")} == {own, REPOS[1]}
        assert [each.time / 1000 for each in node.gossip.known("node")] == pytest.approx(
            [pair.now] * 2, abs=10
        )
