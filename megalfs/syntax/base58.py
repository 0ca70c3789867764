"""base58btc (draft-msporny-base58), as keys and repository ids are written. The library is imported at first use."""

from contextlib import suppress
from functools import lru_cache

from megalfs.errors import UsageError

CHARS_MAX = 128  # the arithmetic is quadratic; a key needs 52


@lru_cache(maxsize=1024)  # each query and each message names the same few keys
def encode(raw: bytes) -> str:
    """Bytes to base58btc, without the multibase `z`."""
    from base58 import b58encode

    return b58encode(raw).decode()


def decode(text: str) -> bytes:
    """base58btc to bytes.

    Raises:
        UsageError: longer than 128 characters, or a character outside the alphabet.
    """
    from base58 import b58decode

    if len(text) <= CHARS_MAX and text == text.rstrip():  # the library would drop the spaces
        with suppress(ValueError):
            return b58decode(text)
    raise UsageError(f"not base58btc: {text[:CHARS_MAX]!r}")
