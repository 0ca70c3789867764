"""Bencoding (BEP 3), the encoding of the BitTorrent DHT's packets.

No library does it, since the strict ones are compiled, and lack wheels for some Pythons.
"""

import re

from megalfs.errors import UsageError

type Bencoded = int | bytes | list[Bencoded] | dict[bytes, Bencoded]

DEPTH_MAX = 8
_HEAD = re.compile(rb"i(-?[0-9]{1,40})e|([0-9]{1,9}):|[ld]")


def encode(value: Bencoded) -> bytes:
    """The canonical encoding, with sorted keys."""
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, bytes):
        return b"%d:%b" % (len(value), value)
    if isinstance(value, dict):
        return b"d%be" % b"".join(encode(key) + encode(value[key]) for key in sorted(value))
    return b"l%be" % b"".join(map(encode, value))


def decode(text: bytes) -> Bencoded:
    """Parses exactly one value in its canonical encoding. Raises UsageError."""
    value, _ = _value_at(text, 0, DEPTH_MAX)
    if encode(value) != text:
        raise UsageError("invalid bencoding: it is not the canonical form of one value")
    return value


def _value_at(text: bytes, start: int, depth: int) -> tuple[Bencoded, int]:
    """A value and its end. It may leave out what is malformed, which `decode` then misses."""
    if (head := _HEAD.match(text, start)) is None or not (depth or head.lastindex):
        raise UsageError(f"invalid bencoding at byte {start}")
    end = head.end()
    if head[1]:
        return int(head[1]), end
    if head[2]:
        return text[end : end + int(head[2])], end + int(head[2])
    values = []
    while not text.startswith(b"e", end):
        value, end = _value_at(text, end, depth - 1)
        values.append(value)
    if head[0] == b"l":
        return values, end + 1
    pairs = zip(values[::2], values[1::2], strict=False)
    return {key: value for key, value in pairs if isinstance(key, bytes)}, end + 1
