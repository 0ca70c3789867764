"""bech32 (BIP-173), as NIP-19 writes the keys of Nostr: `nsec1...` is a secret, `npub1...` its public half."""

from __future__ import annotations

from collections.abc import Iterable

from megalfs.errors import UsageError

ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
CHARS_MAX = 90
CHECK_DIGITS = 6
_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)


def encode(kind: str, raw: bytes) -> str:
    """Encodes bytes with a prefix such as `npub`."""
    digits = _regroup(raw, 8, 5)
    check = _remainder([*_spread(kind), *digits, *bytes(CHECK_DIGITS)]) ^ 1
    digits += [check >> 5 * (CHECK_DIGITS - 1 - at) & 31 for at in range(CHECK_DIGITS)]
    return f"{kind}1" + "".join(ALPHABET[digit] for digit in digits)


def decode(kind: str, text: str) -> bytes:
    """Decodes a text with the given prefix.

    Raises:
        UsageError: the prefix or a digit is wrong. The message omits the text, which may be a secret.
    """
    found, _, rest = text.lower().rpartition("1")
    digits = [ALPHABET.find(char) for char in rest]
    is_whole = len(text) <= CHARS_MAX and len(digits) > CHECK_DIGITS and -1 not in digits
    if found != kind or not is_whole or _remainder([*_spread(kind), *digits]) != 1:
        raise UsageError(f"not {kind}1..., or a character is missing or wrong")
    return bytes(_regroup(digits[:-CHECK_DIGITS], 5, 8))


def _spread(kind: str) -> list[int]:
    return [*(ord(char) >> 5 for char in kind), 0, *(ord(char) & 31 for char in kind)]


def _remainder(digits: Iterable[int]) -> int:
    """The remainder of a polynomial over GF(32), divided by the code's generator."""
    value = 1
    for digit in digits:
        top, value = value >> 25, (value & 0x1FFFFFF) << 5 ^ digit
        for at, term in enumerate(_GENERATOR):
            value ^= term if top >> at & 1 else 0
    return value


def _regroup(digits: Iterable[int], width: int, wanted: int) -> list[int]:
    """Regroups bits into digits of another width. An incomplete last digit is dropped when the digits get wider."""
    held, bits, found = 0, 0, list[int]()
    for digit in digits:
        held, bits = held << width | digit, bits + width
        while bits >= wanted:
            bits -= wanted
            found.append(held >> bits & (1 << wanted) - 1)
    if bits and wanted < width:
        found.append(held << wanted - bits & (1 << wanted) - 1)
    return found
