"""`send` and `receive` in one process: which keys get the file, and when a code ends."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Any
from unittest.mock import AsyncMock

import pytest
from helpers_store import make_store, random_bytes
from msgspec.structs import replace
from nodes import get, place, running, until, url

from megalfs.config import Settings
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.swarm.calls import Calls
from megalfs.engine.swarm.questions import OFFERS, WantedBlob
from megalfs.errors import NotAuthorisedError, NotFoundError, PolicyError, TemporaryError, UsageError
from megalfs.send import receiver
from megalfs.send.protocol import (
    BEGIN,
    OPEN,
    REPORT,
    KeyExchange,
    SendBegin,
    SendCode,
    SendOpen,
    receiver_proof,
)
from megalfs.send.receiver import _open, _Search, receive
from megalfs.send.sender import SendingNode
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

CONTENT = random_bytes(1_200_000)


@asynccontextmanager
async def sending(directory: Path) -> AsyncIterator[tuple[SendingNode, PeerNode, list[Snapshot]]]:
    """A sender, its tracker, and the progress that the sender shows."""
    (directory / "plan").write_bytes(CONTENT)
    async with running(directory / "tracker", is_tracker=True) as tracker:
        with make_store(directory) as store:
            shown: list[Snapshot] = []
            settings = Settings(discover=False, trackers=(url(tracker),))
            sender = SendingNode(store, settings, publish_link(store, directory / "plan"), shown.append)
            try:
                await sender.open(HostPort("127.0.0.1", 0))
                await until(lambda: bool(tracker.announcer.peers_of(sender.code.topic)))
                yield sender, tracker, shown
            finally:
                await sender.close()


async def fetch(code: SendCode, tracker: PeerNode, dest: Path, *, force: bool = False) -> None:
    with make_store(Path(mkdtemp(dir=dest.parent))) as store:
        settings = Settings(discover=False, trackers=(url(tracker),))
        options = PullOptions(dest=dest, force=force, wait_peers_s=60)
        await receive(code, options, store=store, settings=settings, on_progress=lambda _: None)


async def begin(node: PeerNode, sender: SendingNode) -> SendOpen:
    """Exchanges keys with the right code, and returns the proof without sending it."""
    exchange = KeyExchange(sender.code, sender.key.public, node.key.public, is_sender=False)
    answer = await node.calls.ask(place(sender), BEGIN, SendBegin(sender.code.number, exchange.message))
    return SendOpen(receiver_proof(exchange.finish(answer.message)))


def test_a_code_works_once_and_replaces_nothing(tmp_path: Path) -> None:
    async def main() -> None:
        async with sending(tmp_path) as (sender, tracker, shown):
            dest = tmp_path / "mine"
            dest.write_text("mine")
            with pytest.raises(PolicyError, match="exists"):
                await fetch(sender.code, tracker, dest)
            assert dest.read_text() == "mine"
            await fetch(sender.code, tracker, dest, force=True)
            await sender.wait()
            assert dest.read_bytes() == CONTENT
            assert shown[-1].bytes_verified == len(CONTENT)
            with pytest.raises(NotFoundError):
                await begin(tracker, sender)

    asyncio.run(main())


def test_only_the_receivers_key_reads(tmp_path: Path) -> None:
    async def main() -> None:
        async with sending(tmp_path) as (sender, tracker, _), running(tmp_path / "bob") as bob:
            oid = sender.store.blobs()[0].oid
            await bob.calls.ask(place(sender), OPEN, await begin(bob, sender))
            await bob.calls.ask(place(sender), OFFERS, WantedBlob(oid.raw))
            with pytest.raises(NotFoundError):
                await tracker.calls.ask(place(sender), OFFERS, WantedBlob(oid.raw))
            assert (await get(sender, f"/v1/file/{oid}")).status == 404
            assert not tracker.announcer.peers_of(oid)
            keys = bob.key.public, tracker.key.public, None
            assert [sender.access.readable(key, [oid]) for key in keys] == [[oid], [], []]

    asyncio.run(main())


def test_one_wrong_guess_ends_the_code(tmp_path: Path) -> None:
    async def main() -> None:
        async with sending(tmp_path) as (sender, tracker, _):
            right = await begin(tracker, sender)
            with pytest.raises(NotAuthorisedError, match="wrong"):
                await fetch(replace(sender.code, words=("zoo",) * 3), tracker, tmp_path / "got")
            with pytest.raises(NotFoundError):
                await tracker.calls.ask(place(sender), OPEN, right)
            with pytest.raises(NotAuthorisedError, match="nothing was sent"):
                await sender.wait()

    asyncio.run(main())


def test_a_code_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with sending(tmp_path) as (sender, tracker, _):
            monkeypatch.setattr(sender, "now", iter([0.0, 600.0]).__next__)
            with pytest.raises(TemporaryError, match="expired"):
                await sender.wait()
            with pytest.raises(NotFoundError):
                await begin(tracker, sender)

    asyncio.run(main())


def test_the_exchange_fails_through_a_third_key() -> None:
    code, (ann, bob, relay) = SendCode.new(), (NodeKey(bytes([each]) * 32) for each in (1, 2, 3))
    sender = KeyExchange(code, ann, relay, is_sender=True)
    receiver = KeyExchange(code, relay, bob, is_sender=False)
    assert sender.finish(receiver.message) != receiver.finish(sender.message)


def test_codes_as_people_type_them() -> None:
    assert str(SendCode.parse(" 4821 Guitar, lemon–RIVER.\r\n")) == "4821-guitar-lemon-river"
    for text in ("4821-gitar-lemon-river", "4821-guitar-lemon", "guitar-lemon-river-zoo", "-"):
        with pytest.raises(UsageError):
            SendCode.parse(text)


@pytest.mark.parametrize("step", ["dial", "call"])
def test_a_sender_that_was_away_is_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def main() -> None:
        async with sending(tmp_path) as (sender, _, _), running(tmp_path / "bob") as bob:

            async def fail_once(*_: object) -> None:
                monkeypatch.setattr(owner, name, real)
                raise TemporaryError("it does not answer")

            owner, name = (bob.peers, "connect") if step == "dial" else (bob.calls, "ask")
            real = getattr(owner, name)
            monkeypatch.setattr(owner, name, fail_once)
            search = _Search(bob, sender.code)
            search._add([place(sender)])
            assert (await _open(bob, *await search.run((), 20))).name == "plan"

    asyncio.run(main())


def test_a_receiver_that_has_all_bytes_needs_no_sender(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with sending(tmp_path) as (sender, tracker, _):
            run = PullSet.run

            async def finish_slowly(*arguments: Any) -> None:
                await run(*arguments)
                await sender.close()
                monkeypatch.setattr(sender, "close", AsyncMock())  # a node closes only once

            monkeypatch.setattr(PullSet, "run", finish_slowly)
            monkeypatch.setattr("megalfs.send.receiver.INTERVAL_S", 0)
            await fetch(sender.code, tracker, tmp_path / "got")

    asyncio.run(main())
    assert (tmp_path / "got").read_bytes() == CONTENT


def test_the_outcome_is_reported_again_after_a_lost_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask, to_lose = Calls.ask_session, {"done"}

    async def lose_once(calls: Calls, session: Any, service: Any, question: Any, **more: Any) -> Any:
        if service == REPORT and question.state in to_lose:
            to_lose.remove(question.state)
            session.close("the connection was reset")
        return await ask(calls, session, service, question, **more)

    monkeypatch.setattr(Calls, "ask_session", lose_once)
    monkeypatch.setattr("megalfs.send.receiver.RETRY_S", 0.01)
    monkeypatch.setattr("megalfs.send.sender.SILENCE_S_MAX", 0)

    async def main() -> None:
        async with sending(tmp_path) as (sender, tracker, _):
            await fetch(sender.code, tracker, tmp_path / "got")
            await sender.wait()

    asyncio.run(main())
    assert not to_lose


# Both ends of `send` name the true cause of a failed transfer.


def test_a_file_that_is_gone_ends_the_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.send.sender.LAST_ANSWER_S", 0)

    async def find_no_source(*_: object) -> None:
        raise NotFoundError("no peer has it")

    monkeypatch.setattr(receiver.PullSet, "run", find_no_source)  # the result of the wait for a deleted file
    file = tmp_path / "plan"
    file.write_text("plan")

    async def main() -> None:
        async with running(tmp_path / "bob") as bob:
            with make_store(tmp_path) as store:
                sender = SendingNode(
                    store, Settings(discover=False), publish_link(store, file), lambda _: None
                )
                try:
                    await sender.open(HostPort("127.0.0.1", 0))
                    search = receiver._Search(bob, sender.code)
                    search._add([place(sender)])
                    address, secret = await search.run((), 60)
                    link = await receiver._open(bob, address, secret)
                    options = PullOptions(dest=tmp_path / "got")
                    with pytest.raises(NotFoundError):
                        await receiver._pull(bob, address, link, options, lambda _: None)
                    assert sender._is_over
                    with pytest.raises(TemporaryError, match="gave up"):
                        await sender.wait()
                finally:
                    await sender.close()

    asyncio.run(main())
