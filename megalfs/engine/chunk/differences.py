"""Compares two versions by their lists of files and their manifests. It needs no byte of a file."""

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Literal

from msgspec import Struct

if TYPE_CHECKING:
    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import Oid

type Change = Literal["added", "removed", "changed"]
_SHARD = re.compile(r"-[0-9]+-of-[0-9]+")


class File(Struct, frozen=True):
    """One file of a version."""

    oid: Oid
    size: int


class FileChange(Struct, frozen=True):
    """A file that differs. A size is None where there is no file."""

    path: str
    change: Change
    old_size: int | None
    size: int | None


class Form(Struct, frozen=True):
    """The type, shape and size in bytes of a tensor."""

    dtype: str
    shape: tuple[int, ...]
    size: int


class TensorChange(Struct, frozen=True):
    """A tensor that differs. `path` is its file in the newer version that has it."""

    name: str
    path: str
    change: Change
    old: Form | None
    new: Form | None


class Difference(Struct, frozen=True):
    """What an update changes.

    Attributes:
        bytes_to_fetch: the size of the chunks that the old version lacks. Encoded weights take less.
    """

    files: list[FileChange]
    tensors: list[TensorChange]
    bytes_to_fetch: int
    bytes_total: int


def differing[K](old: Mapping[K, object], new: Mapping[K, object]) -> Iterator[tuple[K, Change]]:
    """The keys whose values differ."""
    for key in {**new, **old}:
        if old.get(key) != new.get(key):
            yield key, "added" if key not in old else "changed" if key in new else "removed"


def compare(
    old: Mapping[str, File], new: Mapping[str, File], manifests: Mapping[Oid, Manifest]
) -> Difference:
    """Compares files by their paths. One without a manifest counts in full, and its model shows no tensors."""
    changes = dict(sorted(differing(old, new)))
    files = [
        FileChange(path, change, *(each[path].size if path in each else None for each in (old, new)))
        for path, change in changes.items()
    ]
    sides = [{path: side[path] for path in changes if path in side} for side in (old, new)]
    known = {oid for oid, each in manifests.items() if each.tensors is not None}
    unknown = {_model(path) for side in sides for path, each in side.items() if each.oid not in known}
    (before, old_paths), (after, paths) = (
        _tensors({path: manifests[each.oid] for path, each in side.items() if _model(path) not in unknown})
        for side in sides
    )
    tensors = [
        TensorChange(
            key[1],
            paths.get(key) or old_paths.get(key, ""),
            change,
            *(each[key][0] if key in each else None for each in (before, after)),
        )
        for key, change in differing(before, after)
    ]
    had = {each.oid for each in old.values()}
    chunks = {bytes(row) for oid in had & manifests.keys() for row in manifests[oid].blake3}
    lacking: dict[bytes, int] = {}
    for each in (each for each in sides[1].values() if each.oid not in had):
        if (manifest := manifests.get(each.oid)) is None:
            lacking[each.oid.raw] = each.size
        else:
            lacking.update(zip(map(bytes, manifest.blake3), manifest.lengths.tolist(), strict=True))
    to_fetch = sum(size for chunk, size in lacking.items() if chunk not in chunks)
    return Difference(files, tensors, to_fetch, sum(each.size for each in new.values()))


def _model(path: str) -> str:
    """The shards of a series are one model, since a tensor may move to another shard."""
    return _SHARD.sub("", path)


def _tensors(
    manifests: Mapping[str, Manifest],
) -> tuple[dict[tuple[str, str], tuple[Form, bytes]], dict[tuple[str, str], str]]:
    """The form and the chunk ids of each tensor, and its file; both by model and name."""
    found, paths = {}, {}
    for path, manifest in manifests.items():
        for each in manifest.tensors or ():
            first, count = manifest.chunks_covering(each.offset, each.length)
            key, ids = (_model(path), each.name), manifest.blake3[first : first + count].tobytes()
            found[key], paths[key] = (Form(each.dtype, each.shape, each.length), ids), path
    return found, paths
