"""A pull rejoins the swarm of a peer that comes back, and gives up a peer that does not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from adversaries import MIB, model_bytes, oid_of
from nodes import place, publish, running

from megalfs.core.pull import plan
from megalfs.core.pull.ranking import PeerAnswer
from megalfs.core.sources import Sources
from megalfs.errors import TemporaryError
from megalfs.node.node import PeerNode
from megalfs.node.pull import offers
from megalfs.node.pull.attempt import DIAL_FAILURES_MAX
from megalfs.node.pull.blob import Pull
from megalfs.node.pull.request import PullRequest

CONTENT = model_bytes(MIB)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "IDLE_S", 0.0)
    for name in ("attempt.RECONNECT_S_MAX", "offers.RETRY_S_MAX", "blob.TICK_S"):
        monkeypatch.setattr(f"megalfs.node.pull.{name}", 0.02)

    async def stream(_: Pull) -> bool:
        raise TemporaryError("the swarm was given up")

    monkeypatch.setattr(Pull, "_stream", stream)


@asynccontextmanager
async def scene(directory: Path, *, wait_s: float = 600) -> AsyncIterator[tuple[PeerNode, PeerNode, Pull]]:
    """A seeder, a leecher, and its pull, which has not started."""
    async with running(directory / "seeder") as seeder, running(directory / "leecher") as leecher:
        publish(seeder, directory / "model", CONTENT)
        request = PullRequest(
            oid=oid_of(CONTENT),
            target=directory / "got",
            name="got",
            sources=Sources(peers=(place(seeder),)),
            wait_peers_s=wait_s,
            wait_lost_s=wait_s,
        )
        yield seeder, leecher, Pull(leecher, request)


def test_a_peer_is_rejoined_after_many_refused_dials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its offer stands all the time, as if it restarted between two requests for offers."""

    async def run() -> Path:
        async with scene(tmp_path) as (_, leecher, pull):
            refusals, connect = [TemporaryError("refused")] * 2 * DIAL_FAILURES_MAX, leecher.hub.connect

            async def refuse_at_first(host: str, port: int) -> Any:
                if refusals:
                    raise refusals.pop()
                return await connect(host, port)

            monkeypatch.setattr(leecher.hub, "connect", refuse_at_first)
            return await pull.run()

    assert asyncio.run(run()).read_bytes() == CONTENT


def test_a_peer_is_rejoined_when_it_offers_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It declines every join while it hashes its files."""
    state, watch, ask = "starting", plan.watch, offers._ask_held

    async def ask_held(*arguments: Any) -> Any:
        if state == "hashing":
            raise offers.NotYetError("still hashing", retry_s=0.02)
        return await ask(*arguments)

    def watch_once_ready(view: plan.PullView, attempt: plan.AttemptView) -> plan.Stay | plan.GiveUp:
        nonlocal state
        (answer,) = view.answers.values()
        if state == "starting":
            state = "hashing"
        elif state == "hashing" and answer is PeerAnswer.NOT_YET and not attempt.usable:
            state = "hashed"
        elif state == "hashed" and answer is PeerAnswer.OFFERS:
            state = "ready"
        return watch(view, attempt) if state == "ready" else plan.Stay(asks_again=True)

    monkeypatch.setattr(offers, "_ask_held", ask_held)
    monkeypatch.setattr(plan, "watch", watch_once_ready)

    async def run() -> Path:
        async with scene(tmp_path) as (seeder, _, pull):
            opens = seeder.swarms.open
            monkeypatch.setattr(seeder.swarms, "open", lambda join: opens(join) if state == "ready" else None)
            return await pull.run()

    assert asyncio.run(run()).read_bytes() == CONTENT


def test_a_peer_that_refuses_every_dial_is_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    step = plan.next_step  # the first answer may take longer than `wait_peers_s` on a busy machine
    monkeypatch.setattr(plan, "next_step", lambda view: plan.Wait() if view.is_asking else step(view))

    async def refuse(*_: object) -> Any:
        raise TemporaryError("refused")

    async def run() -> None:
        async with scene(tmp_path, wait_s=0.1) as (_, leecher, pull):
            monkeypatch.setattr(leecher.hub, "connect", refuse)
            await pull.run()

    with pytest.raises(TemporaryError, match="the swarm was given up"):
        asyncio.run(run())
