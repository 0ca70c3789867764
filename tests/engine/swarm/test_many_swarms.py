"""Each file of more than 1 MiB has a swarm. A directory of thousands must not exhaust open files or memory."""

import gc
import threading
from pathlib import Path

import pytest
from helpers_store import MIB, make_store, random_bytes
from processes import environment, wait_until
from stand_in_hub import StandInHub

import megalfs
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.runner import PULLS_AT_ONCE
from megalfs.engine.swarm import swarms

COUNT = 20


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MEGALFS_DISCOVER", "false")
    (tmp_path / "data").mkdir()
    for number in range(COUNT):
        (tmp_path / "data" / f"{number}").write_bytes(random_bytes(MIB + 1, seed=number))
    return tmp_path / "data"


def pull(data: Path) -> None:
    with megalfs.Node(data, listen="127.0.0.1:0", root=data.with_name("seeder")) as node:
        megalfs.pull(node.links[0], data.with_name("got"), root=data.with_name("puller"))
    for path in data.iterdir():
        assert (data.with_name("got") / path.name).read_bytes() == path.read_bytes()


def test_both_ends_close_unused_swarms(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counts, make_room = [], swarms.Swarms._make_room

    def counting(self: swarms.Swarms) -> None:
        make_room(self)
        counts.append(len(self.drivers()))

    monkeypatch.setattr(swarms, "SWARMS_KEPT", 2)
    monkeypatch.setattr(swarms.Swarms, "_make_room", counting)
    pull(data)
    assert len(counts) >= 2 * COUNT
    assert max(counts) <= 2 * PULLS_AT_ONCE


def test_a_leecher_rejoins_a_swarm_that_was_closed_too_early(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(swarms, "SWARMS_KEPT", 1)
    monkeypatch.setattr(swarms, "FIRST_REQUEST_S", -1.0)
    monkeypatch.setattr("megalfs.engine.pull.blob.attempt.RECONNECT_S_MIN", 0.02)
    pull(data)


def test_a_finished_file_does_not_keep_its_pull(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counts, summary = [], PullSet.summary

    def count_pulls() -> int:
        gc.collect()
        return sum(type(each) is Pull for each in gc.get_objects())

    monkeypatch.setattr(swarms, "SWARMS_KEPT", 2)
    monkeypatch.setattr(PullSet, "summary", lambda *given: counts.append(count_pulls()) or summary(*given))
    before = count_pulls()
    pull(data)
    assert counts[-1] - before < COUNT // 2


def test_a_finished_file_keeps_no_thread_for_its_origin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A swarm goes on seeding. Its four threads for the Hub would each hold a buffer and a connection."""
    before, counts, summary = set(threading.enumerate()), [], PullSet.summary

    def readers() -> list[threading.Thread]:
        return [each for each in set(threading.enumerate()) - before if each.name == "megalfs-origin"]

    def at_the_end(pulls: PullSet, seconds: float) -> object:
        counts.append(len(pulls._node.swarms.drivers()))
        wait_until(lambda: not readers(), "the threads end")
        return summary(pulls, seconds)

    monkeypatch.setattr(PullSet, "summary", at_the_end)
    with StandInHub().running() as hub:
        hub.add("acme/shards", {f"{number}.bin": random_bytes(5 * MIB, seed=number) for number in range(2)})
        more = {"HF_ENDPOINT": hub.url, "MEGALFS_DISCOVER": "no"}
        for name, value in environment(tmp_path, more).items():
            monkeypatch.setenv(name, value)
        megalfs.pull("hf://acme/shards", listen="127.0.0.1:0")
    assert counts == [2]


def test_pulled_files_beyond_the_logs_limit_get_sidecars(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for part in ("records", "manifests", "touched"):
        monkeypatch.setattr(f"megalfs.engine.store.{part}.LOGGED_BYTES_MAX", MIB)
    pull(data)
    with make_store(data.parent, "puller") as store:
        before = store.blobs()
        store.index.file.rebuild()
        assert store.blobs() == before
        assert not store.index.log.path.exists()
        for blob in before:
            assert store.sidecars.has_manifest(blob.manifests[0], blob.oid)
        assert sum(bool(store.sidecars.signatures(each.manifests[0], each.oid)) for each in before) >= COUNT
