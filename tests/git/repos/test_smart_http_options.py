"""A clone over HTTP needs only options that the oldest supported git has."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from megalfs.git.repos import smart_http


def test_refs_are_listed_with_an_option_of_git_2_31(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(smart_http, "for_asker", AsyncMock(return_value=MagicMock(path="/repo")))
    monkeypatch.setattr(smart_http, "place_to_clone", Path)
    server = MagicMock(_run=AsyncMock())
    asyncio.run(smart_http.SmartHttp._refs(server, MagicMock(query={"service": "git-upload-pack"})))
    assert "--advertise-refs" in server._run.call_args.args[2]
