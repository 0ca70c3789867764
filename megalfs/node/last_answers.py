"""When those who can tell of newer versions answered last: the trackers, peers, buckets and the Hub of the settings.

Without an answer nobody knows that what is here is the newest: a machine that was cut off would say so for ever.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from msgspec import Struct

from megalfs.config import Settings
from megalfs.core.sources import place_of
from megalfs.errors import MegalfsError
from megalfs.formats.hostport import HostPort

SILENT_S = 60.0  # some fifteen questions without an answer


def places_of(settings: Settings) -> list[str]:
    """Who can tell of newer versions, by these settings."""
    sources = settings.sources
    return [*map(str, sources.peers), *(str(place_of(each)) for each in sources.trackers), *sources.origins]


class LastAnswer(Struct, frozen=True, kw_only=True):
    """Of one place. `at` in seconds since 1970, 0 for never; `why` it does not answer now, "" when it does."""

    place: str
    at: int
    why: str = ""


class LastAnswers:
    """Of one node."""

    def __init__(self, places: Iterable[str], *, clock: Callable[[], float] = time.time) -> None:  # noqa: TID251
        """
        Args:
            places: those of the settings, which are remembered each for itself.
            clock: seconds since 1970: the times are shown to people, and outlive this process.
        """
        self._clock = clock
        self._started = clock()
        self._at = dict.fromkeys(places, 0)
        self._why: dict[str, str] = {}
        self._last = 0
        self._answering: set[str] = set()  # places that answered their latest question

    def follow(self, places: Iterable[str]) -> None:
        """Other places are named from now on."""
        self._at = {place: self._at.get(place, 0) for place in places}
        self._why = {place: why for place, why in self._why.items() if place in self._at}
        self._answering &= self._at.keys()

    def recall(self, at: dict[str, int]) -> None:
        """Takes what an earlier process noted."""
        self._at |= {place: max(known, self._at[place]) for place, known in at.items() if place in self._at}
        self._last = max(self._last, *self._at.values(), 0)

    def noted(self) -> dict[str, int]:
        """For `recall`."""
        return {place: at for place, at in self._at.items() if at}

    def told(self, place: HostPort | str, error: MegalfsError | None) -> None:
        """Somebody was asked. A refusal is an answer; what may go away by itself is none."""
        where = str(place)
        if error is not None and error.is_retryable:
            if where in self._at:
                self._why[where] = str(error)
                self._answering.discard(where)
            return
        self._last = int(self._clock())
        self._why.pop(where, None)
        if where in self._at:
            self._at[where] = self._last
            self._answering.add(where)

    def all(self) -> list[LastAnswer]:
        """Each place of the settings."""
        return [
            LastAnswer(place=place, at=at, why=self._why.get(place, "")) for place, at in self._at.items()
        ]

    def silent(self) -> list[LastAnswer]:
        """Those that have not answered for a while, though they were asked."""
        now = self._clock()
        return [each for each in self.all() if each.why and now > max(each.at, self._started) + SILENT_S]

    def silence(self) -> dict[str, float]:
        """How many seconds each place has not answered; 0 for one that did when it was asked last."""
        now = self._clock()
        return {
            each.place: round(now - max(each.at, self._started)) if each.why else 0 for each in self.all()
        }

    @property
    def silent_since(self) -> int | None:
        """Since when nobody at all has answered; None: somebody did a moment ago."""
        if self._answering:  # buckets are asked only once a minute
            return None
        last = self._last or int(self._started)
        return last if self._clock() > last + SILENT_S else None
