"""Downloads short objects that only an LFS server has: one GET each, without a swarm.

Setting up a swarm takes longer than such a download. git-lfs gets each file as soon as it is written. The files are
synced and recorded in the store a moment later, many at once.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.core.bulk import BULK_BYTES_MAX
from megalfs.core.link import S3_SCHEME
from megalfs.core.topology import Tier
from megalfs.errors import IntegrityError, MegalfsError
from megalfs.git.lfs.requests import ANSWER_BYTES_MAX
from megalfs.net.tasks import Tasks, wait_at_most
from megalfs.store.write_group import NewFile, record_group, write_group

if TYPE_CHECKING:
    from megalfs.formats.ids import Oid
    from megalfs.git.lfs.client import LfsClient
    from megalfs.node.node import Node
    from megalfs.store.blobs import HashedFile

log = logging.getLogger(__name__)

WHOLE_BYTES_MAX = ANSWER_BYTES_MAX
REQUESTS_AT_ONCE = 8  # as many as git-lfs makes
HELD_MAX = 64  # small objects in memory that wait for the disk
RECORD_AFTER_S = 1.0


class WholeDownloads:
    """The downloads of all agents. Use `record` before the node ends."""

    def __init__(self, node: Node, client: LfsClient) -> None:
        self._node = node
        self._client = client
        self._requests = asyncio.Semaphore(REQUESTS_AT_ONCE)
        self._held = asyncio.Semaphore(HELD_MAX)
        self._tasks = Tasks()
        self._writing = asyncio.Lock()
        self._unwritten: dict[Path, NewFile] = {}
        self._next: asyncio.Task[dict[Path, MegalfsError]] | None = None  # will write `_unwritten`
        self._unrecorded: list[HashedFile] = []
        self._is_due = asyncio.Event()

    async def fetch(self, servers: Sequence[str], oid: Oid, size: int, target: Path) -> bool:
        """Returns whether the proven object is at the target. If not, a pull can retry and explain."""
        if self._node.limits.down(Tier.ORIGIN).rate is not None:
            return False
        for server in (each for each in servers if not each.startswith(S3_SCHEME)):
            try:
                action = await self._client.find(server, oid, size)
                if size > BULK_BYTES_MAX and action.href.endswith(f"/v1/file/{oid}"):
                    return False  # a node has a manifest, so local chunks can be reused
                async with self._held:
                    async with self._requests:
                        content = await self._client.get(action)
                    await self._write(
                        NewFile(target, oid, content, is_executable=False, may_replace=True), size
                    )
            except MegalfsError as error:
                log.info("%s: %s", server, error)
            else:
                return True
        return False

    async def record(self) -> None:
        """Returns when the store knows every file that has been written."""
        for _ in range(2):  # a running write starts a recording
            self._is_due.set()
            await asyncio.shield(self._tasks.join())

    async def _write(self, file: NewFile, size: int) -> None:
        # `write_group` hashes a longer file itself, and names it only if it has the oid.
        is_proven = size > BULK_BYTES_MAX or hashlib.sha256(file.content).digest() == file.oid.raw
        if len(file.content) != size or not is_proven:
            raise IntegrityError(f"the server has other bytes than {file.oid}")
        self._node.swarms.totals.bytes_received += size
        self._node.swarms.totals.bytes_origin += size
        self._unwritten[file.target] = file
        self._next = self._next or self._tasks.start(self._write_group())
        if (error := (await asyncio.shield(self._next)).get(file.target)) is not None:
            raise error

    async def _write_group(self) -> dict[Path, MegalfsError]:
        async with self._writing:
            files, self._unwritten, self._next = list(self._unwritten.values()), {}, None
            named, errors = await asyncio.to_thread(write_group, self._node.store, files, durable=False)
        if named and not self._unrecorded:
            self._is_due.clear()
            self._tasks.start(self._record_later())
        self._unrecorded += named
        return errors

    async def _record_later(self) -> None:
        await wait_at_most(RECORD_AFTER_S, self._is_due)
        files, self._unrecorded = self._unrecorded, []
        await asyncio.to_thread(record_group, self._node.store, files, syncs=self._node.settings.durable)
        self._node.announcer.wake()
