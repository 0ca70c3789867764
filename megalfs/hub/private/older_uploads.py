"""Stores the uploads of 0.4.0, which kept them as live snapshots. A file in the root lists those that are left."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.protocol.names import SignedName, main_name
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.name_history import stored_step
from megalfs.engine.store.naming import known_records
from megalfs.engine.store.snapshots import all_directories, is_staged, snapshots_in
from megalfs.errors import MegalfsError
from megalfs.hub.core.owners import is_reserved
from megalfs.stored.saves import Saves

log = logging.getLogger(__name__)


class OlderUploads:
    """One for each node."""

    def __init__(
        self,
        store: Store,
        saves: Saves,
        owners: Callable[[], tuple[str, ...]],
        store_version: Callable[[SignedName], Awaitable[object]],
    ) -> None:
        self._store, self._saves = store, saves
        self._owners, self._store_version = owners, store_version
        self._file = store.root.host / "hub-older-uploads"

    async def store(self) -> None:
        """Stores those that are left. One that fails stays on the list while its snapshot is here."""
        left = await asyncio.to_thread(self._left)
        for signed in list(left):
            name, oid = signed.record.name, signed.record.oid
            try:
                is_stored = await asyncio.to_thread(self._saves.upload_of, main_name(name), oid)
                if not is_stored and await asyncio.to_thread(self._store.holds, oid):
                    await self._store_version(signed)
            except MegalfsError as error:
                log.warning("the upload %s of %s is not stored yet: %s", str(oid)[:12], name, error.line)
                continue
            left.remove(signed)
            await asyncio.to_thread(self._write, left)

    def _left(self) -> list[SignedName]:
        if not on_disk.exists(self._file):
            if not self._owners() or self._store.root.is_read_only:
                return []
            self._write(self._snapshots())
        with map_os_errors(f"cannot read {str(self._file)!r}"):
            return list(map(SignedName.parse, self._file.read_bytes().splitlines()))

    def _write(self, left: list[SignedName]) -> None:
        with map_os_errors(f"cannot write {str(self._file)!r}"):
            write_atomic(self._file, b"\n".join(each.encode() for each in left), durable=True)

    def _snapshots(self) -> list[SignedName]:
        """The record of each snapshot that an upload has made, oldest first. A trainer's push has a step."""
        store, found = self._store, []
        for snapshot in (
            each for directory in all_directories(store.root) for each in snapshots_in(directory)
        ):
            name = snapshot.name
            if not (snapshot.sources and is_staged(store.root, snapshot.sources[0], name)):
                continue
            oid = store.index.directory_at(snapshot.path)
            if oid is None or not is_reserved(self._owners(), name):
                continue
            records = [each for each in known_records(store, name) if each.record.oid == oid]
            records = [each for each in records if not (each.record.is_withdrawn or each.record.is_echo)]
            if records and stored_step(store.root, name, str(oid)) is None:
                found.append(records[0])
        return sorted(found, key=lambda each: each.record.seq)
