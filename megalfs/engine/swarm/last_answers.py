"""Records when each source of new versions last answered: configured trackers, peers, buckets, the Hub.

Only an answer confirms that the local version is the newest. Without this record, a disconnected machine would report
itself up to date indefinitely.
"""

import time
from collections.abc import Callable, Iterable

from msgspec import Struct, field

from megalfs.config import Settings
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.redact import shown_url
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import endpoint_of

SILENT_S = 60.0  # about 15 unanswered polls


def endpoints_of(settings: Settings) -> list[str]:
    """The configured sources of new versions."""
    sources = settings.sources
    return [
        *map(str, sources.peers),
        *(str(endpoint_of(each)) for each in sources.trackers),
        *sources.origins,
    ]


class LastAnswer(Struct, frozen=True, kw_only=True):
    """One source's last answer. `at` is Unix time, 0 for never. `why` is its current error, or ""."""

    endpoint: str = field(name="place")
    at: int
    why: str = ""


class LastAnswers:
    """The last answers that one node got from its sources."""

    def __init__(self, endpoints: Iterable[str], *, clock: Callable[[], float] = time.time) -> None:  # noqa: TID251
        """
        Args:
            endpoints: the configured sources, which are tracked individually.
            clock: Unix time, because the times are shown to people and outlive this process.
        """
        self._clock = clock
        self._started = clock()
        self._at = dict.fromkeys(endpoints, 0)
        self._why: dict[str, str] = {}
        self._last = 0
        self._answering: set[str] = set()  # sources that answered the latest request

    def follow(self, endpoints: Iterable[str]) -> None:
        """Replaces the set of tracked sources."""
        self._at = {endpoint: self._at.get(endpoint, 0) for endpoint in endpoints}
        self._why = {endpoint: why for endpoint, why in self._why.items() if endpoint in self._at}
        self._answering &= self._at.keys()

    def recall(self, at: dict[str, int]) -> None:
        """Restores the times that an earlier process saved."""
        self._at |= {
            endpoint: max(known, self._at[endpoint]) for endpoint, known in at.items() if endpoint in self._at
        }
        self._last = max(self._last, *self._at.values(), 0)

    def noted(self) -> dict[str, int]:
        """The times to save for `recall`."""
        return {endpoint: at for endpoint, at in self._at.items() if at}

    def record(self, endpoint: HostPort | str, error: MegalfsError | None) -> None:
        """Records the result of a request. "Not found" counts as an answer; a refusal or other error does not."""
        where = str(endpoint)
        self._started = min(self._started, self._clock())  # the clock may have been set back
        if isinstance(error, OwnNodeError):  # a shared list of peers or trackers may name this node
            self._why.pop(where, None)
            self._answering.discard(where)
            return
        if error is not None and not isinstance(error, NotFoundError):
            if where not in self._at:
                return
            # A bucket's refusal may mean a missing name, so it is not an outage. Buckets are asked once a minute.
            is_outage = error.is_retryable or isinstance(endpoint, HostPort)
            if is_outage:
                self._why[where] = str(error)
            else:
                self._why.pop(where, None)
            if is_outage or abs(self._clock() - self._at[where]) > 2 * SILENT_S:
                self._answering.discard(where)
            return
        self._last = int(self._clock())
        self._why.pop(where, None)
        if where in self._at:
            self._at[where] = self._last
            self._answering.add(where)

    def have_failed(self, endpoints: Iterable[HostPort]) -> bool:
        """Whether the latest request to each of some sources has failed."""
        return all(str(each) in self._why for each in endpoints)

    def all(self) -> list[LastAnswer]:
        """The last answer of each configured source, for display."""
        return [
            LastAnswer(endpoint=shown_url(endpoint), at=at, why=self._why.get(endpoint, ""))
            for endpoint, at in self._at.items()
        ]

    def silent(self) -> list[LastAnswer]:
        """The sources that have not answered requests for a while."""
        return [each for each in self.all() if each.why and self._silent_s(each) > SILENT_S]

    def silence(self) -> dict[str, float]:
        """The seconds since each source last answered; 0 if it answered the latest request."""
        return {each.endpoint: round(self._silent_s(each)) if each.why else 0 for each in self.all()}

    def _silent_s(self, answer: LastAnswer) -> float:
        """The seconds since an answer or the start. Dates in the future confirm nothing."""
        now = self._clock()
        return now - max((at for at in (answer.at, self._started) if 0 < at <= now), default=now)

    @property
    def is_unanswered(self) -> bool:
        """Whether there are sources, and none has answered the latest request."""
        return not self._answering and bool(self._why or (self._at and not self._last))

    @property
    def silent_since(self) -> int | None:
        """The time since which no source has answered; None if one answered recently."""
        if self._answering:  # buckets are asked only once a minute
            return None
        last = self._last or int(self._started)
        return last if abs(self._clock() - last) > SILENT_S else None
