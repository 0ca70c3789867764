"""Equal pulls of one machine wait for the first. The lock's tests use the real kernel and a virtual clock."""

import asyncio
import errno
import fcntl
import os
import signal
import threading
from contextlib import closing
from random import Random

import pytest
from adversaries import litter
from helpers_store import make_store
from hub_nodes import oid_of
from processes import wait_until
from sim.loop import run
from stand_in_hub import StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.pull import command, lock
from megalfs.engine.pull.lock import SILENCE_S_MAX, PullLock
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.root import Root
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess

NAME, WEIGHTS = "acme/minilm", Random(7).randbytes(2 << 20)
FILES = {"config.json": b"{}", "model.bin": WEIGHTS}


async def hold(place, what="model", *, after_s=0):
    """Works for a minute, and returns the time at which the work began."""
    clock = asyncio.get_running_loop().time
    began = clock()
    await asyncio.sleep(after_s)
    with closing(PullLock()) as held:
        await held.acquire(place, what)
        place.mkdir(parents=True, exist_ok=True)
        return await asyncio.sleep(60, clock() - began)


def starts(*pulls):
    async def together():
        return sorted(await asyncio.gather(*pulls))

    before = os.listdir("/proc/self/fd")  # noqa: PTH208
    found = run(together())
    assert len(os.listdir("/proc/self/fd")) <= len(before)  # noqa: PTH208
    return pytest.approx(found, abs=1)


@pytest.mark.parametrize("place", [".", "new/deep/model"])
def test_two_pulls_run_alone_and_the_rest_together(tmp_path, place):
    assert starts(*(hold(tmp_path / place) for _ in range(5))) == [0, 60, 120, 120, 120]


def test_a_symlink_leads_to_the_same_lock(tmp_path):
    (tmp_path / "link").symlink_to(".")
    assert starts(hold(tmp_path / "model"), hold(tmp_path / "link/model", after_s=30)) == [0, 60]


def test_other_pulls_do_not_wait(tmp_path):
    pulls = hold(tmp_path / "a"), hold(tmp_path / "a", "other"), hold(tmp_path / "b"), hold(tmp_path)
    assert starts(*pulls) == [0, 0, 0, 0]


def test_a_stopped_holder_is_not_waited_for(tmp_path, monkeypatch):
    monkeypatch.setattr(lock, "BEAT_S", 1000)
    assert starts(hold(tmp_path), hold(tmp_path)) == [0, SILENCE_S_MAX]


def test_a_pull_gives_way_to_one_that_locks_at_the_same_moment(tmp_path, monkeypatch):
    lock_bytes, rival = lock.lock_bytes, os.open(tmp_path, os.O_RDONLY)

    def lock_both(fd, start):
        monkeypatch.undo()
        lock_bytes(rival, start)
        lock_bytes(fd, start)
        asyncio.get_running_loop().call_later(5, os.close, rival)

    monkeypatch.setattr(lock, "lock_bytes", lock_both)
    assert starts(hold(tmp_path)) == [5]


@pytest.mark.parametrize("length", [0, 1 << 62], ids=["endless", "long"])
def test_the_locks_of_other_programs_are_ignored(tmp_path, request, length):
    fd = os.open(tmp_path, os.O_RDONLY)
    request.addfinalizer(lambda: os.close(fd))
    fcntl.flock(fd, fcntl.LOCK_EX)  # as in `flock DIR megalfs pull`
    lock.lock_bytes(fd, 0, length)
    assert starts(hold(tmp_path)) == [0]


def test_a_file_system_may_have_no_locks(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "no locks available")

    monkeypatch.setattr(lock, "lock_bytes", refuse)
    assert starts(hold(tmp_path), hold(tmp_path)) == [0, 0]


class HeldHub(StandInHub):
    """Stops in the middle of the weights until `may_go_on` is set."""

    def __init__(self):
        self.has_begun, self.may_go_on = threading.Event(), threading.Event()
        super().__init__(
            before_block=lambda at: at >= 1 << 20 and (self.has_begun.set() or self.may_go_on.wait(60))
        )
        self.add(NAME, FILES)


@pytest.fixture
def hub():
    with HeldHub().running() as running:
        yield running
        running.may_go_on.set()


async def pull(home, hub, root, *, include=(), on_wait=lambda: None, **options):
    access = HfAccess.of({"HF_HOME": str(home), "HF_ENDPOINT": hub.url}, None, proxies={}, include=include)
    (cwd := home / root).mkdir()
    with make_store(cwd) as store:
        return await run_pull(
            [f"hf://{NAME}"],
            PullOptions(schemes=[HfScheme(access)], **options),
            store=store,
            settings=Settings(discover=False, share=False, hub_upstream=hub.url),
            cwd=cwd,
            on_progress=lambda now: now.is_waiting and on_wait(),
            stop=asyncio.Event(),
        )


def beside_a_pull(home, hub, *, dest=None, **options):
    """Runs a second pull while the first is in the middle of the weights."""

    async def both():
        first = asyncio.create_task(pull(home, hub, "first", dest=dest))
        assert await asyncio.to_thread(hub.has_begun.wait, 30)
        try:
            return await asyncio.wait_for(pull(home, hub, "second", dest=dest, **options), 30)
        finally:
            hub.may_go_on.set()
            await first

    return asyncio.run(both())


@pytest.mark.parametrize("dest", [None, "job/model"])
def test_one_copy_leaves_the_hub(tmp_path, hub, dest):
    second = beside_a_pull(tmp_path, hub, dest=dest and tmp_path / dest, on_wait=hub.may_go_on.set)
    assert {file.path.name: file.path.read_bytes() for file in second.files} == FILES
    assert second.tally.bytes_fetched == 0


def test_a_pull_of_other_files_does_not_wait(tmp_path, hub):
    [file] = beside_a_pull(tmp_path, hub, include=["*.json"]).files
    assert file.path.read_bytes() == b"{}"


def test_the_hub_is_asked_again_after_a_long_wait(tmp_path, hub, monkeypatch):
    def commit():
        if not hub.may_go_on.is_set():
            hub.add(NAME, FILES | {"config.json": b"{ }"})
            hub.may_go_on.set()

    monkeypatch.setattr(command, "LISTING_S_MAX", 0)
    assert beside_a_pull(tmp_path, hub, on_wait=commit).files[0].path.read_bytes() == b"{ }"


def test_one_pull_takes_over_from_a_killed_one(megalfs, hub):
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
    argv = "pull", f"hf://{NAME}", "-o", "model", "--json"
    first = megalfs.start(*argv)
    assert hub.has_begun.wait(30)
    others = [megalfs.start(*argv) for _ in range(2)]
    wait_until(lambda: all(any(now["waiting"] for now in each.records) for each in others), "the others wait")
    assert len(list(megalfs.directory.glob("model/.*-part"))) == 1
    first.kill()
    hub.may_go_on.set()
    assert sorted(each.wait().records[-1]["bytes_fetched"] > 0 for each in others) == [False, True]
    assert (megalfs.directory / "model/model.bin").read_bytes() == WEIGHTS
    assert litter(megalfs.directory / "model") == []


@pytest.mark.parametrize("path", ["model", "model/model.bin"])
def test_each_root_keeps_a_private_file_private(new_node, tmp_path, path):
    ann, *tasks = map(new_node, ("ann", "one", "two"))
    (ann.directory / "model").mkdir()
    (ann.directory / "model/model.bin").write_bytes(WEIGHTS)
    keys = [str(Root.open(task.root, create=True).identity.load_or_create_key().public) for task in tasks]
    link = ann.ok("publish", path, *(f"--reader={key}" for key in keys), "--json").records[-1]["link"]
    node = ann.serve("node", "start")
    node.process.send_signal(signal.SIGSTOP)
    pulls = [
        task.start("pull", link, "--peer", node.address, "-o", tmp_path / "job", "--json") for task in tasks
    ]
    wait_until(
        lambda: all(any(now["waiting"] or now["name"] for now in each.records) for each in pulls),
        "both have begun",
    )
    node.process.send_signal(signal.SIGCONT)
    for task, each in zip(tasks, pulls, strict=True):
        assert each.wait().code == 0, each.err
        [file] = [file for file in task.ok("ls", "--json").records if file["oid"] == str(oid_of(WEIGHTS))]
        assert set(keys) <= set(file["readers"])
