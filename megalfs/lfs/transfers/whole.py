"""Downloads short objects that only an LFS server has: one GET each, without a swarm.

Setting up a swarm takes longer than such a download. git-lfs gets each file as soon as it is written. The files are
synced, cut into chunks and recorded in the store a moment later, many at once.

git-lfs checks the SHA-256 of every file that an agent gives it. So if there is no other source to fall back on, a
longer object is hashed only when it is recorded. The node serves no file before that.
"""

import asyncio
import hashlib
import logging
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.disk.syncs import SYNCED_SINGLY_MAX, sync_many, sync_or_remove_open
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.publish.ingest import hash_path
from megalfs.engine.pull.small.batch import Batch, Group, Stored
from megalfs.engine.store.records import HashedFile
from megalfs.errors import BusyError, IntegrityError, MegalfsError
from megalfs.git.lfs.client.origins import OverdueServers
from megalfs.git.lfs.git_user import git_user
from megalfs.git.lfs.objects import INCOMING_SUFFIX, named_by_oid
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from aiohttp import ClientResponse

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.reasons import Reasons
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.git.lfs.client.short_gets import ShortGets
    from megalfs.git.lfs.transfer import Action

log = logging.getLogger(__name__)

WHOLE_BYTES_MAX = 8 << 20
REQUESTS_AT_ONCE = 8  # as many as git-lfs makes
SERIES_MIN = 32  # fewer objects are not worth new connections
HASH_TRIES_MAX = 4  # the hand-over links, chmods and renames a file, and each step spoils a running hash
RECORD_AFTER_S = 2.0  # or when git has written the work tree
CHECKOUT_BYTES_PER_S = 100e6  # a slow machine writes its work tree this fast
CHECKOUT_FILE_BYTES = 100_000  # and takes as long for each file as for so many more bytes
# Downloads start one after another at this rate. On a fast link they then also end one after another, so git-lfs can
# hash the first objects while the others arrive. The rate is a limit for these downloads.
START_BYTES_PER_S = 400e6


class _Wanted(Struct, frozen=True):
    """One download. `is_proven` means that its SHA-256 is checked before git-lfs gets it."""

    oid: Oid
    size: int
    directory: str
    is_proven: bool
    server: str
    reasons: Reasons

    @property
    def path(self) -> Path:
        return Path(self.directory, str(self.oid))


class WholeDownloads:
    """The downloads of all agents. Use `record` before the node ends."""

    def __init__(self, node: PeerNode, client: LfsClient) -> None:
        self._node = node
        self._client = client
        self._requests = asyncio.Semaphore(REQUESTS_AT_ONCE)
        self._overdue = OverdueServers(client)
        self._batch = Batch(
            node.store,
            node.settings,
            node.announcer,
            place=self._place,
            stored=self._stored,
            delay_s=RECORD_AFTER_S,
            is_in_memory=False,
        )
        self._were_wrong: set[Oid] = set()  # the next download proves them
        self._next_start = 0.0

    async def fetch(
        self,
        servers: Sequence[str],
        sizes: Mapping[Oid, int],
        directory: Path,
        reasons: Reasons,
        arrived: Callable[[Oid], None] = lambda _: None,
        *,
        is_last_source: bool = False,
    ) -> dict[Oid, int]:
        """Downloads objects in their order, to files that are named by their oid.

        Returns the objects that did not arrive. A pull can retry those, and explain.

        Args:
            is_last_source: nothing but `servers` has the objects.
        """
        left = dict(sizes)
        at_node: set[Oid] = set()
        may_skip = is_last_source and len(servers) == 1
        if self._node.limits.down(Tier.ORIGIN).rate is not None:
            return left

        async def fetch_one(server: str, short: ShortGets | None, link: tuple[Oid, Action]) -> None:
            oid, action = link
            is_proven = sizes[oid] <= BULK_BYTES_MAX or not may_skip or oid in self._were_wrong
            if sizes[oid] > BULK_BYTES_MAX and action.href.endswith(f"/v1/file/{oid}"):
                at_node.add(oid)  # a node has a manifest, so a pull from it can reuse local chunks
            elif await self._get(
                _Wanted(oid, sizes[oid], str(directory), is_proven, server, reasons), action, short
            ):
                del left[oid]
                arrived(oid)

        async def ask(server: str) -> None:
            if not (wanted := {oid: size for oid, size in left.items() if oid not in at_node}):
                return
            with closing(self._client.short_gets()) as gets:
                await self._batch.fetch(
                    self._links(server, wanted),
                    partial(fetch_one, server, gets if len(wanted) >= SERIES_MIN else None),
                    at_once=min(REQUESTS_AT_ONCE, len(wanted)),
                    ahead=git_user().batch_objects // 2 + 1,  # so the next links are asked for in time
                )

        await self._in_turn(servers, ask)
        return left

    async def _in_turn(
        self, servers: Sequence[str], ask: Callable[[str], Coroutine[None, None, None]]
    ) -> None:
        """Asks each LFS server. Overdue ones are awaited at the end, unless pulls can try a bucket meanwhile."""
        lfs_servers = [each for each in servers if not each.startswith(S3_SCHEME)]
        if len(servers) == len(lfs_servers) == 1:
            await ask(servers[0])
            return
        postponed = []
        for server in lfs_servers:
            async with asyncio.TaskGroup() as group:
                asking = group.create_task(ask(server))
                if not await self._overdue.wait(server, asking):
                    asking.cancel()
                    postponed.append(server)
        if len(lfs_servers) == len(servers):
            for server in postponed:
                await ask(server)

    async def ended(self) -> None:
        """As `record`, after git has had time for the work tree. Recording would take its CPU and disk."""
        self._overdue.clear()
        checkout_s = self._batch.unwritten_bytes / CHECKOUT_BYTES_PER_S
        await self._batch.flush(after_s=min(checkout_s, RECORD_AFTER_S))

    async def record(self) -> None:
        """Returns when the store knows every file that has been written, or has found its index busy."""
        await self._batch.flush()

    async def _links(self, server: str, sizes: Mapping[Oid, int]) -> AsyncIterator[tuple[Oid, Action]]:
        """Asks for the links of objects, one batch after another."""
        oids, count = list(sizes), git_user().batch_objects
        for some in batched(oids, count, strict=False):
            batch = {oid: sizes[oid] for oid in some}
            try:
                found = await self._client.find_all(server, batch)
            except (MegalfsError, OSError) as error:
                log.info("%s: %s", server, error)
                return
            self._overdue.heard(server)
            for link in found.items():
                yield link

    async def _get(self, wanted: _Wanted, action: Action, short: ShortGets | None) -> bool:
        heard = partial(self._overdue.heard, wanted.server)
        try:
            async with self._requests:
                if short and (body := await short.get(action, wanted.oid, wanted.size)) is not None:
                    heard()
                    with _incoming(wanted) as fd:
                        write_all(fd, body, 0)
                else:
                    await self._wait_for_turn(wanted.size)
                    await self._client.get(action, partial(_save, wanted, heard))
        except (MegalfsError, OSError) as error:
            log.info("%s: %s", wanted.oid, error)
            return False
        self._node.swarms.totals.from_origin(wanted.size)
        self._enqueue([wanted])
        return True

    def _enqueue(self, written: Sequence[_Wanted]) -> None:
        for each in written:
            self._batch.put(each, each.size + CHECKOUT_FILE_BYTES)

    async def _wait_for_turn(self, size: int) -> None:
        now = asyncio.get_running_loop().time()
        start = max(now, self._next_start)
        self._next_start = start + size / START_BYTES_PER_S
        await asyncio.sleep(start - now)

    async def _stored(self, written: list[_Wanted], stored: Stored) -> None:
        if stored.error is not None:
            log.info("%s", stored.error)
        if isinstance(stored.error, BusyError) and not self._node.is_draining:
            asyncio.get_running_loop().call_soon(self._enqueue, written)  # `record` need not wait for it

    def _place(self, written: Sequence[_Wanted]) -> Group:
        """git-lfs has the files already, so they are only synced and hashed."""
        if self._node.settings.durable:
            _sync([each.path for each in written])
        hashed = [found for each in written if (found := self._hashed(each)) is not None]
        why = named_by_oid({each.oid: each.reasons for each in written})
        chosen = why(self._node.store.access, [(file.path, file.manifest.oid) for file in hashed])
        return Group(present=[replace(file, reasons=own) for file, own in zip(hashed, chosen, strict=True)])

    def _hashed(self, wanted: _Wanted) -> HashedFile | None:
        """Hashes a file, and removes it unless it is the object."""
        for _ in range(HASH_TRIES_MAX):
            try:
                manifest, stamp = hash_path(path := wanted.path.resolve(), None, None)
                if manifest.oid == wanted.oid:
                    return HashedFile(str(path), manifest, stamp, wanted.reasons)
                log.info("the server sent data that does not match %s", wanted.oid)
                self._were_wrong.add(wanted.oid)
                wanted.path.unlink(missing_ok=True)
            except ChangedError:
                continue
            except (MegalfsError, OSError) as error:
                log.info("%s", error)
            break
        return None


def _sync(paths: Sequence[Path]) -> None:
    """Syncs objects, and removes those whose bytes the disk has lost."""

    def failed(path: Path | None, error: OSError) -> None:
        if path is not None and not isinstance(error, FileNotFoundError):
            log.warning("cannot sync %s: %s", path, error)

    files = ((path.parent, path, None) for path in paths)
    sync_many(files, is_together=len(paths) > SYNCED_SINGLY_MAX, failed=failed, sync_one=sync_or_remove_open)


async def _save(wanted: _Wanted, heard: Callable[[], None], response: ClientResponse) -> bytes:
    """Writes a body to the object's file; raises IntegrityError."""
    hasher, offset = hashlib.sha256(), 0
    with _incoming(wanted) as fd:
        async for block, _ in response.content.iter_chunks():
            heard()
            write_all(fd, block, offset)
            if wanted.is_proven:
                hasher.update(block)
            offset += len(block)
            if offset > wanted.size:
                break
        if offset != wanted.size or (wanted.is_proven and hasher.digest() != wanted.oid.raw):
            raise IntegrityError(f"the server sent data that does not match {wanted.oid}")
    return b""


@contextmanager
def _incoming(wanted: _Wanted) -> Iterator[int]:
    """A new file, which gets the object's name unless the block raises."""
    name = str(wanted.oid)
    part = f"{wanted.directory}/.{name}.{os.urandom(4).hex()}{INCOMING_SUFFIX}"
    fd = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    try:
        yield fd
        os.replace(part, f"{wanted.directory}/{name}")  # noqa: PTH105 - pathlib takes longer than the call
    except BaseException:
        Path(part).unlink()
        raise
    finally:
        os.close(fd)
