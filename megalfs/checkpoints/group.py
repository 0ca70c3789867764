"""The ranks that save or restore together."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Protocol

from megalfs.engine.net.threads import start_daemon

ROUND_S = 1.0  # far below the time-out of any process group


class RankGroup(Protocol):
    """All ranks must call `agree` in the same order."""

    def agree[Own, Told](
        self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]
    ) -> Told:
        """Runs `work` on every rank. The coordinator then turns all results into one answer for each rank.

        An error of any rank is raised on all of them.
        """


class Alone:
    """The group of a single process."""

    def agree[Own, Told](
        self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]
    ) -> Told:
        """Runs both steps here."""
        return decide([work()])[0]


class InRounds:
    """A group whose work may take longer than its time-out.

    The work runs in a thread. Meanwhile the ranks tell each other in short rounds that they are still there.
    """

    def __init__(self, group: RankGroup) -> None:
        self._group = group

    def agree[Own, Told](
        self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]
    ) -> Told:
        """Ends only after this rank's own work, also if another rank fails."""
        rounds, told = _Rounds(work, decide), None
        try:
            while told is None:
                told = self._group.agree(rounds.report, rounds.answer)
        except Exception:
            rounds.await_threads()
            raise
        return told[0]


class _Rounds[Own, Told]:
    """The messages of one `agree`. None says "not yet", and a result travels once, in a tuple."""

    def __init__(self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]) -> None:
        self._working, self._has_reported = start_daemon(work), False
        self._decide, self._results = decide, dict[int, Own]()
        self._deciding: Future[Sequence[Told]] | None = None

    def report(self) -> tuple[Own] | None:
        if self._has_reported or not wait([self._working], ROUND_S).done:
            return None
        self._has_reported = True
        return (self._working.result(),)

    def answer(self, reports: list[tuple[Own] | None]) -> list[tuple[Told] | None]:
        self._results |= {rank: each[0] for rank, each in enumerate(reports) if each is not None}
        if self._deciding is None and len(self._results) == len(reports):
            results = [self._results[rank] for rank in range(len(reports))]
            self._deciding = start_daemon(partial(self._decide, results))
        if self._deciding is None or not wait([self._deciding], ROUND_S).done:
            return [None] * len(reports)
        answers = self._deciding.result()
        wrapped = {id(each): (each,) for each in answers}  # an answer for all ranks stays one object
        return [wrapped[id(each)] for each in answers]

    def await_threads(self) -> None:
        self._working.exception()
        if self._deciding is not None:
            self._deciding.exception()


def all_do(group: RankGroup, work: Callable[[], object]) -> None:
    """Returns when `work` has succeeded on every rank."""
    group.agree(work, lambda results: [None] * len(results))


def hear_coordinator[Told](group: RankGroup, work: Callable[[], Told]) -> Told:
    """Runs `work` on the coordinator alone, and returns its result on all ranks."""
    return group.agree(lambda: None, lambda results: [work()] * len(results))
