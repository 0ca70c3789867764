"""Several pulls write to one place, as the tasks of a job array do. None knows the files of the others."""

import asyncio
import hashlib
import random
from contextlib import ExitStack, closing

import pytest
from adversaries import litter
from helpers_store import make_store
from processes import Megalfs
from stand_in_hub import StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.disk.target import TRIES_MAX, among_other_pulls, in_the_way
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.job import small_job
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.writing.originals import Fate, Originals
from megalfs.engine.writing.write_group import NewFile, record_group, write_group
from megalfs.errors import PolicyError
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess

NEW = b"the new version"
OID = Oid(hashlib.sha256(NEW).digest())


def put(target, content):
    """Replaces a file as a pull does, and returns its inode."""
    (part := target.with_name("other")).write_bytes(content)
    return part.replace(target).stat().st_ino


def test_simultaneous_pulls_of_two_versions_all_succeed(tmp_path):
    place, rng = tmp_path / "job" / "data", random.Random(1)
    with ExitStack() as stack:
        seeder, *tasks = (stack.enter_context(closing(Megalfs(tmp_path / name))) for name in "sabc")
        for version in "12":
            (source := tmp_path / version / "data").mkdir(parents=True)
            contents = {f"{number}.bin": rng.randbytes(2000) for number in range(600)}
            for name, content in contents.items():
                (source / name).write_bytes(content)
            served = seeder.seed(source)
            argv = served.link, "--peer", served.address, "--no-discover", "-o", place
            # Different options keep the pulls from waiting for each other, as on different machines.
            pulls = [task.start("pull", *argv, "--wait-peers", f"{30 + n}s") for n, task in enumerate(tasks)]
            done = [pull.wait() for pull in pulls]
            assert [each.code for each in done] == [0, 0, 0], [each.err[-300:] for each in done]
            assert {path.name: path.read_bytes() for path in place.iterdir()} == contents
            served.stop()


def test_a_file_replaces_a_directory_that_another_pull_has_emptied(tmp_path):
    with closing(Megalfs(tmp_path / "ann")) as node:
        for version, name in (("1", "weights/deep/part"), ("2", "weights")):
            (file := tmp_path / version / "data" / name).parent.mkdir(parents=True)
            file.write_text(version)
            link = node.ok("publish", tmp_path / version / "data").out.strip()
            node.ok("pull", link, "--no-discover", "-o", tmp_path / "job")
            assert (tmp_path / "job" / name).read_text() == version
            (tmp_path / "job" / name).unlink()


@pytest.mark.parametrize("may_replace", [True, False])
@pytest.mark.parametrize("before", [NEW, b"old"], ids=["there already", "arrives during the check"])
def test_a_group_keeps_and_records_the_equal_file_of_another_pull(tmp_path, before, may_replace):
    target = tmp_path / "file"
    inodes = [put(target, before)]

    def ask():
        if before != NEW:
            inodes.append(put(target, NEW))
        return may_replace

    with make_store(tmp_path) as store:
        named, errors = write_group(store, [NewFile(target, OID, NEW, PUBLIC, False, ask)], durable=False)
        record_group(store, named)
        assert (errors, store.oid_at(target), target.stat().st_ino) == ({}, OID, inodes[-1])
    assert litter(tmp_path) == []


@pytest.mark.parametrize(
    ("content", "is_executable"), [(NEW.upper(), False), (NEW + b"!", False), (NEW, True)]
)
def test_a_group_refuses_a_file_that_is_only_similar(tmp_path, content, is_executable):
    put(target := tmp_path / "file", content)
    with make_store(tmp_path) as store:
        file = NewFile(target, OID, NEW, PUBLIC, is_executable, lambda: False)
        named, errors = write_group(store, [file], durable=False)
    assert (named, type(errors[target]), target.read_bytes()) == ([], PolicyError, content)
    assert litter(tmp_path) == []


def test_a_small_file_of_the_hub_may_arrive_during_the_check(tmp_path):
    put(target := tmp_path / "config.json", b"old")
    job = small_job(target, lambda: (NEW, Tally()), NEW.__eq__, may_replace=lambda: not put(target, NEW))
    assert (job.wanted.oid, job.tally().bytes_reused) == (OID, len(NEW))


@pytest.mark.parametrize(
    "check", [1, 2, 3], ids=["before any job", "before the download", "before the rename"]
)
def test_a_large_file_may_arrive_during_the_check(tmp_path, monkeypatch, check):
    place, content = tmp_path / "job", random.Random(2).randbytes(2 << 20)
    target, inodes, answers = place / "model.bin", [], [True] * (check - 1)
    place.mkdir()
    put(target, b"old")

    def fate(_originals, _path):
        if not answers and not inodes:
            inodes.append(put(target, content))
        return Fate.REPLACE if answers and answers.pop() else Fate.REFUSE

    async def pull(store, hub):
        access = HfAccess.of({"HF_ENDPOINT": hub.url, "HOME": str(tmp_path)}, None, proxies={})
        await run_pull(
            ["hf://acme/one"],
            PullOptions(schemes=[HfScheme(access)], dest=place),
            store=store,
            settings=Settings(discover=False, share=False),
            cwd=tmp_path,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )

    monkeypatch.setattr(Originals, "fate", fate)
    with StandInHub().running() as hub, make_store(tmp_path) as store:
        hub.add("acme/one", {"model.bin": content})
        asyncio.run(pull(store, hub))
    assert [target.stat().st_ino] == inodes
    assert litter(place) == []


@pytest.mark.parametrize(("changes", "tries"), [(False, 1), (True, TRIES_MAX)])
def test_a_refusal_stands_in_the_end(tmp_path, changes, tries):
    target, calls = tmp_path / "log", []

    def step():
        calls.append(target.write_bytes(bytes(len(calls))) if changes else 0)
        raise in_the_way(target)

    with pytest.raises(PolicyError):
        among_other_pulls(target, step)
    assert len(calls) == tries
