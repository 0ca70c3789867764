"""A name never links to a version that is being removed for space."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from nodes import keeper, publish, running

from megalfs.keep.core.keep import Version
from megalfs.keep.versions import Need, is_open, remove_version


@pytest.mark.parametrize("step", [is_open, remove_version], ids=lambda step: step.__name__)
def test_a_rollback_waits_for_the_removal_of_a_spare_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: Callable[..., object]
) -> None:
    directory = tmp_path / "kept"

    async def run() -> None:
        async with running(tmp_path / "gpu", keep=("m",), keep_dir=str(directory), keep_versions=1) as node:
            publish(node, tmp_path / "m", b"old", name="m")
            rollback = node.store.name(node.key.public, "m")
            old = Version(
                name="m", directory=str(directory), oid=str(rollback.record.oid), kind="blob",
                key=str(node.key.public), seq=1, is_whole=True,
            )  # fmt: skip
            new = replace(old, oid="f" * 64, seq=2)
            Path(old.path).parent.mkdir(parents=True)
            Path(old.path).write_bytes(b"old")
            Path(new.path).write_bytes(b"new")
            service = keeper(tmp_path / "cache")(node)
            service._notes.versions = [old, new]
            await service._arrange()
            passes: list[asyncio.Task[None]] = []
            was_there_at_fetch: list[bool] = []

            async def to_thread(work: Callable[..., object], *args: object) -> object:
                """Runs the work in place. The rollback arrives just before `step`."""
                if work is step and not passes:
                    service._follower.newest["m"] = rollback
                    passes.append(asyncio.create_task(service._arrange()))
                    for _ in range(10):
                        await asyncio.sleep(0)
                return work(*args)

            with monkeypatch.context() as patch:
                patch.setattr(asyncio, "to_thread", to_thread)
                patch.setattr(
                    service, "_fetch", lambda each: was_there_at_fetch.append(Path(each.path).exists())
                )
                assert await service._let_one_go(new, Need(disk=1))
                await passes[0]
            assert (directory / "m").read_bytes() == b"new"
            assert was_there_at_fetch == [False]

    asyncio.run(run())
