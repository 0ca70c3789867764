"""The ranks that save or restore together."""

from collections.abc import Callable, Sequence
from typing import Protocol


class Group(Protocol):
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


def all_do(group: Group, work: Callable[[], object]) -> None:
    """Returns when `work` has succeeded on every rank."""
    group.agree(work, lambda results: [None] * len(results))


def hear_coordinator[Told](group: Group, work: Callable[[], Told]) -> Told:
    """Runs `work` on the coordinator alone, and returns its result on all ranks."""
    return group.agree(lambda: None, lambda results: [work()] * len(results))
