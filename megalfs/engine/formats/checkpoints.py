"""Finds the tensors in checkpoints that manifests treat as plain bytes: `torch.save`, `.distcp` and ONNX.

The result only guides differences. It changes no cut point, and a wrong one costs only bytes on the wire. Tensors get
no name, type or shape, because those are in pickles, which are never read.

- `torch.save` writes a zip archive with an uncompressed member for each tensor (PKWARE's APPNOTE.TXT, 4.3).
- A `.distcp` file is a sequence of such archives. They are read from the last to the first.
- ONNX is a protobuf: ModelProto.graph has GraphProto.initializer, which has TensorProto.raw_data (onnx.proto).
"""

import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from megalfs.engine.formats.layout import HEADER_BYTES_MAX, TENSORS_MAX, Refused, Tensor

Read = Callable[[int, int], bytes]
"""Returns up to `size` bytes at `offset`, as `os.pread` does."""

_END = struct.Struct("<4s8xII2x")  # the size and the offset of the directory
_END_64 = struct.Struct("<4s36xQQ4s16x")  # the same, and the locator that follows
_ENTRY = struct.Struct("<4s6xH8xIIHHH8xI")
_MEMBER = struct.Struct("<4s22xHH")
_IN_EXTRA, _ZIP_64 = 0xFFFFFFFF, 1
_GRAPH, _INITIALIZER, _TENSOR_DATA = 7, 5, {4, 9}  # float_data and raw_data
_FIELDS_MAX = 4 * TENSORS_MAX  # of one file; a graph has more nodes than tensors


def tensors_in(read: Read, size: int) -> list[Tensor]:
    """The tensors of a file in their order. Empty for other formats, and for incomplete or damaged files."""
    with suppress(Refused, struct.error, IndexError):
        first = read(4, 0)
        if first == b"PK\3\4":
            places = sorted(islice(_members(read, size), TENSORS_MAX))
        else:  # a model begins with its field 1, the version
            places = list(islice(_initializers(read, size), TENSORS_MAX)) if first[:1] == b"\x08" else []
        ends = [0, *(offset + length for offset, length in places)]
        if ends[-1] <= size and all(end <= offset for end, (offset, _) in zip(ends, places, strict=False)):
            return [Tensor("", "", (), offset, length) for offset, length in places if length]
    return []


def _expect(is_right: bool) -> None:
    if not is_right:
        raise Refused("unknown-format")


def _members(read: Read, end: int) -> Iterator[tuple[int, int]]:
    """The offset and length of each member of the archives before `end`. A compressed member has the length 0."""
    while end:
        _expect(end >= _END.size + _END_64.size)
        tail = read(_END_64.size + _END.size, end - _END_64.size - _END.size)
        magic, size, offset = _END.unpack(tail[_END_64.size :])
        _expect(magic == b"PK\5\6")
        end -= _END.size
        if (wide := _END_64.unpack(tail[: _END_64.size]))[::3] == (b"PK\6\6", b"PK\6\7"):
            size, offset, end = wide[1], wide[2], end - _END_64.size
        _expect(0 < size <= HEADER_BYTES_MAX and offset + size <= end)
        directory, end = read(size, end - size), end - size - offset
        for at, length in _entries(directory):
            _expect(at < offset)
            magic, name_bytes, extra_bytes = _MEMBER.unpack(read(_MEMBER.size, end + at))
            _expect(magic == b"PK\3\4")
            yield end + at + _MEMBER.size + name_bytes + extra_bytes, length


def _entries(directory: bytes) -> Iterator[tuple[int, int]]:
    """The offset of each member's header in its archive, and the length of its data."""
    at = 0
    while at < len(directory):
        magic, method, packed, size, name, extra, comment, offset = _ENTRY.unpack_from(directory, at)
        _expect(magic == b"PK\1\2")
        at += _ENTRY.size + name
        wide = _wide_values(directory[at : at + extra])
        size, packed, offset = (wide.pop(0) if each == _IN_EXTRA else each for each in (size, packed, offset))
        at += extra + comment
        yield offset, 0 if method else size


def _wide_values(extra: bytes) -> list[int]:
    """The values of an entry that do not fit 32 bits."""
    at = 0
    while at + 4 <= len(extra):
        kind, size = struct.unpack_from("<HH", extra, at)
        if kind == _ZIP_64:
            return list(struct.unpack_from(f"<{min(size // 8, 3)}Q", extra, at + 4))
        at += 4 + size
    return []


def _initializers(read: Read, size: int) -> Iterator[tuple[int, int]]:
    budget = iter(range(_FIELDS_MAX))

    def fields(start: int, length: int, wanted: set[int]) -> Iterator[tuple[int, int]]:
        """The offset and length of a message's fields with these numbers."""
        at, end = start, start + length
        while at < end:
            _expect(next(budget, None) is not None)
            head = read(20, at)
            key, used = _varint(head, 0)
            number, kind = divmod(key, 8)
            _expect(number > 0 and kind in {0, 1, 2, 5})
            value, used = _varint(head, used) if kind in {0, 2} else (0, used + (8 if kind == 1 else 4))
            at += used + (value if kind == 2 else 0)
            _expect(at <= end)
            if kind == 2 and number in wanted:
                yield at - value, value

    for graph in fields(0, size, {_GRAPH}):
        for tensor in fields(*graph, {_INITIALIZER}):
            yield from fields(*tensor, _TENSOR_DATA)


def _varint(octets: bytes, start: int) -> tuple[int, int]:
    """A number, and the offset after it."""
    value, at = 0, start
    while True:
        value |= (octets[at] & 127) << 7 * (at - start)
        at += 1
        if octets[at - 1] < 128:
            return value, at
