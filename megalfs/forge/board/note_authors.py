"""The Nostr key that signs this host's notes: the node's own, unless the user has imported a key."""

from typing import TYPE_CHECKING

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import StoreError, UsageError
from megalfs.forge.board.core.notes import NoteAuthor

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.root import Root

SECRET_BYTES = 32


def load_note_author(root: Root, private: SigningKey, *, name: str = "") -> NoteAuthor:
    """Loads the author that signs a host's notes.

    Args:
        private: the host's signing key.
        name: the user's display name.
    """
    path = _path(root)
    with map_os_errors(f"cannot read the key {str(path)!r}"):
        try:
            text = path.read_text(encoding="ascii", errors="replace").strip()
        except FileNotFoundError:
            return NoteAuthor.of(private, name=name)
    try:
        return NoteAuthor.of(private, name=name, secret=_secret(text))
    except ValueError as error:
        raise StoreError(
            f"damaged key: {str(path)!r}", hint="megalfs auth import-nostr writes it again"
        ) from error


def keep_nostr_key(root: Root, private: SigningKey, secret: bytes) -> tuple[Path, NoteAuthor]:
    """Stores a Nostr key that signs all later notes.

    Raises:
        UsageError: `secret` is not a valid key.
    """
    try:
        author = NoteAuthor.of(private, secret=_secret(secret.hex()))
    except ValueError as error:
        raise UsageError("not a Nostr key") from error
    path = _path(root)
    with map_os_errors(f"cannot write the key {str(path)!r}"):
        write_atomic(path, secret.hex().encode() + b"\n", durable=True)
    return path, author


def _secret(text: str) -> bytes:
    """Parses a hex secret. Raises ValueError, as libsecp256k1 does for an invalid scalar."""
    secret = bytes.fromhex(text)
    if len(secret) != SECRET_BYTES:
        raise ValueError("wrong length")
    return secret


def _path(root: Root) -> Path:
    return root.host / "nostr.key"
