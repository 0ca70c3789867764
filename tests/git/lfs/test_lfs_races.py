"""Uploads and downloads on a virtual clock: answers are lost, late or simultaneous, and agents leave."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace
from sim.loop import run

from megalfs.config import Settings
from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, StoreError
from megalfs.git.lfs.objects import Intake
from megalfs.git.lfs.transfer import Transfer
from megalfs.lfs.service import LfsService

SERVER = "http://127.0.0.1:1/a.git/info/lfs"  # never dialled: `Forge` replaces the session
CONTENTS = {Oid(sha256(data).digest()): data for data in (b"%04d" % number for number in range(24))}


class Response:
    def __init__(self, status: int, document: object = None) -> None:
        self.status, self.content, self._document = status, self, document
        self.headers = {"Retry-After": "60"} if status == 429 else {}

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *_: object) -> None:
        pass

    async def iter_any(self) -> AsyncIterator[bytes]:
        yield json.dumps(self._document).encode()


class Forge:
    """Stands in for aiohttp's session. It answers as the Batch API of git-lfs is documented."""

    def __init__(self, rng: Random, fault_share: float) -> None:
        self._rng, self._fault_share = rng, fault_share
        self.stored: dict[str, bytes] = {}
        self.batches = 0

    async def close(self) -> None:
        pass

    async def request(self, method: str, link: object, *, data: Any, **options: Any) -> Response:
        url = str(link)
        fault = (
            self._rng.choice(["stalls", "lost", "cut", 410, 429, 503])
            if self._rng.random() < self._fault_share
            else ""
        )
        await asyncio.sleep(self._rng.choice([0, 0.1, 0.1, 20]))
        if isinstance(fault, int):
            return Response(fault, {"message": "not now"})
        answer = Response(200)
        if method == "PUT":
            async for block in data:
                if fault == "stalls":
                    await asyncio.Event().wait()
                self.stored[url.rpartition("/")[2]] = block
        elif url.endswith("/batch"):
            self.batches += json.loads(data)["operation"] == "upload"
            answer = Response(200, {"objects": [self._entry(each) for each in json.loads(data)["objects"]]})
        if fault == "lost":
            await asyncio.sleep(options["timeout"].sock_read)
            raise TimeoutError
        if fault == "cut":
            raise aiohttp.ServerDisconnectedError
        return answer

    def _entry(self, wanted: dict[str, Any]) -> dict[str, Any]:
        actions = {name: {"href": f"{SERVER}/{name}/{wanted['oid']}"} for name in ("upload", "verify")}
        return (
            wanted if wanted["oid"] in self.stored else {**wanted, "authenticated": True, "actions": actions}
        )


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    for oid, data in CONTENTS.items():
        (tmp_path / str(oid)).write_bytes(data)
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        yield store


def service_of(store: Store) -> LfsService:
    return LfsService(PeerNode(store, Settings(discover=False), SigningKey(bytes(32))))


async def push_twice(store: Store, directory: Path, forge: Forge, rng: Random, leave_share: float) -> int:
    """Two pushes of the same objects, with eight agents each. Returns how many uploads succeeded."""
    service, done = service_of(store), []
    uploads = service._uploads

    async def agent(session: str, queue: list[Oid]) -> None:
        while queue:
            oid = queue.pop()
            body = {"oid": str(oid), "size": 4, "path": str(directory / str(oid)), "storage": str(directory)}
            body |= {
                "session": session,
                "git": {"lfs.url": [SERVER]},
                "remote": SERVER,
                "text": "",
                "where": "",
            }
            with suppress(MegalfsError, TimeoutError):
                async with (
                    asyncio.timeout(rng.choice([0, 0.1, 20]) if rng.random() < leave_share else None),
                    aclosing(uploads.run(Transfer.parse(body))) as replies,
                ):
                    assert [reply async for reply in replies][-1]["done"]
                    assert forge.stored.get(str(oid)) == CONTENTS[oid]
                    done.append(oid)

    async def push(session: str) -> None:
        queue = rng.sample(list(CONTENTS), len(CONTENTS))
        await asyncio.gather(*(agent(session, queue) for _ in range(8)))
        assert await uploads.ended(session) == []

    await asyncio.gather(push("one"), push("two"))
    await asyncio.sleep(3600)
    assert len(asyncio.all_tasks()) == 1
    await service.close()
    return len(done)


@pytest.mark.parametrize("seed", range(24))
def test_each_upload_ends_and_done_means_stored(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng, fault_share = Random(seed), seed % 4 / 10
    forge = Forge(rng, fault_share)
    monkeypatch.setattr(aiohttp, "ClientSession", lambda **_: forge)
    monkeypatch.setattr(Intake, "take_in", lambda *_, **__: asyncio.sleep(rng.choice([0, 0.1, 20])))
    monkeypatch.setattr(Intake, "take_all", lambda *_: asyncio.sleep(rng.choice([0, 0.1, 20]), {}))
    monkeypatch.setattr(
        "megalfs.lfs.transfers.destinations._pushed_sizes", lambda _: dict.fromkeys(CONTENTS, 4)
    )
    monkeypatch.setattr("megalfs.lfs.transfers.uploads.PROGRESS_S", None)  # its timer would hide a hang
    done = run(push_twice(store, tmp_path, forge, rng, fault_share))
    if not fault_share:
        assert done == 2 * len(CONTENTS)
        assert forge.batches <= 2


@pytest.mark.parametrize("steps", range(8))
def test_an_agent_does_not_join_a_cancelled_pull(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    """The user presses Ctrl-C and repeats the command while the first pull cleans up."""
    completed = []

    async def slow(pull: Pull) -> None:
        try:
            await asyncio.sleep(1)
            completed.append(pull)
        finally:
            await asyncio.sleep(1)

    async def scene() -> None:
        service, transfer = service_of(store), Transfer.from_peers(Oid(bytes(32)), 100, tmp_path, [])
        first = asyncio.create_task(service.downloads.hold(transfer))
        for _ in range(steps):
            await asyncio.sleep(0)
        first.cancel()
        await asyncio.sleep(0.5)
        await service.downloads.hold(transfer)
        await service.close()

    monkeypatch.setattr(Pull, "run", slow)
    run(scene())
    assert len(completed) == 1


def test_agents_continue_when_prefetching_fails(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise StoreError("git for-each-ref failed")

    async def scene() -> None:
        service = service_of(store)
        transfers = [replace(Transfer.from_peers(oid, 4, tmp_path, []), git_dir=tmp_path) for oid in CONTENTS]
        sources = transfers[0].remotes(Settings())
        assert not any(
            await asyncio.gather(*(service.downloads.small.fetch(each, sources, ()) for each in transfers))
        )
        await service.close()

    monkeypatch.setattr("megalfs.lfs.transfers.small._small_objects", fail)
    run(scene())
