"""Nodes in a cloud, which caps each TCP flow. A machine may have several cards, each in a network of its own.

A lane carries one run after the other. The nodes choose their lanes by the real rules of `Width`, wired as in
`engine/swarm/widening.py`.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

import numpy as np

from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.width import LANES_MAX, SAMPLE_S, Width, is_slow_path, wide_lanes
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.widening import COMPARE_S, GRANT_S
from sim.network import Clock, Flow, Host, Network
from sim.world import Node, World

__all__ = ["Cloud"]

LATENCY_S = 0.0001


@dataclass(slots=True, eq=False)
class _Lane:
    card: int
    is_busy: bool = False
    size: int = 0  # since the last look


@dataclass(slots=True, eq=False)
class _Way:
    """The lanes from one node to another."""

    sender: Node
    receiver: Node
    near: Pipe  # the receiver's
    far: Pipe
    usual: int
    cards: list[int]
    peers: tuple[PeerId, PeerId]  # how the sender knows the receiver, and the reverse
    lanes: list[_Lane] = field(default_factory=list)
    waiting: deque[Flow] = field(default_factory=deque)
    granted_at: float = -math.inf
    is_used: bool = False
    carried: dict[int, list[float]] = field(default_factory=dict)  # bytes and busy seconds of each card


class _CloudNetwork(Network):
    def __init__(
        self, clock: Clock, rng: Random, cards: Sequence[float], cap: float, block_bytes: int
    ) -> None:
        super().__init__(clock, rng, latency=LATENCY_S, block_bytes=block_bytes)
        self.ways: dict[tuple[Host, Host], _Way] = {}
        self._cards, self._cap = cards, cap
        self._up_at: dict[tuple[Host, int], float] = {}
        self._down_at: dict[tuple[Host, int], float] = {}

    def start(self, flow: Flow) -> None:
        way = self.ways[flow.source, flow.target]
        way.waiting.append(flow)
        if way.sender.swarm.is_granting:
            way.granted_at = self.clock.now
        self.assign(way)

    def assign(self, way: _Way) -> None:
        for lane in [lane for lane in way.lanes if not lane.is_busy][: len(way.waiting)]:
            flow, lane.is_busy = way.waiting.popleft(), True
            way.lanes.append(way.lanes.pop(way.lanes.index(lane)))  # the longest idle lane is next
            self.clock.at(self.clock.now + self.latency, flow.sink.begun)
            self.clock.at(self.clock.now, self._send, way, lane, flow)

    def _send(self, way: _Way, lane: _Lane, flow: Flow) -> None:
        if flow.sent == flow.total or flow.is_dead:
            lane.is_busy = False
            flow.sink.handed_over()
            self.assign(way)
            return
        size, now = min(self._block_bytes, flow.total - flow.sent), self.clock.now
        flow.sent += size
        flow.source.sent += size
        up, down, took_s = (flow.source, lane.card), (flow.target, lane.card), size / self._cards[lane.card]
        left_at = self._up_at[up] = max(now, self._up_at.get(up, 0.0)) + took_s
        came_at = self._down_at[down] = max(left_at, self._down_at.get(down, 0.0) + took_s)
        self.clock.at(max(came_at, now + size / self._cap), self._sent, way, lane, flow, size)

    def _sent(self, way: _Way, lane: _Lane, flow: Flow, size: int) -> None:
        lane.size += size
        way.is_used = True
        self.clock.at(self.clock.now + self.latency, self._block_came, flow, size)
        self._send(way, lane, flow)

    def _hand_over(self, flow: Flow) -> None:
        pass


class Cloud:
    """Seeders and leechers that are all connected. Rates are bytes a second."""

    def __init__(
        self,
        *,
        pieces: int,
        piece_bytes: int,
        cards: Sequence[float],
        cap: float = math.inf,
        seeders: int = 1,
        leechers: int = 1,
        seed: int = 1,
        block_bytes: int = 0,
        widens: bool = True,
    ) -> None:
        self.world = world = World(np.full(pieces, piece_bytes, np.uint32), seed=seed)
        world.network = self._network = _CloudNetwork(
            world.clock, world.rng, cards, cap, block_bytes or piece_bytes // 2
        )
        world.checked_one_in, world.report_s = 2000, 0.005
        self._rate = sum(cards)
        self.seeders = [world.add_seeder(up=self._rate, down=self._rate) for _ in range(seeders)]
        self.leechers = [world.add(up=self._rate, down=self._rate) for _ in range(leechers)]
        self._receiving = {node: Width() for node in world.nodes}
        self._granting = {node: Width() for node in world.nodes}
        self._ways_to: dict[Node, list[_Way]] = {node: [] for node in world.nodes}
        self._compared_at = 0.0
        self.lanes: list[int] = []
        """The lanes from the first seeder to the first leecher, at each look."""
        for at, one in enumerate(world.nodes):
            for two in world.nodes[max(at + 1, seeders) :]:
                self._connect(one, two, len(cards))
        if widens:
            world.clock.at(SAMPLE_S, self._look)

    def _connect(self, one: Node, two: Node, cards: int) -> None:
        pipes = Pipe(round_trip_s=2 * LATENCY_S), Pipe(round_trip_s=2 * LATENCY_S)
        self.world.connect(one, two, pipes=pipes)
        link = next(reversed(one.links.values()))
        usual = 2 if self.seeders == [one] else 1  # a leecher's first source is its only one
        there = _Way(one, two, pipes[1], pipes[0], usual, [*range(cards)], (link.mine, link.theirs))
        back = _Way(two, one, pipes[0], pipes[1], 1, [*range(cards)], (link.theirs, link.mine))
        for way in there, back:
            self._network.ways[way.sender.host, way.receiver.host] = way
            self._ways_to[way.receiver].append(way)
            self._arrange(way, way.usual, 1)

    def _arrange(self, way: _Way, each: int, width: int) -> None:
        each, width = min(each, LANES_MAX // len(way.cards)), max(width, len(way.cards))
        if (each * len(way.cards), width) == (len(way.lanes), way.near.width):
            return
        old = {card: [lane for lane in way.lanes if lane.card == card][:each] for card in way.cards}
        way.lanes = [
            old[card][at] if at < len(old[card]) else _Lane(card) for at in range(each) for card in old
        ]
        way.near.connections = way.far.connections_out = len(way.lanes)
        way.near.width = way.far.width_out = width
        self._network.assign(way)
        for node, peer in zip((way.sender, way.receiver), way.peers, strict=True):
            node.swarm.widened(peer, now=node.clock.now)
            node.pump()

    def _look(self) -> None:
        now = self.world.clock.now
        for node in self.seeders:
            ways = [self._network.ways[node.host, each.host] for each in self.leechers]
            if any(now < way.granted_at + GRANT_S for way in ways):
                self._sample(self._granting[node], ways)
        for node in self.leechers:
            ways, width = [way for way in self._ways_to[node] if way.is_used], self._receiving[node]
            if granted := [
                self._granting[way.sender].value for way in ways if now < way.granted_at + GRANT_S
            ]:
                width.adopt(max(granted))
            else:
                self._sample(width, ways)
            for way in ways:
                self._compare(way)
                self._arrange(way, wide_lanes(way.usual, width.value, sources=len(ways)), width.value)
        if now >= self._compared_at + COMPARE_S:
            self._compared_at = now
        self.lanes.append(len(self._ways_to[self.leechers[0]][0].lanes))
        self.world.clock.at(now + SAMPLE_S, self._look)

    def _sample(self, width: Width, ways: list[_Way]) -> None:
        sizes = [lane.size for way in ways for lane in way.lanes]
        width.sampled(sizes, span_s=SAMPLE_S, round_trip_s=2 * LATENCY_S, now=self.world.clock.now)

    def _compare(self, way: _Way) -> None:
        """Gives up slow paths, and starts the next sample."""
        for card in way.cards if len(way.cards) > 1 else ():
            lanes, carried = (
                [each for each in way.lanes if each.card == card],
                way.carried.setdefault(card, [0, 0]),
            )
            carried[0] += sum(each.size for each in lanes)
            carried[1] += SAMPLE_S * any(each.size or each.is_busy for each in lanes)
        if way.carried and (took_s := self.world.clock.now - self._compared_at) >= COMPARE_S:
            best = int(max(size for size, _ in way.carried.values()))
            way.cards = [
                card
                for card, (size, busy_s) in way.carried.items()
                if not is_slow_path(int(size), best=best, busy_share=busy_s / took_s)
            ]
            way.carried = {}
        for lane in way.lanes:
            lane.size = 0

    def run(self) -> float:
        """Returns the share of its cards that the last leecher has got."""
        self.world.run(limit=100 * self.world.size / self._rate)
        return self.world.size / self._rate / self.world.clock.now

    @property
    def copies(self) -> float:
        """What the seeders have sent, in blobs."""
        return sum(node.host.sent for node in self.seeders) / self.world.size

    @property
    def cards_used(self) -> list[int]:
        """Those between the first seeder and the first leecher."""
        return self._ways_to[self.leechers[0]][0].cards
