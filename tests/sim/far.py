"""Nodes in two places, with a long link between them. Its connections behave like TCP with BBR.

A connection starts with ten segments a round trip, and doubles that up to its send buffer. It carries one run after the
other. A lost segment holds back the rest of its connection for a round trip, and does not lower the rate.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from megalfs.engine.net.web.connections import CONNECTIONS_FIRST, CONNECTIONS_MAX
from megalfs.engine.protocol.pipe import ConnectionTrials, Pipe
from sim.network import Clock, Flow, Host, Network
from sim.scenes import MBIT, cdc_world, large_pieces
from sim.world import Node

__all__ = ["Far"]

SEGMENT_BYTES = 1448
BLOCK_BYTES = 64 << 10
SEND_BUFFER_BYTES = 2_500_000
LAN_RATE = 10_000 * MBIT
FAR = "far"  # the rack of the hosts behind the link


@dataclass(slots=True, eq=False)
class _Connection:
    way: _Way
    window: int = 10 * SEGMENT_BYTES
    unacked: int = 0
    clear_at: float = 0.0  # bytes arrive in order
    flow: Flow | None = None
    is_stuck: bool = False  # its window has stopped growing


@dataclass(slots=True, eq=False)
class _Way:
    """The connections from a far host to a near one."""

    count: Callable[[], int]
    window_max: int = SEND_BUFFER_BYTES
    arrived: Callable[[int], None] = lambda _: None
    waiting: deque[Flow] = field(default_factory=deque)
    connections: list[_Connection] = field(default_factory=list)


class _FarNetwork(Network):
    def __init__(self, clock: Clock, rng: Random, *, round_trip_s: float, loss: float) -> None:
        super().__init__(clock, rng, latency=0.0002)
        self.ways: dict[tuple[Host, Host], _Way] = {}
        self._round_trip_s, self._segment_loss = round_trip_s, loss
        self._turns: dict[Host, deque[_Connection]] = {}

    def delay(self, source: Host, target: Host) -> float:
        return self.latency if source.rack == target.rack else self._far_delay(SEGMENT_BYTES)

    def start(self, flow: Flow) -> None:
        if (way := self.ways.get((flow.source, flow.target))) is None:
            super().start(flow)
        else:
            way.waiting.append(flow)
            self._assign(flow.source, way)
            self._send_far(flow.source)

    def _far_delay(self, size: int) -> float:
        is_lost = self._rng.random() > (1 - self._segment_loss) ** (size / SEGMENT_BYTES)
        return self._round_trip_s * (1.5 if is_lost else 0.5)

    def _assign(self, host: Host, way: _Way) -> None:
        while len(way.connections) < way.count():
            way.connections.append(_Connection(way))
            self._turns.setdefault(host, deque()).append(way.connections[-1])
        for connection in way.connections:
            if way.waiting and (connection.flow is None or connection.flow.is_dead):
                connection.flow = way.waiting.popleft()

    def _send_far(self, host: Host) -> None:
        turns = self._turns[host]
        for _ in range(0 if host.is_sending else len(turns)):
            turns.rotate(-1)
            connection, flow = turns[0], turns[0].flow
            if flow is not None and not flow.is_dead and (room := connection.window - connection.unacked) > 0:
                size = min(BLOCK_BYTES, max(room, SEGMENT_BYTES), flow.total - flow.sent)
                connection.unacked += size
                host.is_sending = True
                self.clock.at(self.clock.now + size / host.up, self._left, connection, flow, size)
                return

    def _left(self, connection: _Connection, flow: Flow, size: int) -> None:
        host = flow.source
        host.is_sending = False
        host.sent += size
        connection.clear_at = max(connection.clear_at, self.clock.now + self._far_delay(size))
        if not flow.sent:
            self.clock.at(connection.clear_at, flow.sink.begun)
        self.clock.at(connection.clear_at, self._block_came, flow, size)
        self.clock.at(connection.clear_at, connection.way.arrived, size)
        self.clock.at(connection.clear_at + self._round_trip_s / 2, self._acked, host, connection, size)
        flow.sent += size
        if flow.sent == flow.total:
            connection.flow, flow.is_handed_over = None, True
            flow.sink.handed_over()
            self._assign(host, connection.way)
        self._send_far(host)

    def _hand_over(self, flow: Flow) -> None:
        if (flow.source, flow.target) not in self.ways:
            super()._hand_over(flow)

    def _acked(self, host: Host, connection: _Connection, size: int) -> None:
        connection.unacked -= size
        if not connection.is_stuck:
            connection.window = min(connection.window + size, connection.way.window_max)
        self._send_far(host)


class Far:
    """A blob, the sources behind the link, and leechers in one local network."""

    def __init__(
        self, mib: int, *, round_trip_s: float, loss: float = 0.0, seed: int = 1, is_growing: bool = False
    ) -> None:
        self.world = large_pieces(mib, seed) if is_growing else cdc_world(mib * 1024 // 297, seed)
        world, self._round_trip_s = self.world, round_trip_s
        world.network = self._network = _FarNetwork(
            world.clock, world.rng, round_trip_s=round_trip_s, loss=loss
        )
        world.checked_one_in, world.report_s, world.is_growing = 50, 0.005, is_growing
        world.origin_delay_s = round_trip_s / 2
        self.seeders: list[Node] = []
        self.leechers: list[Node] = []
        self._origins: list[Host] = []

    def add_seeder(self, mbit: float) -> None:
        """Call it before the first leecher joins."""
        self.seeders.append(seeder := self.world.add_seeder(up=mbit * MBIT, down=LAN_RATE))
        seeder.host.rack = FAR

    def add_leecher(self, *, after_s: float = 0.0) -> Node:
        """A leecher that meets the seeders, and a round trip later the other leechers, as by peer exchange."""
        self.leechers.append(node := self.world.add(up=LAN_RATE, down=LAN_RATE))
        self.world.clock.at(after_s, self._join, node)
        return node

    def _join(self, node: Node) -> None:
        clock = self.world.clock
        for other in self.leechers:
            if other.links:
                clock.at(clock.now + self._round_trip_s, self.world.connect, node, other)
        for seeder in self.seeders:
            self._dial(node, seeder)

    def _dial(self, node: Node, seeder: Node) -> None:
        near, far = Pipe(round_trip_s=self._round_trip_s), Pipe(round_trip_s=self._round_trip_s)

        def lanes() -> int:
            rate = node.swarm.rate_in(node.clock.now) / len(self.seeders) / len(self.leechers)
            wanted = near.lanes(rate, sources=max(len(self.seeders), len(node.links)))
            near.connections = far.connections_out = max(near.connections, wanted)
            return near.connections

        self._network.ways[seeder.host, node.host] = _Way(lanes)
        lanes()
        self.world.connect(node, seeder, pipes=(near, far))

    def add_origin(self, node: Node, mbit: float, *, connection_rate: float = 1e9) -> list[int]:
        """An origin that limits each connection. Returns a list that gets the count of connections at each arrival."""
        self._origins.append(origin := Host(mbit * MBIT, LAN_RATE, rack=FAR))
        trials, counts = ConnectionTrials(fewest=CONNECTIONS_FIRST, most=CONNECTIONS_MAX), []
        pipe = Pipe(connections=trials.count)

        def arrived(size: int) -> None:
            pipe.measured(self._round_trip_s)
            trials.start_for(pipe)
            trials.arrived(size, busy=len(node.incoming), round_trip_s=pipe.round_trip_s, now=node.clock.now)
            counts.append(trials.count)
            if trials.count != pipe.connections:
                pipe.connections = trials.count
                node.swarm.widened(next(iter(node.origins)), now=node.clock.now)
                node.pump()

        window_max = min(SEND_BUFFER_BYTES, int(connection_rate * self._round_trip_s))
        self._network.ways[origin, node.host] = _Way(lambda: pipe.connections, window_max, arrived)
        self.world.connect_origin(node, origin, pipe=pipe)
        return counts

    def spoil_a_connection(self) -> None:
        """Keeps one connection at 100 kB a round trip, as after a burst of losses."""
        connection = next(iter(self._network.ways.values())).connections[0]
        connection.window, connection.is_stuck = 100_000, True

    def run(self) -> float:
        """Returns the time at which the last leecher has the blob."""
        self.world.run(limit=120)
        return self.world.clock.now

    @property
    def bound_s(self) -> float:
        """The time on full links, and the ten round trips of TCP's slow start."""
        return self.world.size / sum(host.up for host in self._far_hosts()) + 10 * self._round_trip_s

    @property
    def copies(self) -> float:
        """What has crossed the link, in blobs."""
        return sum(host.sent for host in self._far_hosts()) / self.world.size

    def _far_hosts(self) -> list[Host]:
        return [*(seeder.host for seeder in self.seeders), *self._origins]
