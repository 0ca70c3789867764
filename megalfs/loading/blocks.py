"""Cuts the wanted tensors of a file into blocks: runs of chunks that one thread reads, verifies and copies at once."""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from megalfs.engine.chunk.manifest import Manifest


class Span(Struct, frozen=True):
    """Bytes of a file that go to one place. They may be cut only at multiples of `unit`, such as whole numbers."""

    offset: int
    length: int
    unit: int = 1


class Piece(Struct, frozen=True):
    """The bytes from `start` to `end` of the file, which belong to the span with this index."""

    span: int
    start: int
    end: int


class Block(Struct, frozen=True):
    """The chunks that cover some pieces. `offset` and `size` are those of the chunks."""

    first: int
    count: int
    offset: int
    size: int
    pieces: Sequence[Piece]


def blocks_of(manifest: Manifest, spans: Sequence[Span], size_max: int) -> Iterator[Block]:
    """Blocks of about `size_max` bytes, in the order of the spans. Only wanted chunks are in a block.

    A chunk is in two blocks if a unit crosses its border.
    """
    pieces: list[Piece] = []
    for index, span in enumerate(spans):
        for piece in _pieces(manifest, index, span, size_max):
            if pieces and (piece.start != pieces[-1].end or piece.end - pieces[0].start > size_max):
                yield _block(manifest, pieces)
                pieces = []
            pieces.append(piece)
    if pieces:
        yield _block(manifest, pieces)


def _pieces(manifest: Manifest, index: int, span: Span, size_max: int) -> Iterator[Piece]:
    start, end = span.offset, span.offset + span.length
    while end - start > size_max:
        chunk, _ = manifest.chunks_covering(start + size_max, 0)
        border = int(manifest.offsets[chunk])
        if border <= start:  # a chunk that is longer than a block
            border = int(manifest.offsets[chunk + 1])
        units = max(1, (min(border, end) - start) // span.unit)
        yield Piece(index, start, start + units * span.unit)
        start += units * span.unit
    if start < end:
        yield Piece(index, start, end)


def _block(manifest: Manifest, pieces: Sequence[Piece]) -> Block:
    first, count = manifest.chunks_covering(pieces[0].start, pieces[-1].end - pieces[0].start)
    return Block(first, count, *manifest.run_extent(first, count), pieces)
