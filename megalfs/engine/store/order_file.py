"""Stores the operator's orders in a root, one on each line, and gives names the owners that they state.

Two processes may write the file at once, and lose an order. The next swap with a member brings it back.
"""

from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.protocol.orders import OWNER, OrderBook
from megalfs.engine.store.membership import Membership
from megalfs.engine.store.name_owners import NameOwner, NameOwners
from megalfs.errors import UsageError
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.store.root import Root

FILE = "orders-1"


def read_orders(root: Root, book: OrderBook) -> OrderBook:
    """Adds the stored orders to a book. Those of an earlier operator do not count. Blocks."""
    content = b""
    with optional_file(path := root.host / FILE):
        content = path.read_bytes()
    return book.merged(content.split(b"\n"))


def store_orders(root: Root, book: OrderBook) -> None:
    """Stores the orders that are new to a root. Blocks."""
    stored, owners = read_orders(root, OrderBook(book.operator)), NameOwners(root)
    if (book := stored.merged(book.lines)) is stored:
        return
    Membership(root).end_secrets(book.ended_secrets)
    for order in book.newer_than(stored):
        if order.verb == OWNER and not order.owner:
            owners.forget(order.name)
        elif order.verb == OWNER:
            with suppress(UsageError):
                owners.put(NameOwner.of(order.name, NodeKey.parse(order.owner), is_member=True))
    with map_os_errors(f"cannot write {str(root.host / FILE)!r}"):
        write_atomic(root.host / FILE, b"\n".join(book.lines), durable=True)
