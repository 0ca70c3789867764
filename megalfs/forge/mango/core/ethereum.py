"""Ethereum's addresses, contract calls and signed transactions.

This covers the little that `mango://` needs. web3 and eth-account would add 73 MB to the installation; tests compare
the results with theirs. libsecp256k1 does everything that touches a secret.
"""

import re
import struct
from collections.abc import Sequence
from functools import cache

from msgspec import Struct

from megalfs.errors import RemoteProtocolError, UsageError
from megalfs.forge.mango.core import rlp

type AbiValue = int | str | Sequence[AbiValue]
WORD_BYTES = 32
_RATE_BYTES = 136
_LANE_MASK = (1 << 64) - 1


def keccak256(content: bytes) -> bytes:
    """Keccak with its original padding. hashlib has only SHA-3, which pads differently."""
    padded = bytearray(content + b"\1" + bytes(-(len(content) + 1) % _RATE_BYTES))
    padded[-1] |= 0x80
    lanes = [0] * 25
    for block in struct.iter_unpack("<17Q", padded):
        for index, word in enumerate(block):
            lanes[index] ^= word
        _permute(lanes)
    return struct.pack("<4Q", *lanes[:4])


def _permute(lanes: list[int]) -> None:
    """Keccak-f[1600] of FIPS 202, section 3. Lane (x, y) is at x + 5y."""
    register = 1
    for _ in range(24):
        columns = [lanes[x] ^ lanes[x + 5] ^ lanes[x + 10] ^ lanes[x + 15] ^ lanes[x + 20] for x in range(5)]
        for index in range(25):  # theta
            lanes[index] ^= columns[(index - 1) % 5] ^ _rotate(columns[(index + 1) % 5], 1)
        x, y, moving = 1, 0, lanes[1]
        for step in range(24):  # rho and pi
            x, y = y, (2 * x + 3 * y) % 5
            moving, lanes[x + 5 * y] = lanes[x + 5 * y], _rotate(moving, (step + 1) * (step + 2) // 2 % 64)
        for start in range(0, 25, 5):  # chi
            row = lanes[start : start + 5]
            lanes[start : start + 5] = [row[x] ^ ~row[(x + 1) % 5] & row[(x + 2) % 5] for x in range(5)]
        for bit in range(7):  # iota
            lanes[0] ^= (register & 1) << (1 << bit) - 1
            register = register << 1 ^ (0x171 if register >> 7 else 0)


def _rotate(lane: int, bits: int) -> int:
    return (lane << bits | lane >> 64 - bits) & _LANE_MASK


def parse_address(text: str) -> str:
    """Returns an address with the capitals of its checksum (EIP-55).

    Raises:
        UsageError: it is malformed, or has mixed case and a wrong checksum.
    """
    if not re.fullmatch(r"0x[0-9a-fA-F]{40}", text):
        shown = "it may be a private key" if re.search(r"[0-9a-fA-F]{64}", text) else repr(text[:50])
        raise UsageError(f"not an Ethereum address: {shown}", hint="0x and 40 hex digits are expected")
    digits = text[2:].lower()
    pairs = zip(digits, keccak256(digits.encode()).hex(), strict=False)
    checked = "".join(digit.upper() if mark >= "8" else digit for digit, mark in pairs)
    if text[2:] not in {digits, digits.upper(), checked}:
        raise UsageError(f"the address {text} does not match its checksum", hint="copy it again")
    return f"0x{checked}"


def address_of(secret: bytes) -> str:
    """The address of a private key. Raises ValueError for a key that is not valid."""
    from btclib_libsecp256k1 import mult

    return parse_address(f"0x{keccak256(mult.mult_(secret)[1:])[12:].hex()}")


def ether_text(wei: int) -> str:
    """`0.0012 ETH`, rounded up to nine places."""
    whole, fraction = divmod(-(-wei // 10**9), 10**9)
    return f"{whole}.{fraction:09}".rstrip("0").rstrip(".") + " ETH"


class EthereumTransaction(Struct, frozen=True, kw_only=True):
    """A transaction that moves no ether. An empty `to` creates a contract.

    With a `tip` it pays that and the block's base fee, up to `gas_price` (EIP-1559). Without, it pays `gas_price`.
    """

    chain: int
    nonce: int
    gas_price: int
    tip: int | None
    gas: int
    to: str
    calldata: bytes

    def signed(self, secret: bytes) -> bytes:
        """The bytes to send."""
        common = (self.gas_price, self.gas, bytes.fromhex(self.to[2:]), 0, self.calldata)
        if self.tip is None:  # EIP-155
            parity, r, s = _sign(rlp.encode([self.nonce, *common, self.chain, 0, 0]), secret)
            return rlp.encode([self.nonce, *common, 35 + 2 * self.chain + parity, r, s])
        fields = (self.chain, self.nonce, self.tip, *common, ())
        return b"\2" + rlp.encode([*fields, *_sign(b"\2" + rlp.encode(fields), secret)])


def _sign(content: bytes, secret: bytes) -> tuple[int, int, int]:
    from btclib_libsecp256k1 import recovery

    signature, parity = recovery.sign(keccak256(content), secret)
    return parity, int.from_bytes(signature[:32]), int.from_bytes(signature[32:])


def encode_call(signature: str, *arguments: AbiValue) -> bytes:
    """The calldata of a function such as `getRef(string)`.

    Addresses and booleans are given as numbers, an array as a list, and a struct with strings as a tuple.
    """
    return _selector(signature) + _encode_values(arguments)


@cache
def _selector(signature: str) -> bytes:
    return keccak256(signature.encode())[:4]


def _encode_values(values: Sequence[AbiValue]) -> bytes:
    head = tail = b""
    for value in values:
        if isinstance(value, int):
            head += value.to_bytes(WORD_BYTES)
            continue
        head += (WORD_BYTES * len(values) + len(tail)).to_bytes(WORD_BYTES)
        if isinstance(value, str):
            raw = value.encode()
            tail += len(raw).to_bytes(WORD_BYTES) + raw + bytes(-len(raw) % WORD_BYTES)
        else:
            tail += (len(value).to_bytes(WORD_BYTES) if isinstance(value, list) else b"") + _encode_values(
                value
            )
    return head + tail


def decode_number(result: bytes, offset: int = 0) -> int:
    """Reads a function's result of type uint, bool or address. Raises RemoteProtocolError."""
    return int.from_bytes(_slice(result, offset, WORD_BYTES))


def decode_string(result: bytes) -> str:
    """Reads a function's result of type string. Raises RemoteProtocolError."""
    offset = decode_number(result)
    return _slice(result, offset + WORD_BYTES, decode_number(result, offset)).decode(errors="replace")


def _slice(result: bytes, offset: int, size: int) -> bytes:
    if offset + size > len(result):
        raise RemoteProtocolError("the contract's answer is too short")
    return result[offset : offset + size]
