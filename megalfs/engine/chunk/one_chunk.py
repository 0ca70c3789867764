"""The manifest of a blob of one chunk. It follows from the blob's bytes in microseconds, so it is never stored."""

from functools import cache
from hashlib import sha256

import megalfs_ext
from megalfs.engine.formats.ids import DIGEST_BYTES, ManifestId, Oid
from megalfs.engine.formats.layout import Plain
from megalfs.engine.formats.manifest_fields import EncodedManifest, encode_manifest
from megalfs.engine.formats.profile import DEFAULT_PROFILE

ONE_CHUNK_BYTES_MAX = DEFAULT_PROFILE.min


class OneChunkManifest(EncodedManifest, frozen=True):
    """A manifest that `one_chunk_manifest` can make again. `encoded` is empty, since thousands wait for one commit."""

    blake3: bytes

    def encode(self) -> bytes:
        """Builds the encoded manifest."""
        return _filled(self.oid, self.size, self.blake3)


def one_chunk_manifest(content: bytes, oid: Oid | None = None) -> OneChunkManifest:
    """Builds the default profile's manifest for at most 64 KiB. Pass `oid` if it is proven already."""
    size = len(content)
    assert size <= ONE_CHUNK_BYTES_MAX
    oid = oid or Oid(sha256(content).digest())
    blake3 = megalfs_ext.blake3_many(content, size.to_bytes(8, "little")) if size else b""
    manifest_id = ManifestId(sha256(_filled(oid, size, blake3)).digest())
    return OneChunkManifest(manifest_id, oid, size, min(size, 1), b"", blake3)


def _filled(oid: Oid, size: int, blake3: bytes) -> bytes:
    if not size:
        return _encode(oid, 0, b"", b"")
    fields = oid.raw.hex().encode(), size, size.to_bytes(4, "little"), blake3, oid.raw
    return _template(len(str(size))) % fields


@cache
def _template(digits: int) -> bytes:
    """An encoded manifest with placeholders. Its padding depends only on the number of digits in the size."""
    oid, size = Oid(b"\xaa" * DIGEST_BYTES), 10 ** (digits - 1)
    length, digest = b"\xbb" * 4, b"\xcc" * DIGEST_BYTES
    template = _encode(oid, size, length, digest).replace(b"%", b"%%")
    for field in (str(oid).encode(), length, digest):
        template = template.replace(field, b"%b")
    return template.replace(b'"size":%d' % size, b'"size":%d')


def _encode(oid: Oid, size: int, length: bytes, digest: bytes) -> bytes:
    return encode_manifest(
        oid=oid,
        size=size,
        profile=DEFAULT_PROFILE.id,
        layout=Plain("small"),
        lengths=length,
        blake3=digest,
        sha256=digest,
        states=b"",
    )
