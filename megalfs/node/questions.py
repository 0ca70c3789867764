"""What nodes ask each other about their files, and the shapes of the answers (`calls.py` says how it is asked)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from megalfs.core.tracker import NAMES_PER_ANSWER_MAX
from megalfs.node.calls import Digest32

NAMES_PER_QUESTION_MAX = 512
MARK_BYTES = 8
MARKS_MAX = 4096
NEWS_BYTES_MAX = 512 << 10  # a record has some 600 bytes
READERS_MAX = 1000  # whom others are told of; beyond that each is let in by the owner


class WantedBlob(Struct):
    """`offers`: under which manifests do you have pieces of this blob?"""

    oid: Digest32


class HeldManifest(Struct):
    """One of them, with the signatures of those who vouch for it."""

    manifest: str
    size: Annotated[int, Meta(ge=0)]
    has_states: bool
    is_complete: bool
    signatures: list[str]


class Held(Struct):
    """All of them; `ready_s` when there may be some after so many seconds, once it is hashed.

    `readers` when only some may have the blob: who asks is one of them, and gives it to nobody else.
    """

    manifests: list[HeldManifest]
    ready_s: float = 0.0
    readers: Annotated[list[Digest32], Meta(max_length=READERS_MAX)] | None = None


class WantedManifest(Struct):
    """`manifest`: its encoding, from there on."""

    oid: Digest32
    manifest: Digest32
    offset: Annotated[int, Meta(ge=0)]


class ManifestPart(Struct):
    """As much of it as is sent at a time, and how long all of it is."""

    octets: bytes
    size: int


class WantedName(Struct):
    """`names`: what do you say of this name? Of these keys and, with `is_any`, of others, also what you were told."""

    name: str
    keys: Annotated[list[Digest32], Meta(max_length=NAMES_PER_ANSWER_MAX)] = []
    is_any: bool = False


class Records(Struct):
    """Signed name records."""

    records: Annotated[list[bytes], Meta(max_length=NAMES_PER_ANSWER_MAX)]


class WantedNews(Struct):
    """`news`: as `WantedName` for each of these names, but for the records that are `known`, by their marks.

    A mark is the beginning of a record's SHA-256.
    """

    names: Annotated[list[str], Meta(max_length=NAMES_PER_QUESTION_MAX)]
    known: Annotated[bytes, Meta(max_length=MARKS_MAX * MARK_BYTES)] = b""
    keys: Annotated[list[Digest32], Meta(max_length=NAMES_PER_ANSWER_MAX)] = []
    is_any: bool = False


class NameUpdates(Struct):
    """Signed name records, each with the place of its name in the question; of the first `count` names."""

    records: list[tuple[int, bytes]]
    count: int


class WantedMeaning(Struct):
    """`meaning`: of the first digits of an oid. So many that nobody finds a file by guessing."""

    digits: Annotated[str, Meta(pattern="^[0-9a-f]{12,63}$")]


class Meant(Struct):
    """The only blob that begins so, and what its file is called."""

    oid: str
    name: str
    kind: str
