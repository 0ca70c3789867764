"""How a node answers a crowd."""

import asyncio
from unittest.mock import Mock

import pytest

from megalfs.engine.net.threads import Batches, for_waiting_asker
from megalfs.errors import BusyError, NotFoundError


def test_each_question_of_a_batch_gets_its_own_answer_or_error():
    async def run():
        batches = Batches(Mock(side_effect=["a", missing := NotFoundError("b"), "c", "d"]))
        found = await asyncio.gather(*map(batches.ask, range(3)), return_exceptions=True)
        assert [*found, await batches.ask(3)] == ["a", missing, "c", "d"]

    asyncio.run(run())


def test_a_call_whose_turn_comes_too_late_is_not_worked_on(monkeypatch):
    monkeypatch.setattr("megalfs.engine.net.threads.TURN_S_MAX", -1.0)
    with pytest.raises(BusyError):
        asyncio.run(for_waiting_asker(work := Mock()))
    assert not work.called
