"""The one policy for failed requests, and the one helper for periodic work."""

import asyncio
import threading

import pytest

from megalfs.engine.net.retries import BRIEF, LONG, NoConnectionError, Patience, Retries
from megalfs.engine.net.tasks import Finished, repeat
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError


def busy(after_s: float | None = None) -> TemporaryError:
    error = TemporaryError("busy")
    error.retry_after_s = after_s
    return error


def pauses(retries: Retries, error: MegalfsError) -> list[float]:
    return list(iter(lambda: retries.pause_after(error), None))


def test_pauses_double_until_the_time_is_over():
    assert pauses(Retries(BRIEF), busy()) == [0.5, 1.0]
    found = pauses(Retries(LONG), busy())
    assert (found[:5], sum(found)) == ([0.5, 1.0, 2.0, 4.0, 4.0], 60.0)
    assert pauses(Retries(Patience(0.0, tries_min=4)), busy()) == [0.5, 1.0, 2.0]


def test_a_lasting_error_is_not_retried():
    assert not pauses(Retries(LONG), NotFoundError("gone"))
    assert pauses(Retries(BRIEF, is_passing=lambda _: True), NotFoundError("not yet"))


def test_an_absent_source_is_waited_for_only_once_it_has_answered():
    refused = NoConnectionError("refused")
    assert not pauses(Retries(LONG, absent_s=0.0), refused)
    retries = Retries(LONG, absent_s=0.0)
    assert retries.pause_after(busy())
    assert pauses(retries, refused)


def test_retry_after_is_obeyed_or_ends_the_tries():
    assert pauses(Retries(LONG), busy(300.0)) == [300.0] * 5
    assert not pauses(Retries(LONG), busy(301.0))
    assert sum(pauses(Retries(LONG), busy(0.0))) == 60.0


def test_progress_starts_the_time_anew():
    retries = Retries(BRIEF)
    assert pauses(retries, busy())
    retries.progressed()
    assert pauses(retries, busy()) == [0.0, 0.5, 1.0]


def test_a_stop_ends_a_pause():
    stop = threading.Event()

    def request() -> None:
        threading.Timer(0, stop.set).start()
        raise busy(300.0)

    with pytest.raises(TemporaryError):
        Retries(LONG).run(request, stop)


def test_periodic_work_outlives_an_error_and_wakes_early(caplog):
    wake, rounds = asyncio.Event(), []

    async def work() -> float | None:
        rounds.append(wake.is_set())
        if len(rounds) == 1:
            wake.set()
            raise TemporaryError("away")
        if len(rounds) == 3:
            raise Finished
        return 0.0

    asyncio.run(repeat(work, 3600.0, wake=wake, about="notes"))
    assert (rounds, caplog.messages) == ([False] * 3, ["notes: away"])
