"""The protocol with which two nodes reconcile the notes of a repository.

Either node may ask, and each request has one answer. Notes are grouped by the first byte of their ids.

    -> Compare: a digest for each of the 256 groups                   2 KiB; the only request if nothing differs
    <- Differing: the note ids in the groups whose digests differ
    -> Trade: notes that the peer lacks, and the ids that we lack     repeated as needed
    <- Notes: the requested notes

The receiver verifies each note. It stops requesting the rest when a batch has no note that it can accept.
"""

import hashlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta, Struct

from megalfs.errors import RemoteProtocolError
from megalfs.forge.board.core.notes import NOTE_BYTES_MAX, Note

GROUPS = 256
DIGEST_BYTES = 8
ID_BYTES = 32
NOTES_BYTES_MAX = 128 << 10  # per message; one note may go beyond it
IDS_BYTES_MAX = 128 << 10  # per message; one group may go beyond it
GROUP_IDS_MAX = 1 << 10  # beyond 250,000 notes of a repository, only each group's first ids are sent
MESSAGE_BYTES_MAX = 256 << 10


class Holder(Protocol):
    """The notes of one repository on one node."""

    def ids(self) -> Sequence[bytes]:
        """Their ids, 32 bytes each, sorted."""
        ...

    def read(self, ids: Iterable[bytes]) -> Iterator[bytes]:
        """The stored notes with these ids, the oldest first."""
        ...

    def take(self, notes: Sequence[bytes]) -> int:
        """Stores the notes of this repository and returns how many are new. Raises PolicyError on forgery."""
        ...


_Bytes = Annotated[bytes, Meta(max_length=MESSAGE_BYTES_MAX)]


class GroupDigests(Struct, frozen=True, array_like=True, tag="compare"):
    """The digests of all groups; those before `first` were compared already."""

    digests: Annotated[bytes, Meta(min_length=GROUPS * DIGEST_BYTES, max_length=GROUPS * DIGEST_BYTES)]
    first: Annotated[int, Meta(ge=0, lt=GROUPS)]


class Differing(Struct, frozen=True, array_like=True, tag="differing"):
    """The next groups that differ (a byte each) and their note ids. Empty when no more groups differ."""

    groups: Annotated[bytes, Meta(max_length=GROUPS)]
    ids: _Bytes


class Trade(Struct, frozen=True, array_like=True, tag="trade"):
    """Notes for the peer, and the ids of the notes that we request."""

    notes: tuple[Annotated[bytes, Meta(max_length=NOTE_BYTES_MAX)], ...]
    wanted: _Bytes


class NoteBatch(Struct, frozen=True, array_like=True, tag="notes"):
    """As many of the requested notes as fit into one message."""

    notes: tuple[Annotated[bytes, Meta(max_length=NOTE_BYTES_MAX)], ...]


_read_request = msgspec.msgpack.Decoder(GroupDigests | Trade).decode
_read_differing = msgspec.msgpack.Decoder(Differing).decode
_read_notes = msgspec.msgpack.Decoder(NoteBatch).decode


def answer(holder: Holder, request: bytes) -> tuple[bytes, int]:
    """The answer to a request, and the number of new notes in the request.

    Raises:
        RemoteProtocolError: malformed.
        PolicyError: the request contains a forged note.
    """
    asked = _parsed(_read_request, request)
    if isinstance(asked, GroupDigests):
        return msgspec.msgpack.encode(_differing(holder.ids(), asked)), 0
    count = holder.take(asked.notes) if asked.notes else 0
    return msgspec.msgpack.encode(NoteBatch(tuple(_batch(holder.read(_split(asked.wanted)))))), count


def exchange(holder: Holder) -> Generator[bytes, bytes, int]:
    """The client side: yields requests, receives answers by `send`, and returns the number of new notes.

    Raises:
        RemoteProtocolError: an answer is malformed.
        PolicyError: a received note is forged.
    """
    first, came = 0, 0
    while first < GROUPS:
        ids = holder.ids()
        reply = _parsed(_read_differing, (yield msgspec.msgpack.encode(GroupDigests(_digests(ids), first))))
        if max(reply.groups, default=-1) < first:
            break
        theirs, groups = set(_split(reply.ids)), set(reply.groups)
        ours = {identity for identity in ids if identity[0] in groups}
        came += yield from _trade(holder, ours - theirs, theirs - ours)
        first = max(reply.groups) + 1
    return came


def _trade(holder: Holder, lacking: set[bytes], wanted: set[bytes]) -> Generator[bytes, bytes, int]:
    came = 0
    ours = holder.read(sorted(lacking))
    while (batch := tuple(_batch(ours))) or wanted:
        asked = b"".join(sorted(wanted)[: IDS_BYTES_MAX // ID_BYTES // 2])
        notes = _parsed(_read_notes, (yield msgspec.msgpack.encode(Trade(batch, asked)))).notes
        taken = holder.take(notes) if notes else 0
        came += taken
        wanted = wanted - {bytes.fromhex(Note.read(note).id) for note in notes} if taken else set()
    return came


def _differing(ids: Sequence[bytes], asked: GroupDigests) -> Differing:
    ours = _digests(ids)
    members = {
        group: list(found)[:GROUP_IDS_MAX] for group, found in groupby(ids, key=lambda identity: identity[0])
    }
    groups, found = bytearray(), bytearray()
    for group in range(asked.first, GROUPS):
        at = slice(group * DIGEST_BYTES, (group + 1) * DIGEST_BYTES)
        if ours[at] != asked.digests[at]:
            groups.append(group)
            found += b"".join(members.get(group, ()))
        if len(found) > IDS_BYTES_MAX:
            break
    return Differing(bytes(groups), bytes(found))


def _digests(ids: Iterable[bytes]) -> bytes:
    """The truncated SHA-256 of each group's sorted ids; zeros for an empty group."""
    digests = bytearray(GROUPS * DIGEST_BYTES)
    for group, found in groupby(ids, key=lambda identity: identity[0]):
        digest = hashlib.sha256(b"".join(found)).digest()[:DIGEST_BYTES]
        digests[group * DIGEST_BYTES : (group + 1) * DIGEST_BYTES] = digest
    return bytes(digests)


def _batch(notes: Iterator[bytes]) -> Iterator[bytes]:
    """Takes the notes for one message, and leaves the rest in the iterator."""
    size = 0
    while size < NOTES_BYTES_MAX and (note := next(notes, None)) is not None:
        size += len(note)
        yield note


def _split(ids: bytes) -> list[bytes]:
    if len(ids) % ID_BYTES:
        raise RemoteProtocolError("a truncated note id")
    return [ids[at : at + ID_BYTES] for at in range(0, len(ids), ID_BYTES)]


def _parsed[T](parse: Callable[[bytes], T], message: bytes) -> T:
    try:
        return parse(message)
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"not a message about notes: {error}") from error
