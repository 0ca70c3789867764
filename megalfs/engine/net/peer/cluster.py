"""Cluster membership. A node is ours if it knows the secret: 32 random bytes in a file on each machine.

    proof = derive(secret, "cluster", sender's key, receiver's key)

TLS has authenticated both keys, so a third party cannot reuse a proof, and the receiver cannot reflect it. Untrusted
peers get a proof too, and could test passwords against it. The secret must therefore be random. A node without a secret
sends random bytes, which are indistinguishable from a proof.

While a secret is being replaced, its file has several, the newest first. A node proves each, and accepts any.
"""

import hmac
import re
import threading
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from pathlib import Path
from secrets import token_bytes

from megalfs.engine.net.peer.sealed import SECRET_BYTES, derive
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import ConfigError, NotAuthorisedError
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.text import decode_text

SECRETS_MAX = 4  # that a node proves
_SECRET = re.compile(r"[0-9a-fA-F]{64}\Z")


class Cluster:
    """Makes this node's proofs, and records the peers that sent a valid proof. Thread-safe."""

    def __init__(
        self, own: NodeKey, known: Sequence[bytes] = (), *, trusted: frozenset[NodeKey] = frozenset()
    ) -> None:
        """
        Args:
            known: the secrets, newest first.
            trusted: further keys that `relies_on` accepts.
        """
        self.own = own
        self._secrets = tuple(known)
        self._trusted = trusted
        self._proven: dict[NodeKey, frozenset[str]] = {}  # the fingerprints of each member's secrets
        self._lock = threading.Lock()

    @property
    def is_alone(self) -> bool:
        """Whether this node has no secret, so that no peer can be ours."""
        return not self._secrets

    def proof(self, peer: NodeKey) -> bytes:
        """The proofs that we know the secrets. They are valid only for `peer`."""
        if not self._secrets:
            return token_bytes(SECRET_BYTES)
        return b"".join(
            derive(each, b"cluster", self.own.raw, peer.raw) for each in self._secrets[:SECRETS_MAX]
        )

    def hear(self, peer: NodeKey, proof: bytes) -> None:
        """Records a peer as ours if its proof is valid. Ignores an invalid proof."""
        sent = [proof[at : at + SECRET_BYTES] for at in range(0, SECRETS_MAX * SECRET_BYTES, SECRET_BYTES)]
        with self._lock:
            for secret in self._secrets:
                right = derive(secret, b"cluster", peer.raw, self.own.raw)
                if any(hmac.compare_digest(right, each) for each in sent):
                    self._proven[peer] = self.proven_by(peer) | {fingerprint(secret)}

    def use(self, known: Sequence[bytes]) -> Callable[[NodeKey], bool]:
        """Changes the secrets. Returns whether a peer must prove itself again. A stranger may have a new secret."""
        with self._lock:
            is_new = not set(known) <= set(self._secrets)
            self._secrets, before = tuple(known), frozenset(self._proven)
            self._proven = {
                key: left for key, each in self._proven.items() if (left := each & self.fingerprints)
            }
            former = before.difference(self._proven)
        return lambda key: is_new or key in former

    @property
    def secrets(self) -> tuple[bytes, ...]:
        """Newest first."""
        return self._secrets

    @property
    def fingerprints(self) -> frozenset[str]:
        """Those of the secrets."""
        return frozenset(map(fingerprint, self._secrets))

    def proven_by(self, key: NodeKey) -> frozenset[str]:
        """The fingerprints of the secrets that a peer has proven."""
        return self._proven.get(key, frozenset())

    def trust(self, keys: frozenset[NodeKey]) -> None:
        """Replaces the trusted keys, after the settings were read again."""
        self._trusted = keys

    def has(self, key: NodeKey | None) -> bool:
        """Whether an authenticated key is ours."""
        return key == self.own or key in self._proven

    @property
    def members(self) -> frozenset[NodeKey]:
        """The keys that have proven their membership so far."""
        with self._lock:
            return frozenset([self.own, *self._proven])

    def shared_keys(self, name: str) -> set[NodeKey]:
        """The keys that own a name if it is shared; one for each secret."""
        return {_shared_public(secret, name) for secret in self._secrets}

    def relies_on(self, key: NodeKey) -> bool:
        """Whether a peer may read an origin on our behalf. A node without a cluster trusts every peer to do so."""
        return self.is_alone or self.has(key) or key in self._trusted


@lru_cache(8192)
def shared_key(secret: bytes, name: str) -> SigningKey:
    """The key with which any member signs a shared name and its channels."""
    return SigningKey(derive(secret, b"shared name", main_name(name).encode()))


@lru_cache(8192)
def _shared_public(secret: bytes, name: str) -> NodeKey:
    return shared_key(secret, name).public


def fingerprint(secret: bytes) -> str:
    """Names a secret in tickets and orders, and tells nothing of it."""
    return derive(secret, b"fingerprint").hex()[:32]


def still_valid(known: Sequence[bytes], ended: Collection[str]) -> tuple[bytes, ...]:
    """Leaves out the secrets that have ended. A machine that has no other keeps them, and stays closed."""
    return tuple(each for each in known if fingerprint(each) not in ended) or tuple(known)


def has_ended(known: Sequence[bytes], ended: Collection[str]) -> bool:
    """Whether a machine has secrets, and all have ended."""
    return bool(known) and all(fingerprint(each) in ended for each in known)


def secret_ended_error() -> NotAuthorisedError:
    """What a machine says once `has_ended`."""
    return NotAuthorisedError(
        "this machine's cluster secret has ended, so it gets no new versions",
        hint="with the new ticket: megalfs cluster join FILE; or: megalfs cluster leave",
    )


def secrets_in_force(path: str, ended: Collection[str]) -> tuple[bytes, ...]:
    """Reads the secrets that have not ended. Raises as `read_secrets`."""
    return still_valid(read_secrets(path), ended)


def read_secrets(path: str) -> tuple[bytes, ...]:
    """Reads secrets from a file with 64 hex digits a line. An empty `path` gives no secrets.

    Raises:
        NotAuthorisedError: this user may not read the file.
        ConfigError: the file is unreadable or malformed.
    """
    if not path:
        return ()
    try:
        lines = decode_text(Path(path).read_bytes(), name=f"cluster_secret: {path!r}").split()
    except PermissionError as error:
        raise NotAuthorisedError(f"cluster_secret: {path!r} is not readable by this user") from error
    except OSError as error:
        raise ConfigError(f"cluster_secret: cannot read {path!r}: {error.strerror}") from error
    if not lines or not all(_SECRET.match(line) for line in lines):
        raise ConfigError(
            f"cluster_secret: {path!r} does not have 64 hex digits a line",
            hint="megalfs auth new-cluster FILE writes a valid secret; a password could be guessed",
        )
    return tuple(map(bytes.fromhex, lines))
