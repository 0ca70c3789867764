"""States what the answers about names need to know of access."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Protocol

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.store.index import Blob
from megalfs.syntax.node_key import NodeKey


class Secrecy(Protocol):
    """What a node may tell a key about blobs. `engine/node/access.py` decides that. Methods block."""

    def tellable(self, key: NodeKey | None, oids: Iterable[Oid]) -> list[Oid]:
        """The blobs that this node tells the key about."""

    def names_for(self, key: NodeKey | None, records: Sequence[SignedName]) -> list[SignedName]:
        """The stored records that this node offers to a key outside its cluster."""

    def knowable(self, key: NodeKey | None, oids: Iterable[Oid]) -> list[Oid]:
        """As `may_know`, for many blobs."""

    def may_know(self, key: NodeKey | None, oid: Oid) -> bool:
        """Whether this root does not keep the blob from the key."""

    def may_describe(self, key: NodeKey | None, oid: Oid) -> bool:
        """Whether the key may learn the blob's file name."""

    def paths_for(self, key: NodeKey | None, blob: Blob) -> Iterable[Path]:
        """The blob's paths that are open to the key."""
