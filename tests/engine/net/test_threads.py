"""Threads may outlive the event loop of their node, and leave the private names of `Thread` alone."""

import asyncio
import inspect
import re
import threading

import pytest

from megalfs.engine.net.peer import lanes
from megalfs.engine.net.threads import wait_for_loop
from megalfs.engine.net.web import webseed


def test_work_for_a_closed_loop_is_closed_too():
    """Otherwise Python warns, at some later time, that it was never awaited."""
    loop, work = asyncio.new_event_loop(), asyncio.sleep(0)
    loop.close()
    with pytest.raises(RuntimeError, match="closed"):
        wait_for_loop(loop, work, is_in_no_pool=True)
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED


# Subclasses of `Thread` leave its private names alone.


def test_no_lane_hides_a_method_of_thread() -> None:
    classes = [each for module in (lanes, webseed) for each in vars(module).values() if inspect.isclass(each)]
    threads = [each for each in classes if threading.Thread in each.__bases__]
    assert threads
    for each in threads:
        assigned = set(re.findall(r"self\.(_\w+) = ", inspect.getsource(each)))
        assert assigned.isdisjoint(vars(threading.Thread)), each
