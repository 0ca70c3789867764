"""Nodes pull a blob that no node has yet. One of them reads the origin for all."""

from random import Random

from sim.network import Host, Trunk
from sim.scenes import MBIT, large_pieces
from sim.world import Node, World

__all__ = ["RATE", "Growing"]

RATE = 1000 * MBIT


class Growing:
    """Nodes on links of 1 Gbit/s, and an origin that sends `origin_rate` to all of them together."""

    def __init__(
        self,
        nodes: int,
        pieces: int,
        *,
        seed: int = 1,
        origin_rate: float = RATE,
        client_rate: float = RATE,
        over_s: float = 0.0,
        mirrors: int = 1,
    ) -> None:
        """
        Args:
            client_rate: what the origin sends to each of them at most.
            over_s: within which time the nodes begin.
            mirrors: how many origins each node knows. They share `origin_rate`.
        """
        self.world = large_pieces(pieces, seed, is_growing=True)
        self.world.origin_delay_s = 0.05
        self._trunk = Trunk(origin_rate)
        self._client_rate, self._mirrors = client_rate, mirrors
        self.world.network.trunks = {("origin", ""): self._trunk}
        self.bound_s = self.world.size / min(RATE, origin_rate, client_rate)
        self._here: list[Node] = []
        rng = Random(seed)
        for _ in range(nodes):
            node = self.world.add(up=RATE, down=RATE)
            self.world.clock.at(over_s * rng.random(), self._join, node)

    def _join(self, node: Node) -> None:
        importing = node.swarm._importing
        assert importing is not None
        # A real node creates its swarm now. An older one would take the importer for stalled.
        node.started_at = importing.progress_at = self.world.clock.now
        for other in self._here:
            self.world.connect(node, other)
        self._here.append(node)
        for _ in range(self._mirrors):
            self.world.connect_origin(node, Host(self._client_rate, RATE, rack="origin"))

    @property
    def copies(self) -> float:
        """How much the origin has sent, in files."""
        return self._trunk.carried / self.world.size

    def importer(self) -> Node:
        """The node that reads the origin now."""
        importing = [each for each in self._here if (part := each.swarm._importing) and part.is_on]
        [node] = importing
        return node

    def kill_importer(self) -> None:
        """kill -9."""
        node = self.importer()
        self._here.remove(node)
        self.world.kill(node)

    def hang_origin(self) -> None:
        """The origin silently stops sending to the node that reads it."""
        for origin in self.importer().origins.values():
            origin.is_stalled = True

    def fail_mirror(self, number: int, *, hangs: bool) -> None:
        """One origin hangs for all nodes, or refuses them for good."""
        for node in self._here:
            peer, origin = list(node.origins.items())[number]
            origin.is_stalled = True
            if not hangs:
                for transfer in [each for each in node.incoming if each.peer == peer]:
                    transfer.abort()
                del node.origins[peer]
                node.swarm.disconnected(peer, now=self.world.clock.now)
                node.pump()

    def wake_late(self) -> None:
        """Another node gets no CPU for a while, and then handles its timers before its pending messages."""
        late = next(each for each in self._here if each is not self.importer())
        importing = late.swarm._importing
        assert importing is not None
        importing.progress_at -= 60.0
        late.swarm.timeout(now=late.clock.now)
        late.pump()

    def thin_way(self, factor: float) -> None:
        """Makes the reader's path to the origin slower than that of other nodes, by the given factor."""
        for origin in self.importer().origins.values():
            origin.up /= factor

    def add_silent_stranger(self) -> None:
        """An unknown peer claims to read the origin, but gets nothing from it."""
        stranger = self.world.add(up=RATE, down=RATE)
        stranger.is_stranger = True
        self._here.append(stranger)
        self.world.connect_origin(stranger, Host(RATE, RATE, rack="origin", is_stalled=True))

    def add_seeder(self) -> None:
        """A node with the whole blob appears."""
        seeder = self.world.add_seeder(up=RATE, down=RATE)
        seeder.came_at[:] = 0.0
        for node in self._here:
            self.world.connect(seeder, node)

    def run(self) -> World:
        """Runs until every live node has the blob."""
        self.world.run(limit=30 * self.bound_s)
        return self.world

    def slowest_s(self) -> float:
        """The time of the slowest node, from its own start."""
        return max(node.finished_at - node.started_at for node in self._here if node.finished_at is not None)
