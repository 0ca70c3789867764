"""Errors as they are sent between nodes: a numeric kind and a human-readable line."""

from megalfs.errors import (
    BusyError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    PolicyError,
    TemporaryError,
    UsageError,
)
from megalfs.redact import without_paths

REASON_BYTES_MAX = 250
# The index is the number on the wire. An unknown number is read as the first kind.
_KINDS: tuple[type[MegalfsError], ...] = (
    TemporaryError,
    NotFoundError,
    NotAuthorisedError,
    BusyError,
    PolicyError,
    UsageError,
)


def refusal_of(error: MegalfsError) -> tuple[int, str]:
    """Returns the kind and text of an error, to send to the peer. The text names no local path."""
    kind = next((index for index, each in enumerate(_KINDS) if isinstance(error, each)), 0)
    return kind, shown(without_paths(str(error))).encode()[:REASON_BYTES_MAX].decode(errors="ignore")


def error_of(kind: int, reason: str) -> MegalfsError:
    """Rebuilds the error on the requesting node."""
    return _KINDS[kind if kind < len(_KINDS) else 0](shown(reason))


def shown(text: str) -> str:
    """Truncates untrusted text and replaces the characters that a terminal could interpret."""
    return "".join(char if char.isprintable() else "?" for char in text[:REASON_BYTES_MAX])
