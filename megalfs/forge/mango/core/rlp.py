"""RLP, Ethereum's encoding of byte strings and nested lists. The decoder accepts only the canonical form.

The libraries for it do not limit the number of values, which a stranger's snapshot could use to fill the memory.
"""

from collections.abc import Sequence

from megalfs.errors import IntegrityError

type Encodable = bytes | str | int | Sequence[Encodable]
type Decoded = bytes | list[Decoded]
STRING, LIST = 0x80, 0xC0
SHORT_BYTES_MAX = 55  # a longer value has its length behind the first byte
DEPTH_MAX = 8
VALUES_MAX = 1_000_000  # an empty list takes one byte to write and 64 in memory


def encode(value: Encodable) -> bytes:
    """Encodes text as UTF-8, and a number big-endian without leading zeros."""
    if isinstance(value, int):
        value = _big_endian(value)
    elif isinstance(value, str):
        value = value.encode()
    if isinstance(value, bytes):
        return value if len(value) == 1 and value[0] < STRING else _prefix(STRING, len(value)) + value
    body = b"".join(map(encode, value))
    return _prefix(LIST, len(body)) + body


def _big_endian(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8)


def _prefix(base: int, size: int) -> bytes:
    if size <= SHORT_BYTES_MAX:
        return bytes([base + size])
    digits = _big_endian(size)
    return bytes([base + SHORT_BYTES_MAX + len(digits)]) + digits


def decode(content: bytes) -> Decoded:
    """Decodes exactly one value. Raises IntegrityError."""
    count = 0

    def values(offset: int, end: int, depth: int) -> list[Decoded]:
        nonlocal count
        found: list[Decoded] = []
        while offset < end:
            count += 1
            if count > VALUES_MAX or depth > DEPTH_MAX:
                raise IntegrityError(f"RLP with more than {VALUES_MAX} values or {DEPTH_MAX} levels")
            start, stop = _extent(content, offset, end)
            found.append(values(start, stop, depth + 1) if content[offset] >= LIST else content[start:stop])
            offset = stop
        return found

    if not content or _extent(content, 0, len(content))[1] != len(content):
        raise IntegrityError("not a single RLP value")
    return values(0, len(content), 0)[0]


def _extent(content: bytes, offset: int, end: int) -> tuple[int, int]:
    """Returns where the body of the value at `offset` starts and stops."""
    first = content[offset]
    if first < STRING:
        return offset, offset + 1
    base = LIST if first >= LIST else STRING
    start, size = offset + 1, first - base
    if size > SHORT_BYTES_MAX:
        start += size - SHORT_BYTES_MAX
        size = int.from_bytes(content[offset + 1 : start])
    if start + size > end:
        raise IntegrityError("truncated RLP")
    if content[offset:start] != _prefix(base, size) or (first == STRING + 1 and content[start] < STRING):
        raise IntegrityError("RLP that is not canonical")
    return start, start + size
