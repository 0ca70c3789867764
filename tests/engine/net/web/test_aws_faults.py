"""Faulty AWS settings give one of our errors. Any other exception would end a node's polling for names."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from megalfs.engine.net.web.s3 import Bucket
from megalfs.errors import NotAuthorisedError


@pytest.mark.parametrize(
    ("profile", "words"),
    [
        ("credential_process = /nonexistent/keys", "/nonexistent/keys"),
        ("credential_process = echo log in first", "Expecting value"),
    ],
)
def test_a_faulty_source_of_keys_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, profile: str, words: str
) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "config").write_text(f"[default]\n{profile}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(NotAuthorisedError, match=words):
            Bucket("s3://weights").records("m", [])
