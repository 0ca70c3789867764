"""The manifests of proven blobs of up to one segment. They have no SHA-256 states, so only their chunks are hashed."""

from array import array
from collections.abc import Mapping
from itertools import islice, pairwise

import megalfs_ext
from megalfs.engine.chunk.chunker import chunk_buffer
from megalfs.engine.chunk.one_chunk import ONE_CHUNK_BYTES_MAX, one_chunk_manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.manifest_fields import SEGMENT_BYTES, EncodedManifest
from megalfs.engine.formats.profile import DEFAULT_PROFILE


def one_segment_manifests(contents: Mapping[Oid, bytes]) -> dict[Oid, EncodedManifest]:
    """Builds the default profile's manifests. The chunks of all blobs share the lanes of one SHA-256 call."""
    manifests: dict[Oid, EncodedManifest] = {}
    cuts = {}
    chunks: list[memoryview] = []
    for oid, content in contents.items():
        assert len(content) <= SEGMENT_BYTES
        if len(content) <= ONE_CHUNK_BYTES_MAX:
            manifests[oid] = one_chunk_manifest(content, oid)
            continue
        ends, layout = chunk_buffer(content)
        own = [memoryview(content)[start:end] for start, end in pairwise([0, *ends.tolist()])]
        cuts[oid] = layout, array("I", map(len, own)), megalfs_ext.blake3_many(content, ends.data)
        if len(own) > 1:  # the digest of a single chunk is the oid
            chunks += own
    digests = iter(megalfs_ext.sha256_each(chunks))
    for oid, (layout, lengths, blake3) in cuts.items():
        manifests[oid] = EncodedManifest.of(
            oid=oid,
            size=len(contents[oid]),
            profile=DEFAULT_PROFILE,
            layout=layout,
            lengths=lengths,
            blake3=blake3,
            sha256=b"".join(islice(digests, len(lengths))) if len(lengths) > 1 else oid.raw,
            states=b"",
        )
    return manifests
