"""Splits the work on many files into transactions of the index.

A transaction rewrites the record of each blob that it changes, and a record lists all files of its blob. A data set may
have thousands of equal files, such as labels or empty files. So equal files go together, and more of them fit a batch.
"""

from itertools import batched
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from megalfs.engine.formats.ids import Oid


BLOBS_MAX = 256  # a transaction takes longer than the work on one file
FILES_MAX = 4096


def batches[T](files: Iterable[T], oid_of: Callable[[T], Oid]) -> Iterator[list[T]]:
    """Yields the files in batches. Equal files follow the first of their kind."""
    by_oid: dict[Oid, list[T]] = {}
    for file in files:
        by_oid.setdefault(oid_of(file), []).append(file)
    batch: list[T] = []
    blobs = 0
    for equal in by_oid.values():
        for some in batched(equal, FILES_MAX, strict=False):
            if blobs == BLOBS_MAX or len(batch) + len(some) > FILES_MAX:
                yield batch
                batch, blobs = [], 0
            batch += some
            blobs += 1
    if batch:
        yield batch
