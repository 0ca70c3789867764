"""A pattern that is typed as a path, or saved by Notepad, does not publish its files in silence."""

from __future__ import annotations

from pathlib import Path

import pytest
from helpers_store import make_store

from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.scan import scan
from megalfs.errors import UsageError

NAMES = {"#draft#", "a.log", "keys/deep/er/id.pem"}


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("run/keys/deep/er").mkdir(parents=True)
    for name in NAMES:
        Path("run", name).write_text(name)
    return Path("run")


@pytest.mark.parametrize(
    ("exclude", "gone"),
    [
        (["#*#"], "#draft#"),
        (["keys/***/id.pem"], "keys/deep/er/id.pem"),
        (["*.*", "!./a.log"], "keys/deep/er/id.pem"),
    ],
)
def test_exclude_leaves_the_file_out(run: Path, exclude: list[str], gone: str) -> None:
    found = scan(run, exclude)
    assert {file.name for file in found.files} == NAMES - {gone}
    assert not found.warnings()


@pytest.mark.parametrize("start", ["run", "./run", "{cwd}/run"])
def test_a_pattern_that_begins_with_the_directory_gets_a_warning(run: Path, start: str) -> None:
    [warning] = scan(run, [start.format(cwd=Path.cwd()) + "/keys/"]).warnings()
    assert warning.startswith("keys is not left out")
    assert warning.endswith("write '/keys/'")


@pytest.mark.parametrize("line", ["keys\\deep", "keys\\*", ".\\keys\\deep\\", "./keys/deep"])
def test_a_path_in_an_ignore_file_gets_a_warning(run: Path, line: str) -> None:
    (run / ".megalfsignore").write_text(f"{line}\r\n\\#draft#\r\nother\\thing\r\n")
    [warning] = scan(run).warnings()
    assert warning.startswith("keys/deep is not left out")


def test_publishing_shows_the_warnings(run: Path, tmp_path: Path) -> None:
    with make_store(tmp_path) as store:
        for path, pattern in ((run, "run/*.log"), (run / "a.log", "*.log")):
            [note] = publish_path(store, path, exclude=[pattern]).notes
            assert "a.log is not left out" in note


def test_the_suffix_of_notepad_is_refused(run: Path) -> None:
    (run / ".megalfsignore.txt").write_text("keys")
    with pytest.raises(UsageError, match="but no"):
        scan(run)
