"""Compares weight compression with ZipNN and zstd: size and speed for a real model in each element type.

The input is all-MiniLM-L6-v2 (fp32), and the same weights rounded. Each call takes 1 MiB, as on a connection. The time
is CPU time of all threads, best of several rounds, with all contenders interleaved. The floor is the entropy of the
whole model's exponents, with sign and mantissa uncompressed.

    python bench/bench_codec.py [--mib 32] [--rounds 3]
"""

from __future__ import annotations

import argparse
import json
import struct
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
from common import machine, table

import megalfs_ext

CALL_BYTES = 1 << 20
Encode = Callable[[memoryview], object]
Decode = Callable[[object], object]


def tensors() -> list[np.ndarray]:
    """The model's weights, from the cache of `make demo` or its Python package."""
    sys.path.append(str(Path(__file__).parents[1] / "scripts"))
    from demo import get_model

    path, story = get_model()
    print(story, file=sys.stderr)
    data = path.read_bytes()
    (size,) = struct.unpack("<Q", data[:8])
    found = [each for each in json.loads(data[8 : 8 + size]).values() if each.get("dtype") == "F32"]
    if not found:
        raise SystemExit("these are no weights: the figures need the real model")
    return [
        np.frombuffer(data, "<f4", (stop - start) // 4, 8 + size + start)
        for start, stop in (each["data_offsets"] for each in found)
    ]


def to_fp8(values: np.ndarray, exponent: int, mantissa: int, largest: float) -> np.ndarray:
    """Rounded to the nearest number of so many bits, scaled so that the largest weight is the largest number."""
    bias = (1 << exponent - 1) - 1
    scaled = np.abs(values.astype("f8")) * (largest / max(np.abs(values).max(), 1e-30))
    power = np.maximum(np.floor(np.log2(np.maximum(scaled, 1e-300))), 1 - bias)
    # may be 2 ** (mantissa + 1): the next power
    steps = np.round(scaled / 2.0 ** (power - mantissa)).astype(int)
    turned = ((power + bias - 1).astype(int) << mantissa) + steps
    return (turned | np.signbit(values).astype(int) << 7).astype("u1")


@dataclass
class Sample:
    """Weights of one element type, and their minimum size if only exponents are compressed."""

    name: str
    raw: bytes
    floor: float


def sample(name: str, numbers: np.ndarray, shift: int, exponent: int, kept: int | None = None) -> Sample:
    bits = 8 * numbers.itemsize
    seen = np.bincount(numbers >> shift & (1 << exponent) - 1)
    share = seen[seen > 0] / numbers.size
    entropy = float(-(share * np.log2(share)).sum())
    return Sample(name, numbers.tobytes(), ((kept or bits - exponent) + entropy) / bits)


def samples(size: int) -> list[Sample]:
    """The model as it is stored, rounded, rounded and stored wider, and noise."""
    every = tensors()
    weights = np.concatenate(every)
    words = weights.view("<u4")
    bf16 = ((words.astype("u8") + 0x7FFF + (words >> 16 & 1)) >> 16).astype("<u2")
    e4m3 = np.concatenate([to_fp8(each, 4, 3, 448.0) for each in every])
    e5m2 = np.concatenate([to_fp8(each, 5, 2, 57344.0) for each in every])
    found = [
        sample("BF16", bf16, 7, 8),
        sample("F16", weights.astype("<f2").view("<u2"), 10, 5),
        sample("F32", words, 23, 8),
        sample("F32 of bf16", bf16.astype("<u4") << 16, 23, 8, kept=8),
        sample("F8_E4M3", e4m3, 3, 4),
        sample("F8_E5M2", e5m2, 2, 5),
        Sample("noise", np.random.default_rng(1).bytes(size), 1.0),
    ]
    return [Sample(each.name, each.raw[: min(size, len(each.raw) >> 20 << 20)], each.floor) for each in found]


@dataclass
class Contender:
    """One codec: its encode and decode functions."""

    name: str
    encode: Encode
    decode: Decode
    encode_s: float = field(default=float("inf"))
    decode_s: float = field(default=float("inf"))
    size: int = 0

    def play(self, raw: bytes) -> None:
        """Runs one round and checks the decoded bytes."""
        parts = [memoryview(raw)[i : i + CALL_BYTES] for i in range(0, len(raw), CALL_BYTES)]
        encode_s = decode_s = 0.0
        self.size = 0
        for part in parts:
            started = time.process_time()
            encoded = self.encode(part)
            encode_s += time.process_time() - started
            self.size += len(encoded)  # type: ignore[arg-type]
            started = time.process_time()
            decoded = self.decode(encoded)
            decode_s += time.process_time() - started
            if decoded != part:
                raise SystemExit(f"{self.name}: not the bytes that it was given")
        self.encode_s, self.decode_s = min(self.encode_s, encode_s), min(self.decode_s, decode_s)


def megalfs(kernel: str) -> Contender:
    """Buffers are allocated in advance, as on a connection."""
    out = bytearray(megalfs_ext.encoded_size_max(CALL_BYTES))
    back = bytearray(CALL_BYTES)

    def encode(part: memoryview) -> memoryview:
        return memoryview(out)[: megalfs_ext.encode_weights(part, out, kernel=kernel)]

    def decode(encoded: object) -> memoryview:
        megalfs_ext.decode_weights(encoded, back, kernel=kernel)  # type: ignore[arg-type]
        return memoryview(back)

    return Contender(f"megalfs, {kernel}", encode, decode)


def rivals(element: str) -> list[Contender]:
    """Returns the installed rivals, and prints a line for each missing one."""
    found = []
    try:
        import zstandard

        packer, unpacker = zstandard.ZstdCompressor(level=1), zstandard.ZstdDecompressor()
        found.append(Contender("zstd -1", packer.compress, unpacker.decompress))  # type: ignore[arg-type]
    except ImportError:
        print("skipped: zstandard (pip install zstandard)", file=sys.stderr)
    types = {"BF16": "bfloat16", "F16": "float16", "F32": "float32"}
    if element in types:
        try:
            # It imports torch for tensors. Bytes need none of its gigabytes.
            for module in ("torch", "safetensors.torch"):
                sys.modules.setdefault(module, MagicMock())
            import zipnn

            made = zipnn.ZipNN(input_format="byte", bytearray_dtype=types[element], threads=1)
            found.append(Contender("zipnn", lambda part: made.compress(bytearray(part)), made.decompress))
        except ImportError:
            print("skipped: zipnn (pip install --no-deps zipnn)", file=sys.stderr)
    return found


def tuned_rows(size: int) -> list[list[str]]:
    """bf16 weights with added noise, encoded as deltas from the originals."""
    words = np.concatenate(tensors()).view("<u4")[: size // 2]
    base = (words + 0x8000 >> 16).astype("<u2")
    rng, rows = np.random.default_rng(1), []
    out, back = bytearray(megalfs_ext.encoded_size_max(base.nbytes)), bytearray(base.nbytes)
    for deviation in (1e-5, 5e-5, 2e-4):
        noisy = (base.astype("<u4") << 16).view("<f4") + rng.normal(0, deviation, len(base)).astype("<f4")
        new = (noisy.view("<u4") + 0x8000 >> 16).astype("<u2")
        started = time.process_time()
        used = megalfs_ext.encode_weights(new, out, base=base)
        encoded = time.process_time()
        megalfs_ext.decode_weights(memoryview(out)[:used], back, base=base)
        decoded = time.process_time()
        if back != new.tobytes():
            raise SystemExit("not the bytes that it was given")
        speeds = [base.nbytes / seconds / 1e9 for seconds in (encoded - started, decoded - encoded)]
        rows.append([f"{deviation:g}", f"{used / base.nbytes:.3f}", *(f"{speed:.2f}" for speed in speeds)])
    return rows


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--mib", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    rows = []
    for each in samples(args.mib << 20):
        kernels = [name for name in megalfs_ext.kernels("weights") if name != "reference"]
        contenders = [*map(megalfs, reversed(kernels)), *rivals(each.name)]
        for _ in range(args.rounds):
            for contender in contenders:
                contender.play(each.raw)
        for contender in contenders:
            speeds = [len(each.raw) / s / 1e9 for s in (contender.encode_s, contender.decode_s)]
            share = contender.size / len(each.raw)
            rows.append(
                [
                    each.name,
                    f"{each.floor:.4f}",
                    contender.name,
                    f"{share:.4f}",
                    *(f"{s:.2f}" for s in speeds),
                ]
            )
    print(machine())
    print(table(["weights", "floor", "codec", "of the bytes", "encode GB/s", "decode GB/s"], rows))
    print()
    print(table(["noise added", "of the bytes", "encode GB/s", "decode GB/s"], tuned_rows(args.mib << 20)))


if __name__ == "__main__":
    main()
