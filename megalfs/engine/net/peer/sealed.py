"""Tickets and encryption for lanes, the plain TCP connections that belong to a control connection.

Bulk data avoids TLS, which copies it in records of 16 KiB. The node that answered the control connection sends a random
secret over it. Both ends derive everything below from that secret and the two keys that TLS has proven. Nothing is
negotiated: each lane has one key and one direction.

    root    = derive(secret, "lanes", dialler's key, answerer's key)
    ticket  = magic, role, mode, number of the control connection, count; then 16 bytes of derive(root, "ticket", those)
    salt    = 16 random bytes from the sender, before its first block
    k       = derive(root, "seal", ticket without its last 16 bytes, salt, n >> 20)
    block n = length (4 bytes), AES-128-GCM of the data, tag (16 bytes); key k[:16], nonce k[16:28] XOR n

A block of length 0 ends a lane. A connection that ends without that block was cut. The receiver stops after any error,
since a block would be missing otherwise. An on-path attacker can cause each of these errors, so the peer is not blamed
for them.

Keys, secrets and roots must not appear in logs or error messages.
"""

import hmac
import secrets
import struct
from enum import IntEnum
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.errors import RemoteProtocolError
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

LANE_MAGIC = b"\0ML2"
SECRET_BYTES = 32
SALT_BYTES = 16
TAG_BYTES = 16
HEAD_BYTES = 4
BLOCK_BYTES = 256 << 10  # in a short run
BLOCK_BYTES_MAX = (1 << 20) + 4096  # a MiB of a file, and its headers
KEY_BLOCKS = 1 << 20  # blocks per key: about 1 TiB at most
COUNT_WINDOW = 256  # twice the lanes of a session
_TICKET = struct.Struct(">4sBBIQ")
TICKET_BYTES = _TICKET.size + 16


class Bulk(IntEnum):
    """The end that sends on a lane."""

    FROM_ANSWERER = 1
    FROM_DIALLER = 2


class Mode(IntEnum):
    """Whether a lane carries raw bytes or encrypted blocks."""

    PLAIN = 0
    SEALED = 1


def derive(key: bytes, kind: bytes, *parts: bytes) -> bytes:
    """32 bytes for one purpose: HKDF-Expand (RFC 5869) with SHA-256. Each part of a kind has a fixed length."""
    return hmac.digest(key, b"megalfs:" + kind + b":v1\0" + b"".join(parts) + b"\x01", "sha256")


def lane_root(secret: bytes, dialler: NodeKey, answerer: NodeKey) -> bytes:
    """The root key for the lanes of one control connection. TLS must have proven both node keys."""
    return derive(secret, b"lanes", dialler.raw, answerer.raw)


def machine_proof(own: NodeKey, peer: NodeKey) -> bytes:
    """A proof that we run on this machine, sent only on loopback. Random if the system has no boot id.

    Sending the boot id itself would reveal that one person uses two keys.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return secrets.token_bytes(32)
    return derive(boot, b"boot", own.raw, peer.raw)


class Ticket(Struct, frozen=True):
    """A single-use token that opens a lane. The dialler of the control connection sends it.

    `number` identifies the control connection, and is chosen by the answerer.
    """

    bulk: Bulk
    mode: Mode
    number: int
    count: int

    @property
    def head(self) -> bytes:
        """The encoded fields, without the MAC."""
        return _TICKET.pack(LANE_MAGIC, self.bulk, self.mode, self.number, self.count)

    def encode(self, root: bytes) -> bytes:
        """The encoded fields and their MAC."""
        return self.head + derive(root, b"ticket", self.head)[:16]

    @classmethod
    def parse(cls, octets: bytes) -> Ticket:
        """Parses a ticket. The caller then looks up the root by `number`. Raises RemoteProtocolError."""
        try:
            magic, bulk, mode, number, count = _TICKET.unpack(octets[: _TICKET.size])
            ticket = cls(Bulk(bulk), Mode(mode), number, count)
        except (struct.error, ValueError) as error:
            raise RemoteProtocolError("a malformed lane ticket") from error
        if magic != LANE_MAGIC or len(octets) != TICKET_BYTES:
            raise RemoteProtocolError("a malformed lane ticket")
        return ticket

    def is_genuine(self, octets: bytes, root: bytes) -> bool:
        """Whether the ticket's MAC was made with `root`."""
        return hmac.compare_digest(octets, self.encode(root))


class Counts:
    """The answerer's replay window for the tickets of one control connection. Use it only for genuine tickets."""

    def __init__(self) -> None:
        self._top = 0
        self._seen: set[int] = set()

    def take(self, count: int) -> bool:
        """Whether this count may open a lane. Rejects a count that was used before or is too old."""
        if count <= self._top - COUNT_WINDOW or count in self._seen:
            return False
        self._top = max(self._top, count)
        self._seen = {each for each in (*self._seen, count) if each > self._top - COUNT_WINDOW}
        return True


class Seal:
    """One end of one sealed lane."""

    def __init__(self, root: bytes, ticket: Ticket, salt: bytes, *, sends: bool) -> None:
        assert len(salt) == SALT_BYTES
        self._root = root
        self._info = ticket.head + salt
        self._sends = sends
        self._count = 0
        self._cipher: AESGCM
        self._invalid: type[Exception]
        self._iv = 0
        self.is_ended = False

    def seal(self, octets: memoryview, block: memoryview) -> memoryview:
        """Encrypts the next block. Empty `octets` make the final block.

        Args:
            octets: at most BLOCK_BYTES_MAX bytes.
            block: the output buffer, longer by HEAD_BYTES and TAG_BYTES. The used part is returned.
        """
        assert len(octets) <= BLOCK_BYTES_MAX
        nonce = self._next_nonce(sends=True)
        head = len(octets).to_bytes(HEAD_BYTES, "big")
        block = block[: HEAD_BYTES + len(octets) + TAG_BYTES]
        block[:HEAD_BYTES] = head
        self._cipher.encrypt_into(nonce, octets, head, block[HEAD_BYTES:])
        self.is_ended = not octets
        return block

    @staticmethod
    def size_of(head: bytes) -> int:
        """The data length in a block's header. Raises RemoteProtocolError if too large, before any data is read."""
        size = int.from_bytes(head, "big")
        if size > BLOCK_BYTES_MAX:
            raise RemoteProtocolError(f"a block on a lane is too long: {size} bytes")
        return size

    def open(self, head: bytes, sealed: memoryview, octets: memoryview) -> None:
        """Reads the next block into `octets`, which has the size given in `head`.

        Raises:
            RemoteProtocolError: it is not the next block that the other end wrote.
        """
        nonce = self._next_nonce(sends=False)
        try:
            self._cipher.decrypt_into(nonce, sealed, head, octets)
        except self._invalid as error:
            raise RemoteProtocolError("a lane was changed in transit") from error
        self.is_ended = not octets

    def _next_nonce(self, *, sends: bool) -> bytes:
        """A unique nonce for the next block. The lane counts as ended until the block is done, so errors are final."""
        if self.is_ended or sends != self._sends:
            raise RemoteProtocolError("a lane is used after its end, or in the wrong direction")
        self.is_ended = True
        if self._count % KEY_BLOCKS == 0:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM

            self._invalid = InvalidTag
            generation = (self._count // KEY_BLOCKS).to_bytes(4, "big")
            key = derive(self._root, b"seal", self._info, generation)
            self._cipher, self._iv = AESGCM(key[:16]), int.from_bytes(key[16:28], "big")
        nonce = self._iv ^ self._count
        self._count += 1
        return nonce.to_bytes(12, "big")
