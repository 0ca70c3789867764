"""Finds the weights of a model with their manifests, and reads verified chunks of them."""

import hashlib
import logging
import os
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import cached_property, partial
from pathlib import Path

import msgspec

import megalfs_ext
from megalfs import on_disk
from megalfs.api.arguments import root_of, settings_with
from megalfs.cpus import side_by_side
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.files import pread_into
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.stamp import open_regular
from megalfs.engine.formats import safetensors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.layout import Layout, NeedMore, Refused, Tensor
from megalfs.engine.formats.whole import lacking_parts
from megalfs.engine.node.local_node import post_machine, post_node, running_node
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import IntegrityError, MegalfsError, NotFoundError, UsageError
from megalfs.keep.manifests import CHUNKS_PATH, WantedChunks, manifest_beside, proven_manifest

log = logging.getLogger(__name__)
StrPath = str | os.PathLike[str]

INDEX, SINGLE = "model.safetensors.index.json", "model.safetensors"
ASK_S_MAX = 300.0  # the node first hashes the whole file, to see whether it is damaged
COMPARED_BYTES = 4 << 20
REMEDY = "megalfs publish DIR vouches for your own files; megalfs keep or pull brings those of others"


class _Index(msgspec.Struct):
    weight_map: dict[str, str]


class ProvenFile:
    """An open file and its manifest. Any thread may read."""

    def __init__(self, path: Path, manifest: Manifest, root: StrPath | None) -> None:
        self.path, self.manifest, self._root = path, manifest, root
        with map_os_errors(f"cannot read {str(path)!r}"):
            self._fd = open_regular(real_path(path))
        self._has_warned = False

    def fill(self, first: int, count: int, memory: memoryview) -> None:
        """Reads a run of chunks into memory of its size, and verifies them there.

        Raises:
            IntegrityError: a chunk is damaged, and no other machine has given it.
        """
        offset = int(self.manifest.offsets[first])
        with suppress(OSError):  # a bad sector is damage like any other, and the check finds it
            pread_into(self._fd, memory, offset)
        if bad := self._bad_chunks(first, count, memory):
            first, count = first + bad[0], bad[-1] - bad[0] + 1
            start, size = self.manifest.run_extent(first, count)
            memory[start - offset : start - offset + size] = self._from_node(first, count)

    def _bad_chunks(self, first: int, count: int, content: bytes | memoryview) -> list[int]:
        chunks = slice(first, first + count)
        lengths, ids = self.manifest.lengths[chunks], self.manifest.blake3[chunks]
        return megalfs_ext.verify_chunks(content, lengths.data, ids.data)

    def _from_node(self, first: int, count: int) -> bytes:
        start, size = self.manifest.run_extent(first, count)
        text = f"{str(self.path)!r} does not match its manifest near byte {start:,}"
        ids = self.manifest.blake3[first : first + count].tobytes()
        wanted = WantedChunks(path=str(self.path), oid=str(self.manifest.oid), first=first, ids=ids)
        try:
            answer = self._post(CHUNKS_PATH, timeout_s=ASK_S_MAX, body=msgspec.to_builtins(wanted))
        except MegalfsError as error:
            raise IntegrityError(f"{text}, and cannot be repaired: {error}", hint=error.hint) from error
        content = msgspec.convert(answer["content"], bytes)
        if len(content) != size or self._bad_chunks(first, count, content):
            raise IntegrityError(f"{text}, and nor do the bytes from this machine's node")
        if not self._has_warned:
            self._has_warned = True
            log.warning("%s; the damaged parts come from another copy", text)
        return content

    @property
    def _post(self) -> Callable[..., dict[str, object]]:
        try:
            root = Root.open(root_of(self._root), create=False)
            return partial(post_node, root, running_node(root))
        except MegalfsError:  # the root has no node, is absent, or is another user's
            if self._root is not None:
                raise
            return partial(post_machine, settings_with())  # a server is often another user than the node

    def read(self, offset: int, length: int) -> memoryview:
        """Verified bytes. They are fewer at the end of the file."""
        first, count = self.manifest.chunks_covering(offset, min(length, self.manifest.size - offset))
        start, size = self.manifest.run_extent(first, count)
        self.fill(first, count, memory := memoryview(bytearray(size)))
        return memory[offset - start :][:length]

    def _ids(self, tensor: Tensor) -> tuple[int, bytes]:
        """The chunks of a tensor, and where it begins in them."""
        first, count = self.manifest.chunks_covering(tensor.offset, tensor.length)
        ids = self.manifest.blake3[first : first + count].tobytes()
        return tensor.offset - int(self.manifest.offsets[first]), ids

    def is_equal(self, ours: Tensor, other: ProvenFile, theirs: Tensor) -> bool:
        """Whether two tensors of one length have the same bytes. Nothing is read if they have the same chunks."""
        steps = ((at, min(COMPARED_BYTES, ours.length - at)) for at in range(0, ours.length, COMPARED_BYTES))
        return self._ids(ours) == other._ids(theirs) or all(
            bytes(self.read(ours.offset + at, size)) == bytes(other.read(theirs.offset + at, size))
            for at, size in steps
        )

    @cached_property
    def tensors(self) -> Sequence[Tensor]:
        """The tensors in the order of the file, by its verified header."""
        reading: Layout | NeedMore = NeedMore(safetensors.PROBE_BYTES)
        try:
            while isinstance(reading, NeedMore):
                if not safetensors.is_safetensors(prefix := self.read(0, reading.prefix_bytes)):
                    raise Refused("no header")
                reading = safetensors.read(prefix, self.manifest.size, is_for_chunks=False)  # type: ignore[assignment]
        except Refused as error:
            raise UsageError(f"{str(self.path)!r} is no safetensors file: {error}") from None
        return reading.tensors

    def close(self) -> None:
        """No read may be in progress."""
        os.close(self._fd)


class Opener:
    """Opens files that megalfs has verified or published, until `stack` is closed."""

    def __init__(self, stack: ExitStack, root: StrPath | None) -> None:
        self._stack, self._root = stack, root
        self._trees: dict[Path, dict[str, Oid]] = {}
        self.listed: dict[str, str] = {}
        """The shard of each wanted tensor, if `model_at` has followed an index."""

    def model_at(self, path: Path, is_wanted: Callable[[str], bool]) -> list[ProvenFile]:
        """One file, or the weights in a directory. Shards without a wanted tensor are left out."""
        if not on_disk.is_dir(path):
            return self.files([path])
        folder = real_path(path)  # the path of a kept name may move meanwhile
        with map_os_errors(f"cannot read {str(path)!r}"):
            names = {each.name for each in folder.iterdir()}
        if INDEX in names:
            places = self._places(folder / INDEX)
            if SINGLE not in names or SINGLE in places.values():
                self.listed = {name: shard for name, shard in places.items() if is_wanted(name)}
                return self.files([folder / each for each in sorted(set(self.listed.values()))])
            if not names.isdisjoint(places.values()):  # else the index is a left-over
                text = f"{str(path)!r} has {SINGLE} beside shards, and loaders disagree on which to take"
                raise UsageError(text, hint="delete the older of the two")
        weights = [SINGLE] if SINGLE in names else sorted(each for each in names if _is_weights(each))
        if not weights:
            raise NotFoundError(f"{str(path)!r} has no safetensors file")
        for name in lacking_parts(weights, names.__contains__):
            raise NotFoundError(f"{str(path)!r} lacks {name}")
        return self.files([folder / each for each in weights])

    def _places(self, index: Path) -> dict[str, str]:
        """The shard of each tensor."""
        [file] = self.files([index])
        try:
            return msgspec.json.decode(file.read(0, file.manifest.size), type=_Index).weight_map
        except msgspec.MsgspecError as error:
            raise UsageError(f"{str(index)!r} is no index of shards: {error}") from None

    def files(self, paths: Sequence[Path]) -> list[ProvenFile]:
        """Opens each file. Raises UsageError for one that megalfs does not know."""
        folders = {each: real_path(each) for each in {path.parent for path in paths}}
        paths = [folders[path.parent] / path.name for path in paths]
        finding = [self._finding(path) for path in paths]
        with closing(side_by_side(finding)) as manifests:
            opened = (ProvenFile(*each, self._root) for each in zip(paths, manifests, strict=True))
            return [self._stack.enter_context(closing(each)) for each in opened]

    def _finding(self, path: Path) -> tuple[int, Callable[[object], Manifest]]:
        """The work that finds a manifest. It hashes a file of which only the SHA-256 is known."""
        with map_os_errors(f"cannot read {str(path)!r}"):
            size = path.stat().st_size
        store, beside = self._store, manifest_beside(path) or manifest_beside(real_path(path))
        # A copy of a kept version may have been overwritten, and then published.
        if beside is not None and (store is None or store.oid_at(path) in (None, beside.oid)):
            return 0, lambda _: beside
        oid = self._recorded_oid(path) or _oid_in_cache(path)
        if oid is None:
            raise UsageError(f"megalfs has no manifest of {str(path)!r}, so it cannot verify it", hint=REMEDY)
        return size, lambda _: proven_manifest(store, path, oid)

    @cached_property
    def _store(self) -> Store | None:
        try:
            return self._stack.enter_context(Store(Root.open(root_of(self._root), create=False)))
        except MegalfsError:  # a pod has no root, and needs none for a kept version
            return None

    def _recorded_oid(self, path: Path) -> Oid | None:
        """The blob that the root has last seen in a file, or that the list of its directory names."""
        if (store := self._store) is None:
            return None
        if (place := store.index.place_at(one_spelling(real_path(path)))) is not None:
            return place[0]
        if path.parent not in self._trees:
            tree = store.index.directory_at(one_spelling(path.parent))
            entries = Tree.decode(store.read_bytes(tree, bytes_max=TREE_BYTES_MAX)).entries if tree else ()
            self._trees[path.parent] = {each.path: each.oid for each in entries}
        return self._trees[path.parent].get(path.name)


def _is_weights(name: str) -> bool:
    return name.endswith(".safetensors") and not name.startswith(".")


def _oid_in_cache(path: Path) -> Oid | None:
    """In the cache of the Hub's clients, a file is a symlink to its SHA-256. A small one is named by its git id."""
    with suppress(OSError):  # it is no symlink
        target = path.readlink()
        if target.parent.name != "blobs":
            return None
        if re.fullmatch("[0-9a-f]{64}", target.name):
            return Oid.parse(target.name)
        if re.fullmatch("[0-9a-f]{40}", target.name):
            content = path.read_bytes()
            git_id = hashlib.sha1(b"blob %d\0%b" % (len(content), content), usedforsecurity=False)
            if git_id.hexdigest() != target.name:
                raise IntegrityError(f"{str(path)!r} does not have the git id {target.name}")
            return Oid(hashlib.sha256(content).digest())
    return None
