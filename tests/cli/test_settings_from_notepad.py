"""Notepad adds `.txt` to the name of a new file."""

from __future__ import annotations

from pathlib import Path

from megalfs.config import load_with_sources


def test_settings_saved_as_txt_get_a_warning(tmp_path: Path) -> None:
    path, warnings = tmp_path / "config.toml", list[str]()
    (tmp_path / "config.toml.txt").write_text("share = false\n")
    load_with_sources(flags={}, environ={}, files=[path], warn=warnings.append)
    assert warnings == [f"{path}.txt is not read; rename it to config.toml"]
    path.touch()
    load_with_sources(flags={}, environ={}, files=[path], warn=warnings.append)
    assert len(warnings) == 1
