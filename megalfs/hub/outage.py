"""Tracks whether the Hub is away, and decides how long it is waited for.

The Hub's clients set the standard. They try a file again for 23 s after a server error or a lost connection, obey up to
five pauses that the Hub asks for, and have no time-out for its API.

A request without an answer begins a backoff, in which other sources stand in for the Hub at once. Only a caller without
another source waits.

After the Hub's 10 s, a node asks it again only after 30 s, or if a program would fail. A failure of a route such as
search counts only if a test request fails too. A `dry_run` asks no neighbour.

Before a download, and without another source:

- If the Hub answers 408, 500, 502, 503 or 504, a node passes the status and `Retry-After` on. If it knows the list
  of files, it waits for up to 75 seconds. A pull tries again for 30 seconds.
- If the Hub asks for a pause, a node passes the pause on. A pull waits for up to five minutes, several times. A
  cluster still takes one copy.
- If the Hub is slow, or hangs, a node waits for up to 75 seconds, once in each outage. A program with a shorter
  time-out uses its cache. A pull waits for up to 75 seconds.
- If the Hub refuses or breaks connections, a node answers 502 to `huggingface_hub` for 30 seconds, so that it tries
  again. After that, and to other programs, it answers 523. A pull tries again for 30 seconds; for `--wait-peers` if
  the command has never got a connection.
- If the Hub is behind a firewall that drops packets, a node waits as for a hang if the Hub has answered since the
  node started. Otherwise it acts as for a refused connection. A pull waits as for a hang if the Hub has answered
  this command. Otherwise it tries again for 30 seconds.

A plain client does better in these cases:

- The first connection of a node is dropped, and the Hub returns soon. That looks like a machine without a route to
  the Hub, which must not wait.
- The Hub has been unreachable for more than 30 seconds, and returns while a client would still try again. The node
  then answers 523, which clients do not retry. A 502 would delay old clients by 23 seconds for each cached file.
- The API is unavailable or needs more than 30 seconds, and a branch has moved since its answer was stored. The
  stored commit is used, since neighbours may have its files. A node has the new commit once the API answers, even
  late.
- Only the API fails, `megalfs pull` names one file, and a mirror changes its ETag. A pull writes only files that it
  can verify. A node passes such a file on.
- The API hangs, and the URL of a file needs more than 1.5 seconds. That looks like a Hub that hangs as a whole.
- The only list is that of a cache with a part of the model, and the URLs of files fail too. Missing files are
  reported as absent, so that the part loads. A slow or failing Hub gets 30 seconds first, and an unreachable one
  gets none.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from copy import copy

from msgspec.structs import replace

from megalfs.engine.net.authorities import CertificateError
from megalfs.engine.net.retries import LONG, NoConnectionError, Retries
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.client import TIMEOUT_S, Hub, HubDropError, HubFailureError, HubHangError, may_pass

log = logging.getLogger(__name__)


AWAY_S = 30.0  # the backoff: the Hub is not asked for this long, unless a client would be refused
PROBE_S = 1.0  # the pause between such requests
PROBE_TIMEOUT_S = 1.5
BRIEF_S = 30.0  # clients outlast an outage of this length by their retries
HANG_S = 75.0  # a Hub that hangs for longer is not waited for


class Outage:
    """One for each `HubAnswers`. Thread-safe.

    Attributes:
        patience_s: the time-out that the Hub's last answer suggests for the next one.
        cause: the error that began the last backoff, or a later server error.
    """

    def __init__(self) -> None:
        self.patience_s = 0.0
        self.cause = TemporaryError("")
        self._has_answered = False
        self._away_until = 0.0
        self._unanswered = ""  # the path that began the backoff
        self._probe_at = self._back_at = 0.0
        self._files_hang_until = 0.0
        self._probing = threading.Lock()
        self._beginning = threading.Lock()  # held by `begin` until `_late` is set
        self._late: threading.Thread | None = None
        # These two are set by the first failure, and the first time-out, since the Hub's last answer.
        self._brief_until: float | None = None
        self._hang_ends_at: float | None = None

    def begin(self, path: str, error: TemporaryError, ask_late: Callable[[float], None]) -> None:
        """Begins the backoff.

        Args:
            ask_late: repeats the request with the given time-out. It runs in a thread, since the Hub may just be slow.
        """
        with self._beginning:
            now, self.cause, self.patience_s = time.monotonic(), copy(error), 0.0
            self._away_until, self._unanswered, self._probe_at = now + AWAY_S, path, now + PROBE_S
            self._brief_until = self._brief_until or now + BRIEF_S
            self.is_hanging(error)
            if isinstance(error, CertificateError):
                log.warning("%s", error.line)
            else:
                log.warning("%s; until the Hub is back, this node uses its cached answers", error)
            if isinstance(error, HubHangError) and not isinstance(error, HubDropError):
                late = threading.Thread(target=ask_late, args=(HANG_S,), name="megalfs-late", daemon=True)
                late.start()
                self._late = late

    def end(self, *, took_s: float) -> None:
        """Notes an answer of the Hub."""
        self.patience_s, self._has_answered = min(2 * took_s, HANG_S), True
        self._brief_until = self._hang_ends_at = None
        if self._away_until:
            self._away_until, self._back_at = 0.0, time.monotonic()

    @property
    def is_away(self) -> bool:
        """Whether the backoff runs."""
        return time.monotonic() < self._away_until

    @property
    def is_brief(self) -> bool:
        """Whether the Hub has answered since its last failure, or began to fail only a moment ago."""
        return time.monotonic() < (self._brief_until or math.inf)

    @property
    def retry_s(self) -> float:
        """How long a pull tries again after a failure. It does not wait on a machine that is plainly offline."""
        is_offline = isinstance(self.cause, NoConnectionError) and not self._has_answered
        return 0.0 if is_offline or isinstance(self.cause, CertificateError) else BRIEF_S

    def check_here(self, hub: Hub) -> None:
        """Raises TemporaryError during the backoff. After a server error, it carries the Hub's answer."""
        if self.is_away:
            if isinstance(cause := self.cause, HubFailureError | CertificateError):
                raise copy(cause)
            raise TemporaryError(f"{hub.url} did not answer a moment ago")

    def serves_files(self, hub: Hub, path: str, *, insists: bool = False) -> bool:
        """Whether the URL of a file answers during the backoff, so that only the API is away. Blocks.

        Args:
            insists: asks also if such a request has timed out in this backoff. The caller waits anyway.
        """
        if not self.is_away:
            return True
        if isinstance(self.cause, NoConnectionError | HubDropError | CertificateError):
            return False
        if (began := time.monotonic()) < self._files_hang_until and not insists:
            return False
        timeout_s = PROBE_TIMEOUT_S if isinstance(self.cause, HubHangError) else TIMEOUT_S
        try:
            hub.probe(path, timeout_s)
        except MegalfsError:
            if time.monotonic() - began >= timeout_s:
                self._files_hang_until = self._away_until
            return False
        self._files_hang_until = 0.0
        return True

    def is_hanging(self, error: MegalfsError) -> bool:
        """Notes a request's error. Returns whether the Hub hangs, and is still worth waiting for.

        Dropped packets count as a hang only if the Hub has answered before. Otherwise a firewall is the likely cause.
        """
        is_hang = self._has_answered if isinstance(error, HubDropError) else isinstance(error, HubHangError)
        if is_hang and self._hang_ends_at is None:
            self._hang_ends_at = time.monotonic() + HANG_S
        return time.monotonic() < (self._hang_ends_at or 0.0)

    def awaits_late_answer(self) -> bool:
        """Waits for a slow Hub while the outage is brief. Returns whether it has answered. Blocks."""
        with self._beginning:
            late, until = self._late, self._brief_until
        if late is not None and until is not None:
            late.join(max(0.0, until - time.monotonic()))
        return self._brief_until is None

    def is_back(self, hub: Hub, *, since: float) -> bool:
        """Whether the Hub has ended a backoff after `since`. Repeats the failed request without a token. Blocks."""
        with self._probing:  # a client asks for several files at once, and they all need the answer
            if self._probe_at <= time.monotonic() < self._away_until:
                try:
                    hub.probe(self._unanswered, PROBE_TIMEOUT_S)
                    self._away_until, self._back_at = 0.0, time.monotonic()
                except HubFailureError as error:
                    self.cause = copy(error)
                except MegalfsError as error:
                    log.debug("%s", error)
                self._probe_at = time.monotonic() + PROBE_S
            return self._back_at > since

    def outlasting[T](self, hub: Hub, ask: Callable[[], T], absent_s: float = 0.0) -> T:
        """Calls a function again while it fails for a reason that the Hub's clients would outlast. Blocks.

        Args:
            absent_s: the wait for a Hub that takes no connection.
        """
        retries = Retries(LONG, is_passing=may_pass, shown=hub.url)
        while True:
            try:
                return ask()
            except MegalfsError as error:
                for_s = HANG_S if may_pass(error) and self.is_hanging(error) else self.retry_s
                if isinstance(self.cause, NoConnectionError):
                    for_s = max(for_s, absent_s)
                retries.patience = replace(LONG, for_s=for_s)
                retries.wait(error)
            self.is_back(hub, since=0.0)
