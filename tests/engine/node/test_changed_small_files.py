"""Many small files change under a node. It must not spend a transaction or a wait on each."""

import asyncio
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers_store import make_store
from nodes import place, running, until

from megalfs.cli.main import main
from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.http.routes import read_blobs
from megalfs.engine.node.watch import AWAY_S, Watch
from megalfs.engine.protocol.bulk import encode_size
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.core.ranking import PeerAnswer
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.runner import PULLS_AT_ONCE
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.record_log import RecordLog
from megalfs.errors import TemporaryError
from megalfs.syntax.sources import Sources

CONTENTS = [b"file %03d" % number for number in range(40)]
OIDS = [Oid(hashlib.sha256(content).digest()) for content in CONTENTS]


def write(directory: Path, contents: list[bytes], *, mtime_s: int = 1) -> None:
    (directory / "data").mkdir(exist_ok=True)
    for number, content in enumerate(contents):
        (directory / "data" / str(number)).write_bytes(content)
        os.utime(directory / "data" / str(number), (mtime_s, mtime_s))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    write(tmp_path, CONTENTS, mtime_s=0)
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        yield store


@pytest.fixture
def appends(store: Store, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Gets an item for each transaction that writes records."""
    seen: list[object] = []
    append = RecordLog.append
    monkeypatch.setattr(RecordLog, "append", lambda log, records: seen.append(log) or append(log, records))
    return seen


def answer(store: Store) -> bytes:
    return b"".join(read_blobs(store, OIDS, list))


def test_touched_files_are_served_at_once(store: Store, tmp_path: Path, appends: list[object]) -> None:
    write(tmp_path, CONTENTS)
    assert answer(store) == b"".join(encode_size(len(content)) + content for content in CONTENTS)
    assert not appends


@pytest.mark.parametrize(("content", "mtime_s"), [(b"the same", 0), (b"the same", 1), (b"another size", 1)])
def test_edited_files_are_withdrawn_together(
    store: Store, tmp_path: Path, appends: list[object], content: bytes, mtime_s: int
) -> None:
    write(tmp_path, [content] * len(OIDS), mtime_s=mtime_s)
    assert answer(store) == encode_size(None) * len(OIDS)
    assert len(appends) == 1
    assert not any(blob.is_held for blob in store.blobs() if blob.oid in OIDS)


def test_a_scan_records_touched_files_together(
    store: Store, tmp_path: Path, appends: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    queries: list[object] = []
    ask = store.index.file.ask
    monkeypatch.setattr(store.index.file, "ask", lambda *args: queries.append(args) or ask(*args))
    write(tmp_path, [b"the same", *CONTENTS[1:]])
    returned: set[Oid] = set()

    async def scan() -> None:
        watch = Watch(store, returned=returned.add)
        task = asyncio.create_task(watch.run())
        await until(lambda: returned == set(OIDS[1:]))
        assert list(watch.odd()) == [str(OIDS[0])]
        task.cancel()

    asyncio.run(scan())
    assert len(appends) == 1
    assert len(queries) < 2 * len(OIDS)
    assert [oid for oid in OIDS if not store.holds(oid)] == OIDS[:1]


@pytest.mark.parametrize("command", ["verify", "repair"])
def test_a_command_records_touched_files_together(
    store: Store, tmp_path: Path, appends: list[object], command: str
) -> None:
    write(tmp_path, CONTENTS)
    for oid in OIDS:
        store.records.withdraw(oid)
    appends.clear()
    assert main(["--root", str(store.root.path), command], {"HOME": str(tmp_path)}) == 0
    assert len(appends) == 1
    assert all(map(store.holds, OIDS))


def test_lost_files_are_awaited_together(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One file is replaced by a new version, one is edited, and one is deleted."""
    write(tmp_path, [b"a new version"])
    publish_path(store, tmp_path / "data")
    (tmp_path / "data" / "1").write_bytes(b"another size")
    (tmp_path / "data" / "2").unlink()
    (tmp_path / "data" / "3").touch()  # its return shows that the scan is over
    returned: list[Oid] = []

    async def scan() -> None:
        watch = Watch(store, returned=returned.append)
        task = asyncio.create_task(watch.run())
        await until(lambda: bool(returned))
        loop, blobs = asyncio.get_running_loop(), list(filter(None, map(store.find, OIDS[:3])))
        later_s = loop.time() + AWAY_S + 1
        with monkeypatch.context() as patch:
            patch.setattr(loop, "time", lambda: later_s)
            assert list(map(watch.expects, blobs)) == [False, False, False]
            (tmp_path / "data" / "1").write_bytes(b"it is still being written")
            assert watch.expects(blobs[1])
        task.cancel()

    asyncio.run(scan())


def test_a_pull_waits_for_lost_files_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that is not ready answers "not yet" for each file that it lacks."""
    write(tmp_path, CONTENTS[:12])
    waited: set[object] = set()
    next_step = plan.next_step

    def step(view: plan.PullView) -> object:
        found = next_step(view)
        if isinstance(found, plan.Wait) and set(view.answers.values()) == {PeerAnswer.NOT_YET}:
            waited.add(asyncio.current_task())
            return plan.GiveUp()  # as if the wait were over
        return found

    monkeypatch.setattr(plan, "next_step", step)

    async def pull() -> None:
        async with running(tmp_path / "seeder") as seeder:
            link = f"megalfs:{publish_path(seeder.store, tmp_path / 'data').oid},name=data,kind=tree"
            shutil.rmtree(tmp_path / "data")
            seeder.is_ready = False
            async with running(tmp_path / "leecher") as leecher:
                options = PullOptions(sources=Sources(peers=(place(seeder),)), wait_peers_s=600)
                with pytest.raises(TemporaryError):
                    await PullSet(leecher, options, tmp_path, uses_lan=False).run([link], None)

    asyncio.run(pull())
    assert 0 < len(waited) <= PULLS_AT_ONCE


@pytest.mark.parametrize("is_brief", [True, False])
def test_a_file_that_is_back_at_once_is_not_reported(store, tmp_path, monkeypatch, caplog, is_brief):
    """A node frees the name of a cached blob for a moment, so that the Hub's client can take it."""
    data, states, returned = tmp_path / "data", store.states, []
    away = data.rename(tmp_path / "away")

    def scan_and_return():
        found = states()
        away.rename(data)
        return found

    async def scan_twice():
        watch = Watch(store, returned=returned.append)
        with monkeypatch.context() as patch:
            patch.setattr(store, "states", scan_and_return if is_brief else states)
            await watch._look()
        if not is_brief:
            away.rename(data)
        await watch._look()

    asyncio.run(scan_twice())
    assert set(returned) == set(OIDS)
    assert [text in caplog.text for text in ("is gone", "is served again")] == [not is_brief] * 2


def test_a_repeated_pull_examines_only_the_changed_files(store, tmp_path, monkeypatch):
    """One file is deleted, one is touched, one is withdrawn, and one is edited but keeps its size and mtime."""
    copy, examined, settle = tmp_path / "copy", [], FromDisk.settle
    monkeypatch.setattr(
        FromDisk,
        "settle",
        lambda *args: examined.append((args[1].named or args[1].target).name) or settle(*args),
    )

    def pull():
        examined.clear()
        link = f"megalfs:{publish_path(store, tmp_path / 'data').oid},name=data,kind=tree"
        argv = ["--root", str(store.root.path), "pull", link, "-o", str(copy), "--force", "--no-share"]
        assert main(argv, {"HOME": str(tmp_path), "MEGALFS_DISCOVER": "no"}) == 0
        return sorted(examined)

    assert len(pull()) == len(CONTENTS)
    assert pull() == []
    (copy / "0").unlink()
    (copy / "1").touch()
    store.records.withdraw(OIDS[2], copy / "2")
    mtime_ns = (copy / "3").stat().st_mtime_ns
    (copy / "3").write_bytes(b"the same")
    os.utime(copy / "3", ns=(mtime_ns, mtime_ns))
    assert pull() == ["0", "1", "2", "3"]
    assert [(copy / str(number)).read_bytes() for number in range(len(CONTENTS))] == CONTENTS

    (tmp_path / "data" / "4").chmod(0o755)
    (tmp_path / "data" / "5").write_bytes(b"a second")
    assert pull() == ["4", "5"]
    assert (os.access(copy / "4", os.X_OK), (copy / "5").read_bytes()) == (True, b"a second")
