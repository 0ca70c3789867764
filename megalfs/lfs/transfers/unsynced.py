"""Objects that git-lfs received before they were synced to disk.

Syncing a gigabyte takes as long as its transfer, and git-lfs can hash and copy the object meanwhile. So a large object
is handed over first and synced later. A list, written first, names the objects that a power cut could damage. A node
that finds the list at its start hashes those files again before it serves them.

Each host of a shared root has its own list.
"""

import json
import logging
import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.disk.syncs import fsync_dir, sync_or_remove
from megalfs.engine.formats.ids import Oid
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

LIST_FILE = "unsynced.json"


class Unsynced:
    """The list of one host, and its objects. Methods block, and may be called from any thread."""

    def __init__(self, store: Store, directory: Path) -> None:
        self._store = store
        self._path = (
            directory / f"unsynced-{store.root.machine}.json"
            if store.root.is_shared
            else directory / LIST_FILE
        )
        self._withdrawn: dict[str, str] = {}  # they stay on the list until `recheck` has hashed them
        self._lock = threading.Lock()
        self._paths: dict[str, str] = {}
        self._pulls: Counter[Oid] = Counter()

    def add(self, oid: Oid, path: Path) -> None:
        """Records that an object will be written to a path without a sync; raises StoreError."""
        with self._lock:
            self._paths[str(oid)] = str(path)
            self._write()
            self._pulls[oid] += 1

    def settle(self, oid: Oid) -> None:
        """Syncs an object if it exists, and takes it off the list; raises StoreError."""
        with self._lock:
            self._pulls[oid] -= 1
            if self._pulls[oid]:  # a later pull of the object syncs it
                return
            path = Path(self._paths[str(oid)])
        with map_os_errors(f"cannot sync {str(path)!r}"), suppress(FileNotFoundError):
            sync_or_remove(path)
            fsync_dir(path.parent)
        with self._lock:
            if not self._pulls[oid]:
                del self._pulls[oid]
                self._paths.pop(str(oid), None)
                self._write()

    def withdraw(self) -> list[Oid]:
        """Stops offering the objects that an earlier node left on the list, and returns them for `recheck`."""
        with optional_file(self._path), suppress(ValueError, UsageError):
            for name, path in json.loads(self._path.read_bytes()).items():
                self._store.records.withdraw(Oid.parse(name), Path(path))
                self._withdrawn[name] = path
        return list(map(Oid.parse, self._withdrawn))

    def recheck(self, oids: list[Oid]) -> None:
        """Hashes the objects that `withdraw` returned. Intact ones are offered again, and the rest are forgotten."""
        for oid in oids:
            # The store has no record of an unfinished download.
            if self._store.find(oid) is not None and not self._store.checks.recheck(oid):
                log.warning("%s was damaged when this machine went down, and is no longer served", oid)
        with self._lock:
            self._withdrawn.clear()
            self._write()

    def _write(self) -> None:
        write_atomic(self._path, json.dumps(self._withdrawn | self._paths).encode(), durable=True)
