"""The calls that checkpoints cost do not grow with the cluster."""

import asyncio

import pytest
from sim.crowd import Crowd


@pytest.mark.parametrize("ranks", [1, 4])
def test_a_save_among_a_thousand_members_takes_at_most_twice_the_calls_of_one_among_eight(
    tmp_path, monkeypatch, ranks
):
    async def calls_of_two_saves(size):
        async with Crowd(tmp_path / str(size), monkeypatch, size) as crowd:
            totals = []
            for step in (1, 2):
                crowd.calls.clear()
                assert (await crowd.save("run", ranks, step)).step == step
                totals.append(
                    crowd.calls.total() - crowd.calls["announce"]
                )  # those follow each node's own timer
            return totals

    few, many = (asyncio.run(calls_of_two_saves(size)) for size in (8, 1000))
    assert all(large <= 2 * small for small, large in zip(few, many, strict=True)), (few, many)
