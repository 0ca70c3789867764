"""Members that swap orders across partitions, with the books and rules of a real node."""

from dataclasses import dataclass, field
from random import Random

from megalfs.engine.protocol.orders import OWNER, SWAPS_MAX, Machine, OrderBook
from megalfs.engine.protocol.signing import SigningKey
from megalfs.keep.core.ordered import ordered_names

START_S = 1_790_000_000.0


@dataclass
class Member:
    machine: Machine
    book: OrderBook
    clock_s: float  # how far its clock is off
    side: int = 0  # of a partition
    kept: list[str] = field(default_factory=list)
    owners: dict[str, str] = field(default_factory=dict)

    def take(self, lines):
        before, self.book = self.book, self.book.merged(lines)
        self.owners |= {each.name: each.owner for each in self.book.newer_than(before) if each.verb == OWNER}
        self.kept = ordered_names(self.book.orders, self.machine, self.kept)


class OrderWorld:
    def __init__(self, count, *, seed):
        self.rng, self.now = Random(seed), START_S
        self.operator = SigningKey(self.rng.randbytes(32))
        self.members = []
        for _ in range(count):
            self.join()

    def join(self):
        number = len(self.members)
        machine = Machine(f"gpu{number}", rack=f"rack-{number % 3}")
        self.members.append(Member(machine, OrderBook(self.operator.public), self.rng.uniform(-3600, 3600)))

    def give(self, member, order):
        """An operator types an order on a member."""
        member.take(member.book.with_new(self.operator, [order], now=self.now + member.clock_s).lines)

    def swap(self, asker, answerer, *, loss=0.0):
        """As `engine/names/orders.py`. A lost message ends the swap."""
        request = asker.book.swap()
        for _ in range(SWAPS_MAX):
            if asker.side != answerer.side or self.rng.random() < loss:
                return
            answerer.take(request.orders)
            asker.take((answer := answerer.book.swap(request)).orders)
            if answer.digest == asker.book.digest:
                return
            request = asker.book.swap(answer)
        raise AssertionError("the books do not agree")

    def heal(self):
        """All members reach the first one, as their tracker."""
        for member in self.members:
            member.side = 0
        for member in self.members * 2:
            self.swap(member, self.members[0])
