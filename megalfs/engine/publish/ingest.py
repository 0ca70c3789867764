"""Publishing: one read of a file gives its chunks, both digests of each, its SHA-256 and the states.

Two threads share a ring of slots. The reader thread reads and cuts chunks. It uses pread, because a truncated mmap
raises SIGBUS and mapped pages count as memory. The chain thread computes the file's SHA-256, which is serial.

The thread with spare time hashes the chunks; `ChainThread.put` decides that for each window. Memory use is the ring
plus 72 bytes per chunk.

The reader thread does all the work alone for a short file, while it keeps up with a download, and while other files
occupy the other cores. That takes less CPU time, and one slot, which other files use between two windows. Some
processors then find cut points within the SHA-256 loop at almost no cost.
"""

import hashlib
import os
import queue
import threading
from array import array
from bisect import bisect_right
from collections import deque
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.structs import replace

import megalfs_ext
from megalfs.buffers import read_buffer
from megalfs.cpus import Work, cores, side_by_side
from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import check_regular
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular, settle, stamp_of
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.profile import check_file_size
from megalfs.engine.store.blob_access import in_the_open
from megalfs.engine.store.records import HashedFile
from megalfs.errors import CancelledByUserError, MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.formats.profile import Profile
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.publish.cutting import Window
    from megalfs.engine.store.blob_access import Why
    from megalfs.engine.store.blobs import Store

SLOTS = 4  # 5 MiB each: one being read, one being hashed, two in between
# Where chunks are hashed in many lanes, each window must fill them: 8 MiB are 27 chunks.
LANES_BYTES, LANES_SLOTS = 8 << 20, 3
RINGS_MAX = 8  # with more files at a time, each has one thread and one slot
# A file up to this size is hashed without a second thread, which would save little time.
INLINE_BYTES = 1 << 20
# Limits of a group that is recorded at once. After a kill, rehashing it takes a fraction of a second.
GROUP_FILES = 256
GROUP_BYTES = 64 << 20

# Files share their slots, since the page faults of a new one cost about as much as hashing it. Those for files of one
# window stay. The others are listed by size, and are freed with the last file that can use them.
_short_slots: deque[memoryview] = deque(maxlen=2)
_long_slots: WeakValueDictionary[int, deque[memoryview]] = WeakValueDictionary()
_long_files: set[ChainThread] = set()  # that this process is hashing
os.register_at_fork(after_in_child=_long_files.clear)


class Published(Struct, frozen=True):
    """One file that the store holds now."""

    oid: Oid
    size: int  # bytes
    chunks: int
    manifest_id: ManifestId | None  # None for a blob that was pulled without one
    path: Path


def publish(
    store: Store,
    path: Path,
    *,
    is_signed: bool = False,
    profile: Profile | None = None,
    progress: Callable[[int], None] | None = None,
    why: Why = in_the_open,
) -> Published:
    """Publishes a file in place, without copying it. A known, unchanged file costs a stat.

    Args:
        is_signed: sign the manifest with the root's key, which is created if missing.
        profile: how the file is cut. None keeps the profile of a known file, or uses the default.
        progress: called with bytes hashed.
        why: chooses its reasons.

    Raises:
        UsageError: not a regular file.
        ChangedError: the file was changed while it was read.
    """
    group = list(side_by_side([_finding(store, path, profile, has_sidecars=True)], progress))
    [published] = _record(store, group, Signer(store) if is_signed else None, why, has_sidecars=True)
    return published


def publish_bytes(
    store: Store,
    content: bytes,
    *,
    is_signed: bool = False,
    why: Why = in_the_open,
) -> Published:
    """Keeps a small blob that has no file of its own, such as a tree, and publishes it."""
    path = store.root.blob_path(Oid(hashlib.sha256(content).digest()))
    if store.at(path) is None:
        with map_os_errors("cannot store a small blob"):
            # Another process may store the same blob. Replacing its file would invalidate the stamp it recorded.
            if not write_new(path, content) and path.read_bytes() != content:
                write_atomic(path, content, durable=True)
    return publish(store, path, is_signed=is_signed, why=why)


def take_up(
    store: Store,
    path: Path,
    oid: Oid,
    *,
    progress: Callable[[int], None] | None = None,
    why: Why,
    unrecorded: list[HashedFile] | None = None,
    hashed: HashedFile | None = None,
) -> bool:
    """As `publish`, for a file that should hold `oid`. On a mismatch, records nothing and returns False.

    Args:
        why: chooses its reasons, unless it is recorded already.
        unrecorded: gets a small file instead of the store. A caller with many passes them to `Records.adopt_small`.
        hashed: an earlier result, which counts while the file has its stamp.
    """
    known = store.at(path)
    if known is not None and known.oid == oid and known.manifests:
        return True
    try:
        if hashed is not None and hashed.stamp == stamp_of(path):
            manifest, stamp = hashed.manifest, hashed.stamp
        else:
            manifest, stamp = hash_path(path, None, progress)
    except CancelledByUserError:
        raise
    except MegalfsError, OSError:  # it is gone, is written to, or may not be read
        return False
    if manifest.oid != oid:
        return False
    [reasons] = why(store.access, [(str(path.absolute()), oid)])
    if unrecorded is None:
        store.records.adopt(path, manifest, reasons, stamp=stamp, is_computed=True)
    else:
        unrecorded.append(HashedFile(str(path.absolute()), manifest, stamp, reasons))
    return True


def publish_many(
    store: Store,
    paths: Iterable[Path],
    *,
    is_signed: bool = False,
    profile: Profile | None = None,
    progress: Callable[[int], None] | None = None,
    why: Why,
) -> Iterator[Published]:
    """As `publish`, for many paths in order. Large files are hashed side by side.

    Records are written in groups. An index transaction waits for the disk, which took 90 % of the time for small files.
    After an interruption, the next attempt hashes the files of the last group again.
    """
    signer = Signer(store) if is_signed else None
    group: list[_Found] = []
    bytes_hashed = 0
    with closing(side_by_side((_finding(store, path, profile) for path in paths), progress)) as results:
        for found in results:
            group.append(found)
            bytes_hashed += 0 if found.manifest is None else found.published.size
            if len(group) == GROUP_FILES or bytes_hashed >= GROUP_BYTES:
                yield from _record(store, group, signer, why)
                group, bytes_hashed = [], 0
    yield from _record(store, group, signer, why)


class _Found(Struct, frozen=True):
    """One file of a group: known before, or hashed and not recorded yet."""

    published: Published
    real: Path
    manifest: EncodedManifest | None
    stamp: Stamp | None


def _finding(
    store: Store, path: Path, profile: Profile | None, *, has_sidecars: bool = False
) -> Work[_Found]:
    """Looks a file up. The returned work does not use the store."""
    check_regular(path)
    real = path.resolve()
    known = _known(store, real, profile, has_sidecars=has_sidecars)
    if known is not None:
        return 0, lambda _: _Found(replace(known, path=path), real, None, None)
    with map_os_errors(f"cannot publish {str(real)!r}"):
        return real.stat().st_size, partial(_hash, path, real, profile)


def _hash(path: Path, real: Path, profile: Profile | None, progress: Callable[[int], None]) -> _Found:
    manifest, stamp = hash_path(real, profile, progress)
    hashed = Published(manifest.oid, manifest.size, manifest.chunk_count, manifest.id, path)
    return _Found(hashed, real, manifest, stamp)


def _record(
    store: Store,
    group: Sequence[_Found],
    signer: Signer | None,
    why: Why,
    *,
    has_sidecars: bool = False,
) -> Sequence[Published]:
    reasons = why(store.access, [(str(found.real), found.published.oid) for found in group]) if group else []
    chosen = list(zip(group, reasons, strict=True))
    store.access.set_reasons(
        (str(found.real), found.published.oid, each) for found, each in chosen if not found.manifest
    )
    fresh = [(found, each) for found, each in chosen if found.manifest is not None]
    with store.index.change() if fresh or len(group) > 1 else nullcontext():
        for found, own in fresh:
            assert found.manifest is not None
            store.records.adopt(
                found.real,
                found.manifest,
                own,
                stamp=found.stamp,
                is_computed=True,
                has_sidecars=has_sidecars,
            )
        published = [found.published for found in group]
        for each in published:
            if signer is not None and each.manifest_id is not None:
                signer.sign(each.manifest_id, each.oid)
    return published


def _known(store: Store, path: Path, profile: Profile | None, *, has_sidecars: bool) -> Published | None:
    oid = store.oid_at(path)
    blob = None if oid is None else store.index.blob(oid, only=path)
    if blob is None or not blob.is_held:
        return None
    for manifest_id in blob.manifests if profile is not None else blob.manifests[:1]:
        known = store.index.manifests.get(manifest_id)
        is_logged = not has_sidecars and store.index.manifests.small(manifest_id) is not None
        if known is None or not (is_logged or store.sidecars.has_manifest(known.id, blob.oid)):
            continue
        if profile is not None and store.manifests.load(known.id, blob.oid).profile != profile.id:
            continue
        chunks = known.chunks or store.manifests.load(known.id, blob.oid).chunk_count
        return Published(blob.oid, blob.size, chunks, known.id, path)
    return None


class Signer:
    """Signs manifests with the root's key, each once; the key is read once."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._public = store.root.identity.public_key()
        self._key: SigningKey | None = None

    def sign(self, manifest_id: ManifestId, oid: Oid) -> None:
        """Adds the signature, unless it is there."""
        index, sidecars = self._store.index, self._store.sidecars
        small = index.manifests.small(manifest_id)
        if small is not None and not small[0]:
            with index.change(oid):
                index.manifests.sign_small(manifest_id)
        if small is not None and not sidecars.has_manifest(manifest_id, oid):
            return
        if any(signature.key == self._public for signature in sidecars.signatures(manifest_id, oid)):
            return
        from megalfs.engine.protocol.signing import sign_manifest

        self._key = self._key or self._store.root.identity.load_or_create_key()
        sidecars.add_signatures(manifest_id, oid, [sign_manifest(self._key, manifest_id)])


def hash_path(
    path: Path | str, profile: Profile | None, progress: Callable[[int], None] | None
) -> tuple[EncodedManifest, Stamp]:
    """The manifest of a file, and the stamp that the file had all the time while it was read."""
    with map_os_errors(f"cannot publish {str(path)!r}"):
        fd = open_regular(path)
        try:
            settle(os.fstat(fd))
            before = Stamp.of_fd(fd)
            check_file_size(str(path), before.size, profile)
            manifest = _hash_one_chunk(fd, before.size, progress) if profile is None else None
            manifest = manifest or hash_file(fd, before.size, profile=profile, progress=progress)
            if before.again(fd) != before:
                raise ChangedError("it was written to while it was read")
        except ChangedError as error:
            raise ChangedError(
                f"cannot publish {str(path)!r}: {error}", hint="publish it when it is whole"
            ) from error
        finally:
            os.close(fd)
    return manifest, before


def _hash_one_chunk(fd: int, size: int, progress: Callable[[int], None] | None) -> EncodedManifest | None:
    """As `hash_file` at a tenth of its cost; None for a larger file, or after a short read."""
    from megalfs.engine.chunk.one_chunk import ONE_CHUNK_BYTES_MAX, one_chunk_manifest

    if size > ONE_CHUNK_BYTES_MAX or len(content := os.pread(fd, size, 0)) < size:
        return None
    if progress is not None:
        progress(size)
    return one_chunk_manifest(content)


def hash_file(
    fd: int,
    size: int,
    *,
    profile: Profile | None = None,
    progress: Callable[[int], None] | None = None,
    arrived: Callable[[int], None] = lambda _: None,
    keeps_up: Callable[[], bool] = lambda: False,
) -> EncodedManifest:
    """The manifest of an open file, from one read. Avoids importing numpy, which takes 100 ms.

    Args:
        arrived: for a file that is still being written; blocks until it has the given number of bytes, or raises.
        keeps_up: whether one thread is enough for such a file.

    Raises:
        ChangedError: the file has fewer than `size` bytes.
    """
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.formats.profile import DEFAULT_PROFILE
    from megalfs.engine.publish.cutting import cut_windows, read_file_layout

    profile = profile or DEFAULT_PROFILE
    layout = read_file_layout(fd, size, profile, arrived)
    lengths = array("I")
    with ChainThread(size, profile, keeps_up) as chain:
        windows = cut_windows(
            fd, size, layout, profile, chain.take_slot, arrived, chain.lend_hasher, chain.window_bytes
        )
        for window in windows:
            chain.put(window)
            lengths.extend(window.lengths())
            if progress is not None:
                progress(len(window.view))
        chain.finish()
    return EncodedManifest.of(
        oid=Oid(chain.hasher.digest()),
        size=size,
        profile=profile,
        layout=layout,
        lengths=lengths,
        blake3=b"".join(each.blake3 for each in chain.digests),
        sha256=b"".join(each.sha256_front + each.sha256_rest for each in chain.digests),
        states=chain.hasher.states(),
    )


def sha256_from(window: Window, first: int) -> bytes:
    """SHA-256 of the chunks of a window from `first` on, sixteen at a time where the kernel does that."""
    if first == len(window.ends):
        return b""
    start = window.ends[first - 1] if first else 0
    return megalfs_ext.sha256_many(
        window.view[start:], array("Q", [end - start for end in window.ends[first:]])
    )


def _has_free_core() -> bool:
    """Whether a second thread would make a file faster. A batch job may get only some of its machine's cores."""
    most = max(2, min(cores(), RINGS_MAX + 1))  # on one core, it hashes while the reader waits for the disk
    return len(_long_files) < most


class _Digests(Struct):
    """The digests of one window's chunks. Each field is written by one thread."""

    blake3: bytes = b""
    sha256_front: bytes = b""
    sha256_rest: bytes = b""


class ChainThread:
    """The thread of the SHA-256 chain, and the ring of slots that it empties.

    The thread starts when the reader thread cannot hash the file alone, and ends when no core is free for it.
    `digests` is complete after `finish`.
    """

    def __init__(self, size: int, profile: Profile, keeps_up: Callable[[], bool]) -> None:
        from megalfs.engine.publish.cutting import SLOT_BYTES, slot_bytes

        self.hasher = megalfs_ext.ChainHasher()
        self.digests: list[_Digests] = []
        self.window_bytes, slots = (
            (LANES_BYTES, LANES_SLOTS) if self.hasher.lanes > 2 else (SLOT_BYTES, SLOTS)
        )
        if size <= SLOT_BYTES:
            self._slots, self._slot_bytes, self._spare = 1, SLOT_BYTES, _short_slots
        else:
            self._slots, self._slot_bytes = slots, slot_bytes(size, profile, self.window_bytes)
            self._spare = _long_slots.setdefault(self._slot_bytes, deque(maxlen=2))
        self._is_short = size <= (SLOT_BYTES if self.hasher.is_scan_cheap else INLINE_BYTES)
        self._keeps_up = keeps_up
        # The last freed slot is used first, so a file that arrives slowly touches only two.
        self._free: queue.LifoQueue[memoryview | BaseException] = queue.LifoQueue()
        self._full: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()  # at most one per slot
        self._thread: threading.Thread | None = None

    def __enter__(self) -> ChainThread:
        if not self._is_short:
            _long_files.add(self)
        return self

    def __exit__(self, *_exc: object) -> None:
        _long_files.discard(self)
        self._join()

    def _join(self) -> None:
        if self._thread is not None:
            self._full.put(None)
            self._thread.join()
            self._thread = None

    def take_slot(self) -> memoryview:
        """Waits for a free slot and returns it."""
        if self._is_short or not _has_free_core():
            self.finish()
            return self._take_spare()
        if self._thread is None:
            if self._keeps_up():
                return self._take_spare()
            for _ in range(self._slots):
                self._free.put(self._take_spare())
            thread = threading.Thread(target=self._run, name="megalfs-sha256", daemon=True)
            thread.start()
            self._thread = thread
        return self._take_free()

    def _take_spare(self) -> memoryview:
        try:
            return self._spare.pop()
        except IndexError:
            return read_buffer(self._slot_bytes)

    def _take_free(self) -> memoryview:
        slot = self._free.get()
        if isinstance(slot, BaseException):
            raise slot
        return slot

    def lend_hasher(self) -> megalfs_ext.ChainHasher | None:
        """The hasher, if the reader thread should hash the next window while it cuts it."""
        return self.hasher if self._thread is None and self.hasher.is_scan_cheap else None

    def put(self, window: Window) -> None:
        """Queues a window, and computes the digests that the chain thread has no time for.

        The chain thread takes the SHA-256 of the first chunks, up to `chunk_share` of the bytes. A share of 1 costs it
        nothing. It takes no smaller share while it is behind. It also takes BLAKE3 if it would soon be idle otherwise.
        """
        count = bisect_right(window.ends, self.hasher.chunk_share * len(window.view))
        if self._thread is None:
            sha256 = window.sha256
            if not self.hasher.is_scan_cheap:
                sha256 = self.hasher.update(window.view, window.ends[:count]) + sha256_from(window, count)
            self.digests.append(_Digests(window.blake3(), sha256))
            self._spare.append(window.slot)
            return
        if self._free.empty() and self.hasher.chunk_share < 1:
            count = 0
        is_ahead = self._full.empty() and len(self.digests) >= SLOTS  # the ring needs time to fill
        self.digests.append(digests := _Digests())

        def job() -> None:
            digests.sha256_front = self.hasher.update(window.view, window.ends[:count])
            if is_ahead:
                digests.blake3 = window.blake3()
            self._free.put(window.slot)

        self._full.put(job)
        digests.sha256_rest = sha256_from(window, count)
        if not is_ahead:
            digests.blake3 = window.blake3()

    def finish(self) -> None:
        """Waits until everything handed over is hashed, and gives up the ring."""
        self._join()
        while not self._free.empty():
            self._spare.append(self._take_free())

    def _run(self) -> None:
        try:
            while (job := self._full.get()) is not None:
                job()
        except BaseException as error:  # noqa: BLE001 - raised again in the thread that waits for slots
            self._free.put(error)
