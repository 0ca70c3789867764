"""bech32 (BIP-173), as NIP-19 writes the keys of Nostr: `nsec1...` is a secret, `npub1...` its public half."""

from bech32 import bech32_decode, bech32_encode, convertbits

from megalfs.errors import UsageError


def encode(kind: str, raw: bytes) -> str:
    """Encodes bytes with a prefix such as `npub`."""
    return bech32_encode(kind, convertbits(raw, 8, 5) or [])


def decode(kind: str, text: str) -> bytes:
    """Decodes a text with the given prefix.

    Raises:
        UsageError: the prefix or a digit is wrong. The message omits the text, which may be a secret.
    """
    found, digits = bech32_decode(text.lower())
    if found == kind and (raw := convertbits(digits or [], 5, 8, pad=False)) is not None:
        return bytes(raw)
    raise UsageError(f"not {kind}1..., or a character is missing or wrong")
