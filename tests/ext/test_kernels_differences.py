"""Differences that state their form: every kernel matches the reference, and each kind of change gets a short form."""

import numpy as np
import oracle
import pytest
from oracle.differences import LENGTHS, NIBBLES, SMALL, SPARSE

import megalfs_ext

KERNELS = oracle.kernels("weights")
COMPILED = [name for name in KERNELS if name != "reference"]
BLOCK = 64 << 10
RNG = np.random.default_rng(21)
VALUES, MOVES = RNG.normal(0, [[0.05], [1]], (2, 150_000)).astype("<f4")


def bf16(values: np.ndarray) -> np.ndarray:
    return (values.view("<u4") + 0x8000 >> 16).astype("<u2")


def widened(values: np.ndarray) -> np.ndarray:
    return (bf16(values).astype("<u4") << 16).view("<f4")


def int8(values: np.ndarray) -> np.ndarray:
    return np.round(values * 1000).clip(-127, 127).astype("i1")


def int4(values: np.ndarray) -> np.ndarray:
    nibbles = (np.round(values * 60).clip(-8, 7) + 8).astype("u1")
    return nibbles[::2] | nibbles[1::2] << 4


def fp8(values: np.ndarray) -> np.ndarray:
    return (values.astype("<f2").view("<u2") >> 8).astype("u1")


def pair(stored, deviation: float, values: np.ndarray = VALUES) -> tuple[bytes, bytes]:
    return stored(values).tobytes(), stored(values + np.float32(deviation) * MOVES).tobytes()


# The versions, the expected form (None: a block that states none), and the largest share of the bytes.
CHANGES = {
    "none": (pair(bf16, 0), SPARSE, 0.0001),
    "a step": (pair(bf16, 1e-6), SPARSE, 0.011),
    "a step in f16": (pair(lambda values: values.astype("<f2"), 1e-7), SPARSE, 0.009),
    "a step in f32 of bf16": (pair(widened, 1e-6), SPARSE, 0.006),
    "a step in fp8": (pair(fp8, 1e-5), SPARSE, 0.008),
    "a step in int8": (pair(int8, 1e-5), SPARSE, 0.013),
    "a step without master weights": (pair(bf16, 3e-6, widened(VALUES)), SMALL, 0.009),
    "many steps": (pair(bf16, 1e-4), None, 0.155),
    "a fine-tune": (pair(bf16, 3e-3), LENGTHS, 0.44),
    "a fine-tune in f32": (pair(lambda values: values, 1e-5), LENGTHS, 0.46),
    "a fine-tune in f32 of bf16": (pair(widened, 3e-3), LENGTHS, 0.22),
    "a fine-tune in int8": (pair(int8, 5e-3), LENGTHS, 0.59),
    "a fine-tune in int4": (pair(int4, 5e-3), NIBBLES, 0.35),
    "weight decay": ((VALUES.tobytes(), (VALUES * np.float32(0.9999)).tobytes()), LENGTHS, 0.38),
    "another model": ((bf16(VALUES).tobytes(), bf16(MOVES).tobytes()), None, 0.67),
}


def encode(base: bytes, new: bytes, kernel: str | None = None) -> tuple[bytes, bool]:
    out = bytearray(megalfs_ext.encoded_size_max(len(new)))
    size, uses_base = megalfs_ext.encode_difference(new, out, base, kernel=kernel)
    return bytes(out[:size]), uses_base


def decode(encoded: bytes, base: bytes, kernel: str | None = None) -> bytes:
    out = bytearray(len(base))
    megalfs_ext.decode_weights(encoded, out, base=base, kernel=kernel)
    return bytes(out)


@pytest.mark.parametrize("name", CHANGES)
def test_every_kernel_gives_what_the_reference_gives(name):
    """At every alignment and around every limit. The slow reference gets the shorter inputs."""
    versions = CHANGES[name][0]
    short = (0, 0), (0, 1), (0, 24), (1, 25), (2, 2047), (3, 2048), (1, 9001)
    for start, size in (*short, (0, BLOCK - 1), (1, BLOCK), (2, BLOCK + 1), (3, 2 * BLOCK + 4097)):
        base, new = (each[start : start + size] for each in versions)
        kernels = KERNELS if (start, size) in short else COMPILED
        made = {encode(base, new, kernel) for kernel in kernels}
        assert len(made) <= 1, (start, size)
        assert all(decode(each, base, kernel) == new for each, _ in made for kernel in kernels), (start, size)


def test_a_change_of_type_between_blocks_is_followed():
    parts = [CHANGES[name][0] for name in ("a step", "a fine-tune in f32", "a step in int8")]
    base, new = (b"".join(each[i][:BLOCK] for each in parts)[: 2 * BLOCK + 3000] for i in (0, 1))
    ((encoded, _),) = {encode(base, new, kernel) for kernel in KERNELS}
    assert len(encoded) < 0.5 * BLOCK
    assert decode(encoded, base) == new


@pytest.mark.parametrize("name", CHANGES)
def test_each_change_gets_its_form(name):
    (base, new), form, share = CHANGES[name]
    encoded, uses_base = encode(base, new)
    assert (encoded[1] if encoded[0] >= 0xC0 else None) == form
    assert len(encoded) <= share * len(new)
    assert uses_base == (name != "another model")


@pytest.mark.parametrize("deviation", [1e-6, 1e-5, 3e-3])
def test_special_numbers_survive(deviation):
    base, new = (np.frombuffer(each[:8000], "<f4").copy() for each in pair(widened, deviation))
    special = [0, -0.0, 1, -1, np.inf, -np.inf, np.nan, 1e-40, -1e-40]
    base[100:181], new[100:181] = np.repeat(special, 9), np.tile(special, 9)
    new.view("<u4")[7] = base.view("<u4")[7] ^ 0xFFFFFFFF
    ((encoded, _),) = {encode(base.tobytes(), new.tobytes(), kernel) for kernel in KERNELS}
    assert {decode(encoded, base.tobytes(), kernel) for kernel in KERNELS} == {new.tobytes()}


BASE = bytes.fromhex("803f 00c0 003f 803f")  # 1, -2, 0.5 and 1 in bf16


@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize(
    ("encoded", "expected"),
    [
        ("c1 00 0000", "803f 00c0 003f 803f"),
        ("c1 00 0200 000000 3a", "803f ffbf ff3e 803f"),  # gaps 1 and 0; +1 and -1
        ("c1 01 7e 0202", "803f 00c0 013f 803f"),  # the only number up to exponent 126 moves up
        ("c1 02 00 00 00030200 00", "803f ffbf ff3e 803f"),  # lengths 0, 2, 1 and 0; one more bit
        ("c0 03 0201 020f", "7120 f1b1 f120 7120"),  # every low nibble goes up, every high one down
    ],
)
def test_the_format_by_hand(kernel, encoded, expected):
    assert decode(bytes.fromhex(encoded), BASE, kernel) == bytes.fromhex(expected)


@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize(
    "encoded",
    [
        "c1 04",  # no such form
        "41 00 0000",  # a form without a base
        "d0 ff 00 0000",  # bytes have no lead
        "c1 00 0100 000000 50",  # a gap past the end
        "c1 00 0100 100000 03",  # all bits kept
        "c1 00 0100 0f0000 05",  # a distance beyond the remaining bit
        "c1 00 0100 002100 ffffffffff",  # an order of 33
        "c1 00 0100 000000 0000000000000000",  # an endless code
        "c1 00 0200 000000 03",  # the stream ends early
        "c1 01 7f 0200 0200",  # the small numbers are the majority
        "c0 01 00",  # bytes have no exponents
        "c1 02 00 0212 ffffffffffffffff",  # 17 bits in bf16
        "c1 02 00 0205 ff",  # the stream ends early
        "c1 03 0200 0200",  # nibbles of floats
    ],
)
def test_invalid_forms_are_refused(kernel, encoded):
    with pytest.raises(ValueError, match="invalid encoded weights"):
        decode(bytes.fromhex(encoded), BASE, kernel)


@pytest.mark.parametrize("kernel", KERNELS)
def test_wrong_buffers_are_refused(kernel):
    with pytest.raises(ValueError, match="base"):
        megalfs_ext.encode_difference(bytes(99), bytearray(200), bytes(98), kernel=kernel)
    with pytest.raises(ValueError, match="too few to encode"):
        megalfs_ext.encode_difference(bytes(99), bytearray(99), bytes(99), kernel=kernel)
    with pytest.raises(ValueError, match="encoded weights"):
        megalfs_ext.decode_weights(bytes.fromhex("c1 00 0000"), bytearray(8), kernel=kernel)
