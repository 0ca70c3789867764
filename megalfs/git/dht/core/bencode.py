"""Bencoding (BEP 3), the encoding of the BitTorrent DHT's packets."""

from __future__ import annotations

import re
from typing import TypeAlias

from megalfs.errors import UsageError

Bencoded: TypeAlias = "int | bytes | list[Bencoded] | dict[bytes, Bencoded]"

DEPTH_MAX = 8
_INTEGER = re.compile(rb"i(0|-?[1-9][0-9]{0,18})e")
_LENGTH = re.compile(rb"(0|[1-9][0-9]{0,8}):")


def encode(value: Bencoded) -> bytes:
    """The canonical encoding, with sorted keys."""
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, bytes):
        return b"%d:%b" % (len(value), value)
    if isinstance(value, list):
        return b"l%be" % b"".join(map(encode, value))
    return b"d%be" % b"".join(encode(key) + encode(value[key]) for key in sorted(value))


def decode(text: bytes) -> Bencoded:
    """Parses exactly one value. Raises UsageError."""
    value, end = _value_at(text, 0, DEPTH_MAX)
    if end != len(text):
        raise UsageError("bytes follow a bencoded value")
    return value


def _value_at(text: bytes, at: int, depth: int) -> tuple[Bencoded, int]:
    if found := _INTEGER.match(text, at):
        return int(found[1]), found.end()
    if (found := _LENGTH.match(text, at)) and (end := found.end() + int(found[1])) <= len(text):
        return text[found.end() : end], end
    kind, at = text[at : at + 1], at + 1
    if kind not in {b"l", b"d"} or not depth:
        raise UsageError(f"invalid bencoding at byte {at - 1}")
    entries: list[Bencoded] = []
    while text[at : at + 1] != b"e":
        entry, at = _value_at(text, at, depth - 1)
        entries.append(entry)
    if kind == b"l":
        return entries, at + 1
    pairs = zip(entries[::2], entries[1::2], strict=False)
    fields = {key: value for key, value in pairs if isinstance(key, bytes)}
    if 2 * len(fields) != len(entries):
        raise UsageError("a bencoded dictionary has an invalid or repeated key")
    return fields, at + 1
