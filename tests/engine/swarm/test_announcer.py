"""Announcing to trackers must not disturb the announcing node."""

import asyncio
from pathlib import Path

import pytest
from nodes import publish, running, until, url
from processes import free_port

from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm import announcer
from megalfs.engine.swarm.announcer import Provider
from megalfs.syntax.hostport import HostPort


@pytest.mark.parametrize("ticks", range(4))
def test_a_node_closes_while_an_announcement_is_pending(tmp_path: Path, ticks: int) -> None:
    """A pull ends in the moment in which it has something new to announce."""
    settings = Settings(trackers=(f"http://127.0.0.1:{free_port()}",), discover=False)

    async def run() -> None:
        with Store(Root.open(tmp_path, create=True)) as store:
            node = PeerNode(store, settings, SigningKey(bytes(32)))
            await node.start(HostPort("127.0.0.1", 0), http=http_server, answers_at_once=False)
            while not node.swarms.has_news._waiters:  # noqa: ASYNC110 - no event marks the announcer as idle
                await asyncio.sleep(0.01)
            node.announcer.wake()
            for _ in range(ticks):
                await asyncio.sleep(0)
            async with asyncio.timeout(20):
                await node.close()

    asyncio.run(run())


@pytest.fixture
def _rare_announcements(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {"STORE_POLL_S": 0.01, "RETRY_S": 0.01, "INTERVAL_S": 3600.0}.items():
        monkeypatch.setattr(announcer, name, seconds)


@pytest.mark.usefixtures("_rare_announcements")
def test_a_restarted_tracker_learns_the_names_again_at_once(tmp_path: Path) -> None:
    place = HostPort("127.0.0.1", free_port())

    async def run() -> None:
        async with running(tmp_path / "store", trackers=(f"http://{place}",)) as node:
            publish(node, tmp_path / "m", b"weights", name="m")
            for _ in range(3):
                with Store(Root.open(tmp_path / "head", create=True)) as store:
                    head = PeerNode(store, Settings(discover=False), SigningKey(bytes(32)), is_tracker=True)
                    await head.start(place, http=http_server)
                    try:
                        await until(
                            lambda of=head.announcer: of.names("m", keys=set(), is_any=True), within_s=20
                        )
                    finally:
                        await head.close()

    asyncio.run(run())


@pytest.mark.usefixtures("_rare_announcements")
def test_a_tracker_that_closes_an_idle_session_is_called_back_only_once(tmp_path: Path) -> None:
    async def run() -> None:
        async with (
            running(tmp_path / "head", is_tracker=True) as head,
            running(tmp_path / "gpu", trackers=(url(head),)) as node,
        ):
            own, watched = node.announcer, []
            update = own._update

            async def note(tracker, *parts) -> None:
                is_lost = tracker in own._sessions and own._sessions[tracker].is_closed
                await update(tracker, *parts)
                if is_lost and not node.last_answers.all()[0].why:
                    watched.append(dict(own._sessions))

            def evict() -> None:  # a round that starts for another reason may hide an eviction
                for session in list(head.peers.sessions.values()) if own._sessions else ():
                    session.close("evicted: it was idle")

            own._update = note
            await until(lambda: watched or evict())
            assert watched[0] == {}

    asyncio.run(run())


def test_a_thread_may_wake_the_announcer(tmp_path: Path) -> None:
    """asyncio's debug mode refuses calls that are not thread-safe."""

    async def run():
        async with running(tmp_path / "head", is_tracker=True) as head, running(tmp_path / "gpu") as node:
            await until(lambda: bool(node.swarms.has_news._waiters))
            node.announcer.add(Provider(scoped=lambda: {url(head): set()}))
            await asyncio.to_thread(node.announcer.wake)
            await until(lambda: head.announcer.request_count > 0)
        return node

    asyncio.run(run(), debug=True).announcer.wake()
