"""Forgets what a root has learned about names while it still accepted a secret that had ended.

A removed machine chooses the dates in its records. So the time at which this root stored a record decides. The members
tell it the valid records again.
"""

from typing import TYPE_CHECKING

from megalfs.engine.net.peer.cluster import fingerprint
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.orders import END_SECRET
from megalfs.engine.store.name_owners import NameOwners

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.engine.protocol.orders import OrderBook
    from megalfs.engine.store.blobs import Store


def forget_outsiders(store: Store, book: OrderBook, given_up: Iterable[bytes]) -> None:
    """Call it when a root stops accepting some secrets. Its own records and the operator's stay. Blocks."""
    marks = set(map(fingerprint, given_up))
    ends = [each.seq for each in book.orders if each.verb == END_SECRET and each.name in marks]
    if not ends or store.root.is_read_only:
        return
    since, own, owners = min(ends) + 1, store.root.identity.public_key(), NameOwners(store.root)
    for signed in store.names.stored_since(since):
        name, echo = signed.record.name, store.names.get(own, signed.record.name)
        is_own = echo is not None and (echo.record.seq, echo.record.oid) == (
            signed.record.seq,
            signed.record.oid,
        )
        if not is_own and signed.key != book.operator:
            store.names.forget(signed.key, name)
            if book.owner_of(main_name(name)) is None:
                owners.forget_elected(name, signed.key, since=since)
