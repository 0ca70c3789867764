"""The large files of this disk, as candidates for bases: recorded blobs, and the files in the caches of other programs.

A receiver knows only the manifest of the blob that it wants. If that lists tensors, the bases are the files that have
them too. Other checkpoints are matched by name and size. The sender then decides by the bytes (`chunk/alike.py`).
"""

import os
import re
import threading
import time
from array import array
from collections import Counter, defaultdict
from contextlib import suppress
from functools import lru_cache, partial
from heapq import nsmallest
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from megalfs.engine.chunk.alike import key_of
from megalfs.engine.disk.stamp import Stamp, open_regular
from megalfs.engine.formats import gguf
from megalfs.engine.formats.checkpoints import tensors_in
from megalfs.engine.formats.header import read_layout
from megalfs.engine.formats.layout import Layout, NeedMore
from megalfs.engine.protocol.codec import BASES_MAX
from megalfs.engine.store.earlier_versions import EarlierVersions
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.formats.layout import Reading, Tensor
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import FoundFiles

SIZE_MIN = 1 << 20  # smaller blobs are not worth asking for a difference
SHARED_BYTES_MIN = 64 << 10  # of a base's tensors
COPIES_MAX = 8  # versions of one tensor; the sender may have only some of them
SHARDS_MAX = 32  # files of another size, for a checkpoint whose tensors are unknown
LISTED_MAX = 20_000  # the largest files
LIST_REST = 10  # the pause before the next listing, as a multiple of the last one's CPU time
LIST_FREE_S = 0.003  # a listing this quick is made for every search
# The search for a blob compares this many files, and spends this much CPU time on reading their tensors. Both grow with
# the blob. What was read is kept for the next blob.
COMPARED_MIN, COMPARED_PER_MIB = 2048, 16
READING_S_MIN, READING_S_PER_GIB = 0.15, 0.5
NEAR_SHARE = 1 / 16  # sizes that differ less may be versions of one file
PARSED_MAX = 32
# A git-lfs object and a blob in a cache have no suffix.
_CHECKPOINT = re.compile(r"[^.]*\Z|.*\.(bin|pth?|ckpt|distcp|onnx|onnx[_.]data|npz|h5|msgpack|pth\.tar)\Z")
_WORDS = re.compile(r"[0-9]+|[^\W0-9_]+")


class _File(NamedTuple):
    oid: Oid
    size: int
    path: str
    changed_ns: int

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]


class Catalogue:
    """Finds and opens bases. Thread-safe; all methods but `known` block."""

    def __init__(self, store: Store, found: Callable[[], FoundFiles | None] = lambda: None) -> None:
        self._store = store
        self._found = found
        self._lock = threading.Lock()  # one search at a time, so that each file is read once
        self._earlier = EarlierVersions(store, size_min=SIZE_MIN)
        self._files: list[_File] = []  # the newest first
        self._by_name: dict[str, list[_File]] = {}
        self._list_at = 0.0
        self._keys: dict[Oid, Sequence[int]] = {}  # 8 bytes for each tensor
        self._parsed: dict[Oid, Sequence[Tensor]] = {}

    def similar(self, manifest: Manifest, target: Path) -> list[Oid]:
        """The likely bases of a blob that is pulled to `target`, the likeliest first."""
        if manifest.size < SIZE_MIN:
            return []
        with self._lock:
            self._list()
            same, others = self._earlier.files(manifest.oid, target)
            replaced = self._store.index.place_at(target.absolute())
            first = [*same, *([] if replaced is None else [replaced[0]]), *self._namesakes(manifest, target)]
            if isinstance(manifest.layout, Layout):
                near = self._store.index.blobs_like(manifest.size, count_max=100)
                everything = chain(first, others, near, (each.oid for each in self._files))
                count = COMPARED_MIN + COMPARED_PER_MIB * (manifest.size >> 20)
                return self._sharing(
                    manifest.layout, manifest.size, _once(islice(everything, count), manifest.oid)
                )
            found = self._present(_once(first, manifest.oid), COPIES_MAX)
            if not _CHECKPOINT.match(target.name):
                return found
            near_files, shards = self._checkpoints(manifest, target)
            found = self._present(_once(chain(found, near_files), manifest.oid), len(found) + COPIES_MAX)
            return self._present(_once(chain(found, others, shards), manifest.oid), len(found) + SHARDS_MAX)

    def known(self, oids: Sequence[Oid], *, may_be_foreign: bool) -> tuple[set[Oid], set[Oid]]:
        """Those of the blobs that are recorded; with `may_be_foreign`, also those that are only found in a cache."""
        unknown = self._store.index.unknown(oids) if oids else set()
        found = self._found() if may_be_foreign else None
        return set(oids) - unknown, set() if found is None else set(filter(found.has, unknown))

    def open(self, oid: Oid, *, may_be_foreign: bool) -> OpenBlob | None:
        """Opens a blob; with `may_be_foreign`, also a found file that only its name calls this blob."""
        with suppress(MegalfsError):
            return self._store.open(oid, may_wait=False)
        found = self._found() if may_be_foreign else None
        for path in () if found is None else found.foreign_files(oid):
            with suppress(MegalfsError, OSError), os.fdopen(open_regular(path), "rb") as file:
                stamp = Stamp.of_fd(file.fileno())
                return OpenBlob(os.dup(file.fileno()), oid, path, stamp)
        return None

    def tensors_of(self, opened: OpenBlob) -> Sequence[Tensor]:
        """The tensors of a base, from its manifest or else from its file. Raises MegalfsError, OSError."""
        if listed := self._listed(opened.oid):
            return listed
        if (tensors := self._parsed.get(opened.oid)) is None:
            with opened.reading() as fd:
                tensors = _in_header(fd, opened.size) or tensors_in(partial(os.pread, fd), opened.size)
            if len(self._parsed) >= PARSED_MAX:
                self._parsed.clear()
            self._parsed[opened.oid] = tensors
        return tensors

    def _list(self) -> None:
        if time.monotonic() < self._list_at:
            return
        found = self._found()
        foreign = (
            [] if found is None else found.large_files(count_max=LISTED_MAX)
        )  # a first scan is not counted
        began = time.thread_time()
        files = [_File(*row) for row in self._store.index.large_files(count_max=LISTED_MAX)]
        files += (
            _File(oid, stamp.size, str(path), stamp.ctime_ns)
            for oid, path, stamp in foreign
            if stamp.size >= SIZE_MIN
        )
        self._files, self._by_name = sorted(files, key=lambda each: -each.changed_ns), defaultdict(list)
        for each in self._files:
            self._by_name[each.name].append(each)
        self._keys = {each.oid: self._keys[each.oid] for each in files if each.oid in self._keys}
        took_s = time.thread_time() - began + len(foreign) * 50e-6  # each costs a few system calls
        self._list_at = time.monotonic() + LIST_REST * (took_s - LIST_FREE_S)

    def _namesakes(self, manifest: Manifest, target: Path) -> list[Oid]:
        """The files that have the target's name, those with the most similar path first."""
        files = islice(self._by_name.get(target.name, ()), COMPARED_MIN)
        fitting = (each for each in files if manifest.tensors or _is_near(each.size, manifest.size))
        return _nearest_paths(fitting, target, 4 * COPIES_MAX)

    def _checkpoints(self, manifest: Manifest, target: Path) -> tuple[list[Oid], list[Oid]]:
        """The files of nearly the blob's size, and the other files with the target's suffix."""
        files = self._files[: COMPARED_MIN + COMPARED_PER_MIB * (manifest.size >> 20)]
        near = [each for each in files if _is_near(each.size, manifest.size) and _CHECKPOINT.match(each.name)]
        near.sort(key=lambda each: abs(each.size - manifest.size) >> 16)
        shards = (each.oid for each in files if target.suffix and each.path.endswith(target.suffix))
        return _nearest_paths(near[:512], target, 4 * COPIES_MAX), list(islice(shards, 2 * SHARDS_MAX))

    def _sharing(self, layout: Layout, size: int, oids: Iterable[Oid]) -> list[Oid]:
        """The blobs that have tensors of a layout. Those that are the first with a tensor precede the others."""
        lengths: Counter[int] = Counter()
        for each in layout.tensors:
            lengths[key_of(each)] += each.length
        wanted, copies = set(lengths), Counter[int]()
        ranks: dict[Oid, int] = {}
        due_s = time.thread_time() + READING_S_MIN + READING_S_PER_GIB * size / 2**30
        for oid in oids:
            if oid not in self._keys and time.thread_time() < due_s:
                self._read_keys(oid, layout.format)
            shared = wanted.intersection(self._keys.get(oid, ()))
            if shared and sum(lengths[key] for key in shared) >= SHARED_BYTES_MIN and self._has(oid):
                ranks[oid] = copies[max(shared, key=lengths.__getitem__)]
                copies.update(shared)
                wanted -= {key for key in shared if copies[key] == COPIES_MAX}
                if not wanted:
                    break
        return sorted(ranks, key=ranks.__getitem__)[:BASES_MAX]

    def _read_keys(self, oid: Oid, format_name: str) -> None:
        with suppress(MegalfsError, OSError):
            tensors = self._listed(oid)
            if tensors is None and (opened := self.open(oid, may_be_foreign=True)) is not None:
                with opened:
                    if format_name != "gguf" and os.pread(opened.fd, len(gguf.MAGIC), 0) == gguf.MAGIC:
                        return  # its header has megabytes
                    tensors = _in_header(opened.fd, opened.size)
            if tensors is not None:
                self._keys[oid] = array("q", map(key_of, tensors))

    def _listed(self, oid: Oid) -> Sequence[Tensor] | None:
        """The tensors in a blob's manifest. None without a manifest."""
        manifests = self._store.manifests.of(oid)
        return (self._store.manifests.load(manifests[0], oid).tensors or ()) if manifests else None

    def _present(self, oids: Iterable[Oid], count_max: int) -> list[Oid]:
        return list(islice(filter(self._has, oids), count_max))

    def _has(self, oid: Oid) -> bool:
        return self._store.holds(oid, may_wait=False) or (
            (found := self._found()) is not None and found.has(oid)
        )


def _once(oids: Iterable[Oid], own: Oid) -> Iterator[Oid]:
    """Leaves out repetitions, and the blob itself."""
    seen = {own}
    for oid in oids:
        if oid not in seen:
            seen.add(oid)
            yield oid


def _is_near(size: int, other: int) -> bool:
    return abs(size - other) <= NEAR_SHARE * other


@lru_cache(maxsize=COMPARED_MIN)
def _words(path: str) -> frozenset[tuple[str, str]]:
    """Each word or number of a path, with the one before it. `rank3` then differs from `step3`."""
    words = _WORDS.findall(path)
    return frozenset(zip(["", *words], words, strict=False))


def _nearest_paths(files: Iterable[_File], target: Path, count: int) -> list[Oid]:
    """The files whose paths share the most words with the target. Others keep their order."""
    wanted = _words(str(target.absolute()))
    return [each.oid for each in nsmallest(count, files, key=lambda each: -len(wanted & _words(each.path)))]


def _in_header(fd: int, size: int) -> Sequence[Tensor]:
    reading: Reading = NeedMore(1 << 10)
    while isinstance(reading, NeedMore):
        wanted = min(reading.prefix_bytes, size)
        if len(prefix := os.pread(fd, wanted, 0)) < wanted:
            return ()
        reading = read_layout(prefix, size)
    return reading.tensors if isinstance(reading, Layout) else ()
