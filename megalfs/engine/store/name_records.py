"""The newest signed record that this host has seen of each name. An older record is refused."""

from functools import lru_cache
from typing import TYPE_CHECKING

from megalfs.engine.store.index import Index
from megalfs.engine.store.sidecars import Sidecars

if TYPE_CHECKING:
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.root import Root
    from megalfs.syntax.node_key import NodeKey

CACHED_NAMES_MAX = 8192  # some 2 KB each; checking a signature takes 0.1 ms


class NameRecords:
    """The name records of one host. Thread-safe."""

    def __init__(self, root: Root, index: Index, sidecars: Sidecars) -> None:
        self._root = root
        self._index = index
        self._sidecars = sidecars

    def put(self, signed: SignedName) -> None:
        """Keeps a signed name; checked first, stored second, so a refused record leaves no trace.

        Raises:
            PolicyError: its seq is lower than one seen here, or equal with other content.
        """
        from megalfs.engine.protocol.names import check_successor
        from megalfs.engine.store.name_history import remember_name

        with self._index.change():
            key, name = signed.key, signed.record.name
            known = self.get(key, name)
            check_successor(known, signed)
            if known != signed:
                self._sidecars.write_name(key.raw, name, signed.encode())
                self._index.names.put(key.raw, name, signed.record.seq, signed.encode())
                remember_name(self._root, signed)

    def forget(self, key: NodeKey, name: str) -> None:
        """Removes a key's record of a name and its history, so that an older record is accepted again."""
        from megalfs.engine.store.name_history import forget_key

        with self._index.change():
            forget_key(self._root, name, key)
            self._sidecars.remove_name(key.raw, name)
            self._index.names.remove(key.raw, name)

    def stored_since(self, at: float) -> list[SignedName]:
        """The records that have arrived since a time, in seconds since 1970."""
        return [x for x in self.all() if self._sidecars.name_stored_at(x.key.raw, x.record.name) >= at]

    def get(self, key: NodeKey, name: str) -> SignedName | None:
        """The newest record seen of a name; it may be expired."""
        found = self._index.names.get(key.raw, name)
        return None if found is None else _read_name(found[1])

    def all(self, name: str | None = None) -> list[SignedName]:
        """Every name record kept here, or those of one name."""
        records = self._index.names.all() if name is None else self._index.names.records_of(name)
        return [_read_name(record) for record in records]


@lru_cache(CACHED_NAMES_MAX)
def _read_name(record: bytes) -> SignedName:
    """A name record of the index."""
    from megalfs.engine.protocol.names import SignedName

    return SignedName.parse(record)
