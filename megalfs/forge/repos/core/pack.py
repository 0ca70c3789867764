"""Reads and checks a git pack (gitformat-pack(5)) without keeping its objects.

    "PACK", version, object count, the entries, the checksum of all that
    entry: kind and size, a delta's base, the zlib stream

The reader applies no deltas, so it reports no object names. git does that in `index-pack`.
"""

import hashlib
import struct
import zlib
from collections.abc import Callable, Iterator

from msgspec import Struct

from megalfs.errors import IntegrityError, PolicyError

KINDS = {1: "commit", 2: "tree", 3: "blob", 4: "tag", 6: "ofs-delta", 7: "ref-delta"}
HEADER = struct.Struct(">4sII")
NUMBER_BYTES_MAX = 10  # 64 bits at seven bits a byte
ENTRY_HEADER_BYTES_MAX = NUMBER_BYTES_MAX + 32
BLOCK_BYTES = 1 << 18


class PackEntry(Struct, frozen=True):
    """One object. `size` is that of the inflated stream; `base` is a delta's base, as an offset or a name."""

    offset: int
    kind: str
    size: int
    packed_size: int
    base: int | str | None


def read_entry_header(octets: bytes) -> tuple[str, int, int]:
    """Returns the kind and size of an entry, and how many bytes they take. Raises IntegrityError."""
    first, *rest = _number_bytes(octets)
    if (kind := first >> 4 & 7) not in KINDS:
        raise IntegrityError(f"the pack has an object of the unknown kind {kind}")
    size = first & 15 | sum((octet & 127) << 4 + 7 * index for index, octet in enumerate(rest))
    return KINDS[kind], size, 1 + len(rest)


def entry_header(kind: str, size: int) -> bytes:
    """The inverse of `read_entry_header`."""
    octets = [next(number for number, name in KINDS.items() if name == kind) << 4 | size & 15]
    size >>= 4
    while size:
        octets[-1] |= 128
        octets.append(size & 127)
        size >>= 7
    return bytes(octets)


def _number_bytes(octets: bytes) -> bytes:
    """The bytes of the first number. The high bit of a byte says that another one follows."""
    for index, octet in enumerate(octets[:NUMBER_BYTES_MAX]):
        if octet < 128:
            return octets[: index + 1]
    raise IntegrityError("the pack has a number that does not end")


class PackReader:
    """A pack whose header and checksum are correct.

    Attributes:
        checksum: in hex; git names the pack by it.
        object_format: `sha1` or `sha256`. Only the checksum tells them apart.
    """

    def __init__(self, pread: Callable[[int, int], bytes], size: int) -> None:
        """`pread` takes a length and an offset. Raises IntegrityError."""
        self._pread = pread
        magic, self.version, self.count = HEADER.unpack(pread(HEADER.size, 0).ljust(HEADER.size))
        if magic != b"PACK" or size < HEADER.size:
            raise IntegrityError("not a git pack: it does not begin with a PACK header")
        if self.version not in (2, 3):
            raise IntegrityError(f"the pack has version {self.version}; versions 2 and 3 are supported")
        for name in ("sha1", "sha256"):
            digest = hashlib.new(name, usedforsecurity=False)
            self._end = max(size - digest.digest_size, HEADER.size)
            for offset in range(0, self._end, BLOCK_BYTES):
                digest.update(self._read(BLOCK_BYTES, offset))
            if digest.digest() == pread(digest.digest_size, self._end):
                self.object_format, self.checksum = name, digest.hexdigest()
                return
        raise IntegrityError("the pack does not match its checksum: it is damaged or truncated")

    def entries(self, *, bytes_max: int | None = None) -> Iterator[PackEntry]:
        """Yields the entries in file order.

        Raises:
            IntegrityError: an entry is malformed, or the header's count is wrong.
            PolicyError: the sizes add up to more than `bytes_max`. The entry that passes it is not inflated.
        """
        offset, total = HEADER.size, 0
        starts: set[int] = set()
        for index in range(self.count):
            if offset == self._end:
                raise IntegrityError(f"the pack has {index} objects, but its header says {self.count}")
            header = self._read(ENTRY_HEADER_BYTES_MAX, offset)
            kind, size, length = read_entry_header(header)
            base, base_length = self._base(kind, header[length:], offset)
            if isinstance(base, int) and base not in starts:
                raise IntegrityError(f"the delta at offset {offset} has no base in the pack")
            total += size
            if bytes_max is not None and total > bytes_max:
                raise PolicyError(f"the pack unpacks to more than {bytes_max} bytes")
            end = self._stream_end(offset + length + base_length, size)
            if end is None:
                raise IntegrityError(f"the object at offset {offset} does not unpack to its {size} bytes")
            yield PackEntry(offset, kind, size, end - offset, base)
            starts.add(offset)
            offset = end
        if offset != self._end:
            raise IntegrityError(f"the pack has more than the {self.count} objects that its header declares")

    def _read(self, length: int, offset: int) -> bytes:
        """Never reads into the checksum."""
        return self._pread(max(0, min(length, self._end - offset)), offset)

    def _base(self, kind: str, octets: bytes, offset: int) -> tuple[int | str | None, int]:
        """Returns the base of the entry at `offset`, and how many bytes name it."""
        if kind == "ref-delta":
            length = len(self.checksum) // 2
            return octets[:length].hex(), length
        if kind != "ofs-delta":
            return None, 0
        number, distance = _number_bytes(octets), -1
        for octet in number:  # big-endian, and each further byte adds one
            distance = (distance + 1) << 7 | octet & 127
        return offset - distance, len(number)

    def _stream_end(self, offset: int, size: int) -> int | None:
        """Returns where a zlib stream ends, or None unless it inflates to exactly `size` bytes."""
        stream, inflated = zlib.decompressobj(), 0
        while not stream.eof and inflated <= size:
            block = stream.unconsumed_tail
            if not block:
                block = self._read(min(size + 64, BLOCK_BYTES), offset)
                offset += len(block)
            try:
                more = len(stream.decompress(block, BLOCK_BYTES))
            except zlib.error:
                return None
            if not block and not more:
                return None
            inflated += more
        return offset - len(stream.unused_data) if inflated == size else None
