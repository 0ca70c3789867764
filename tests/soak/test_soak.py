"""A round of each scene; `make soak` runs hundreds."""

import shutil
from pathlib import Path

import pytest

from soak.soak import SCENES, soak

SEED = 1


@pytest.mark.parametrize("scene", SCENES)
def test_a_killed_command_recovers(scene: str, tmp_path: Path) -> None:
    if scene == "lfs-push" and shutil.which("git-lfs") is None:
        pytest.skip("git-lfs is not installed")
    soak(scene, tmp_path, seed=SEED, rounds=1)
