"""Lets a refused login rest. A node that sent it at each poll would get its account locked."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from copy import copy

from megalfs.engine.net.retries import REFUSED_S
from megalfs.errors import NotAuthorisedError


class Refusals:
    """The names whose sources have refused this node's login."""

    def __init__(self, now: Callable[[], float], counts: Callable[[NotAuthorisedError], bool] = bool) -> None:
        """`counts` tells a refused login from other refusals."""
        self._now = now
        self._counts = counts
        self._refused: dict[str, tuple[object, float, NotAuthorisedError]] = {}

    @contextmanager
    def asking(self, name: str, login: object) -> Iterator[None]:
        """Context of a request. It raises the last refusal instead, until `login` changes or an hour has passed."""
        if (last := self._refused.get(name)) is not None and last[0] == login and self._now() < last[1]:
            raise copy(last[2])
        try:
            yield
        except NotAuthorisedError as error:
            if self._counts(error):
                again = "the node asks again at a new login, in an hour, or after megalfs drop"
                error.hint = f"{error.hint}; {again}" if error.hint else again
                self._refused[name] = login, self._now() + REFUSED_S, copy(error)
            raise

    def keep_only(self, names: Collection[str]) -> None:
        """Forgets the other names."""
        for name in self._refused.keys() - names:
            self._refused.pop(name, None)
