"""A pull rejoins the swarm of a peer that comes back, and gives up a peer that does not."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from adversaries import MIB, model_bytes, oid_of
from nodes import place, publish, running, until

from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob import offers
from megalfs.engine.pull.blob.attempt import DIAL_FAILURES_MAX, Attempt, Outcome
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.blob.manifests import STARVATIONS_MAX
from megalfs.engine.pull.blob.placing import Placement
from megalfs.engine.pull.blob.stream import PlainPull
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.core.ranking import PeerAnswer
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import NotFoundError, TemporaryError
from megalfs.syntax.sources import Sources

CONTENT = model_bytes(MIB)
STREAM = Pull._stream


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "IDLE_S", 0.0)
    for name in ("attempt.RECONNECT_S_MAX", "offers.RETRY_S_MAX", "blob.TICK_S"):
        monkeypatch.setattr(f"megalfs.engine.pull.blob.{name}", 0.02)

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
            refusals, connect = [TemporaryError("refused")] * 2 * DIAL_FAILURES_MAX, leecher.peers.connect

            async def refuse_at_first(host: str, port: int) -> Any:
                if refusals:
                    raise refusals.pop()
                return await connect(host, port)

            monkeypatch.setattr(leecher.peers, "connect", refuse_at_first)
            return await pull.run()

    assert asyncio.run(run()).read_bytes() == CONTENT


def test_a_peer_is_rejoined_when_it_offers_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It declines every join while it hashes its files."""
    state, watch, ask = "starting", plan.watch, offers._ask_held

    async def ask_held(*arguments: Any, **options: Any) -> Any:
        if state == "hashing":
            raise offers.NotYetError("still hashing", retry_s=0.02)
        return await ask(*arguments, **options)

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
            monkeypatch.setattr(leecher.peers, "connect", refuse)
            await pull.run()

    with pytest.raises(TemporaryError, match="the swarm was given up"):
        asyncio.run(run())


class Absence:
    """While `is_away` is set, the seeder answers no question and no dial."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, leecher: PeerNode) -> None:
        self.is_away = False
        for owner, name in ((offers, "_ask_held"), (offers, "fetch_manifest"), (leecher.peers, "connect")):
            monkeypatch.setattr(owner, name, self._unless_away(getattr(owner, name)))

    def _unless_away(self, call: Any) -> Any:
        async def maybe(*arguments: Any, **more: Any) -> Any:
            if self.is_away:
                raise TemporaryError("refused")
            return await call(*arguments, **more)

        return maybe

    async def end_once_noticed(self, pull: Pull) -> None:
        await until(lambda: PeerAnswer.UNREACHABLE in pull._view().answers.values(), within_s=20)
        self.is_away = False


def test_a_seeder_that_left_before_it_sent_the_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> Path:
        async with scene(tmp_path) as (_, leecher, pull), asyncio.TaskGroup() as group:
            absence, step = Absence(monkeypatch, leecher), plan.next_step

            def leave_after_the_offer(view: plan.PullView) -> Any:
                if view.ranked:
                    absence.is_away = True
                    monkeypatch.setattr(plan, "next_step", step)
                return step(view)

            monkeypatch.setattr(plan, "next_step", leave_after_the_offer)
            group.create_task(absence.end_once_noticed(pull))
            return await pull.run()

    assert asyncio.run(run()).read_bytes() == CONTENT


def starve_attempts(monkeypatch: pytest.MonkeyPatch, count: int) -> list[Outcome]:
    """The first attempts starve at once. Returns a list that will hold the outcomes."""
    outcomes: list[Outcome] = []
    drive = Pull._drive

    async def starve_or_drive(pull: Pull, attempt: Attempt) -> Outcome:
        outcomes.append(Outcome.STARVED if len(outcomes) < count else await drive(pull, attempt))
        return outcomes[-1]

    monkeypatch.setattr(Pull, "_drive", starve_or_drive)
    monkeypatch.setattr(Pull, "_stream", STREAM)
    return outcomes


@pytest.mark.parametrize("starvations", [1, STARVATIONS_MAX])
def test_a_stream_gives_way_to_a_seeder_that_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, starvations: int
) -> None:
    """A seeder that keeps returning without sending anything is left to the stream."""
    outcomes, stream = starve_attempts(monkeypatch, starvations), PlainPull.run

    async def run() -> Path:
        async with scene(tmp_path) as (_, leecher, pull):
            absence = Absence(monkeypatch, leecher)

            async def leave_and_return(plain: PlainPull, sources: Any) -> None:
                absence.is_away = True
                await absence.end_once_noticed(pull)
                await until(lambda: len(outcomes) == STARVATIONS_MAX, within_s=20)
                await until(lambda: PeerAnswer.OFFERS in pull._view().answers.values())
                assert not pull._view().ranked
                await stream(plain, sources)

            monkeypatch.setattr(PlainPull, "run", leave_and_return)
            return await pull.run()

    assert asyncio.run(run()).read_bytes() == CONTENT
    assert outcomes == [Outcome.STARVED] * starvations + [Outcome.PROVEN] * (starvations < STARVATIONS_MAX)


def test_a_blob_is_not_reported_missing_while_its_seeder_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stream asks other leechers, and they have given up too."""
    starve_attempts(monkeypatch, 1)

    async def run() -> None:
        async with scene(tmp_path) as (_, leecher, pull):
            absence = Absence(monkeypatch, leecher)

            async def find_nothing(*_: object) -> None:
                absence.is_away = True
                await until(lambda: PeerAnswer.UNREACHABLE in pull._view().answers.values(), within_s=20)
                raise NotFoundError("404")

            monkeypatch.setattr(PlainPull, "run", find_nothing)
            await pull.run()

    with pytest.raises(TemporaryError, match=r"no peer for .*: refused"):
        asyncio.run(run())


def test_streamed_bytes_do_not_count_as_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The attempt that proves the stream finds them all in the partial."""
    outcomes = starve_attempts(monkeypatch, 1)

    async def run() -> Tally:
        async with scene(tmp_path) as (seeder, _, pull):
            oid = pull.request.oid
            manifest = seeder.store.manifests.load(seeder.store.manifests.of(oid)[0], oid)
            monkeypatch.setattr(Placement, "fullest", lambda _: manifest)
            await pull.run()
            return pull.tally()

    tally = asyncio.run(run())
    assert outcomes == [Outcome.STARVED, Outcome.PROVEN]
    assert (tally.bytes_fetched, tally.bytes_reused) == (len(CONTENT), 0)
