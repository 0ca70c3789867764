"""Only an answer from a source of names confirms that a kept version is the newest."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import force_setattr
from nodes import running, until, url

from megalfs.engine.swarm.last_answers import LastAnswers, places_of


@pytest.mark.parametrize("source", ["this process", "a repository's tracker", "a tracker on this root"])
def test_an_announcement_counts_only_at_another_configured_tracker(tmp_path: Path, source: str) -> None:
    async def run() -> int | None:
        async with running(tmp_path, is_tracker=True) as tracker, running(tmp_path) as node:
            asked = node if source == "this process" else tracker
            if source == "a repository's tracker":
                node.announcer.scoped[url(asked)] = set()
            else:
                force_setattr(node.settings, "trackers", (url(asked),))
            now = 1000.0
            node.announcer.last_answers = LastAnswers(places_of(node.settings), clock=lambda: now)
            now += 600
            node.announcer.wake()
            await until(lambda: asked.announcer.request_count > 0 and not node.announcer._updating)
            assert node.announcer.last_answers.silent() == []
            return node.announcer.last_answers.silent_since

    assert asyncio.run(run()) == (None if source == "a tracker on this root" else 1000)
