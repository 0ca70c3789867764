"""The generated pages of docs/reference match the code."""

import re
import runpy

import pytest
from processes import REPOSITORY

from megalfs.cli.examples import _EXAMPLES
from megalfs.config import KEYS


def written(name: str) -> str:
    return (REPOSITORY / "docs" / "reference" / f"{name}.md").read_text(encoding="utf-8")


def test_the_pages_are_current(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    for name, text in runpy.run_path(str(REPOSITORY / "scripts" / "reference.py"))["pages"]().items():
        assert written(name) == text, f"docs/reference/{name}.md is stale: run `make reference`"


def test_the_pages_are_complete() -> None:
    assert set(re.findall(r"^#+ megalfs (.+)", written("commands"), re.MULTILINE)) >= _EXAMPLES.keys()
    assert set(re.findall(r"^\| `(\w+)`", written("settings"), re.MULTILINE)) == KEYS.keys()
    alerts = (REPOSITORY / "deploy" / "alerts.yaml").read_text(encoding="utf-8")
    assert set(re.findall(r"megalfs_\w+", alerts)) <= set(re.findall(r"megalfs_\w+", written("metrics")))


def test_the_chart_is_current() -> None:
    script = runpy.run_path(str(REPOSITORY / "bench" / "chart.py"))
    assert script["CHART"].read_text(encoding="utf-8") == script["chart"](), "run `python bench/chart.py`"
