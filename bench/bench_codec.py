"""Compares weight compression with ZipNN and zstd: size and speed for a real model in each element type.

The input is all-MiniLM-L6-v2 (fp32), and the same weights rounded. Each call takes 1 MiB, as on a connection. The time
is CPU time of all threads, best of several rounds, with all contenders interleaved. The floor is the entropy of the
whole model's exponents, with sign and mantissa uncompressed.

The second table has differences of real versions, in calls of 192 KiB as on a lane: two fine-tunes from the Hub, and
the steps that `training_steps.py` has written to a directory. The rivals get their buffers anew for each call.

    python bench/bench_codec.py [--mib 32] [--rounds 3] [--steps DIRECTORY] [--only-differences]
"""

import argparse
import json
import struct
import sys
import time
from collections.abc import Buffer, Callable, Iterator
from compression import zstd
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
from common import machine, table

import megalfs_ext

CALL_BYTES = 1 << 20
DIFFERENCE_BYTES = 192 << 10
FINE_TUNES = (
    ("HuggingFaceTB/SmolLM2-135M", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    ("distilbert/distilbert-base-uncased", "distilbert/distilbert-base-uncased-finetuned-sst-2-english"),
)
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


def pack(data: Buffer) -> bytes:
    return zstd.compress(data, level=1)


def rivals(element: str) -> list[Contender]:
    """Returns the installed rivals, and prints a line for each missing one."""
    found = [Contender("zstd -1", pack, zstd.decompress)]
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


def numbers_of(path: Path) -> dict[str, np.ndarray]:
    """The float tensors of a safetensors file, as unsigned integers."""
    data = np.fromfile(path, "u1")
    (size,) = struct.unpack("<Q", data[:8])
    types = {"BF16": "<u2", "F16": "<u2", "F32": "<u4"}
    return {
        name: data[8 + size :][slice(*each["data_offsets"])].view(types[each["dtype"]])
        for name, each in json.loads(bytes(data[8 : 8 + size])).items()
        if each.get("dtype") in types
    }


def planes_of(old: np.ndarray, new: np.ndarray) -> np.ndarray:
    """The zigzag distances of two versions, one plane for each byte."""
    top = 8 * old.itemsize - 1
    signed = [each.view(f"<i{old.itemsize}") for each in (old, new)]
    before, after = (each ^ (each >> top & (1 << top) - 1) for each in signed)
    up = after - before
    return np.ascontiguousarray((up << 1 ^ up >> top).view("u1").reshape(-1, old.itemsize).T)


def difference_rows(name: str, base: Path, path: Path) -> Iterator[list[str]]:
    """Compares the codecs on the tensors that two files share."""
    out, back = memoryview(bytearray(2 * DIFFERENCE_BYTES)), np.empty(DIFFERENCE_BYTES, "u1")

    def decode(encoded: memoryview, old: np.ndarray) -> np.ndarray:
        megalfs_ext.decode_weights(encoded, back[: len(old)], base=old)
        return back[: len(old)]

    codecs = {
        "megalfs": (lambda old, new: out[: megalfs_ext.encode_difference(new, out, old)[0]], decode),
        "XOR, zstd -1": (
            lambda old, new: pack(old ^ new),
            lambda encoded, old: np.frombuffer(zstd.decompress(encoded), "u1") ^ old,
        ),
    }
    olds = numbers_of(base)
    pairs = [(olds[key], new) for key, new in numbers_of(path).items() if key in olds]
    size, totals = sum(new.nbytes for _, new in pairs), {codec: np.zeros(3) for codec in codecs}
    for pair in pairs:
        for at in range(0, pair[0].nbytes, DIFFERENCE_BYTES):
            for codec, (encode, restore) in codecs.items():
                old, new = (
                    each.view("u1")[at : at + DIFFERENCE_BYTES].copy() for each in pair
                )  # as if just read
                started = time.thread_time()
                encoded = encode(old, new)
                halfway = time.thread_time()
                decoded = restore(encoded, old)
                totals[codec] += len(encoded), halfway - started, time.thread_time() - halfway
                if not np.array_equal(decoded, new):
                    raise SystemExit(f"{codec}: not the bytes that it was given")
    for codec, (sent, *seconds) in totals.items():
        yield [name, codec, f"{sent / size:.4f}", *(f"{size / each / 1e9:.2f}" for each in seconds)]
    planes = sum(len(pack(plane)) for pair in pairs for plane in planes_of(*pair))
    yield [name, "distances in byte planes, zstd -1", f"{planes / size:.4f}", "", ""]


def versions(steps: Path | None) -> Iterator[tuple[str, Path, Path]]:
    """A name, the base and the new file."""
    from huggingface_hub import hf_hub_download

    if steps is None:
        print("skipped: training steps (--steps)", file=sys.stderr)
    else:
        yield "one step", steps / "v0/model.safetensors", steps / "v1/model.safetensors"
        yield "three steps", steps / "v0/model.safetensors", steps / "v3/model.safetensors"
    for pair in FINE_TUNES:
        base, tuned = (Path(hf_hub_download(repo, "model.safetensors")) for repo in pair)
        yield pair[1].partition("/")[2], base, tuned


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--mib", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=Path)
    parser.add_argument("--only-differences", action="store_true")
    args = parser.parse_args()
    rows = []
    for each in [] if args.only_differences else samples(args.mib << 20):
        kernels = list(megalfs_ext.kernels("weights"))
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
    if rows:
        print(
            table(["weights", "floor", "codec", "of the bytes", "encode GB/s", "decode GB/s"], rows),
            end="\n\n",
        )
    try:
        rows = [row for each in versions(args.steps) for row in difference_rows(*each)]
    except (ImportError, OSError) as error:  # no huggingface_hub, or no Hub
        print(f"skipped: differences ({error})", file=sys.stderr)
    else:
        print(table(["versions", "codec", "of the bytes", "encode GB/s", "decode GB/s"], rows))


if __name__ == "__main__":
    main()
