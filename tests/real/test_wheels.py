"""A released wheel installs without a compiler. This asks the package index that pip is set to use."""

import itertools
import subprocess
import sys
import tomllib

import pytest
import yaml
from processes import REPOSITORY

SHIPPED = yaml.safe_load((REPOSITORY / ".github/workflows/release.yml").read_text())["jobs"]["wheels"]
MATRIX = SHIPPED["strategy"]["matrix"]
PROCESSORS = ["aarch64" if each.endswith("-arm") else "x86_64" for each in MATRIX["runner"]]
GLIBC_MINOR_MAX = 34  # RHEL 9


@pytest.mark.parametrize(("python", "processor"), list(itertools.product(MATRIX["python"], PROCESSORS)))
def test_each_required_package_has_a_wheel(python, processor, tmp_path):
    required = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    systems = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, GLIBC_MINOR_MAX + 1))]
    argv = [sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:", "-d", tmp_path]
    argv += [f"--python-version={python}", *(f"--platform={each}_{processor}" for each in systems)]
    done = subprocess.run([*argv, *required], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
