"""The sidecar of a partial names its owner and its chunks. These are hints: a resume checks them again.

The layout is fixed. So saving progress is one pwrite of the changes, and a torn write loses only hints:

    0     8  magic
    8    32  SHA-256 of the JSON
    40    4  length of the JSON, little-endian
    44  ...  JSON: oid, manifest, size, pieces (how many chunks), part, owner
    4096 ..  one bit per chunk, the first in the highest bit
    ...      appended records

A record describes verified parts of an incomplete chunk. It has the first part, the part count and the proof's length
in bytes (u32 each, little-endian), then the chunk's proof. The length is 0 if an earlier record has the proof. A
growing blob has no manifest yet, so each of its records has a piece and its claim, or a run of deferred pieces
and their checksums (the byte `S`, then u64 each, little-endian). An excerpt has neither a manifest nor a known oid.
Each of its records has 0, the length of a block, and the SHA-256 of the file up to the block's end.

The file's mtime is the heartbeat. It is compared with the mtime of a new file in the same directory. So both times come
from the file server's clock, and no host's clock matters.
"""

import hashlib
import json
import os
import struct
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.files import write_all, write_file
from megalfs.engine.disk.json_files import Json
from megalfs.engine.disk.owner import Owner
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.errors import MegalfsError, RemoteProtocolError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.protocol.bitfield import Bitfield, Run

MAGIC = b"megalfsP"
HEADER_BYTES = 4096
_RECORD = struct.Struct("<III")
# a bit for each chunk that a manifest may have, and their records
STATE_BYTES_MAX = HEADER_BYTES + (32 << 20)


class PartialState(Struct, frozen=True):
    """The content of a sidecar. `chunks` is 0 if the manifest was not known."""

    oid: Oid
    manifest: ManifestId | None
    size: int
    chunks: int
    part: str  # file name of the data
    owner: Owner
    noted: bytes = b""  # packed bits
    records: bytes = b""  # encoded records of verified parts

    @classmethod
    def of(cls, oid: Oid, size: int, manifest: Manifest | None, part: str, owner: Owner) -> PartialState:
        """The state of a partial that has nothing yet."""
        chunks = 0 if manifest is None else manifest.chunk_count
        return cls(oid, None if manifest is None else manifest.id, size, chunks, part, owner)

    def bits(self) -> Bitfield:
        """The chunks that the sidecar notes; none where the bits are damaged."""
        from megalfs.engine.protocol.bitfield import Bitfield  # imports numpy, which publish does not need

        try:
            return Bitfield.from_bytes(self.noted, self.chunks)
        except RemoteProtocolError:
            return Bitfield(self.chunks)


def write_state(path: Path, state: PartialState) -> None:
    """Writes a new sidecar under its final name. After a kill, `gc` finds that file, but would miss a temporary one.

    Other pulls leave an unfinished sidecar alone, as they do any recent one that they cannot read.
    """
    bits = state.noted or bytes((state.chunks + 7) // 8)
    write_file(path, _header(state) + bits)


def overwrite(fd: int, state: PartialState) -> None:
    """Overwrites a sidecar in place: that needs no room on a full disk, and cannot undo a take-over."""
    if state.noted:
        write_all(fd, state.noted + state.records, HEADER_BYTES)
        os.ftruncate(fd, HEADER_BYTES + len(state.noted) + len(state.records))
    write_all(fd, _header(state), 0)
    os.utime(fd)


def _header(state: PartialState) -> bytes:
    document: dict[str, Json] = {
        "oid": str(state.oid), "manifest": None if state.manifest is None else str(state.manifest),
        "size": state.size, "pieces": state.chunks, "part": state.part, "owner": state.owner.to_json(),
    }  # fmt: skip
    text = json.dumps(document).encode("ascii")
    header = MAGIC + hashlib.sha256(text).digest() + len(text).to_bytes(4, "little") + text
    assert len(header) <= HEADER_BYTES
    return header.ljust(HEADER_BYTES, b"\0")


def save_bits(fd: int, bits: Bitfield) -> None:
    """Overwrites the noted chunks in place; also the heartbeat, since it renews the mtime."""
    write_all(fd, bits.to_bytes(), HEADER_BYTES)
    os.utime(fd)  # a file system may leave the mtime of an equal overwrite alone


def encode_record(run: Run, proof: bytes) -> bytes:
    """Encodes a record of verified, written parts of a chunk. `proof` is empty if it was recorded before."""
    return _RECORD.pack(*run, len(proof)) + proof


def decode_records(records: bytes) -> Iterator[tuple[Run, bytes]]:
    """Decodes records up to the first truncated one. They are unverified hints."""
    from megalfs.engine.protocol.bitfield import Run

    at = 0
    while at + _RECORD.size <= len(records):
        first, count, size = _RECORD.unpack_from(records, at)
        at += _RECORD.size + size
        if at > len(records):
            return
        yield Run(first, count), records[at - size : at]


def append_records(fd: int, chunks: int, at: int, records: bytes) -> None:
    """Appends records after the bits and the `at` bytes of existing records."""
    write_all(fd, records, HEADER_BYTES + (chunks + 7) // 8 + at)


def read_state(path: Path) -> PartialState | None:
    """Reads a sidecar. Returns None for a damaged sidecar, which notes no chunks."""
    try:
        with path.open("rb") as file:
            content = file.read(STATE_BYTES_MAX)
        return _parse(content)
    except OSError, ValueError, MegalfsError:
        return None


def _parse(content: bytes) -> PartialState | None:
    length = int.from_bytes(content[40:44], "little")
    text = content[44 : 44 + min(length, HEADER_BYTES)]
    if content[:8] != MAGIC or hashlib.sha256(text).digest() != content[8:40]:
        return None
    match json.loads(text):
        case {"oid": str(oid), "manifest": str() | None as manifest, "size": int(size), "pieces": int(chunks),
              "part": str(part), "owner": owner_fields}:  # fmt: skip
            owner = Owner.from_json(owner_fields)
            if (
                owner is None
                or "/" in part
                or size < 0
                or not 0 <= chunks <= 8 * (len(content) - HEADER_BYTES)
            ):
                return None
            end = HEADER_BYTES + (chunks + 7) // 8
            noted, records = content[HEADER_BYTES:end], content[end:]
            known = None if manifest is None else ManifestId.parse(manifest)
            return PartialState(Oid.parse(oid), known, size, chunks, part, owner, noted, records)
        case _:
            return None
