"""The checkpoints of the page."""

import asyncio
from typing import Any

from megalfs.fleet.runs import FRESH_S, Runs

VERSION = {
    "name": "run7", "oid": "ab" * 32, "bucket": "s3://runs", "step": 5, "size": 9, "seq": 1, "copies": 2, "wanted": 2,
    "pinned": False, "current": True, "withdrawn": False, "cramped": [], "machines": ["gpu1", "gpu2"],
    "upload": False, "raced": False, "lacks_bucket": False,
}  # fmt: skip


def test_viewers_share_one_count_and_learn_no_more_than_they_may() -> None:
    clock, counted_at = [0.0], []

    async def count() -> dict[str, Any]:
        counted_at.append(clock[0])
        await asyncio.sleep(0)
        return {"checkpoints": [VERSION, VERSION | {"step": 4, "current": False}]}

    async def view() -> list[str]:
        runs = Runs(count, lambda: clock[0])
        shown = await asyncio.gather(runs.document(with_names=True), runs.document(with_names=False))
        clock[0] = FRESH_S
        await runs.document(with_names=True)
        return list(map(str, shown))

    named, hidden = asyncio.run(view())
    assert counted_at == [0.0, FRESH_S]
    assert (named.count("run7"), hidden.count("run7")) == (1, 0)
    assert "abab" not in named
    assert "s3://" not in named
