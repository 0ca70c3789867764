"""Other builds of the kernels: clang compiles them, and the self-test excludes a wrong one."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from processes import REPOSITORY
from real.parts import debian, need

import megalfs_ext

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


# The self-test detects and excludes a kernel with wrong results. Uses a build that has one.


STAGE = "sha256"
SELF_TEST = """
import json, megalfs_ext
found = megalfs_ext.kernels("sha256")
try:
    megalfs_ext.sha256_many(b"abc", b"\\3" + bytes(7), kernel=found.wrong[0])
    said = ""
except ValueError as error:
    said = str(error)
from megalfs.cli.doctor import _kernels
doctor = [[each.id, each.level] for each in _kernels()]
digest = megalfs_ext.sha256_many(b"abc", b"\\3" + bytes(7)).hex()
print(json.dumps([found.default, list(found), found.wrong, said, doctor, digest]))
"""


def test_a_kernel_with_wrong_results_is_not_used(tmp_path: Path) -> None:
    wrong = megalfs_ext.kernels(STAGE).default
    compiler = shutil.which("cc")
    if compiler is None or wrong == "portable":
        pytest.skip("no C compiler, or no kernel but the portable one")
    package = tmp_path / "megalfs_ext"
    shutil.copytree(REPOSITORY / "megalfs_ext", package, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    command = [compiler, "-fPIC", "-std=gnu11", "-O0", "-D_GNU_SOURCE", f'-DMEGALFS_WRONG_KERNEL="{wrong}"']
    # The header of the intrinsics takes longer to parse than the sources, so it is precompiled.
    header = tmp_path / "intrinsics.h"
    header.write_text("#ifdef __x86_64__\n#include <immintrin.h>\n#endif\n")
    subprocess.run([*command, "-x", "c-header", str(header), "-o", f"{header}.gch"], check=True)
    subprocess.run(
        [*command, "-shared", "-include", str(header),
         f"-I{sysconfig.get_path('include')}", *sorted(map(str, package.glob("*.c"))),
         "-o", str(package / f"_kernels{suffix}")],
        check=True,
    )  # fmt: skip
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), str(REPOSITORY)])}
    done = subprocess.run(
        [sys.executable, "-c", SELF_TEST],
        env=environ,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    default, names, found, said, doctor, digest = json.loads(done.stdout)
    assert found == [wrong]
    assert default != wrong
    assert wrong not in names
    assert "wrong results" in said
    assert ["kernel-sha256", "bad"] in doctor
    assert ["kernel-blake3", "ok" if wrong != megalfs_ext.kernels("blake3").default else "bad"] in doctor
    assert digest == hashlib.sha256(b"abc").hexdigest()
