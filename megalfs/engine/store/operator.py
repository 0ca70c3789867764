"""Reads the private half of the operator's key, which only an operator's machines have."""

from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import ConfigError, PolicyError
from megalfs.syntax.text import decode_text

if TYPE_CHECKING:
    from megalfs.config import Settings

HOW_TO_BECOME = "an operator prints a ticket with that right: megalfs cluster init --operator"


def operator_of(settings: Settings) -> SigningKey | None:
    """The operator's key; None on a plain member, and for a user who may not read it.

    Raises:
        ConfigError: the file is missing or damaged, or has another key than `operator_key`.
    """
    if not (path := settings.operator_secret) or settings.operator_key is None:
        return None
    try:
        seed = bytes.fromhex(decode_text(Path(path).read_bytes(), name=f"operator_secret: {path!r}"))
    except PermissionError:
        return None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "it does not have 64 hex digits"
        raise ConfigError(f"operator_secret: cannot read {path!r}: {reason}") from None
    if len(seed) != len(settings.operator_key.raw) or SigningKey(seed).public != settings.operator_key:
        raise ConfigError(f"operator_secret: {path!r} does not belong to operator_key", hint=HOW_TO_BECOME)
    return SigningKey(seed)


def require_operator(settings: Settings, what: str) -> SigningKey:
    """As `operator_of`; raises PolicyError without the key.

    Args:
        what: the words that need it, such as "--on".
    """
    if (private := operator_of(settings)) is not None:
        return private
    if settings.operator_key is None:
        hint = "megalfs cluster init makes one; then each member joins again with the new ticket"
        raise PolicyError(f"{what} needs the operator's key, and this machine knows none", hint=hint)
    raise PolicyError(f"{what} needs the private half of the operator's key", hint=HOW_TO_BECOME)
