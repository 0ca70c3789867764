"""The readers of a name. Its next version has them, from any path."""

from typing import TYPE_CHECKING

from megalfs.engine.protocol.names import main_name
from megalfs.engine.store.reasons import EVERYONE, Reason, common
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store


def readers_of_name(store: Store, name: str) -> list[NodeKey] | None:
    """The readers that the user has chosen, ours among them. Empty for all, and None if there was no such choice.

    A channel without a choice has that of its main name.
    """
    for each in dict.fromkeys([name, main_name(name)]):
        keys = _of_newest_version(store, each)
        if keys is None and store.access.has_lists:
            keys = store.access.rules.name_readers(each)
        if keys is not None:
            return keys
    return None


def _of_newest_version(store: Store, name: str) -> list[NodeKey] | None:
    """The present readers of the private path that the name points to. They may have changed without the name."""
    own = store.root.identity.public_key()
    if (signed := store.names.get(own, name)) is None:
        return None
    oid, lists = signed.record.oid, store.access.lists()
    recorded = [place.reasons for place in store.index.places(oid)] or store.access.last_reasons(
        [oid]
    ).values()
    paths = {each.name for each in frozenset[Reason]().union(*recorded) if each.kind == "path"}
    keys = common(lists.paths.get(each, frozenset()) for each in paths)
    return None if keys is EVERYONE else sorted({own, *map(NodeKey.parse, keys)})
