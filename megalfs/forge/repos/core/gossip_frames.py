"""The encoding of gossip. Each frame holds one message: a u8 type, then

    1 announce  u8 TTL (times that it may still be relayed), 64 bytes signature, payload
    2 digest    32 bytes over all known announcements except kind `node`; u32 milliseconds to the next digest
    3 have      (32 bytes key, 32 bytes digest of that key's announcements), at least one
    4 want      (32 bytes key), at least one

A malformed frame raises `RemoteProtocolError`. An unknown type decodes to None, so that types can be added.
"""

from typing import assert_never

from msgspec import Struct

from megalfs.engine.protocol.signing import SIGNATURE_BYTES
from megalfs.errors import RemoteProtocolError
from megalfs.forge.repos.core.announcements import PAYLOAD_BYTES_MAX
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

TTL_MAX = 64
KEYS_MAX = 512  # per frame: 32 KiB
DIGEST_BYTES = 32
_ANNOUNCE, _DIGEST, _HAVE, _WANT = range(1, 5)
_ANNOUNCE_HEAD = 2 + SIGNATURE_BYTES


class Announce(Struct, frozen=True, gc=False):
    """An announcement that is not verified yet."""

    ttl: int
    signature: bytes
    payload: bytes


class DigestFrame(Struct, frozen=True, gc=False):
    """The digest of all that a node knows. A neighbour that skips several digests in a row counts as gone."""

    digest: bytes
    interval_ms: int


class Have(Struct, frozen=True, gc=False):
    """Keys, each with the digest of its announcements."""

    digests: tuple[tuple[NodeKey, bytes], ...]


class Want(Struct, frozen=True, gc=False):
    """Requests all announcements of these keys."""

    keys: tuple[NodeKey, ...]


Frame = Announce | DigestFrame | Have | Want


def encode(frame: Frame) -> bytes:
    """One frame."""
    match frame:
        case Announce(ttl, signature, payload):
            return bytes((_ANNOUNCE, ttl)) + signature + payload
        case DigestFrame(digest, interval_ms):
            return bytes((_DIGEST,)) + digest + interval_ms.to_bytes(4, "big")
        case Have(digests):
            return bytes((_HAVE,)) + b"".join(key.raw + digest for key, digest in digests)
        case Want(keys):
            return bytes((_WANT,)) + b"".join(key.raw for key in keys)
        case _:
            assert_never(frame)


def decode(frame: bytes) -> Frame | None:
    """Reads `encode`; None for a type that a later version may know.

    Raises:
        RemoteProtocolError: anything else.
    """
    kind, body = frame[:1], frame[1:]
    if kind == bytes((_ANNOUNCE,)):
        if not _ANNOUNCE_HEAD < len(frame) <= _ANNOUNCE_HEAD + PAYLOAD_BYTES_MAX or frame[1] > TTL_MAX:
            raise RemoteProtocolError(f"a malformed announcement of {len(frame)} bytes")
        return Announce(frame[1], frame[2:_ANNOUNCE_HEAD], frame[_ANNOUNCE_HEAD:])
    if kind == bytes((_DIGEST,)):
        if len(body) != DIGEST_BYTES + 4:
            raise RemoteProtocolError(f"a digest has an invalid length: {len(body)} bytes")
        return DigestFrame(body[:DIGEST_BYTES], int.from_bytes(body[DIGEST_BYTES:], "big"))
    if kind == bytes((_HAVE,)):
        return Have(tuple((NodeKey(each[:KEY_BYTES]), each[KEY_BYTES:]) for each in _parts(body, 64)))
    if kind == bytes((_WANT,)):
        return Want(tuple(NodeKey(each) for each in _parts(body, KEY_BYTES)))
    if not kind:
        raise RemoteProtocolError("an empty frame")
    return None


def _parts(body: bytes, size: int) -> list[bytes]:
    count = len(body) // size
    if len(body) % size or not 1 <= count <= KEYS_MAX:
        raise RemoteProtocolError(f"a list of keys has an invalid length: {len(body)} bytes")
    return [body[start : start + size] for start in range(0, len(body), size)]
