"""Counts the instructions a byte of the kernels for Arm, under qemu. Instructions are not cycles, so this is no rate.

An emulated Python runs one kernel on 4 MiB of bf16 weights. The count of a run without that call is subtracted.

    scripts/arm build && python bench/bench_arm.py
"""

import os
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from common import make_model, table

ARM = (Path(__file__).parents[1] / ".cache" / "arm").resolve()
SIZE = 4 << 20
CALLS = {
    "SHA-256": "ext.sha256(weights, kernel=kernel)",
    "SHA-256 of chunks": "ext.sha256_many(weights, ends, kernel=kernel)",
    "BLAKE3 of chunks": "ext.blake3_many(weights, ends, kernel=kernel)",
    "encoding bf16": "ext.encode_weights(weights, room, kernel=kernel)",
    "decoding bf16": "ext.decode_weights(encoded, out, kernel=kernel)",
    "cut points": "ext.scan(weights, 64 << 10, 256 << 10, 1 << 20, is_final=True, kernel=kernel or 'strips')",
}
# The kernel for cut points is named, since its default is timed.
PROGRAM = f"""
import sys, megalfs_ext as ext
weights, kernel = open(sys.argv[1], "rb").read()[-{SIZE}:], sys.argv[2] or None
ends = b"".join(end.to_bytes(8, "little") for end in range(256 << 10, {SIZE} + 1, 256 << 10))
room, out = bytearray(ext.encoded_size_max({SIZE})), bytearray({SIZE})
encoded = bytes(room[: ext.encode_weights(weights, room)])
ext.kernels("sha256"), ext.kernels("blake3")
"""


def counts(kernel: str = "", environ: Mapping[str, str] | None = None) -> dict[str, float]:
    """The instructions a byte of each call, with the named or the default kernels."""
    with tempfile.TemporaryDirectory() as directory:
        model, plugin = make_model(Path(directory, "model"), 5), f"{directory}/count.so"
        source = Path(__file__).with_name("count_instructions.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", plugin], check=True)
        counting = {
            "PATH": os.environ["PATH"],
            "QEMU_PLUGIN": plugin,
            "PYTHONHASHSEED": "0",
            **(environ or {}),
        }

        def count(call: str) -> int:
            argv = [ARM / "venv/bin/python", "-B", "-c", PROGRAM + call, model, kernel]
            done = subprocess.run(
                argv, cwd=directory, env=counting, capture_output=True, text=True, check=True
            )
            return int(done.stderr.rpartition("instructions")[2])

        idle = count("")
        return {name: (count(call) - idle) / SIZE for name, call in CALLS.items()}


def main() -> None:
    """Prints the table."""
    arm, portable = counts(), counts("portable")
    rows = [[name, f"{arm[name]:.2f}", f"{portable[name]:.2f}"] for name in CALLS]
    print(table(["instructions a byte", "default", "portable C"], rows))


if __name__ == "__main__":
    main()
