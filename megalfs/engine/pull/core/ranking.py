"""The order in which a pull tries the manifests that peers offer.

The order only saves time; the proof decides whether a manifest is true. First comes a manifest that a trusted key
signed, then the one that the link names. Manifests with SHA-256 states follow, since they are proven in parallel and
from the end. A manifest without states needs a serial proof, and comes last. More peers break a tie.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum

from msgspec import Struct

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.protocol.signing import ManifestSignature
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey


class PeerAnswer(Enum):
    """The result of asking one peer."""

    ASKING = "asking"
    OFFERS = "offers"
    NOT_FOUND = "not found"
    NOT_YET = "not yet"
    UNREACHABLE = "unreachable"


class Offer(Struct, frozen=True):
    """One manifest at one peer. `size` and `is_complete` are what the peer says, unverified."""

    manifest_id: ManifestId
    peer: HostPort
    size: int
    signatures: tuple[ManifestSignature, ...]
    has_states: bool
    is_complete: bool
    key: NodeKey | None = None  # the peer's key, proven by its session
    is_far: bool = False  # handshakes with the peer take longer than a short file


class Candidate(Struct, frozen=True):
    """One manifest, the peers that offer it, and the trusted key that signed it, if any."""

    manifest_id: ManifestId
    peers: tuple[HostPort, ...]
    size: int
    trusted_by: NodeKey | None
    has_states: bool
    is_vouched: bool = False  # a cluster member has the whole blob under this manifest
    seeders: tuple[HostPort, ...] = ()  # those of `peers` that offer the whole blob
    is_far: bool = False  # all of `peers` are far


def rank(
    offers: Sequence[Offer],
    *,
    refuted: Iterable[ManifestId],
    named: ManifestId | None,
    trusted_keys: frozenset[NodeKey],
    size: int | None,
    is_member: Callable[[NodeKey | None], bool] = lambda _: False,
) -> list[Candidate]:
    """Returns the manifests worth trying, best first. Skips offers whose size differs from the pointer's."""
    by_id: dict[ManifestId, list[Offer]] = {}
    for offer in offers:
        if size is None or offer.size == size:
            by_id.setdefault(offer.manifest_id, []).append(offer)
    for manifest_id in refuted:
        by_id.pop(manifest_id, None)
    candidates = [
        _candidate(manifest_id, group, trusted_keys, is_member) for manifest_id, group in by_id.items()
    ]
    return sorted(
        candidates,
        key=lambda each: (
            each.trusted_by is None,
            each.manifest_id != named,
            not each.has_states,
            -len(each.peers),
            each.manifest_id,
        ),
    )


def _candidate(
    manifest_id: ManifestId,
    offers: Sequence[Offer],
    trusted: frozenset[NodeKey],
    is_member: Callable[[NodeKey | None], bool],
) -> Candidate:
    return Candidate(
        manifest_id,
        tuple(dict.fromkeys(offer.peer for offer in offers)),
        offers[0].size,
        next(filter(None, (_signer(offer, trusted) for offer in offers)), None),
        any(offer.has_states for offer in offers),
        any(offer.is_complete and is_member(offer.key) for offer in offers),
        tuple(offer.peer for offer in offers if offer.is_complete),
        all(offer.is_far for offer in offers),
    )


def _signer(offer: Offer, trusted: frozenset[NodeKey]) -> NodeKey | None:
    """Returns a trusted key with a valid signature. Signatures of other keys are ignored."""
    for signature in offer.signatures:
        if signature.key in trusted and signature.is_genuine(offer.manifest_id):
            return signature.key
    return None
