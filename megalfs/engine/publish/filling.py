"""`publish --to`: uploads published blobs to a bucket, so that a cluster can start when no node is up."""

import hashlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.config import proxies
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.net.web.s3 import Bucket, SmallUploads
from megalfs.errors import IntegrityError

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.protocol.link import Kind
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.blobs import Store

OBJECTS_AT_ONCE = 8
SMALL_BYTES_MAX = 64 << 10  # such a blob is one chunk, so a pull needs no manifest
LISTED_FILES_MIN = 32
LISTED_PER_FILE = 20  # listing that many objects costs less than asking for one


class Filled(Struct):
    """The uploaded objects and bytes, excluding those that the bucket already had."""

    files: int = 0
    bytes: int = 0


def fill(
    url: str, store: Store, oid: Oid, kind: Kind, *, name: SignedName | None, reached: Callable[[int], None]
) -> Filled:
    """Uploads a blob, or a tree with its files, and skips objects that the bucket has.

    The name is uploaded last, so it never points to a missing blob.

    Args:
        reached: called with byte counts as the upload advances, including skipped objects.

    Raises:
        StoreError: a file has changed since it was published.
        MegalfsError: the bucket did not accept the upload.
    """
    bucket, stop = Bucket(url), StopSignal()
    done, counting = Filled(), threading.Lock()

    def count(more: int) -> None:
        stop.go_on()
        with counting:
            reached(more)

    def send(oid: Oid, size: int) -> None:
        stop.go_on()
        if bucket.has(oid, size) if listed is None else listed.get(str(oid)) == size:
            count(size)
            return
        with store.open(oid) as opened:
            if size <= SMALL_BYTES_MAX:
                if hashlib.sha256(content := os.pread(opened.fileno(), size, 0)).digest() != oid.raw:
                    raise IntegrityError(
                        f"{str(opened.path)!r} changed while it was sent", hint="publish it again"
                    )
                small.put(oid, content)
                count(size)
            else:
                manifest = store.manifests.encoded(store.manifests.of(oid)[0], oid)
                bucket.put(oid, size, opened.path, manifest, reached=_steps(count))
        with counting:
            done.files, done.bytes = done.files + 1, done.bytes + size

    blob = store.find(oid)
    assert blob is not None
    files = _files_of(store, oid, kind)
    listed = bucket.sizes(LISTED_PER_FILE * len(files)) if len(files) >= LISTED_FILES_MIN else None
    with (
        closing(SmallUploads(bucket, proxies(os.environ))) as small,  # noqa: TID251 - as boto3 does
        ThreadPoolExecutor(OBJECTS_AT_ONCE, thread_name_prefix="megalfs-send") as pool,
    ):
        try:
            list(pool.map(lambda each: send(*each), files.items()))
        except BaseException:
            stop.set()
            raise
        send(oid, blob.size)
    if name is not None:
        bucket.put_name(name)
    return done


def _files_of(store: Store, oid: Oid, kind: Kind) -> dict[Oid, int]:
    """The files that a tree names, with their sizes."""
    if kind == "blob":
        return {}
    tree = Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX))
    return {entry.oid: entry.size for entry in tree.entries}


def _steps(reached: Callable[[int], None]) -> Callable[[int], None]:
    """Returns a callback that turns one file's running byte total into increments for `reached`."""
    before = 0

    def step(count: int) -> None:
        nonlocal before
        reached(count - before)
        before = count

    return step
