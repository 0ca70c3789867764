"""Subclasses of `Thread` leave its private names alone. `join` and `os.fork` call `Thread._stop` before Python 3.13."""

from __future__ import annotations

import inspect
import re
import threading

from megalfs.engine.net.peer import lanes
from megalfs.engine.net.web import webseed


def test_no_lane_hides_a_method_of_thread() -> None:
    classes = [each for module in (lanes, webseed) for each in vars(module).values() if inspect.isclass(each)]
    threads = [each for each in classes if threading.Thread in each.__bases__]
    assert threads
    for each in threads:
        assigned = set(re.findall(r"self\.(_\w+) = ", inspect.getsource(each)))
        assert assigned.isdisjoint(vars(threading.Thread)), each
