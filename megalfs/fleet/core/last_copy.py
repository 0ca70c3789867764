"""Whether an order to drop a name would delete the last copy of its version."""

from collections.abc import Collection, Sequence

from megalfs.engine.protocol.orders import DROP, Machine, Order
from megalfs.keep.core.keep import without_channel
from megalfs.keep.core.ordered import ordered_names


def last_holders(
    name: str, orders: Sequence[Order], keepers: Collection[Machine], others: Collection[str]
) -> list[str]:
    """The machines that have the only copies, if the orders end all of them. Empty if a copy stays, or none is known.

    Args:
        orders: oldest first, with the new ones.
        keepers: the machines that have the version because they keep the name.
        others: those that have it for another reason, such as its publisher.
    """
    dropping = [each for each in orders if each.verb == DROP and each.name in {name, without_channel(name)}]

    def loses_it(machine: Machine) -> bool:
        return any(machine.matches(each.pattern) for each in dropping) and name not in ordered_names(
            orders, machine
        )

    return [] if others or not all(map(loses_it, keepers)) else sorted(each.name for each in keepers)
