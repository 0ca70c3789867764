"""The agent reports a failed transfer even if it cannot find the file's name."""

from __future__ import annotations

from pathlib import Path

import pytest

from megalfs.git import lfs_agent


def test_a_hanging_listing_does_not_hold_back_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "git-lfs").write_text("#!/bin/sh\necho 'oid - late.bin'\nexec sleep 20\n")
    (tmp_path / "git-lfs").chmod(0o755)
    monkeypatch.setenv("GIT_EXEC_PATH", str(tmp_path))
    monkeypatch.setattr(lfs_agent, "NAME_S_MAX", 0.05)
    assert lfs_agent.file_name("oid") == "a file of this repository"
