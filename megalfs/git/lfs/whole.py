"""Downloads short objects that only an LFS server has: one GET each, without a swarm.

Setting up a swarm takes longer than such a download. git-lfs gets each file as soon as it is written. The files are
synced, cut into chunks and recorded in the store a moment later, many at once.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.core.bulk import BULK_BYTES_MAX
from megalfs.core.link import S3_SCHEME
from megalfs.core.topology import Tier
from megalfs.errors import IntegrityError, MegalfsError
from megalfs.net.tasks import Tasks, wait_at_most
from megalfs.store.files import call_libc, sync, write_all
from megalfs.store.ingest import publish, publish_many

if TYPE_CHECKING:
    from aiohttp import ClientResponse

    from megalfs.formats.ids import Oid
    from megalfs.git.lfs.client import LfsClient
    from megalfs.node.node import PeerNode

log = logging.getLogger(__name__)

WHOLE_BYTES_MAX = 8 << 20
REQUESTS_AT_ONCE = 8  # as many as git-lfs makes
SYNCED_SINGLY_MAX = 64  # syncing the whole file system also waits for the work tree that git is writing
RECORD_AFTER_S = 2.0  # or when git-lfs has all its objects


class WholeDownloads:
    """The downloads of all agents. Use `record` before the node ends."""

    def __init__(self, node: PeerNode, client: LfsClient) -> None:
        self._node = node
        self._client = client
        self._requests = asyncio.Semaphore(REQUESTS_AT_ONCE)
        self._tasks = Tasks()
        self._unrecorded: list[Path] = []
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
                async with self._requests:
                    await self._client.get(action, partial(_save, oid, size, target))
            except MegalfsError as error:
                log.info("%s: %s", server, error)
                continue
            self._node.swarms.totals.bytes_received += size
            self._node.swarms.totals.bytes_origin += size
            if not self._unrecorded:
                self._is_due.clear()
                self._tasks.start(self._record_later())
            self._unrecorded.append(target)
            return True
        return False

    async def record(self) -> None:
        """Returns when the store knows every file that has been written."""
        self._is_due.set()
        await asyncio.shield(self._tasks.join())

    async def _record_later(self) -> None:
        await wait_at_most(RECORD_AFTER_S, self._is_due)
        paths, self._unrecorded = self._unrecorded, []
        await asyncio.to_thread(self._publish, paths)
        self._node.announcer.wake()

    def _publish(self, paths: Sequence[Path]) -> None:
        synced: set[Path] = set()
        for path in paths if self._node.settings.durable else ():
            if path.parent not in synced:
                with suppress(FileNotFoundError), path.open("rb") as file:
                    if len(paths) > SYNCED_SINGLY_MAX and call_libc("syncfs", file.fileno()) == 0:
                        synced.add(path.parent)
                    else:
                        sync(file.fileno())
        try:
            list(publish_many(self._node.store, paths))
        except MegalfsError:  # git-lfs moved its link of a file while that was hashed
            for path in paths:
                with suppress(MegalfsError):
                    publish(self._node.store, path)


async def _save(oid: Oid, size: int, target: Path, response: ClientResponse) -> bytes:
    """Writes a body, and renames it to the target if it is the object. Returns its SHA-256."""
    part, hasher, offset = target.with_name(f".{oid}.{secrets.token_hex(4)}.incoming"), hashlib.sha256(), 0
    fd = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    try:
        async for block, _ in response.content.iter_chunks():
            write_all(fd, block, offset)
            hasher.update(block)
            offset += len(block)
            if offset > size:
                break
        if offset != size or hasher.digest() != oid.raw:
            raise IntegrityError(f"the server sent data that does not match {oid}")
        part.replace(target)
    except BaseException:
        part.unlink()
        raise
    finally:
        os.close(fd)
    return oid.raw
