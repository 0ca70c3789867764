"""Closes the files that only `seed` has offered, once it has ended.

Each is noted before it is recorded. So the next node closes those of a `seed` that was killed.
"""

import hashlib
import os
from typing import TYPE_CHECKING

from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.reasons import NO_SHARE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from megalfs.engine.store.blob_access import BlobAccess, Why
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.reasons import Reasons

_LOG = "seeded-1.log"  # the oid of each file, by `_key`


def noting_seeded(why: Why) -> Why:
    """Notes the files that `seed` offers first. Any other publication makes its files last."""

    def noted(access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
        log = key_log(access.root.host, _LOG)
        with map_os_errors("cannot note what seed offers"):
            if access.is_seeding:
                before = access.index.reasons_at([path for path, _ in files])
                new = (each for each in files if before.get(each, NO_SHARE) >= NO_SHARE)
                log.put_all((_key(path, oid), str(oid)) for path, oid in new)
            elif seeded := log.read():
                log.put_all((key, "") for each in files if (key := _key(*each)) in seeded)
        return why(access, files)

    return noted


def close_seeded(store: Store) -> None:
    """Leaves the noted files to the own cluster. No `seed` may run. Blocks."""
    log = key_log(store.root.host, _LOG)
    if not (seeded := dict(log.read())):
        return
    places = store.index.places_of(set(map(Oid.parse, seeded.values())))
    offered = [(oid, place) for oid, place in places if _key(place.path, oid) in seeded]
    store.access.rewrite(offered, lambda _, place: place.reasons | NO_SHARE)
    with map_os_errors("cannot note that seed has ended"):
        log.compact(lambda key, _: key not in seeded)


def _key(path: str | Path, oid: Oid) -> str:
    return hashlib.sha256(oid.raw + os.fsencode(path)).hexdigest()[:32]
