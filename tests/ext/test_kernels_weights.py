"""Encoded weights: every kernel encodes and decodes as the reference does, and is safe on any input."""

import itertools

import numpy as np
import oracle
import pytest
from oracle.weights import AGAINST_BASE, encode_steps, numbers_in

import megalfs_ext

KERNELS = oracle.kernels("weights")
COMPILED = [name for name in KERNELS if name != "reference"]
BLOCK = 64 << 10
RNG = np.random.default_rng(20)


def weights(count: int) -> np.ndarray:
    """Two tensors as models have them, of different deviation."""
    return np.concatenate([RNG.normal(0, 0.06, count // 2), RNG.normal(0, 0.02, count - count // 2)]).astype(
        "<f4"
    )


def as_bf16(values: np.ndarray) -> np.ndarray:
    return (values.view("<u4") + 0x8000 >> 16).astype("<u2")


def as_fp8(values: np.ndarray, mantissa: int) -> np.ndarray:
    """The highest bits of fp16, whose exponents fp8 has too, less one of them for E4M3."""
    half = (values * 0.05).astype("<f2").view("<u2")
    turned = half >> 8 if mantissa == 2 else (half >> 8 & 0x80) | (half >> 7 & 0x7F)
    return turned.astype("u1")


def samples(count: int) -> dict[str, bytes]:
    """All element types, numbers stored in a wider type than they need, and data other than weights."""
    values = weights(count)
    return {
        "BF16": as_bf16(values).tobytes(),
        "F16": values.astype("<f2").tobytes(),
        "F32": values.tobytes(),
        "F8_E4M3": as_fp8(values, 3).tobytes(),
        "F8_E5M2": as_fp8(values, 2).tobytes(),
        "F32 of bf16": (as_bf16(values).astype("<u4") << 16).tobytes(),
        "F32 of f16": values.astype("<f2").astype("<f4").tobytes(),
        "zeros": bytes(4 * count),
        "noise": RNG.bytes(2 * count),
        "text": b"the quick brown fox jumps over the lazy dog. " * (count // 45),
    }


def encode(raw: bytes, kernel: str | None = None, element: str | None = None, lead: int = 0) -> bytes:
    out = bytearray(megalfs_ext.encoded_size_max(len(raw)))
    return bytes(out[: megalfs_ext.encode_weights(raw, out, element, lead, kernel=kernel)])


def decode(encoded: bytes, size: int, kernel: str | None = None) -> bytes:
    out = bytearray(size)
    megalfs_ext.decode_weights(encoded, out, kernel=kernel)
    return bytes(out)


SMALL = samples(9000)


@pytest.mark.parametrize("name", SMALL)
def test_every_kernel_gives_what_the_reference_gives(name):
    """At every alignment of numbers, of memory, and of an end; across blocks for the kernels, which are faster."""
    for start, size in ((0, 4099), (1, 2048), (3, 2047), (2, 70), (5, 0), (0, 1), (7, 18001)):
        raw = SMALL[name][start : start + size]
        expected = encode(raw, "reference")
        for kernel in COMPILED:
            assert encode(raw, kernel) == expected, (start, size, kernel)
            assert decode(expected, len(raw), kernel) == raw, (start, size, kernel)
        assert decode(expected, len(raw), "reference") == raw
    long = SMALL[name] * (1 + 3 * BLOCK // len(SMALL[name]))
    for size in (BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 4097):
        for start in range(4):
            raw = memoryview(long)[start : start + size]
            made = {encode(raw, kernel) for kernel in COMPILED}
            assert len(made) == 1
            assert {decode(each, size, kernel) for each in made for kernel in COMPILED} == {bytes(raw)}


@pytest.mark.parametrize("element", ["BF16", "F16", "F32", "F8_E4M3", "F8_E5M2"])
def test_weights_round_trip_with_a_given_element_type(element):
    raw = SMALL[element]
    assert len(encode(raw, element=element)) < 0.95 * len(raw)
    width = {"BF16": 2, "F16": 2, "F32": 4}.get(element, 1)
    for lead, kernel in itertools.product(range(width), KERNELS):
        part = raw[width - lead :][:3001]
        encoded = encode(part, kernel, element, lead)
        assert encoded == encode(part, "reference", element, lead)
        assert len(encoded) < len(part)
        assert decode(encoded, len(part), kernel) == part


def entropy(symbols: np.ndarray) -> float:
    share = np.bincount(symbols.ravel()) / symbols.size
    return float(-(share[share > 0] * np.log2(share[share > 0])).sum())


def test_weights_take_what_the_entropy_of_their_exponents_allows():
    """Within 0.005. fp8 gets a little more, since whole-bit codes cost up to 0.1 bit per number."""
    values = RNG.normal(0, 0.05, 500_000).astype("<f4")
    half = values.astype("<f2")
    exponents = as_bf16(values) >> 7 & 255
    found = {
        "BF16": (as_bf16(values), (8 + entropy(exponents)) / 16),
        "F16": (half, (11 + entropy(half.view("<u2") >> 10 & 31)) / 16),
        "F32": (values, (24 + entropy(values.view("<u4") >> 23 & 255)) / 32),
        "F32 of bf16": (as_bf16(values).astype("<u4") << 16, (8 + entropy(exponents)) / 32),
        "F8_E4M3": (fp8 := as_fp8(values, 3), (4 + entropy(fp8 >> 3 & 15)) / 8),
        "F8_E5M2": (fp8 := as_fp8(values, 2), (3 + entropy(fp8 >> 2 & 31)) / 8),
    }
    for name, (numbers, floor) in found.items():
        raw = numbers.tobytes()
        assert len(encode(raw)) / len(raw) < floor + (0.0125 if name.startswith("F8") else 0.005), name
    noise = RNG.bytes(1 << 20)
    assert len(encode(noise)) == megalfs_ext.encoded_size_max(len(noise)), "a byte for each block"


@pytest.mark.parametrize("kernel", KERNELS)
def test_the_format_by_hand(kernel):
    """The documented format, byte by byte: 1, -2, 0.5, 1, 3 and 1.5 in bf16, with a byte of something else in front."""
    block = bytes.fromhex("11 ff")  # BF16 (1), after one byte
    # A level for 127, whose digit is 0; of what is deeper one for 128; all behind it is 126.
    exponents = bytes.fromhex("01 7f7f7f 16 01 808080 02 02 7e")
    others = bytes.fromhex("00 00 80 00 00 40 40")  # sign and mantissa as they are
    numbers = bytes.fromhex("803f 00c0 003f 803f 4040 c03f")
    assert decode(block + exponents + others, 13, kernel) == b"\xff" + numbers


def tuned(values: np.ndarray, deviation: float) -> np.ndarray:
    """The same weights after some more training."""
    return values + RNG.normal(0, deviation, len(values)).astype("<f4")


def encode_against(raw: bytes, base: bytes, kernel: str | None = None) -> bytes:
    out = bytearray(megalfs_ext.encoded_size_max(len(raw)))
    return bytes(out[: megalfs_ext.encode_difference(raw, out, base, kernel=kernel)[0]])


@pytest.mark.parametrize("element", ["BF16", "F16", "F32", "F8_E4M3", "F8_E5M2"])
def test_every_kernel_gives_the_same_against_a_base(element):
    as_element = {
        "BF16": as_bf16,
        "F16": lambda values: values.astype("<f2"),
        "F32": lambda values: values,
        "F8_E4M3": lambda values: as_fp8(values, 3),
        "F8_E5M2": lambda values: as_fp8(values, 2),
    }[element]
    values = weights(5000)
    values[:9] = [0, -0.0, 1, -1, np.inf, -np.inf, np.nan, 1e-40, -1e-40]
    base, raw = as_element(values).tobytes(), as_element(tuned(values, 1e-4)).tobytes()
    unlike = as_element(values[::-1].copy()).tobytes()
    for new in (raw, base, unlike):
        for start in (0, 1, 3):
            ours, theirs = new[start:], base[start:]
            expected = encode_against(ours, theirs, "reference")
            for kernel in COMPILED:
                assert encode_against(ours, theirs, kernel) == expected
            for kernel in KERNELS:
                out = bytearray(len(ours))
                megalfs_ext.decode_weights(expected, out, base=theirs, kernel=kernel)
                assert out == ours
    assert len(encode_against(base, base)) < 0.05 * len(base), "nothing changed"


def test_weights_trained_further_take_a_part_of_their_bytes():
    """Noise on bf16, like a night of training, and the size limit for each case."""
    values = (as_bf16(RNG.normal(0, 0.059, 300_000).astype("<f4")).astype("<u4") << 16).view("<f4")
    base = as_bf16(values).tobytes()
    for deviation, share in ((1e-5, 0.05), (5e-5, 0.125), (2e-4, 0.25)):
        raw = as_bf16(tuned(values, deviation)).tobytes()
        assert len(encode_against(raw, base)) < share * len(raw), deviation


def test_a_base_that_is_missing_or_another_one():
    """Decoding needs the base. A wrong base with equal exponents gives other bytes; others mostly fail."""
    base = as_bf16(weights(3000)).tobytes()
    other = bytes(byte ^ (i % 2 == 0) for i, byte in enumerate(base))
    encoded = bytes([1 | AGAINST_BASE]) + encode_steps(*[numbers_in(base, 2, 0)] * 2, "BF16")
    for kernel in KERNELS:
        with pytest.raises(ValueError, match="encoded weights"):
            decode(encoded, len(base), kernel)
        with pytest.raises(ValueError, match="base"):
            megalfs_ext.decode_weights(encoded, bytearray(len(base)), base=base[1:], kernel=kernel)
        with pytest.raises(ValueError, match="base"):
            encode_against(base, base[1:], kernel)
        out = bytearray(len(base))
        megalfs_ext.decode_weights(encoded, out, base=other, kernel=kernel)
        assert out == other
        with pytest.raises(ValueError, match="encoded weights"):
            megalfs_ext.decode_weights(encoded, out, base=bytes(len(base)), kernel=kernel)


def test_invalid_encodings_are_refused():
    raw = SMALL["BF16"][:5000]
    encoded = encode(raw)
    for kernel in KERNELS:
        for size in range(0, len(encoded), 97):
            with pytest.raises(ValueError, match="encoded weights"):
                decode(encoded[:size], len(raw), kernel)
        for wrong in (encoded + b"\0", b"\x0f" + encoded[1:], b"\x21" + encoded[1:], b""):
            with pytest.raises(ValueError, match="encoded weights"):
                decode(wrong, len(raw), kernel)
        deep = b"\x01" + b"\x01\0\0\0" * 40  # empty levels
        with pytest.raises(ValueError, match="encoded weights"):
            decode(deep, 1, kernel)


def test_invalid_arguments_are_refused():
    out = bytearray(100)
    with pytest.raises(ValueError, match="I64"):
        megalfs_ext.encode_weights(bytes(8), out, "I64")
    for element, lead in (("BF16", 2), ("F32", -1), (None, 1)):
        with pytest.raises(ValueError, match="invalid lead of"):
            megalfs_ext.encode_weights(bytes(8), out, element, lead)
    for kernel in KERNELS:
        with pytest.raises(ValueError, match="too few to encode"):
            megalfs_ext.encode_weights(bytes(100), out, kernel=kernel)
