"""Closes the LFS objects that releases up to 0.2.0 recorded as public, unless they cannot be a forge's.

Those releases did not record where an object came from. But a pulled file has its work tree, and the root has the
server of each clone that used the agent. A push gives a closed object the readers of its repository again.
"""

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from urllib.parse import urlsplit

from megalfs import on_disk
from megalfs.config import Settings
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries
from megalfs.engine.disk.syncs import sync_noted
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.index import Place
from megalfs.engine.store.published_paths import published_paths
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.upgrade import UNCHECKED_LFS
from megalfs.errors import MegalfsError
from megalfs.git.lfs.forges import OF_UNKNOWN_FORGE
from megalfs.git.lfs.lookup import NOBODY
from megalfs.git.lfs.objects import PUSHED, Objects, object_path
from megalfs.git.lfs.trackers import FILE, NEWS_FILE
from megalfs.git.lfs_settings import CLONES

log = logging.getLogger(__name__)


def close_older_objects(store: Store, objects: Objects, settings: Settings) -> None:
    """Runs once after the upgrade of a root. Blocks."""
    root = store.root
    if root.is_read_only or not on_disk.exists(root.host / UNCHECKED_LFS):
        return
    places = [(blob.oid, place) for blob in store.index.blobs() for place in blob.places]
    places = [(oid, place) for oid, place in places if place.reasons == PUBLIC]
    stored = [(oid, place) for oid, place in places if place.path.name == str(oid)]
    stored = [each for each in stored if _is_ours(each[1].path.parent, objects)]
    closing = _in_work_trees(store, settings, places)
    doubted = {oid for oid, _ in closing}
    if _may_have_forge(root.path, objects, settings):
        doubted = {oid for oid, _ in stored}
        doubted -= objects.of_copies(list(doubted))
    pushed = [each for each in stored if objects.is_pushed(each[0])]  # this node is their server
    closing += [each for each in stored if each[0] in doubted and not objects.is_pushed(each[0])]
    store.access.rewrite(pushed, lambda _, place: place.reasons | PUSHED)
    if store.access.rewrite(closing, lambda *_: OF_UNKNOWN_FORGE):
        log.warning(
            "%d large files of git repositories may come from a private forge, so only the cluster and allow_keys"
            " get them; to give a repository's files its readers again, type in its clone: git lfs push --all origin",
            len({oid for oid, _ in closing}),
        )
    with map_os_errors(f"cannot upgrade the root {str(root.path)!r}"):
        if closing or pushed:
            store.index.file.sync()
            sync_noted()
        (root.host / UNCHECKED_LFS).unlink(missing_ok=True)


def _is_ours(directory: Path, objects: Objects) -> bool:
    return directory == objects.directory or directory.name == "megalfs"


def _may_have_forge(root: Path, objects: Objects, settings: Settings) -> bool:
    """False if the root knows clones, and the LFS server of each is a directory or a tracker."""
    noted = [
        path for path in (objects.directory / FILE, objects.directory / NEWS_FILE) if on_disk.exists(path)
    ]
    trackers = [url for path in noted for url in re.findall(r'"(http[^"]+)"', path.read_text("latin-1"))]
    trackers += settings.trackers
    stand_ins = {"", NOBODY, *(urlsplit(url).netloc for url in trackers)}
    texts = (path.read_text("utf-8", "replace") for path in entries(root / CLONES))
    hosts = {urlsplit(url).netloc for text in texts for url in re.findall(r'url = "?([^"\n]+)', text)}
    return not hosts or bool(hosts - stand_ins)


def _in_work_trees(
    store: Store, settings: Settings, places: Sequence[tuple[Oid, Place]]
) -> list[tuple[Oid, Place]]:
    """Those files that a pull has put into the work tree of a repository with an LFS server."""
    published = published_paths(store.root)

    @cache
    def storage_for(directory: Path) -> Path | None:
        if directory in published or directory == directory.parent or hangs(directory):
            return None
        with suppress(MegalfsError, OSError):
            if not on_disk.exists(directory / ".git"):
                return storage_for(directory.parent)
            from megalfs.lfs.worktree.worktree import WorkTree

            tree = WorkTree.find(directory)
            return tree.storage if tree and tree.forge(tree.remotes(settings)) else None
        return None

    return [
        (oid, place)
        for oid, place in places
        if place.path not in published
        and (storage := storage_for(place.path.parent))
        and on_disk.is_file(object_path(storage, oid))
    ]
