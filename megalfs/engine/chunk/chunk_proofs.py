"""Proofs of chunks that are fetched in parts. A proof comes from a peer or from the chunk's bytes."""

from typing import TYPE_CHECKING

import megalfs_ext
from megalfs.engine.chunk.parts import DIGEST_BYTES, Stretch

if TYPE_CHECKING:
    from megalfs.engine.chunk.manifest import Manifest


class ChunkProofs:
    """The known chaining values of each chunk's groups, at most 1/2000 of the blob's size. Thread-safe."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._known: dict[int, bytes] = {}

    def get(self, chunk: int) -> bytes | None:
        """The proof of a chunk, if it is known."""
        return self._known.get(chunk)

    def put(self, chunk: int, proof: bytes) -> bool:
        """Stores a proof from a peer; returns False if it does not match the chunk."""
        known = self._known.get(chunk)
        if known is not None:
            return known == proof
        if len(proof) != DIGEST_BYTES * self._manifest.parts.group_count(chunk):
            return False
        if megalfs_ext.blake3_join(proof) != self._manifest.blake3[chunk].tobytes():
            return False
        self._known[chunk] = proof
        return True

    def verifies(self, stretch: Stretch, view: memoryview) -> bool | None:
        """Whether the bytes match these parts of a chunk; None if the chunk's proof is not known."""
        known = self._known.get(stretch.chunk)
        if known is None:
            return None
        groups = self._manifest.parts.groups_of(stretch)
        wanted = known[DIGEST_BYTES * groups.start : DIGEST_BYTES * groups.stop]
        return megalfs_ext.blake3_groups(view, groups.start * megalfs_ext.GROUP_BYTES) == wanted
