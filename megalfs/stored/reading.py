"""Reads parts of a version's files, from this disk or from holders. Every byte is verified before it is handed out."""

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import numpy as np

import megalfs_ext
from megalfs.cpus import side_by_side
from megalfs.engine.chunk.tree import TREE_BYTES_MAX
from megalfs.engine.disk.files import pread_into
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.blob.ranges import Ranges, trusted_holders
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.verify import sha256_of_fd
from megalfs.errors import IntegrityError, MegalfsError, TemporaryError, shortage
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.cluster.errands import Errands
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.open_blob import OpenBlob
    from megalfs.engine.store.reasons import Reasons

log = logging.getLogger(__name__)

GAP_BYTES = 64 << 10  # a shorter gap between two parts lies in chunks that are fetched anyway
RUN_BYTES = 16 << 20
Span = tuple[int, int]  # the first byte, and the one after the last


def whole_file(size: int) -> list[Span]:
    """The spans in which a whole file is read."""
    return [(start, min(size, start + RUN_BYTES)) for start in range(0, size, RUN_BYTES)]


def runs_of(spans: Sequence[Span]) -> list[Span]:
    """Joins the spans that overlap or lie close together."""
    runs: list[Span] = []
    for start, end in sorted(spans):
        if runs and (
            start < runs[-1][1] or (start <= runs[-1][1] + GAP_BYTES and end - runs[-1][0] <= RUN_BYTES)
        ):
            runs[-1] = runs[-1][0], max(end, runs[-1][1])
        else:
            runs.append((start, end))
    return runs


def verified_bytes(store: Store, oid: Oid) -> bytes:
    """A list of files from this disk. Raises MegalfsError if it is absent or damaged."""
    with closing(store.open(oid)) as blob:
        content = blob.read(min(blob.size, TREE_BYTES_MAX), 0)
        if hashlib.sha256(content).digest() != oid.raw:
            raise _damaged(store, blob)
    return content


@asynccontextmanager
async def borrowed(node: PeerNode, oid: Oid, size: int, reasons: Reasons) -> AsyncIterator[None]:
    """Has a small blob in the store while the block runs. One that this machine lacks comes from the cluster."""
    store, settings = node.store, node.settings
    async with node.swarms.turn(oid):
        with TemporaryDirectory(prefix="megalfs-") as directory, ExitStack() as stack:
            await asyncio.to_thread(store.checks.check_saved, oid)
            if not await asyncio.to_thread(store.holds, oid):
                path = await asyncio.to_thread(Path(directory, str(oid)).resolve)
                stack.callback(forget_files, store, {path: oid})
                request = PullRequest(
                    oid=oid, target=path, name=path.name, size=size, sources=settings.sources, reasons=reasons,
                    is_secret=True, uses_lan=settings.discover,
                )  # fmt: skip
                node.access.scope.add([oid])
                await Pull(node, request).run()
            yield


def read_file(
    errands: Errands, entry: TreeEntry, peers: Sequence[str], spans: Sequence[Span], *, wait_s: float
) -> Iterator[tuple[Span, memoryview]]:
    """Yields the spans of one file in order. What this disk lacks, or has damaged, comes from the peers. Blocks."""
    store, left, runs = errands.node.store, sorted(spans, reverse=True), runs_of(spans)[::-1]

    def spans_of(views: Iterator[memoryview]) -> Iterator[tuple[Span, memoryview]]:
        for view in views:
            first, last = runs.pop()
            while left and left[-1][1] <= last:
                start, end = left.pop()
                yield (start, end), view[start - first : end - first]

    damage = None
    if store.holds(entry.oid):
        try:
            yield from spans_of(_from_disk(store, entry.oid, runs[::-1]))
        except MegalfsError as error:
            log.warning("%s", damage := error)
    try:
        if runs:
            yield from spans_of(_from_peers(errands, entry, peers, runs[::-1], wait_s=wait_s))
    except MegalfsError as error:
        if damage is None:
            raise
        text = f"{damage}, and no other machine gives {entry.path}: {error}"
        raise IntegrityError(
            text, hint="start its other holders, or restore again with fallback=True"
        ) from error


def _from_disk(store: Store, oid: Oid, runs: Sequence[Span]) -> Iterator[memoryview]:
    with closing(store.open(oid)) as blob:
        manifest = _manifest_of(store, oid)
        try:
            if manifest is None and sha256_of_fd(blob.fileno())[0] != oid.raw:
                raise _damaged(store, blob)

            def read(start: int, end: int, _progress: object) -> memoryview | None:
                return _read_run(blob, manifest, start, end)

            with closing(
                side_by_side((end - start, partial(read, start, end)) for start, end in runs)
            ) as views:
                for view in views:
                    if view is None:
                        raise _damaged(store, blob)
                    yield view
        except OSError as error:
            raise shortage(error) or _damaged(store, blob) from error


def _manifest_of(store: Store, oid: Oid) -> Manifest | None:
    for each in store.manifests.of(oid):
        with suppress(MegalfsError):  # the next one, or the SHA-256, stands in for a damaged manifest
            return store.manifests.load(each, oid)
    return None


def _read_run(blob: OpenBlob, manifest: Manifest | None, start: int, end: int) -> memoryview | None:
    """Reads whole chunks into memory and checks them there, so the disk cannot change them afterwards."""
    if manifest is None or start == end:
        return memoryview(bytearray(blob.read(end - start, start)))
    first, count = manifest.chunks_covering(start, end - start)
    (offset, size), chunks = manifest.run_extent(first, count), slice(first, first + count)
    view = np.empty(size, np.uint8).data
    if pread_into(blob.fileno(), view, offset) < size or megalfs_ext.verify_chunks(
        view, manifest.lengths[chunks].data, manifest.blake3[chunks].data
    ):
        return None
    return view[start - offset : end - offset]


def _damaged(store: Store, blob: OpenBlob) -> IntegrityError:
    """Also records the damage, so that this machine's node repairs it."""
    with suppress(MegalfsError):  # the reader needs the error even if the root is full
        store.checks.refute(blob.oid, blob.path)
    return IntegrityError(f"{str(blob.path)!r} is damaged on this disk")


def _from_peers(
    errands: Errands, entry: TreeEntry, peers: Sequence[str], runs: Sequence[Span], *, wait_s: float
) -> Iterator[memoryview]:
    node, sources = errands.node, Sources(peers=tuple(map(HostPort.parse, peers)))
    asking = trusted_holders(node, entry.oid, entry.size, sources, (), is_secret=False, wait_s=wait_s)
    if (holders := errands.start(asking).result()) is None:
        raise TemporaryError(f"no machine that has {entry.path} answers")
    with closing(Ranges(node, entry.oid, entry.size, {}, holders=holders)) as ranges:
        for first, last in runs:
            yield memoryview(bytearray().join(ranges.blocks(first, last - first)))
