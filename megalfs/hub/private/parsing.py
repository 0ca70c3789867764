"""Parses what the Hub's clients upload: commits, and Xet's xorbs and shards. All errors are UsageError.

A xorb is a run of compressed chunks. A shard says which chunks of which xorbs make up each file.
"""

import hashlib
import struct
from collections.abc import Callable, Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct

from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault
from megalfs.errors import UsageError

FILE_BYTES_MAX = 1 << 40
CHUNK_BYTES_MAX = 128 << 10
CHUNKS_MAX = 1 << 16  # in one xorb; hf_xet puts 8,192 into it
WARNING_CHARS_MAX = 2000
Sha256 = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Size = Annotated[int, Meta(ge=0, le=FILE_BYTES_MAX)]
_ENTRY = struct.Struct("<4Q4I")  # each part of a shard: a hash and four numbers
_END = (2**64 - 1,) * 4
_HAS_PROOFS, _HAS_SHA256 = 1 << 31, 1 << 30
_LZ4, _GROUPED_LZ4 = 1, 2


class Change(Struct, frozen=True, rename="camel"):
    """The value of one line of a commit. Its key says which fields count."""

    summary: str = ""
    parent_commit: str | None = None
    path: str = ""
    content: bytes = b""
    oid: Sha256 | None = None
    size: Size | None = None


class _Keyed(Struct):
    key: str
    value: Change


class XorbRange(NamedTuple):
    """Some chunks of a xorb."""

    xorb: str
    start: int
    stop: int


class XorbChunk(NamedTuple):
    """A chunk's place in its xorb, its compression, and its size without that."""

    offset: int
    stored: int
    scheme: int
    size: int


def decoded[T](body: bytes, kind: type[T]) -> T:
    """Reads JSON."""
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as error:
        raise UsageError(f"the request is malformed: {error}") from error


def warning(notes: Sequence[str]) -> dict[str, str]:
    """The header that clients show to their user. They show each topic once, so the topic is a digest."""
    text = escape_for_terminal("; ".join(notes))[:WARNING_CHARS_MAX]
    return {"X-HF-Warning": f"{hashlib.sha256(text.encode()).hexdigest()[:16]}; {text}"} if text else {}


def commit_line(text: bytes) -> tuple[str, Change]:
    """The key and the value of one line."""
    line = decoded(text, _Keyed)
    if line.key not in {"header", "file", "lfsFile", "deletedFile", "deletedFolder"}:
        raise UsageError(f"{line.key[:40]!r} in a commit is not offered")
    if line.key == "lfsFile" and line.value.oid is None:
        raise UsageError("a large file of the commit has no SHA-256")
    if line.key in {"file", "lfsFile"} and (fault := path_fault(line.value.path)):
        raise UsageError(f"the path {line.value.path[:200]!r} is refused: {fault}")
    return line.key, line.value


def shard_files(shard: bytes) -> dict[str, list[XorbRange]]:
    """The terms of each file, by the SHA-256 that the client claims."""

    def entry(number: int) -> tuple[int, ...]:
        if (number + 1) * _ENTRY.size > len(shard):
            raise UsageError("the shard is cut off")
        return _ENTRY.unpack_from(shard, number * _ENTRY.size)

    def digits(words: tuple[int, ...]) -> str:
        return "".join(f"{each:016x}" for each in words[:4])

    files, at = {}, 1  # after the header
    while (head := entry(at))[:4] != _END:
        flags, count = head[4:6]
        terms = [XorbRange(digits(each), *each[6:]) for each in map(entry, range(at + 1, at + 1 + count))]
        at += 1 + count * (2 if flags & _HAS_PROOFS else 1)
        if flags & _HAS_SHA256:
            files[digits(entry(at))] = terms
            at += 1
    return files


def chunks_of(read: Callable[[int, int], bytes]) -> list[XorbChunk]:
    """The chunks of a xorb. `read` takes a size and an offset. Old clients append a footer, which is skipped."""
    chunks, at = list[XorbChunk](), 0
    while len(head := read(8, at)) == 8 and head[0] == 0:
        chunk = XorbChunk(
            at + 8, int.from_bytes(head[1:4], "little"), head[4], int.from_bytes(head[5:], "little")
        )
        if max(chunk.size, chunk.stored // 2) > CHUNK_BYTES_MAX or chunk.scheme > _GROUPED_LZ4:
            raise UsageError("a xorb has a chunk that is too large, or has an unknown compression")
        if len(chunks) == CHUNKS_MAX:
            raise UsageError(f"a xorb has more than {CHUNKS_MAX} chunks")
        chunks.append(chunk)
        at = chunk.offset + chunk.stored
    return chunks


def unpacked(read: Callable[[int, int], bytes], chunk: XorbChunk) -> bytes:
    """The bytes of a chunk."""
    from lz4.frame import LZ4FrameDecompressor

    content = read(chunk.stored, chunk.offset)
    if chunk.scheme >= _LZ4:
        try:
            content = LZ4FrameDecompressor().decompress(content, max_length=chunk.size + 1)
        except RuntimeError as error:
            raise UsageError(f"a chunk of a xorb is damaged: {error}") from error
    if len(content) != chunk.size:
        raise UsageError("a chunk of a xorb has a wrong size")
    if chunk.scheme != _GROUPED_LZ4:
        return content
    import numpy

    grouped, plain, at = numpy.frombuffer(content, "u1"), numpy.empty(len(content), "u1"), 0
    for group in (plain[first::4] for first in range(4)):  # each has every fourth byte
        group[:] = grouped[at : at + len(group)]
        at += len(group)
    return plain.tobytes()
