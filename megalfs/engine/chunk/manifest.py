"""The manifest of a blob: its chunks in order, two digests per chunk, and intermediate SHA-256 states.

Per-chunk values are numpy columns and are never iterated here, because a 140 GB blob has some 560,000 chunks. A
manifest is immutable and is always validated on creation: its lengths add up, its counts match its size, and its
encoding is canonical. A valid manifest may still be false; `engine/chunk/proof.py` checks that.

State k, for every 0 < k * 2**20 < size, is the SHA-256 chaining state after k * 2**20 bytes, as eight big-endian words.
A manifest without states can only be proven serially.
"""

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import NamedTuple, Self

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from megalfs.engine.chunk.parts import Parts
from megalfs.engine.formats import columns, strict_json
from megalfs.engine.formats.digests import DIGEST_BYTES, Digests
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.layout import Layout, Plain, Tensor
from megalfs.engine.formats.manifest_fields import (
    MAGIC,
    MANIFEST_BYTES_MAX,
    VERSION,
    ChunkColumns,
    LengthSummary,
    chunks_from_json,
    chunks_to_json,
    encode_manifest,
    layout_from_json,
    layout_to_json,
    manifest_fault,
    state_count,
    states_from_json,
    tensors_from_json,
    tensors_to_json,
)
from megalfs.engine.formats.strict_json import JsonFault, JsonValue
from megalfs.errors import IntegrityError, PolicyError, UsageError

MANIFEST_JSON_BYTES_MAX = 1 << 30  # four times the binary form
JSON_ROWS = 1024  # some 200 KB, made in 2 ms

_COLUMNS = {"lengths": "<u4", "blake3": "|u1", "sha256": "|u1", "states": "|u1", "tensors": "|u1"}
_OID = re.compile(r"[0-9a-f]{64}\Z")
_FIELDS = frozenset({"layout", "oid", "profile", "size"})
_JSON_FIELDS = _FIELDS | {"chunks", "states", "tensors", "version"}


def segment_count(size: int) -> int:
    """The number of segments in a blob's proof. The empty blob has one empty segment."""
    return state_count(size) + 1


class Manifest(Struct, frozen=True, eq=False, kw_only=True, dict=True):  # dict: for cached_property
    """The chunks of one blob. Arrays are read-only; `lengths` (n,) uint32, digests (n, 32), states (m, 32).

    Raises:
        IntegrityError: counts, lengths or extents that cannot belong to a blob of this size.
        PolicyError: the profile is unknown.
    """

    oid: Oid
    size: int
    profile: str
    layout: Layout | Plain
    lengths: NDArray[np.uint32]
    blake3: Digests
    sha256: Digests
    states: Digests

    def __post_init__(self) -> None:
        assert self.lengths.dtype == np.uint32
        assert self.lengths.ndim == 1
        for digests in (self.blake3, self.sha256, self.states):
            assert digests.dtype == np.uint8
            assert digests.shape[1:] == (DIGEST_BYTES,)
        for column in (self.lengths, self.blake3, self.sha256, self.states):
            column.setflags(write=False)
        fault = self._fault()
        if fault is not None:
            raise IntegrityError(f"manifest of {self.oid}: {fault}")

    @cached_property
    def id(self) -> ManifestId:
        """SHA-256 of the encoding."""
        return ManifestId(hashlib.sha256(self.encode()).digest())

    @property
    def chunk_count(self) -> int:
        """The number of chunks. They are numbered from 0."""
        return len(self.lengths)

    @property
    def tensors(self) -> tuple[Tensor, ...] | None:
        """The tensor table in file order; None when the file is plain."""
        return self.layout.tensors if isinstance(self.layout, Layout) else None

    @property
    def has_states(self) -> bool:
        """True when every link of the proof can be checked on its own."""
        return len(self.states) == state_count(self.size)

    @cached_property
    def offsets(self) -> NDArray[np.uint64]:
        """The byte offset of each chunk, followed by the blob's size."""
        offsets = np.zeros(len(self.lengths) + 1, np.uint64)
        np.cumsum(self.lengths, out=offsets[1:])
        offsets.setflags(write=False)
        return offsets

    @cached_property
    def parts(self) -> Parts:
        """The units in which a swarm fetches this blob."""
        return Parts(self.lengths, self.offsets)

    def run_extent(self, first: int, count: int) -> tuple[int, int]:
        """Offset and length in bytes of `count` chunks from `first`."""
        if not 0 <= first <= first + count <= self.chunk_count:
            raise UsageError(f"chunks {first}+{count} of {self.chunk_count}")
        start = int(self.offsets[first])
        return start, int(self.offsets[first + count]) - start

    def chunks_covering(self, offset: int, length: int) -> tuple[int, int]:
        """Returns first and count of the chunks that overlap a byte range. An empty range has no chunks."""
        if not 0 <= offset <= offset + length <= self.size:
            raise UsageError(f"bytes {offset}+{length} of {self.size}")
        first = int(np.searchsorted(self.offsets[1:], np.uint64(offset), "right"))
        if length == 0:
            return first, 0
        return first, int(np.searchsorted(self.offsets, np.uint64(offset + length), "left")) - first

    def __eq__(self, other: object) -> bool:
        return self.id == other.id if isinstance(other, Manifest) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        return f"Manifest({self.oid}, {self.size} bytes, {self.chunk_count} chunks, {self.profile})"

    def encode(self) -> bytes:
        """The canonical bytes, whose SHA-256 is the id.

        Raises:
            UsageError: the blob has too many chunks for its profile.
        """
        return self._encoded

    @cached_property
    def _encoded(self) -> bytes:
        return encode_manifest(
            oid=self.oid,
            size=self.size,
            profile=self.profile,
            layout=self.layout,
            lengths=np.ascontiguousarray(self.lengths, "<u4").data,
            blake3=np.ascontiguousarray(self.blake3).data,
            sha256=np.ascontiguousarray(self.sha256).data,
            states=np.ascontiguousarray(self.states).data,
        )

    @classmethod
    def decode(cls, encoded: bytes, *, oid: Oid | None = None) -> Self:
        """Accepts only the output of `encode`. Keeps `encoded` alive, since the arrays are views of it.

        Args:
            oid: the requested blob, if any.

        Raises:
            IntegrityError: the manifest is malformed, not canonical, beyond a limit, or describes another blob.
            PolicyError: the version, profile, a column or a header field is unknown, so an upgrade is needed.
        """
        if len(encoded) > MANIFEST_BYTES_MAX:
            raise IntegrityError(f"a manifest of {len(encoded)} bytes; the limit is {MANIFEST_BYTES_MAX}")
        parts = columns.unpack(MAGIC, VERSION, encoded)
        _refuse_unknown(parts.fields, _FIELDS)
        subject, arrays = _subject(parts.fields, oid), _checked_columns(parts.arrays)
        manifest = cls(
            oid=subject.oid,
            size=subject.size,
            profile=subject.profile,
            layout=layout_from_json(parts.fields.get("layout"), _tensors(arrays["tensors"])),
            lengths=arrays["lengths"].astype(np.uint32, copy=False),
            blake3=arrays["blake3"].astype(np.uint8, copy=False),
            sha256=arrays["sha256"].astype(np.uint8, copy=False),
            states=arrays["states"].astype(np.uint8, copy=False),
        )
        manifest.__dict__["_encoded"] = encoded  # canonical, as `unpack` and the checks above ensure
        return manifest

    def to_json(self) -> bytes:
        """The manifest as JSON, for people and other programs. Its keys are a stable interface."""
        return b"".join(self.json_blocks())

    def json_blocks(self) -> Iterator[bytes]:
        """Yields `to_json` in blocks. The JSON of a large blob has 100 MB and takes seconds to build."""

        def chunks(rows: slice) -> JsonValue:
            columns = ChunkColumns(self.lengths[rows], self.sha256[rows], self.blake3[rows])
            return chunks_to_json(self.offsets[:-1][rows], columns)

        def tensors(rows: slice) -> JsonValue:
            return tensors_to_json(replace(self.layout, tensors=(self.tensors or ())[rows]))

        fields: dict[str, JsonValue] = {
            "layout": layout_to_json(self.layout),
            "oid": str(self.oid),
            "profile": self.profile,
            "size": self.size,
        }
        yield b'{"chunks":'
        yield from _list_blocks(self.chunk_count, chunks)
        yield b"," + strict_json.encode(fields)[1:-1] + b',"states":'
        yield from _list_blocks(
            len(self.states), lambda rows: [row.tobytes().hex() for row in self.states[rows]]
        )
        yield b',"tensors":'
        if self.tensors is None:
            yield b"null"
        else:
            yield from _list_blocks(len(self.tensors), tensors)
        yield b',"version":%d}' % VERSION

    @classmethod
    def from_json(cls, text: bytes, *, oid: Oid | None = None) -> Self:
        """Reads `to_json`, in any order and spacing; the result has the same id.

        Raises:
            IntegrityError, PolicyError: as `decode`.
        """
        if len(text) > MANIFEST_JSON_BYTES_MAX:
            raise IntegrityError(f"a manifest of {len(text)} bytes; the limit is {MANIFEST_JSON_BYTES_MAX}")
        try:
            fields = strict_json.parse(text)
        except JsonFault as e:
            raise IntegrityError(f"bad manifest: {e}") from e
        if not isinstance(fields, dict):
            raise IntegrityError("bad manifest: not an object")
        if fields.get("version") != VERSION:
            raise PolicyError(
                f"manifest version {fields.get('version')!r} is unknown", hint="upgrade megalfs"
            )
        _refuse_unknown(fields, _JSON_FIELDS)
        subject, chunks = _subject(fields, oid), chunks_from_json(fields.get("chunks"))
        return cls(
            oid=subject.oid,
            size=subject.size,
            profile=subject.profile,
            layout=layout_from_json(fields.get("layout"), tensors_from_json(fields.get("tensors"))),
            lengths=chunks.lengths,
            blake3=chunks.blake3,
            sha256=chunks.sha256,
            states=states_from_json(fields.get("states")),
        )

    def _fault(self) -> str | None:
        least, most = (int(self.lengths.min()), int(self.lengths.max())) if len(self.lengths) else (0, 0)
        total = int(self.lengths.sum(dtype=np.uint64))
        return manifest_fault(
            oid=self.oid,
            size=self.size,
            profile=self.profile,
            layout=self.layout,
            lengths=LengthSummary(len(self.lengths), total, least, most),
            blake3=len(self.blake3),
            sha256=len(self.sha256),
            states=len(self.states),
        )


def _list_blocks(count: int, encoded: Callable[[slice], JsonValue]) -> Iterator[bytes]:
    """Yields a JSON list of `count` rows in blocks."""
    for start in range(0, count, JSON_ROWS):
        block = strict_json.encode(encoded(slice(start, start + JSON_ROWS)))
        yield (b"," if start else b"[") + block[1:-1]
    yield b"]" if count else b"[]"


def _refuse_unknown(fields: Mapping[str, JsonValue], known: frozenset[str]) -> None:
    unknown = sorted(set(fields) - known)
    if unknown:
        raise PolicyError(f"unknown field {unknown[0][:40]!r} in a manifest", hint="upgrade megalfs")


def _checked_columns(arrays: Mapping[str, NDArray[np.generic]]) -> Mapping[str, NDArray[np.generic]]:
    if set(arrays) - set(_COLUMNS):
        raise PolicyError(f"unknown columns in a manifest: {sorted(arrays)[:8]}", hint="upgrade megalfs")
    if list(arrays) != list(_COLUMNS):
        raise IntegrityError("columns are missing or out of order")
    for name, array in arrays.items():
        shape = (len(array),) if name in ("lengths", "tensors") else (len(array), DIGEST_BYTES)
        if array.dtype.str != _COLUMNS[name] or array.shape != shape:
            raise IntegrityError(f"column {name} has type {array.dtype.str}, shape {array.shape}")
    return arrays


class _Subject(NamedTuple):
    oid: Oid
    size: int
    profile: str


def _subject(fields: Mapping[str, JsonValue], asked_for: Oid | None) -> _Subject:
    match fields:
        case {"oid": str(oid), "size": int(size), "profile": str(profile)} if _OID.match(oid):
            if type(size) is not int:
                raise IntegrityError(f"invalid size in a manifest: {size!r}")
            subject = _Subject(Oid.parse(oid), size, profile)
        case _:
            raise IntegrityError("a manifest without oid, size and profile")
    if asked_for not in (None, subject.oid):
        raise IntegrityError(f"asked for a manifest of {asked_for}, got a manifest of {subject.oid}")
    return subject


def _tensors(column: NDArray[np.generic]) -> tuple[Tensor, ...] | None:
    try:
        return tensors_from_json(strict_json.parse_canonical(column.tobytes()))
    except JsonFault as e:
        raise IntegrityError(f"bad tensor table: {e}") from e
