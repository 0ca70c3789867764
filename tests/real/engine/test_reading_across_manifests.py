"""A reader learns of wrong bytes that a later attempt has replaced in the same file."""

import asyncio
from contextlib import nullcontext
from random import Random
from unittest.mock import Mock

import pytest
from adversaries import plain_origin
from hub_nodes import oid_of
from nodes import place, publish, running

from megalfs.engine.net import reach
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.protocol.sources import Sources
from megalfs.engine.pull.blob.reading import Reading
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import SpaceError

CONTENT = Random(1).randbytes(24 << 20)


@pytest.mark.parametrize(
    ("head", "error"),
    [(CONTENT[:5], None), (b"wrong", None), (b"wrong", SpaceError("full"))],
    ids=["right", "wrong", "wrong, and the pull fails"],
)
def test_a_starved_attempt_is_checked_at_the_end(tmp_path, monkeypatch, head, error):
    if error:
        monkeypatch.setattr("megalfs.engine.pull.blob.placing.Placement.commit", Mock(side_effect=error))
    watch = plan.watch

    def leave_growing(view, attempt):
        return plan.GiveUp() if attempt.is_growing and view.ranked else watch(view, attempt)

    monkeypatch.setattr(plan, "watch", leave_growing)
    monkeypatch.setattr(
        "megalfs.engine.chunk.growing.Growing.named", lambda *_, **__: None
    )  # ann joins no growing swarm

    async def run(url):
        async with running(tmp_path / "ann") as ann, running(tmp_path / "bob") as bob:
            publish(ann, tmp_path / "source", CONTENT)
            sources = Sources(origins=(url,), keys=frozenset({ann.key.public}))
            request = PullRequest(
                oid=oid_of(CONTENT), target=tmp_path / "got", name="got", size=len(CONTENT), sources=sources
            )
            reading = Reading(bob, request)
            await reading.wait(0)
            assert reading.read(0, len(head)) == head
            reading._pull._sources.offers.add([place(ann)])
            with pytest.raises(SpaceError) if error else nullcontext():
                await reading.wait(len(CONTENT) - 1)
            refutations = reading.refutations
            await reading.close()
            assert reading.refutations == refutations
            return refutations

    with plain_origin({"/model": head + CONTENT[len(head) :]}) as origin:
        origin.limiter = RateLimiter(1 << 20)
        reach.name([origin.url("/model")])
        assert asyncio.run(run(origin.url("/model"))) == (head == b"wrong")
    if not error:
        assert (tmp_path / "got").read_bytes() == CONTENT
