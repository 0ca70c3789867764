"""A thread may outlive the event loop of its node."""

import asyncio
import inspect

import pytest

from megalfs.engine.net.threads import wait_for_loop


def test_work_for_a_closed_loop_is_closed_too():
    """Otherwise Python warns, at some later time, that it was never awaited."""
    loop, work = asyncio.new_event_loop(), asyncio.sleep(0)
    loop.close()
    with pytest.raises(RuntimeError, match="closed"):
        wait_for_loop(loop, work, is_in_no_pool=True)
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED
