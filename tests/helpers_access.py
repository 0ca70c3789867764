"""Reads and sets the access to blobs in a root, without a node."""

from collections.abc import Iterable
from pathlib import Path

from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import EVERYONE, NOBODY, Reasons
from megalfs.engine.store.root import Root
from megalfs.syntax.node_key import NodeKey


def root_admits(root: Path, key: NodeKey | str | None, oid: Oid | str) -> bool:
    """Whether a node of this root would give a blob to a key outside its cluster."""
    blob = Oid.parse(str(oid))
    with Store(Root.open(root, create=False)) as store:
        keys = store.access.audiences([blob]).get(blob, NOBODY)
    return keys is EVERYONE or str(key) in keys


def give_reasons(store: Store, oids: Iterable[Oid], reasons: Reasons) -> None:
    """Replaces the reasons of all files of some blobs."""
    store.access.rewrite(store.index.places_of(oids), lambda *_: reasons)
