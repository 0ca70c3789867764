"""`publish --version` needs a record of the version in this user's root."""

from __future__ import annotations

from pathlib import Path

import pytest
from processes import environment

from megalfs.cli import versions
from megalfs.cli.main import main
from megalfs.engine.store.root import Root
from megalfs.errors import NotFoundError


def test_a_version_that_only_the_machines_node_knows_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Root.open(tmp_path, create=True).identity.load_or_create_key()
    answer = {"versions": [{"oid": "a" * 64, "seq": 1, "machines": ["gpu"]}]}
    monkeypatch.setattr(versions, "_ask", lambda *_: answer)
    code = main(
        ["publish", "--name", "m", "--version", "a" * 12, "--root", str(tmp_path)], environment(tmp_path)
    )
    assert "only another user's node has seen this version of 'm'" in capsys.readouterr().err
    assert code == NotFoundError.exit_code
