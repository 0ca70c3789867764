"""Helpers for tests of manifests: random bytes, and the manifest that a publisher would make of them."""

from collections.abc import Iterable

import numpy as np

import megalfs_ext
from megalfs.engine.chunk.chunker import chunk_buffer
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.digests import digests_from_bytes
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.profile import DEFAULT_PROFILE, Profile
from megalfs.engine.protocol.bitfield import Bitfield


def publish(blob: bytes, profile: Profile = DEFAULT_PROFILE) -> Manifest:
    """Builds a manifest as a publisher does, in one call."""
    ends, layout = chunk_buffer(blob, profile)
    hasher = megalfs_ext.ChainHasher()
    sha256 = hasher.update(blob, ends)
    return Manifest(
        oid=Oid(hasher.digest()),
        size=len(blob),
        profile=profile.id,
        layout=layout,
        lengths=np.diff(ends, prepend=np.uint64(0)).astype(np.uint32),
        blake3=digests_from_bytes(megalfs_ext.blake3_many(blob, ends)),
        sha256=digests_from_bytes(sha256),
        states=digests_from_bytes(hasher.states()),
    )


def noise(size: int, seed: int = 1) -> bytes:
    return np.random.default_rng(seed).bytes(size)


def bitfield_of(size: int, runs: Iterable[tuple[int, int]]) -> Bitfield:
    """The pieces of `runs`, each (first, count)."""
    field = Bitfield(size)
    for first, count in runs:
        field.add(first, count)
    return field
