"""Remembers the origins, buckets and servers that fail or stay silent, so that later files do not wait for them.

The table only counts. Each caller decides how many failures, or how long a silence, it accepts. A caller that must
forget sooner than the process has a table of its own.

How long a silent source is awaited:

- A tracker or peer, while another source knows the name or file: 2 s, once, or as long again as that answer took. A
  late answer is still used.
- The Hub: a node's other kept names miss one poll.
- A peer in `--peer` or `peers`, for `pull NAME`: 10 s, since it may be the publisher.
- Any source, for `keep NAME` with a version here already: 2 s.
- A bucket, while another source knows the name or has the file: 10 s. A node waits once a minute for names, and
  once in two minutes for files.
- A web server, while the Hub or another server has the files: 3 to 10 s for the first files, then 3 s for each
  large one.
- A web server, while a peer has the files: 1 to 2 s for a single file of up to 64 KiB.
- An LFS server, while a peer or a second server has the files: 2 s. ssh is awaited, since it may ask for a
  passphrase. If both servers are silent, git-lfs waits for both.
- The first tracker of `fleet` without a node: 10 s for each request.
"""

import time
from collections.abc import Hashable

from msgspec import Struct

from megalfs.errors import MegalfsError


class Failures(Struct, frozen=True):
    """The requests that a source has not answered since its last answer. Times are those of `time.monotonic`."""

    count: int
    first_at: float
    last_at: float
    error: MegalfsError | None


class FailingSources:
    """The failures of each source, by its host or URL."""

    def __init__(self) -> None:
        self._rows: dict[Hashable, Failures] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def of(self, source: Hashable) -> Failures | None:
        """None if the source has not failed since its last answer."""
        return self._rows.get(source)

    def unanswered(self, source: Hashable, error: MegalfsError | None = None) -> None:
        """Notes a request that has failed with `error`, or that still waits."""
        now = time.monotonic()
        before = self._rows.get(source) or Failures(0, now, now, None)
        self._rows[source] = Failures(before.count + 1, before.first_at, now, error)

    def answered(self, source: Hashable) -> None:
        """Forgets the failures of one source."""
        self._rows.pop(source, None)

    def clear(self) -> None:
        """Gives all sources another chance."""
        self._rows.clear()


OF_PROCESS = FailingSources()
