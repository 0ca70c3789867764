"""A cancelled pull leaves no open file in its program, whichever call to the disk is running."""

import asyncio
import contextlib
import itertools
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from adversaries import MIB, litter
from processes import environment
from stand_in_hub import StandInHub

import megalfs
from megalfs.engine.net.event_loop import run_loop
from megalfs.errors import TemporaryError

FILES = {
    "weights.bin": Random(1).randbytes(5 * MIB),
    "short.bin": Random(2).randbytes(MIB + 1),
    "config.json": b"{}",
    "vocab.txt": b"a",
}
TURNS = 50  # of the event loop; the cleanup of a pull would be under way by then


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    """TARGETs that have the files."""
    (tmp_path / "model").mkdir()
    for name, content in FILES.items():
        (tmp_path / "model" / name).write_bytes(content)
    with StandInHub().running() as hub:
        hub.add("acme/model", FILES)
        more = {"HF_ENDPOINT": hub.url, "MEGALFS_DISCOVER": "no", "MEGALFS_DURABLE": "no"}
        for name, value in environment(tmp_path, more).items():
            monkeypatch.setenv(name, value)
        with megalfs.Node(tmp_path / "model", listen="127.0.0.1:0", root=tmp_path / "seeder") as node:
            yield {"a peer": node.links[0], "the Hub": "hf://acme/model"}


def open_below(directory: Path) -> list[str]:
    """Leaves out databases. A late thread may open one again, and the garbage collector closes it."""
    found = []
    for fd in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found.append(str(fd.readlink()))
    return [path for path in found if path.startswith(f"{directory}{os.sep}") and ".sqlite" not in path]


async def cancel_in_call(work: Awaitable[object], number: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Cancels the work once the thread of a `to_thread` call has started. Returns False if there are fewer calls."""
    loop, numbers, to_thread = asyncio.get_running_loop(), itertools.count(), asyncio.to_thread
    began, may_go_on, ended = asyncio.Event(), threading.Event(), asyncio.Event()
    loops: list[asyncio.AbstractEventLoop] = []  # that of the pull

    def late(function: Callable[..., object], *args: object, **kwargs: object) -> object:
        loop.call_soon_threadsafe(began.set)
        may_go_on.wait()
        try:
            return function(*args, **kwargs)
        finally:
            loop.call_soon_threadsafe(ended.set)

    def counted(*args, **kwargs):
        is_of_pull = threading.current_thread().name == "megalfs"
        if not (is_of_pull and next(numbers) == number):
            return to_thread(*args, **kwargs)
        loops.append(asyncio.get_running_loop())
        return to_thread(late, *args, **kwargs)

    def release(turns: int) -> None:
        if turns:
            loops[0].call_soon(release, turns - 1)
        else:
            may_go_on.set()

    with monkeypatch.context() as changed:
        changed.setattr(asyncio, "to_thread", counted)
        task, beginning = asyncio.ensure_future(work), asyncio.create_task(began.wait())
        await asyncio.wait({task, beginning}, return_when=asyncio.FIRST_COMPLETED)
        task.cancel()
        for _ in range(TURNS):
            await asyncio.sleep(0)
        if loops:
            loops[0].call_soon_threadsafe(release, TURNS)
        with contextlib.suppress(asyncio.CancelledError):
            await task
    beginning.cancel()
    if began.is_set():
        await ended.wait()
    return next(numbers) > number


@pytest.mark.parametrize("source", ["a peer", "the Hub"])
def test_a_cancelled_pull_closes_its_files_and_can_be_repeated(
    tmp_path: Path, sources: dict[str, str], source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pull(home: Path) -> Awaitable[object]:
        return megalfs.pull_async(sources[source], home / "model", root=home / "root", share=False)

    for number in itertools.count():
        home = tmp_path / str(number)
        was_cancelled = asyncio.run(cancel_in_call(pull(home), number, monkeypatch))
        assert not open_below(home), f"in call {number}"
        asyncio.run(pull(home))
        assert {name: (home / "model" / name).read_bytes() for name in FILES} == FILES
        assert not litter(home / "model"), f"in call {number}"
        if not was_cancelled:
            break
    assert number > 10


@pytest.mark.parametrize(
    ("error", "is_logged"), [(TemporaryError("no answer"), False), (KeyError("bug"), True)]
)
def test_shared_work_that_fails_after_its_waiter_has_left_logs_only_a_bug(
    error: Exception, is_logged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        shared = asyncio.get_running_loop().create_future()
        asyncio.shield(shared).cancel()
        await asyncio.sleep(0)
        shared.set_exception(error)
        await asyncio.sleep(0)

    run_loop(run())
    assert bool(caplog.records) == is_logged
