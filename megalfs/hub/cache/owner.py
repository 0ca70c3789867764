"""Tells the engine about the files of the Hub's clients: the `ForeignOwner` of `engine/store/foreign.py`."""

from typing import TYPE_CHECKING

from megalfs.hub.cache import contents, found, links, unsynced
from megalfs.hub.cache.directory import HfDirectory, noted_directories
from megalfs.hub.cache.search import repo_of

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import Download, ForeignOwner


class _HubClients:
    how_to_remove = staticmethod(found.how_to_remove)
    is_updated = staticmethod(contents.is_updated)
    links_to = staticmethod(links.links_to)
    mark_unsynced = staticmethod(unsynced.mark_unsynced)
    restore_name = staticmethod(found.restore_name)
    take_up = staticmethod(found.take_up_found)

    def downloads_around(self, store: Store, path: Path) -> list[Download]:
        return [HfDirectory(store, each) for each in noted_directories(path)]

    def is_repository(self, name: str) -> bool:
        return repo_of(name) is not None


HUB_CLIENTS: ForeignOwner = _HubClients()
