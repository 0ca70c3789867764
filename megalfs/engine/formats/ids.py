"""Typed ids, parsed once on entry. A raw string from outside never becomes a path or a key.

A digest has 32 bytes, and its type gives the meaning: `Oid` (SHA-256 of a blob, as in a git-lfs pointer file),
`ChunkId` (BLAKE3-256 of a chunk) or `ManifestId` (SHA-256 of an encoded manifest). This module also has the limits that
several formats share.
"""

import re
from typing import Final, Self

from msgspec import Struct

from megalfs.errors import UsageError

DIGEST_BYTES = 32
_HEX = re.compile(r"[0-9a-f]{64}\Z")


class Digest(Struct, frozen=True, order=True, gc=False):
    """Thirty-two bytes with a meaning; `str()` is 64 lower-case hex digits."""

    raw: bytes

    def __post_init__(self) -> None:
        assert len(self.raw) == DIGEST_BYTES

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads 64 hex digits in either case.

        Raises:
            UsageError: `text` is anything else.
        """
        if not _HEX.match(text.lower()):
            raise UsageError(
                f"invalid {cls.__name__.lower()}: {text[:80]!r}", hint="64 hex digits are expected"
            )
        return cls(bytes.fromhex(text))

    def __str__(self) -> str:
        return self.raw.hex()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.raw.hex()!r})"


class Oid(Digest, frozen=True):
    """SHA-256 of all bytes of a blob."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads 64 hex digits, with or without the `sha256:` of a pointer file."""
        return super().parse(text.removeprefix("sha256:"))


class ChunkId(Digest, frozen=True):
    """BLAKE3-256 of one chunk."""


class ManifestId(Digest, frozen=True):
    """SHA-256 of the canonical encoding of a manifest."""


SIZE_MAX: Final = (1 << 63) - 1  # bytes; the limit of off_t, SQLite and most other parsers
