"""No thread waits for its own pool: each kind of work finishes even if every pool has one thread."""

import asyncio
import json
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from nodes import get, keeper, place, publish, running, states, until, url
from stand_in_hub import StandInHub, example

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.net import threads
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import Hub
from megalfs.hub.proxy.gateway import HubGateway
from megalfs.hub.pull.opening import open_weights
from megalfs.hub.pull.target import HfAccess, HfTarget
from megalfs.lfs.service import LfsService
from megalfs.syntax.sources import Sources

NAMES = ("a", "b", "c", "d")


async def keep(path: Path) -> None:
    """Several names, each a directory; the publisher is named by a host name, which has to be resolved."""
    async with running(path / "store") as store:
        for name in NAMES:
            publish(store, path / name / "weights", name.encode() * 1000, name=f"{name}/")
        subscriptions = {
            "keep": NAMES, "keep_dir": str(path / "kept"), "peers": (place(store, "localhost"),),
            "trusted_keys": frozenset({store.key.public}),
        }  # fmt: skip
        async with running(path / "gpu", services=[keeper(path / "cache")], **subscriptions) as gpu:
            await until(lambda: states(gpu.keeping()) == dict.fromkeys(NAMES, "ready"))


async def pull(path: Path) -> None:
    """Pulls by name from a peer."""
    async with running(path / "store") as store:
        publish(store, path / "a" / "weights", b"a" * 1000, name="a/")
        with Store(Root.open(path / "gpu", create=True)) as here:
            await run_pull(
                ["a"], PullOptions(sources=Sources(peers=(place(store, "localhost"),)), dest=path / "b"),
                store=here, settings=Settings(discover=False), cwd=path, on_progress=lambda _: None,
                stop=asyncio.Event(),
            )  # fmt: skip
    assert (path / "b" / "weights").read_bytes() == b"a" * 1000


async def lfs_server(path: Path) -> None:
    """A node is asked by stock git-lfs for objects that another one announced to it."""
    async with (
        running(path / "server", services=[LfsService]) as server,
        running(path / "store", trackers=(url(server, "localhost"),)) as store,
    ):
        links = [publish(store, path / name, name.encode() * 1000).link for name in NAMES]
        await until(lambda: all(server.announcer.peers_of(link.oid) for link in links))
        wanted = {
            "operation": "download",
            "objects": [{"oid": str(link.oid), "size": 1000} for link in links],
        }
        reply = await get(
            server, "/any.git/info/lfs/objects/batch", method="POST", body=json.dumps(wanted).encode()
        )
    assert all("actions" in each for each in reply.json()["objects"])


async def hub_weights(path: Path) -> None:
    """Parts of a model of the Hub."""
    with StandInHub().running() as hub, Store(Root.open(path / "gpu", create=True)) as here:
        hub.add("acme/minilm", example())
        access = HfAccess(hub=Hub(hub.url, "", {}), cache=HfCache(path / "cache"))
        weights = await open_weights(
            HfTarget.parse("hf://acme/minilm"),
            access,
            PullOptions(),
            store=here,
            settings=Settings(discover=False),
        )
        assert weights.shards
        for shard in weights.shards:
            shard.ranges.close()


async def hub_gateway(path: Path) -> None:
    """While the Hub is down, one node tells another what it knows of the Hub."""

    def gateway(name: str) -> Callable[..., HubGateway]:
        return lambda node: HubGateway(node, HfCache(path / name), {})

    with StandInHub().running() as hub:
        hub.add("acme/minilm", example())
        async with running(path / "ann", services=[gateway("cache-ann")], hub_upstream=hub.url) as ann:
            file = "/acme/minilm/resolve/main/config.json"
            content = (await get(ann, file)).body
            hub.is_down = True
            knows = {"peers": (place(ann, "localhost"),), "trusted_keys": frozenset({ann.key.public})}
            async with running(
                path / "bob", services=[gateway("cache-bob")], hub_upstream=hub.url, **knows
            ) as bob:
                replies = await asyncio.gather(*(get(bob, file) for _ in NAMES))
    assert [reply.body for reply in replies] == [content] * len(NAMES)


@pytest.mark.parametrize(
    "work", [keep, pull, lfs_server, hub_weights, hub_gateway], ids=lambda work: work.__name__
)
def test_work_ends_with_one_thread_in_each_pool(
    work: Callable[[Path], Awaitable[None]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with asyncio.timeout(90):
            await work(tmp_path)

    monkeypatch.setattr(threads, "ANSWERING_MAX", 1)
    asyncio.run(run())


def test_each_loop_of_a_program_answers_a_crowd() -> None:
    async def ask(number: int) -> int:
        threads.asker.set(f"10.0.0.{number}")
        return await threads.for_asker(abs, -number)

    async def crowd() -> list[int]:
        return await asyncio.gather(*map(ask, range(40)))

    assert [asyncio.run(crowd()) for _ in range(2)] == [list(range(40))] * 2


@pytest.mark.parametrize("submit", [asyncio.to_thread, threads.for_asker])
def test_a_thread_of_a_pool_cannot_wait_for_the_loop(submit: Callable[..., Awaitable[object]]) -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        with pytest.raises(RuntimeError, match="must not wait"):
            await submit(lambda: threads.wait_for_loop(loop, asyncio.sleep(0)))
        await threads.in_daemon_thread(threads.wait_for_loop, loop, asyncio.sleep(0))

    asyncio.run(run())


def test_errors_of_daemon_threads_are_raised_in_the_caller() -> None:
    assert threads.each_in_daemon_thread(lambda number: -number, range(9), at_once=2) == [
        -n for n in range(9)
    ]
    with pytest.raises(ZeroDivisionError):
        threads.each_in_daemon_thread(lambda number: 1 // number, range(9), at_once=2)


def test_a_daemon_pool_counts_cancelled_calls_until_they_end() -> None:
    pool, started, may_end = threads.DaemonPool(2), [], threading.Event()

    def call(name: str) -> str:
        started.append(name)
        may_end.wait(60)
        return name

    async def run() -> None:
        tasks = [asyncio.create_task(pool.run(call, name)) for name in "abc"]
        await until(lambda: len(started) >= 2)
        for task in tasks:
            task.cancel()
        last = asyncio.create_task(pool.run(call, "d"))
        await asyncio.wait({last}, timeout=0.05)
        assert sorted(started) == ["a", "b"]
        may_end.set()
        async with asyncio.timeout(60):
            assert await last == "d"
            assert [await pool.run(str, number) for number in range(9)] == list("012345678")
        assert "c" not in started

    asyncio.run(run())
