"""Feeds mutated encodings of weights to every kernel; `make sanitize` runs it under ASan and UBSan.

Invariants: all kernels make the same difference, which decodes to its input. For any mutated input, all kernels fill
the buffer with the same bytes, or all refuse. The reference takes part in short inputs.

    PYTHONPATH=tests python tests/fuzz/fuzz_weights.py [--seconds 60] [--seed N]
"""

import argparse
import random
import secrets
import time

import oracle

import megalfs_ext

KERNELS = list(megalfs_ext.kernels("weights"))
REFERENCE_BYTES_MAX = 2500
ELEMENTS = (None, "BF16", "F16", "F32", "F8_E4M3", "F8_E5M2")


def encoded(rng: random.Random) -> tuple[bytes, bytes]:
    """Encodes number-like data of a random type, up to about one block long. Also returns a base for it."""
    size = rng.choice([rng.randrange(300), rng.randrange(5000), 65536 + rng.randrange(-70, 3000)])
    noise, skewed = rng.randbytes(size), rng.choices(range(40, 72), [2.0**-i for i in range(32)], k=size)
    period = rng.choice((1, 2, 4))
    raw = bytes(skewed[i] if i % period == period - 1 else noise[i] for i in range(size))
    base = older(raw, period, rng)
    out = bytearray(megalfs_ext.encoded_size_max(size))
    if rng.randrange(4) == 0:
        used = megalfs_ext.encode_weights(raw, out, rng.choice(ELEMENTS))
        return bytes(out[:used]), base
    made = {
        bytes(out[: megalfs_ext.encode_difference(raw, out, base, kernel=kernel)[0]])
        for kernel in kernels(size)
    }
    if len(made) != 1 or answer(min(made), base, KERNELS[-1]) != raw:
        raise AssertionError(f"a wrong difference of {raw.hex()} to {base.hex()}")
    return min(made), base


def older(raw: bytes, period: int, rng: random.Random) -> bytes:
    """A base with few or many changes, near or far, in any byte of a number, or only in the small numbers."""
    base, lead = bytearray(raw), rng.randrange(period)
    share, reach = rng.choice((0, 0.001, 0.02, 0.3, 1)), rng.choice((1, 3, 17, 128))
    top_min = rng.choice((0, 0, 43))
    for i in range(lead, len(raw) - period, rng.choice((1, period))):
        if raw[i - i % period + period - 1] >= top_min and rng.random() < share:
            base[i] = (base[i] + rng.randint(-reach, reach)) % 256
    return bytes(base)


def kernels(size: int) -> list[str]:
    """The kernels for an input of this size."""
    return [*KERNELS, "reference"] if size <= REFERENCE_BYTES_MAX else KERNELS


def mutate(data: bytes, rng: random.Random) -> bytes:
    """Field and level headers are mutated too: most mutations change one byte, some near the start."""
    mutated = bytearray(data)
    for _ in range(rng.randint(0, 5)):
        at = rng.randrange(rng.choice((12, len(mutated))) % len(mutated) + 1) if mutated else 0
        match rng.randrange(4):
            case 0 | 1 if at < len(mutated):
                mutated[at] = rng.choice((0, 1, 2, 3, 255, rng.randrange(256)))
            case 2:
                del mutated[at : at + rng.randint(1, 40)]
            case _:
                mutated[at:at] = mutated[at : at + rng.randint(1, 40)]
    return bytes(mutated)


def answer(data: bytes, base: bytes, kernel: str) -> bytes | None:
    """The result of decoding with one kernel."""
    out = bytearray(len(base))
    try:
        megalfs_ext.decode_weights(data, out, base=base, kernel=kernel)
    except ValueError:
        return None
    return bytes(out)


def main() -> None:
    """Mutates until the time is over."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    args = parser.parse_args()
    rng = random.Random(args.seed)
    print(f"seed {args.seed}", flush=True)
    deadline, count, read = time.monotonic() + args.seconds, 0, 0
    while time.monotonic() < deadline:
        original, base = encoded(rng)
        for _ in range(50):
            data = mutate(original, rng)
            answers = {answer(data, base, kernel) for kernel in kernels(len(base))}
            if len(answers) != 1:
                raise SystemExit(f"seed {args.seed}, input {count}: kernels differ on {data.hex()}")
            count += 1
            read += None not in answers
    print(
        f"{count} inputs, seed {args.seed}: {read} were read, all others refused, by {', '.join(KERNELS)} alike"
    )


if __name__ == "__main__":
    with oracle.installed():
        main()
