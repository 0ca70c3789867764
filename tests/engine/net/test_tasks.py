"""Background tasks report their failures, and end with their owner."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from megalfs.engine.net.tasks import Tasks
from megalfs.errors import TemporaryError


def test_failures_are_logged_and_close_ends_the_rest(caplog: pytest.LogCaptureFixture) -> None:
    ended = []

    async def fail(error: Exception) -> None:
        raise error

    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("waiting")

    async def run() -> None:
        tasks = Tasks()
        waiting = tasks.start(wait())
        failing = [
            tasks.start(fail(each)) for each in (TemporaryError("nobody answers"), ValueError("a bug"))
        ]
        await asyncio.gather(*failing, return_exceptions=True)
        await tasks.close()
        assert waiting.cancelled()
        assert len(tasks) == 0

    asyncio.run(run())
    assert ended == ["waiting"]
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("WARNING", "nobody answers"),
        ("ERROR", "a task failed: ValueError: a bug"),
    ]


def test_a_task_that_is_cancelled_at_its_start_still_cleans_up() -> None:
    ended = []

    async def serve(connection: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(connection)

    async def run() -> None:
        tasks = Tasks()
        tasks.start(serve("a connection"))
        await tasks.close()

    asyncio.run(run())
    assert ended == ["a connection"]


def test_a_loop_restarts_with_growing_pauses(monkeypatch, caplog):
    monkeypatch.setattr("asyncio.sleep", sleep := AsyncMock())
    work = AsyncMock(side_effect=[*[ValueError("a bug")] * 8, None])

    async def run():
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)
        await Tasks().keep_running(work)

    asyncio.run(run())
    assert [call.args[0] for call in sleep.call_args_list] == [1, 2, 4, 8, 16, 32, 60, 60]
    assert caplog.messages == ["a task failed: ValueError: a bug"] * 8


def test_a_loop_that_fails_while_it_is_cancelled_does_not_restart(caplog):
    starts = []

    async def work():
        starts.append(1)
        if len(starts) == 1:
            try:
                await asyncio.Event().wait()
            finally:
                raise TemporaryError("no goodbye")

    async def run():
        tasks = Tasks()
        tasks.keep_running(work)
        await tasks.close()

    asyncio.run(run())
    assert (starts, caplog.messages) == ([1], ["no goodbye"])
