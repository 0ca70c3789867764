"""Imports objects from a git remote that is a directory. People without megalfs push to that directory."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.errors import MegalfsError
from megalfs.forge.repos.shared_objects import reasons_in
from megalfs.git.lfs.objects import object_path, storage_of

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.git.lfs.objects import Intake
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.lfs.remote import Remotes


class RemoteDirectories:
    """The imports for all agents."""

    def __init__(self, store: Store, intake: Intake, remotes: Remotes) -> None:
        self._store = store
        self._intake = intake
        self._remotes = remotes

    async def take(self, transfer: Transfer, sizes: Mapping[Oid, int], *, is_near: bool) -> list[Oid]:
        """Imports one object or a group of small ones, and returns those that are in the store now.

        Args:
            is_near: import only from our own file system, since the swarm should take the load off a file server.
        """
        paths = await asyncio.to_thread(self._paths, transfer, sizes, is_near=is_near)
        if not paths:
            return []
        first, path = next(iter(paths.items()))
        with suppress(MegalfsError):
            usual = await self._remotes.reasons_for(transfer, list(paths))
            reasons = await asyncio.to_thread(reasons_in, path.parents[3], self._store, list(paths), usual)
            if len(paths) == 1:
                await self._intake.take_in(path, first, reasons[first], size=sizes[first])
                return [first]
            errors = await self._intake.take_all(paths, reasons)
            return [oid for oid in paths if oid not in errors]
        return []

    def _paths(self, transfer: Transfer, oids: Iterable[Oid], *, is_near: bool) -> dict[Oid, Path]:
        if (remote := transfer.directory(is_push=False)) is None:
            return {}
        found, storage, device = {}, storage_of(remote), self._intake.directory.stat().st_dev
        for oid in oids:
            with suppress(OSError):
                if (path := object_path(storage, oid)).lstat().st_dev == device or not is_near:
                    found[oid] = path
        return found
