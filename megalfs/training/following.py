"""`follow` yields the path of each new version of a name to a server."""
# ruff: noqa: TID251 - an entry point: it reads the environment

import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Generator, Set
from contextlib import closing, suppress
from functools import partial
from pathlib import PosixPath

import msgspec
from msgspec.structs import astuple, replace

from megalfs.api.arguments import Texts, listed, listed_keys, root_of, seconds_of, settings_with
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.owner import Owner
from megalfs.engine.node.local_node import check_service, post_machine, post_node, running_node
from megalfs.engine.protocol.health import Kept
from megalfs.engine.store.root import Root
from megalfs.errors import (
    BusyError,
    ConfigError,
    MegalfsError,
    NotFoundError,
    PolicyError,
    SpaceError,
    TemporaryError,
    error_class,
)
from megalfs.keep.core.keep import parse_kept_name
from megalfs.keep.core.lease import FOLLOW_PATH, LEASE_S, FollowAnswer, FollowRequest
from megalfs.keep.core.serving import ServerFailure, ServerState
from megalfs.training.node import KeepingNode

log = logging.getLogger(__name__)
StrPath = str | os.PathLike[str]

ASK_S_MAX = 60.0
HELD_S = 1.0  # `close` in another thread waits for a running request
RETRY_S = 0.1
RESTART_S = 60.0
CHANGE_S = 5.0  # the node of another rank may be starting or stopping


class VersionPath(PosixPath):
    """The path of a version. `step` is the one that its trainer has given, or None."""

    step: int | None = None

    @classmethod
    def of(cls, path: str, step: int | None) -> VersionPath:
        """The constructor of a path takes no further argument."""
        made = cls(path)
        made.step = step
        return made


def follow(
    name: str,
    *,
    peer: Texts = (),
    tracker: Texts = (),
    key: Texts = (),
    wait: float | str | None = None,
    root: StrPath | None = None,
) -> Generator[VersionPath]:
    """Yields the path of a name's newest version, and then of each newer one when it is here.

    Versions that arrive while the loop's body runs are skipped, except for the last. A path stays until the loop asks
    for the next one and gets it. The loop waits for a name that is not published yet.
    `path.step` is the step that the trainer has given to the version, or None.

    Args:
        peer, tracker, key: sources and trusted publishers besides those of the settings. A node that already runs uses
            its own.
        wait: end the loop when no version has come for this long; seconds, or a string such as "5m".

    Raises:
        ConfigError: a node runs already, and its settings lack `peer`, `tracker` or `key`.
        PolicyError, SpaceError: the first version has an untrusted key, or does not fit. Later failures are logged.
    """
    node = KeepingNode(tracker=tracker, root=root)
    sources = node.add_sources(listed(peer), listed(tracker), listed_keys(key))
    request = FollowRequest(name=parse_kept_name(name), who=f"follow-{os.getpid()}-{nonce()}")
    lease = Lease(request, root, node, sources)
    return _versions(lease, math.inf if wait is None else seconds_of(wait))


def _versions(lease: Lease, wait_s: float) -> Generator[VersionPath]:
    with closing(lease):
        while (answer := lease.move(wait_s)) is not None:
            yield VersionPath.of(answer.path, answer.step)


class Lease:
    """The subscription of one loop, or of one `megalfs run`. A thread renews it.

    Attributes:
        state: the name's last one.
        expects_node: another process is starting the root's node.
    """

    def __init__(
        self,
        request: FollowRequest,
        root: StrPath | None,
        own: KeepingNode | None = None,
        sources: Set[str] = frozenset(),
    ) -> None:
        self.state = Kept(name=request.name, path="")
        self.who = request.who
        self.expects_node = False
        self._request = request
        self._serving = request.serving
        self._failures: deque[ServerFailure] = deque()  # that the node has not got yet
        self._answered_at = time.monotonic()  # or when it began to ask
        self._own = own or KeepingNode(root=root)
        self._sources = sources
        self._root = root_of(root)
        self._may_use_machine = root is None and "MEGALFS_ROOT" not in os.environ and not sources
        self._has_answer = False
        self._warning = ""
        self._turn = threading.Lock()  # a late renewal would move the pin back
        self._closed = threading.Event()
        self._renewal = threading.Thread(target=self._renew, name="megalfs-follow", daemon=True)

    def move(self, wait_s: float, *, is_quiet: bool = False) -> FollowAnswer | None:
        """Moves the pin to the next version. Returns None if none comes in time, or after `close`."""
        until = time.monotonic() + wait_s
        while not self._closed.is_set():
            left_s = max(0.0, until - time.monotonic())
            try:
                answer = self._ask(moves=True, wait_s=min(left_s, HELD_S))
            except NotFoundError as error:
                if not self._is_node_coming():
                    with suppress(BusyError):  # another rank was faster
                        self._own.start()
                        continue
                elif not is_quiet:
                    self._warn(error.line)
            except TemporaryError as error:
                if self._has_answer:
                    self._warn(error.line)
                elif time.monotonic() < self._answered_at + CHANGE_S:
                    until = max(until, time.monotonic() + 2 * RETRY_S)
                else:
                    error.hint = "follow needs a node that megalfs node start runs, or none"
                    raise
            else:
                self._check(answer, is_quiet=is_quiet)
                if answer.state.state == "failed" and not is_quiet:
                    self._warn(answer.state.why)
                elif (
                    answer.path
                    and answer.state.why
                    and answer.state.have == answer.state.seq
                    and not is_quiet
                ):
                    log.warning("%s: %s", answer.state.name, answer.state.why)
                if answer.path:
                    return answer
            if time.monotonic() >= until:
                break
            self._closed.wait(RETRY_S)
        return None

    def _is_node_coming(self) -> bool:
        """A node of its own would take the root from one that starts or returns. A running server is in no hurry."""
        is_serving = self._serving is not None and self._serving.current is not None
        return (is_serving or self.expects_node) and time.monotonic() < self._answered_at + RESTART_S

    def stay(self) -> None:
        """Keeps the pinned version, and lets the node fetch no newer one for this lease."""
        with self._turn:
            self._request = replace(self._request, follows=False)
        self._tell()

    def report(self, serving: ServerState, failure: ServerFailure | None = None) -> None:
        """Sets a server's state for the next request. Does not wait."""
        if failure is not None:
            self._failures.append(failure)
        self._serving = serving

    def hand_over(self, *, is_locked: bool) -> None:
        """Leaves the pin to the program that this process becomes, and stops a node that runs in this process.

        Args:
            is_locked: the program has the lock of `keep/locks.py`. Otherwise the lease lasts at least `LEASE_S`.
        """
        process = astuple(Owner.here(""))
        self._end(replace(self._request, follows=False, is_locked=is_locked, process=process))

    def _check(self, answer: FollowAnswer, *, is_quiet: bool) -> None:
        if not self._has_answer:
            self._has_answer = True
            self._renewal.start()
            if lacking := ", ".join(sorted(self._sources - set(answer.sources))):
                raise ConfigError(
                    f"the node that runs here does not use {lacking}",
                    hint="add that to its peers, trackers or trusted_keys, or pass another root",
                )
        self.state = state = answer.state
        if state.state != "failed":
            return
        if state.stands_for and state.code == NotFoundError.exit_code and not (state.seq or is_quiet):
            raise NotFoundError(f"{state.name} is not published", hint=f"megalfs versions {state.stands_for}")
        is_lasting = state.code in {PolicyError.exit_code, SpaceError.exit_code} and not answer.is_withdrawn
        if is_lasting and not answer.pinned:
            raise error_class(state.code)(f"{state.name}: {state.why}")

    def _warn(self, text: str) -> None:
        if text != self._warning:
            self._warning = text
            log.warning("waiting for %s: %s", self._request.name, text)

    def _ask(self, *, moves: bool, wait_s: float = 0.0) -> FollowAnswer:
        """Raises NotFoundError if no node runs."""
        with self._turn:
            serving, failure = self._serving, self._failures[0] if self._failures else None
            request = replace(self._request, moves=moves, wait_s=wait_s, serving=serving, failure=failure)
            if serving is not None and serving.current is not None:
                request = replace(request, pinned=serving.current.oid)
            body = msgspec.to_builtins(request)
            try:
                root = Root.open(self._root, create=False)
                post = partial(post_node, root, running_node(root))
            except NotFoundError:
                if not self._may_use_machine:
                    raise
                check_service(settings := settings_with())
                post = partial(post_machine, settings)
            answer = msgspec.convert(post(FOLLOW_PATH, timeout_s=ASK_S_MAX, body=body), FollowAnswer)
            self._request = replace(self._request, pinned=answer.pinned, enough=answer.enough)
            self._answered_at = time.monotonic()
            if failure is not None:
                self._failures.popleft()
            return answer

    def _tell(self) -> None:
        with suppress(MegalfsError):  # the node may be restarting; a lease that it does not hear of expires
            self._ask(moves=False)

    def _renew(self) -> None:
        while not self._closed.wait(LEASE_S / 6):
            self._tell()

    def close(self) -> None:
        """Removes the pin. The name stays followed until the lease ends, so the last path outlasts a `break`."""
        self._end(replace(self._request, pinned=""))

    def _end(self, last: FollowRequest) -> None:
        self._closed.set()
        try:
            if self._has_answer:
                self._renewal.join()
                if self._serving is not None:  # a program may end before the node has heard of its start
                    self._tell()
                for _ in range(len(self._failures)):
                    self._tell()
                with self._turn:
                    self._request, self._serving = last, None
                self._tell()
        finally:
            self._own.close()
