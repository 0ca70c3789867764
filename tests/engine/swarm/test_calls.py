"""Requests between nodes on a virtual clock: answers are lost, late or simultaneous."""

import asyncio
import os
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from sim.loop import run

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.messages import Answer, Call, Refuse
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.pull.blob.offers import ask_offers
from megalfs.engine.swarm.calls import ANSWER_S_MAX, OPEN_BYTES_MAX, Asker, Calls
from megalfs.engine.swarm.questions import Held, HeldManifest
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

SEEDS = int(os.environ.get("SIM_SEEDS", "40"))  # `make sim` sets it
PLACE = HostPort("127.0.0.1", 1)


class Number(msgspec.Struct):
    """Both the request and the response."""

    value: int = 0


NUMBER = RemoteCall("number", Number, Number, Callers.ANYONE)
ALONE = Cluster(NodeKey(bytes(32)))


class Line:
    """One end of a session. What it sends arrives at `far` after `delay()`, or never where that is None."""

    is_closed = False
    name = "the other node"
    closing_reason = "closed"
    key = cast(Any, None)
    hello = SimpleNamespace(instance=b"")
    host = "127.0.0.1"
    pipe = Pipe()

    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.delay: Any = lambda: None
        self.far: Any = None

    def send(self, message: Call | Answer | Refuse) -> None:
        """Sends a message without waiting for its delivery."""
        self.sent.append(message)
        if (after_s := self.delay()) is not None and not self.is_closed:
            calls, session = self.far
            asyncio.get_running_loop().call_later(after_s, calls.received, session, message)


def calls_over(line: Line) -> Calls:
    """A `Calls` that sends every request over this line."""

    async def connect(_host: str, _port: int) -> Session:
        return cast(Session, line)

    return Calls(connect, ALONE)


def test_a_call_made_right_after_an_answer_gets_its_response() -> None:
    async def scene() -> float:
        line = Line()
        calls = calls_over(line)

        async def ask_twice() -> None:
            await calls.ask(PLACE, NUMBER, Number())
            await calls.ask(PLACE, NUMBER, Number())

        first = asyncio.create_task(ask_twice())
        second = asyncio.create_task(calls.ask(PLACE, NUMBER, Number()))
        await asyncio.sleep(0.1)
        for question in list(line.sent):  # both in one turn of the loop
            calls.received(cast(Session, line), Answer(question.number, msgspec.msgpack.encode(Number())))
        await asyncio.sleep(0.1)
        calls.received(cast(Session, line), Answer(line.sent[2].number, msgspec.msgpack.encode(Number())))
        await asyncio.gather(first, second)
        assert not calls.is_busy(cast(Session, line))
        return asyncio.get_running_loop().time()

    assert run(scene()) < 1


@pytest.mark.parametrize(("ended", "is_answered"), [(1, True), (2, False)])
def test_offers_are_requested_once_more_if_the_session_ends(ended: int, is_answered: bool) -> None:
    """A corrupt lane ends the whole session. The peer is still there, and may send the blob over HTTP."""
    lines: list[Line] = []

    async def connect(_host: str, _port: int) -> Session:
        lines.append(Line())
        return cast(Session, lines[-1])

    async def scene() -> None:
        calls, held = Calls(connect, ALONE), Held([HeldManifest("ab" * 32, 5, False, True, [])])
        asking = asyncio.create_task(ask_offers(calls, PLACE, Oid(bytes(32))))
        for _ in range(ended):
            await asyncio.sleep(0.1)
            calls.left(cast(Session, lines[-1]))
        await asyncio.sleep(0.1)
        assert len(lines) == 2
        calls.received(cast(Session, lines[1]), Answer(lines[1].sent[0].number, msgspec.msgpack.encode(held)))
        if is_answered:
            assert [offer.size for offer in await asking] == [5]
        else:
            with pytest.raises(TemporaryError, match="disconnected"):
                await asking

    run(scene())


async def exchange_calls(seed: int) -> None:
    """Two nodes call each other over a link with loss and delay. Times are whole tenths, so events coincide."""
    rng, loop = Random(seed), asyncio.get_running_loop()
    ends = Line(), Line()
    nodes = calls_over(ends[0]), calls_over(ends[1])
    served: list[int] = []

    def delay() -> float | None:
        return None if rng.random() < 0.1 else rng.choice([0.0, 0.1, 0.1, 0.2, ANSWER_S_MAX])

    async def double(_asker: Asker, question: Number) -> Number:
        await asyncio.sleep(rng.choice([0.0, 0.1]))
        served.append(question.value)
        return Number(2 * question.value)

    for number, (end, calls) in enumerate(zip(ends, nodes, strict=True)):
        end.delay, end.far = delay, (nodes[1 - number], ends[1 - number])
        calls.serve(NUMBER, double)

    async def ask(calls: Calls, value: int) -> None:
        for attempt in range(3):
            began = loop.time()
            try:
                answer = await calls.ask(PLACE, NUMBER, Number(value + attempt))
            except TemporaryError:  # lost or late: at the timeout, and no sooner
                assert ends[0].is_closed or loop.time() - began == pytest.approx(ANSWER_S_MAX)
            else:
                assert answer.value == 2 * (value + attempt)
                assert loop.time() - began <= ANSWER_S_MAX

    asking = [asyncio.create_task(ask(calls, 10 * each)) for each in range(8) for calls in nodes]
    if rng.random() < 0.3:
        await asyncio.sleep(rng.random() * ANSWER_S_MAX)
        for end, calls in zip(ends, nodes, strict=True):
            end.is_closed = True
            calls.left(cast(Session, end))
    await asyncio.gather(*asking)
    await asyncio.sleep(3 * ANSWER_S_MAX)
    assert not any(calls.is_busy(cast(Session, end)) for end, calls in zip(ends, nodes, strict=True))


@pytest.mark.parametrize("first", range(0, SEEDS, 20))
def test_each_call_gets_its_own_response_or_fails(first: int) -> None:
    for seed in range(first, first + 20):
        try:
            run(exchange_calls(seed))
        except (AssertionError, MegalfsError) as error:
            raise AssertionError(f"seed {seed}") from error


def test_the_long_calls_of_all_peers_share_one_budget() -> None:
    long, short = (msgspec.msgpack.encode({"padding": bytes(size)}) for size in (1_000_000, 10))

    async def scene() -> list[list[type]]:
        lines, go_on = [Line() for _ in range(100)], asyncio.Event()
        calls = calls_over(lines[0])

        async def answer(_: Asker, number: Number) -> Number:
            await go_on.wait()
            return number

        calls.serve(NUMBER, answer)
        for line in lines:
            calls.received(cast(Session, line), Call(1, NUMBER.name, long))
        calls.received(cast(Session, lines[-1]), Call(2, NUMBER.name, short))
        go_on.set()
        await asyncio.sleep(1)
        calls.received(cast(Session, lines[-1]), Call(3, NUMBER.name, long))
        await asyncio.sleep(1)
        return [list(map(type, line.sent)) for line in lines]

    sent, fitting = run(scene()), OPEN_BYTES_MAX // len(long)
    assert sent == [[Answer]] * fitting + [[Refuse]] * (99 - fitting) + [[Refuse, Answer, Answer]]
