"""The rules of names on Bitcoin. A registration is two texts in OP_RETURN outputs:

    @SERVICE#<40 hex digits of SHA-256("SERVICE!NAME!KEY!SALT")>    the reservation, which hides the name
    @SERVICE!NAME!KEY!SALT                                          the reveal; KEY is the SHA-1 of a public key

The first reveal whose reservation is 6 to 1,000 blocks old wins. A front-runner learns the name from the reveal, and
is then 6 blocks behind. The oldest reservation does not win: a hidden one could take a name away later.
A reservation's age counts from the first block with its text. SALT is 11 characters of base64url, and each text is one
push of at most 80 bytes.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Annotated, Protocol

from msgspec import Meta, Struct

from megalfs.errors import UsageError

SERVICE = "megalfs"
AGE_BLOCKS_MIN, AGE_BLOCKS_MAX = 6, 1000
CONFIRMATIONS_MIN = 6
TEXT_BYTES_MAX = 80  # the most that Bitcoin Core relays before version 30
SALT_BYTES = 8  # 11 characters
MAINNET_START = 975_000  # earlier blocks do not count; other chains start at 0

NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,17}")
_SERVICE = "[a-z0-9]{1,12}"
_RESERVATION = re.compile(rf"@{_SERVICE}#[0-9a-f]{{40}}")
_REVEAL = re.compile(rf"@({_SERVICE})!({NAME.pattern})!([0-9a-f]{{40}})!([A-Za-z0-9_-]{{11}})")
_EITHER = re.compile(f"{_RESERVATION.pattern}|{_REVEAL.pattern}".encode())
_OP_RETURN, _OP_PUSHDATA1 = 0x6A, 0x4C


class NameRequest(Struct, frozen=True):
    """A key's request for a name."""

    service: str
    name: str
    key_hash: str
    salt: str

    def __post_init__(self) -> None:
        if len(self.reveal) > TEXT_BYTES_MAX or not _REVEAL.fullmatch(self.reveal):
            raise UsageError(
                f"{self.name[:40]!r} cannot be registered",
                hint=f"a name has up to 18 of a-z, 0-9 and '-', so that its record fits {TEXT_BYTES_MAX} bytes",
            )

    @property
    def reveal(self) -> str:
        """The second text."""
        return f"@{self.service}!{self.name}!{self.key_hash}!{self.salt}"

    @property
    def reservation(self) -> str:
        """The first text."""
        return f"@{self.service}#{hashlib.sha256(self.reveal[1:].encode()).hexdigest()[:40]}"


class RegisteredName(Struct, frozen=True):
    """A name's owner. `height` is the block of its reveal, which counts as the first confirmation."""

    service: str
    name: str
    key_hash: Annotated[str, Meta(pattern=r"\A[0-9a-f]{40}\Z")]
    height: int
    confirmations: int


class BitcoinBlock(Struct, frozen=True):
    """A block's hash, that of its parent, and its OP_RETURN texts."""

    height: int
    hash: str
    parent: str
    texts: list[str]


class NameLedger(Protocol):
    """The state that blocks change. Both `put` methods keep an entry that exists."""

    def reserved_at(self, reservation: str) -> int | None: ...
    def put_reservation(self, reservation: str, height: int) -> None: ...
    def put_name(self, request: NameRequest, height: int) -> None: ...


def apply_block(ledger: NameLedger, height: int, texts: Iterable[str]) -> None:
    """Applies a block's texts in their order. A copied reservation changes nothing, or it would reset the age."""
    for text in texts:
        if _RESERVATION.fullmatch(text):
            ledger.put_reservation(text, height)
        elif len(text) <= TEXT_BYTES_MAX and (found := _REVEAL.fullmatch(text)):
            request = NameRequest(*found.groups())
            reserved = ledger.reserved_at(request.reservation)
            if reserved is not None and AGE_BLOCKS_MIN <= height - reserved <= AGE_BLOCKS_MAX:
                ledger.put_name(request, height)


def may_have_texts(raw_block: bytes) -> bool:
    """False for nearly all blocks, which then need not be decoded."""
    return _EITHER.search(raw_block) is not None


def text_of(script: bytes) -> str:
    """The text of an output script that is OP_RETURN and one shortest push; empty for any other."""
    body = script[3:] if script[1:2] == bytes([_OP_PUSHDATA1]) else script[2:]
    if len(body) > TEXT_BYTES_MAX:
        return ""
    push = [len(body)] if len(body) < _OP_PUSHDATA1 else [_OP_PUSHDATA1, len(body)]
    return body.decode("latin-1") if script == bytes([_OP_RETURN, *push]) + body else ""
