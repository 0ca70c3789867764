"""Writers of the index are served in the order of their arrival."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from helpers_store import make_store, wait_until

from megalfs.engine.store import turns
from megalfs.engine.store.blobs import Store


def test_a_busy_writer_does_not_overtake_waiting_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    queued: set[str] = set()
    other_lock = turns.other_lock

    def looking(fd: int, start: int, end: int) -> range | None:
        queued.add(threading.current_thread().name)
        return other_lock(fd, start, end)

    def write(store: Store) -> None:
        with store.index.change():
            order.append(threading.current_thread().name)

    monkeypatch.setattr(turns, "other_lock", looking)
    monkeypatch.setattr(turns, "TICKET_NS_MAX", 10**12)
    with make_store(tmp_path) as busy, make_store(tmp_path) as first, make_store(tmp_path) as second:
        threads = [threading.Thread(target=write, args=[store]) for store in (first, second)]
        with busy.index.change():
            for thread in threads:
                thread.start()
                wait_until(lambda name=thread.name: name in queued)
        write(busy)
        for thread in threads:
            thread.join()
    assert order == [thread.name for thread in (*threads, threading.current_thread())]


def test_the_ticket_of_a_stopped_writer_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns, polls = 1, 0

    def sleep(_: float) -> None:
        nonlocal now_ns, polls
        now_ns, polls = now_ns + turns.TICKET_NS_MAX // 2, polls + 1

    monkeypatch.setattr(turns, "monotonic_ns", lambda: now_ns)
    monkeypatch.setattr(turns, "sleep", sleep)
    with make_store(tmp_path) as store:
        store.count()
        with turns.first_in_queue(store.root.local / "index.lock"):
            now_ns += 1
            for _ in range(2):
                with store.index.change():
                    assert polls == 2
