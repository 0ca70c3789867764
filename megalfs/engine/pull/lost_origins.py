"""Gives up origins that fail for one file after another. Each of 10,000 files would otherwise wait for them again.

The pull then takes the rest from peers, and tries the origins for only four missing files.
"""

from urllib.parse import urlsplit

from msgspec.structs import replace

from megalfs.engine.net.failing_sources import FailingSources
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import MegalfsError, TemporaryError

FAILURES_MAX = 8  # files in a row, each after all its retries


class LostOrigins:
    """One for each command. Files with the same hosts as origins count together."""

    def __init__(self) -> None:
        self._failing = FailingSources()

    def delivered(self, request: PullRequest) -> None:
        """Notes a file that an origin has sent."""
        if self._failing:
            self._failing.answered(_hosts(request))

    def failed(self, request: PullRequest, error: MegalfsError) -> None:
        """Notes a file that no source has sent."""
        if isinstance(error, TemporaryError) and (hosts := _hosts(request)):
            self._failing.unanswered(hosts, error)

    def cause(self, request: PullRequest) -> MegalfsError | None:
        """The last error of a request's origins, if they are given up."""
        failures = self._failing.of(_hosts(request)) if self._failing else None
        return failures.error if failures is not None and failures.count >= FAILURES_MAX else None


def without_origins(request: PullRequest) -> PullRequest:
    """A request for only the peers that have the file now."""
    sources, located = replace(request.sources, origins=()), replace(request.located, origins={})
    return replace(request, sources=sources, located=located, waits=False)


def _hosts(request: PullRequest) -> frozenset[str]:
    return frozenset(urlsplit(url).netloc for url in (*request.sources.origins, *request.located.origins))
