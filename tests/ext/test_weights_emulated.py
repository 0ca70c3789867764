"""The AVX-512 VBMI2 kernel with its instructions emulated in plain C, since not every machine has them."""

import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

ROOT = Path(__file__).parents[2]


def test_the_vbmi2_kernel_gives_what_portable_c_gives(tmp_path):
    compiler = shutil.which("cc")
    if compiler is None:
        pytest.skip("no C compiler")
    program = tmp_path / "emulated"
    sources = [ROOT / "megalfs_ext" / f"weights_{name}.c" for name in ("blocks", "differences", "portable")]
    subprocess.run(
        [compiler, "-std=gnu11", "-O1", f"-I{ROOT / 'megalfs_ext'}", Path(__file__).with_name("weights_emulated.c"),
         *sources, "-o", program],
        check=True,
    )  # fmt: skip
    values = np.random.default_rng(2).normal(0, 0.05, 60_000).astype("<f4")
    for raw in (values.tobytes(), (values.view("<u4") >> 16).astype("<u2").tobytes()[1:]):
        done = subprocess.run([program], input=raw, capture_output=True, check=False)
        assert done.returncode == 0, done.stdout
        assert done.stdout.startswith(b" 0."), "without an element type, the kernel detects the weights"
