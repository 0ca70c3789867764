"""Builds the kernels with clang. If they do not compile, an installation falls back to slow Python kernels."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from processes import REPOSITORY
from real.parts import debian, need

CLANG = debian("clang", "clang")
# A kernel is listed only if its results equal those of the portable one.
PROGRAM = """
import json, megalfs_ext
stages = {stage: megalfs_ext.kernels(stage) for stage in ("cdc", "sha256", "blake3", "weights")}
print(json.dumps([megalfs_ext._kernels.__file__, stages]))
"""


def kernels_in(directory: Path) -> dict[str, list[str]]:
    module, stages = json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=directory))
    assert Path(module).is_relative_to(directory)
    return stages


def test_clang_builds_the_same_kernels(tmp_path: Path) -> None:
    package = tmp_path / "megalfs_ext"
    shutil.copytree(REPOSITORY / "megalfs_ext", package, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    clang = [need(CLANG) / "clang", "-std=gnu11", "-O3", "-Wall", "-Wextra"]
    module = package / f"_kernels{sysconfig.get_config_var('EXT_SUFFIX')}"
    include = f"-I{sysconfig.get_path('include')}"
    subprocess.run([*clang, "-shared", "-fPIC", include, *package.glob("*.c"), "-o", module], check=True)
    subprocess.run([*clang, package / "programs" / "agent_starter.c", "-o", package / "starter"], check=True)
    assert kernels_in(tmp_path) == kernels_in(REPOSITORY)
