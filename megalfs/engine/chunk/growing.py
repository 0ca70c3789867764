"""The pieces of a growing blob. No node has the whole blob yet, so it cannot have a manifest.

`Growing` takes the place of the manifest. Its pieces have a fixed length, so the oid and size are enough to join the
swarm. The node that reads a piece from the origin signs its digest. This *claim* travels with the piece, so a peer that
alters the bytes is detected at once. A signature costs more than hashing a small piece, so the node signs a claim only
when it first sends the piece. While no peer waits, the node *defers* the digest too, and keeps only a checksum.

Only the SHA-256 of the whole blob proves the pieces. If it fails, the claims identify the node that read wrong bytes.
"""

import hashlib
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import filterfalse
from typing import Self

import numpy as np
from msgspec import field

import megalfs_ext
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.chunk.parts import Parts
from megalfs.engine.formats.digests import DIGEST_BYTES
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.layout import Plain
from megalfs.engine.formats.profile import DEFAULT_PROFILE
from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.signing import SIGNATURE_BYTES, SigningKey, verify
from megalfs.errors import PolicyError
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

UNSIGNED_BYTES = DIGEST_BYTES + KEY_BYTES
CLAIM_BYTES = UNSIGNED_BYTES + SIGNATURE_BYTES
_SUM = np.dtype("<u8")
_SUMS_TAG = b"S"  # makes the length of a record odd, so that no version takes it for a claim
SIZE_MIN = 4 << 20  # each node reads a smaller blob itself, which is faster than finding peers
SIZE_MAX = 1 << 40  # no manifest can describe a larger blob, and a claimed size may be nonsense
ROUNDS = 2
"""The number of rounds that may fail on false claims. Afterwards each node trusts only its own reads."""
PIECE_BYTES_SMALL = 128 << 10  # quick to forward, and no larger than a part of an ordinary chunk
PIECE_BYTES_LARGE = 1 << 20
LARGE_BYTES = 1 << 30  # larger blobs use large pieces: 133,000 for 140 GB


class _Pieces(Parts):
    """Pieces that are each sent with a claim."""

    def proof_bytes(self, first: int, count: int) -> int:  # noqa: ARG002 - other parts differ
        return CLAIM_BYTES * count


def _id_of(oid: Oid, size: int, round_: int) -> ManifestId:
    text = b"megalfs:growing:v1\0" + oid.raw + size.to_bytes(8, "big") + bytes((round_,))
    return ManifestId(hashlib.sha256(text).digest())


class Growing(Manifest, frozen=True, eq=False, kw_only=True, dict=True):
    """The pieces of a blob and their claims so far. `blake3` is filled as pieces arrive.

    Attributes:
        round: how many times the swarm of this blob has ended with wrong bytes.
        liars: keys whose claims are no longer accepted.
        key: this node's key, which signs the pieces that it reads itself.
        contradicted: pieces for which two nodes claimed different bytes, so that one claim is false.
    """

    key: SigningKey
    round: int = 0
    liars: frozenset[NodeKey] = frozenset()
    contradicted: set[int] = field(default_factory=set)
    _claims: dict[int, bytes] = field(default_factory=dict)
    # The checksums of deferred pieces. `accept` adds a claim before it removes a checksum, so look here first.
    _deferred: dict[int, int] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        oid: Oid,
        size: int,
        key: SigningKey,
        *,
        round: int = 0,
        liars: frozenset[NodeKey] = frozenset(),
    ) -> Self:
        """Creates the pieces of a blob of `size` bytes, without claims."""
        length = PIECE_BYTES_SMALL if size <= LARGE_BYTES else PIECE_BYTES_LARGE
        lengths = np.full(-(-size // length), length, np.uint32)
        lengths[-1:] = size - length * (len(lengths) - 1)
        digests = np.zeros((len(lengths), DIGEST_BYTES), np.uint8)
        growing = cls(
            oid=oid,
            size=size,
            profile=DEFAULT_PROFILE.id,
            layout=Plain("growing"),
            lengths=lengths,
            blake3=digests,
            sha256=np.zeros_like(digests),
            states=np.zeros((0, DIGEST_BYTES), np.uint8),
            key=key,
            round=round,
            liars=liars,
        )
        digests.setflags(write=True)
        return growing

    @classmethod
    def named(
        cls,
        manifest_id: ManifestId,
        oid: Oid,
        size: int,
        key: SigningKey,
        *,
        liars: frozenset[NodeKey] = frozenset(),
    ) -> Self | None:
        """Returns the growing blob with this swarm id; None if the id belongs to an ordinary manifest."""
        rounds = (each for each in range(ROUNDS) if _id_of(oid, size, each) == manifest_id)
        found = next(rounds, None)
        return None if found is None else cls.of(oid, size, key, round=found, liars=liars)

    @cached_property
    def id(self) -> ManifestId:
        """The swarm's id, which is the same on every node."""
        return _id_of(self.oid, self.size, self.round)

    @cached_property
    def parts(self) -> Parts:
        """The units in which a swarm fetches this blob: its pieces, each with its claim."""
        return _Pieces(self.lengths, self.offsets)

    @cached_property
    def _digests(self) -> memoryview:
        """The bytes of `blake3`. A memoryview is quicker to write to."""
        return self.blake3.data.cast("B")

    def claim(self, piece: int) -> bytes | None:
        """The claim of a piece; None if the piece is missing or deferred. Our own claim may be unsigned."""
        return self._claims.get(piece)

    def own_claim(self, digest: bytes) -> bytes:
        """An unsigned claim for a piece that we read from the origin or from a local file."""
        return digest + self.key.public.raw

    def signed_claim(self, piece: int) -> bytes:
        """The claim of an accepted piece, as peers need it."""
        claim = self._claims[piece]
        if len(claim) == UNSIGNED_BYTES:
            claim = self._claims[piece] = self.sign(piece, claim[:DIGEST_BYTES])
        return claim

    def sign(self, piece: int, digest: bytes) -> bytes:
        """Our signed claim that a piece has this digest."""
        return self.own_claim(digest) + self.key.sign("piece", self._subject(piece, digest))

    def digests_of(self, run: Run, content: bytes | memoryview) -> list[bytes]:
        """Hashes each piece of a run."""
        ends = self.offsets[run.first + 1 : run.end + 1] - self.offsets[run.first]
        digests = megalfs_ext.blake3_many(content, ends)
        return [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]

    def defer(self, run: Run, content: memoryview) -> bool:
        """Records pieces that we read from the origin, without hashing them. False if they need claims now.

        These need claims: pieces that arrived before, pieces of zeros (a resume finds holes by their digests), a short
        last piece, and all pieces after a failed round. One thread at a time may record and write pieces.
        """
        pieces = range(run.first, run.end)
        if self.round or not (
            self._deferred.keys().isdisjoint(pieces) and self._claims.keys().isdisjoint(pieces)
        ):
            return False
        sums = self._sums(content)
        if len(sums) < run.count or 0 in sums:
            return False
        self._deferred.update(zip(pieces, sums, strict=True))
        return True

    def _sums(self, content: bytes | memoryview) -> list[int]:
        """The sum of each full piece's 64-bit words. It detects lost writes, but would not detect a forgery."""
        length = int(self.lengths[0])
        count, words = len(content) // length, length // _SUM.itemsize
        sums: list[int] = (
            np.frombuffer(content, _SUM, count * words).reshape(count, words).sum(axis=1).tolist()
        )
        return sums

    def intact(self, first: int, content: bytes | memoryview) -> set[int]:
        """The deferred pieces that match their checksums. `content` starts at piece `first` of our own file."""
        sums = enumerate(self._sums(content), first)
        return {piece for piece, checksum in sums if self._deferred.get(piece) == checksum}

    def claim_deferred(self, run: Run, read: Callable[[int, int], bytes]) -> bool:
        """Hashes and claims the deferred pieces of a run. False if one of them has changed on disk.

        Args:
            read: reads our own file, given a length and an offset.
        """
        pieces = range(run.first, run.end)
        for piece in filter(self._deferred.__contains__, pieces):
            offset, length = self.run_extent(piece, 1)
            if self.intact(piece, content := read(length, offset)):
                self.accept(piece, self.own_claim(*self.digests_of(Run(piece, 1), content)))
        return self._deferred.keys().isdisjoint(pieces)

    def records(self, run: Run) -> Iterator[tuple[Run, bytes]]:
        """The arguments of `restore` for these pieces: a run with its checksums, or a piece with its claim."""
        pieces = range(run.first, run.end)
        sums = list(map(self._deferred.get, pieces))
        if None not in sums:
            yield run, _SUMS_TAG + np.array(sums, _SUM).tobytes()
            return
        for piece, checksum in zip(pieces, sums, strict=True):
            if checksum is not None:
                yield Run(piece, 1), _SUMS_TAG + checksum.to_bytes(_SUM.itemsize, "little")
            elif (claim := self._claims.get(piece)) is not None:
                yield Run(piece, 1), claim

    def restore(self, run: Run, record: bytes) -> None:
        """Accepts a record that an earlier pull saved. An unsigned one becomes ours, even if another host saved it."""
        if len(record) == len(_SUMS_TAG) + run.count * _SUM.itemsize:
            sums = enumerate(np.frombuffer(record[len(_SUMS_TAG) :], _SUM).tolist(), run.first)
            self._deferred.update({piece: checksum for piece, checksum in sums if piece not in self._claims})
        elif len(record) == UNSIGNED_BYTES:
            self.accept(run.first, self.own_claim(record[:DIGEST_BYTES]))
        elif len(record) == CLAIM_BYTES:
            self.accept(run.first, record)

    def check(self, piece: int, claim: bytes) -> bytes:
        """Verifies a peer's claim and returns the piece's digest.

        Raises:
            PolicyError: the signature is invalid, or the signer is in `liars`.
        """
        digest, key = claim[:DIGEST_BYTES], NodeKey(claim[DIGEST_BYTES:UNSIGNED_BYTES])
        if claim != self._claims.get(piece):
            if key in self.liars:
                raise PolicyError(f"{key} has signed false claims about {self.oid}")
            verify(key, "piece", self._subject(piece, digest), claim[UNSIGNED_BYTES:])
        return digest

    def accept(self, piece: int, claim: bytes) -> bool:
        """Records a claim that matches a piece's bytes, before they are written; False if it conflicts.

        A deferred piece conflicts only after `claim_deferred`.
        """
        known = self._claims.setdefault(piece, claim)  # atomic, so any thread may call
        self._deferred.pop(piece, None)
        if known is claim:
            self._digests[DIGEST_BYTES * piece : DIGEST_BYTES * (piece + 1)] = claim[:DIGEST_BYTES]
        if known[:DIGEST_BYTES] == claim[:DIGEST_BYTES]:
            return True
        self.contradicted.add(piece)
        return False

    def signer(self, piece: int) -> NodeKey | None:
        """The key that signed a piece's claim."""
        if piece in self._deferred:
            return self.key.public
        claim = self._claims.get(piece)
        return None if claim is None else NodeKey(claim[DIGEST_BYTES:UNSIGNED_BYTES])

    def signed_until(self, first: int, end: int, is_trusted: Callable[[NodeKey], bool]) -> int:
        """The first piece from `first` on that is neither deferred nor claimed by a trusted key, or `end`."""
        trusted = None
        for piece in filterfalse(self._deferred.__contains__, range(first, end)):
            key = self._claims.get(piece, b"")[DIGEST_BYTES:UNSIGNED_BYTES]
            if key != trusted and not (key and is_trusted(NodeKey(key))):
                return piece
            trusted = key
        return end

    def signers(self) -> set[NodeKey]:
        """All keys that signed claims for this blob."""
        own = {self.key.public} if self._deferred else set()
        keys = {claim[DIGEST_BYTES:UNSIGNED_BYTES] for claim in list(self._claims.values())}
        return own.union(map(NodeKey, keys))

    def contradicted_by(self, proven: Growing) -> set[NodeKey]:
        """Returns the keys whose claims differ from the proven digests."""
        differ = np.flatnonzero((self.blake3 != proven.blake3).any(axis=1)).tolist()
        return {key for piece in differ if piece in self._claims and (key := self.signer(piece)) is not None}

    def is_confirmed_by(self, later: Growing) -> bool:
        """Whether the origin has these bytes: each piece was read alike by two nodes, or by this node.

        Equal digests are not enough. One node may repeat a false claim in each round, among the claims of honest nodes.
        """
        return bool((self.blake3 == later.blake3).all()) and all(
            self.signer(piece) != (signer := later.signer(piece)) or signer == self.key.public
            for piece in range(len(self.lengths))
        )

    def _subject(self, piece: int, digest: bytes) -> bytes:
        return self.id.raw + piece.to_bytes(8, "big") + digest
