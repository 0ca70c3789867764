"""`InRounds`, for ranks that are threads."""

import threading
from concurrent.futures import ThreadPoolExecutor

from megalfs.checkpoints.group import InRounds

RANKS = 3


class Table:
    """What the ranks share. It counts their rounds, and the results that have travelled."""

    def __init__(self):
        self.barrier, self.results, self.answers = threading.Barrier(RANKS, timeout=60), [None] * RANKS, []
        self.rounds, self.travelled, self.late = 0, 0, threading.Event()


class Rank:
    def __init__(self, table, rank):
        self.table, self.rank = table, rank

    def agree(self, work, decide):
        table = self.table
        table.results[self.rank] = work()
        if table.barrier.wait() == 0:
            table.rounds += 1
        table.barrier.wait()
        if self.rank == 0:
            table.travelled += RANKS - table.results.count(None)
            table.answers = decide(list(table.results))
            if table.rounds == 3:
                table.late.set()
        table.barrier.wait()
        return table.answers[self.rank]


def test_the_ranks_talk_while_one_works_and_a_common_answer_stays_one_object(monkeypatch):
    monkeypatch.setattr("megalfs.checkpoints.group.ROUND_S", 0.01)
    table = Table()

    def agree(rank):
        def work():
            assert rank != 1 or table.late.wait(60)
            return rank

        return InRounds(Rank(table, rank)).agree(work, lambda results: [results] * RANKS)

    with ThreadPoolExecutor(RANKS) as pool:
        assert list(pool.map(agree, range(RANKS))) == [[0, 1, 2]] * RANKS
    assert table.rounds > 3
    assert table.travelled == RANKS
    assert len(set(map(id, table.answers))) == 1
