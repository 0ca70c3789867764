"""The record log: one append-only file with the records of all small blobs of a host.

    <CRC-32 of the rest, 8 hex digits> <oid> <record as JSON, or null for a forgotten blob>

A line has the whole record of its blob, so the last valid line of an oid counts. A torn or damaged line affects no
other line. Compaction writes the valid lines to a new file, syncs it, and renames it over the log.
"""

import io
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO
from zlib import crc32

import msgspec
from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.appending import appending
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors

LOG_NAME = "small-1.log"  # the number is the version of the format
LOGGED_BYTES_MAX = 64 << 20  # such a manifest has about 20 kB, which each change logs again
COMPACT_BYTES_MIN = 1 << 20
_OID, _RECORD = slice(9, 73), slice(74, None)
_FORGOTTEN = b"null\n"

# Path, the five fields of the stamp, and 0 for a good file, 1 for a suspect one, 2 for a refuted one.
type PlaceRow = tuple[bytes, int, int, int, int, int, int]
# Id, chunks, whether it was computed here, whether this host signs it, the signatures of other keys, and the encoded
# manifest. That is empty where it follows from the blob's bytes.
type ManifestRow = tuple[bytes, int, int, int, str, bytes]


class BlobRecord(Struct, array_like=True, gc=False):
    """The rows that the index has for one small blob."""

    size: int
    pinned: int
    added_s: int
    places: list[PlaceRow]
    manifests: list[ManifestRow]
    reasons: list[str] = []  # of each place; the lines of 0.1.0 lack them


class RecordLog:
    """The log of one host. Writers hold the write lock of the index, which orders their lines.

    The lock of the file excludes processes with another index, such as during a repair.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / LOG_NAME

    def append(self, records: Mapping[bytes, BlobRecord | None]) -> bool:
        """Adds records by oid. Returns whether compaction is due: each time the size passes a power of two."""
        encode = msgspec.json.Encoder().encode
        lines = bytearray(b"\n")  # ends a line that a killed writer left unfinished
        for oid, record in records.items():
            body = b"%b %b\n" % (oid.hex().encode(), encode(record))
            lines += b"%08x %b" % (crc32(body), body)
        with map_os_errors(f"cannot write {str(self.path)!r}"), appending(self.path) as file:
            file.write(lines)
            file.flush()
            size = file.tell()
        return size >= COMPACT_BYTES_MIN and size.bit_length() > (size - len(lines)).bit_length()

    def sync(self) -> None:
        """Waits for the disk. An error is ignored, since the index has the changes too."""
        with suppress(OSError), appending(self.path) as file:
            os.fsync(file.fileno())

    def read(self) -> Iterator[tuple[bytes, BlobRecord]]:
        """The current record of each blob with its oid, the latest first."""
        decode = msgspec.json.Decoder(BlobRecord).decode
        with map_os_errors(f"cannot read {str(self.path)!r}"), self._opened() as file:
            for line in _lines_at(file, reversed(_current_extents(file))):
                with suppress(ValueError, msgspec.DecodeError):
                    yield bytes.fromhex(line[_OID].decode()), decode(line[_RECORD])

    def forgotten(self) -> set[bytes]:
        """The blobs whose last line says that they are forgotten."""
        with map_os_errors(f"cannot read {str(self.path)!r}"), self._opened() as file:
            is_forgotten = {line[_OID]: line[_RECORD] == _FORGOTTEN for _, line in _valid_lines(file)}
        return {bytes.fromhex(oid.decode()) for oid, is_so in is_forgotten.items() if is_so}

    def compact(self) -> None:
        """Drops outdated lines if they are half of the log. On a full disk the log stays as it is."""
        if not on_disk.exists(self.path):
            return
        with suppress(OSError), appending(self.path), self._opened() as file:
            extents = _current_extents(file)
            if 2 * sum(size for _, size in extents) < os.fstat(file.fileno()).st_size:
                write_atomic(self.path, _lines_at(file, extents), durable=True)

    def _opened(self) -> BinaryIO:
        try:
            return self.path.open("rb")
        except FileNotFoundError:
            return io.BytesIO()


def _valid_lines(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Each line with the right CRC, and its offset."""
    offset = 0
    for line in file:
        if line.startswith(b"%08x " % crc32(line[_OID.start :])):
            yield offset, line
        offset += len(line)


def _current_extents(file: BinaryIO) -> list[tuple[int, int]]:
    """The offset and size of each blob's last line, in order. The lines themselves may have hundreds of megabytes."""
    extents: dict[bytes, tuple[int, int]] = {}
    for offset, line in _valid_lines(file):
        extents.pop(line[_OID], None)
        if line[_RECORD] != _FORGOTTEN:
            extents[line[_OID]] = offset, len(line)
    return list(extents.values())


def _lines_at(file: BinaryIO, extents: Iterable[tuple[int, int]]) -> Iterator[bytes]:
    return (os.pread(file.fileno(), size, offset) for offset, size in extents)
