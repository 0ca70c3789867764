"""A node and `gc` remove the unfinished files of a killed node, and no others."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from nodes import running, until

from megalfs.cli.main import main as megalfs
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.git.lfs import objects
from megalfs.git.lfs.service import LfsService
from megalfs.git.lfs.transfers import downloads


def age(monkeypatch: pytest.MonkeyPatch, *paths: Path) -> None:
    """Makes files old. All other files then seem old by our clock, but not by the file system's."""
    for path in paths:
        os.utime(path, (1, 1))
    monkeypatch.setattr(objects, "time", SimpleNamespace(time=lambda: time.time() + 7200))


def test_only_an_abandoned_upload_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with running(tmp_path, services=[LfsService]) as node:
            directory = node.store.root.path / "lfs"
            dead, live, new = (directory / f".{name}.0.incoming" for name in ("dead", "live", "new"))
            dead.touch()
            live.touch()
        async with running(tmp_path, services=[LfsService]):
            pass
        assert dead.exists(), "a short run cannot tell whether it is abandoned"
        monkeypatch.setattr(downloads, "ABANDONED_S", 0.01)
        async with running(tmp_path, services=[LfsService]):
            live.write_bytes(b"more")
            new.touch()
            age(monkeypatch, dead)
            await until(lambda: not dead.exists(), within_s=20)
        assert set(directory.glob("*.incoming")) == {live, new}

    asyncio.run(main())


def test_gc_removes_an_abandoned_upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        directory = objects.Objects(store).directory
    dead, live, whole = paths = [directory / name for name in (".a.0.incoming", ".b.0.incoming", "c" * 64)]
    for path in paths:
        path.touch()
    age(monkeypatch, dead, whole)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    for flags, left in ((["--dry-run"], {dead, live, whole}), ([], {live, whole})):
        environ = {"HOME": str(tmp_path), "MEGALFS_ROOT": str(store.root.path)}
        assert megalfs(["gc", *flags], environ) == 0
        assert set(directory.iterdir()) == left
