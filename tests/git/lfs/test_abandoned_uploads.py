"""A node removes the unfinished files of a killed node, and no others."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from nodes import running, until

from megalfs.git.lfs import downloads
from megalfs.git.lfs.service import LfsService


def test_only_an_abandoned_upload_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_later = asyncio.Event()

    async def time_out(*_: object) -> bool:
        return not await is_later.wait()

    async def main() -> None:
        async with running(tmp_path, services=[LfsService]) as node:
            directory = node.store.root.path / "lfs"
            dead, live, new = (directory / f".{name}.0.incoming" for name in ("dead", "live", "new"))
            dead.touch()
            live.touch()
        async with running(tmp_path, services=[LfsService]):
            pass
        assert dead.exists(), "a short run cannot tell whether it is abandoned"
        monkeypatch.setattr(downloads, "wait_at_most", time_out)
        async with running(tmp_path, services=[LfsService]):
            live.write_bytes(b"more")
            new.touch()
            is_later.set()
            await until(lambda: not dead.exists(), within_s=20)
        assert set(directory.glob("*.incoming")) == {live, new}

    asyncio.run(main())
