"""Settings files as Notepad saves them."""

from __future__ import annotations

from pathlib import Path

import pytest

from megalfs.config import load_with_sources
from megalfs.engine.net.peer.cluster import read_secrets


def test_settings_saved_as_txt_get_a_warning(tmp_path: Path) -> None:
    path, warnings = tmp_path / "config.toml", list[str]()
    (tmp_path / "config.toml.txt").write_text("share = false\n")
    load_with_sources(flags={}, environ={}, files=[path], warn=warnings.append)
    assert warnings == [f"{path}.txt is not read; rename it to config.toml"]
    path.touch()
    load_with_sources(flags={}, environ={}, files=[path], warn=warnings.append)
    assert len(warnings) == 1


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_cluster_secret_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "secret").write_bytes(f"{'ab' * 32}\r\n".encode(encoding))
    assert read_secrets(str(tmp_path / "secret")) == (b"\xab" * 32,)
