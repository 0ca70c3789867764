"""Dials each address once at a time, and knows how long a caller should wait for a node that is silent."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any

from megalfs.engine.net import reach
from megalfs.engine.net.peer.session import Session
from megalfs.engine.swarm.calls import Calls
from megalfs.errors import (
    MegalfsError,
    TemporaryError,
)
from megalfs.syntax.hostport import HostPort

# When two nodes learn of each other, one dials. The other waits a second, or a multiple of its recent dial time. A
# short wait adds load: 16 nodes that started together on two cores dialled every third pair twice.
DIAL_GRACE_S = 1.0
DIAL_GRACE_FACTOR = 4
SILENT_MAX = 1000
# A download that has an origin waits this long for a node to answer a dial or a call. A later answer is still used.
PATIENCE_S = 2.0
PATIENCE_AGAIN_S = 0.25  # for the next dial to an address that took longer, and failed


class OverdueError(TemporaryError):
    """A node has been silent for so long that an origin should be used."""


class Dialler:
    """The dials of one node. Use it on the event loop."""

    def __init__(
        self,
        sessions: Mapping[int, Session],
        calls: Calls,
        dial: Callable[[str, int], Coroutine[Any, Any, Session]],
    ) -> None:
        """
        Args:
            sessions: the node's sessions, which its owner keeps up to date.
            dial: opens a session with a host and a port.
        """
        self._sessions = sessions
        self._calls = calls
        self._dial = dial
        self._loop = asyncio.get_running_loop()
        self._dialling: dict[tuple[str, int], asyncio.Task[Session]] = {}
        self._silent: dict[tuple[str, int], TemporaryError] = {}  # addresses whose last dial failed
        self._due_at: dict[tuple[str, int], float] = {}  # of running dials, and of overdue ones that failed
        self._expected: set[tuple[str, int]] = set()  # to be silent, until a dial succeeds
        self._dial_s = 0.0  # duration of the slowest recent dial

    @property
    def running_count(self) -> int:
        """How many dials are running."""
        return len(self._dialling)

    def expect_silence(self, endpoints: Iterable[HostPort]) -> None:
        """Callers wait only a moment for these. The dials go on, and one that succeeds ends that."""
        self._expected = {(each.host, each.port) for each in endpoints}
        self._due_at |= dict.fromkeys(self._expected, 0.0)

    def overdue(self) -> set[HostPort]:
        """The addresses that have let a caller wait in vain, or are still expected to."""
        late = (address for address, due_at in self._due_at.items() if due_at <= self._loop.time())
        return {HostPort(*each) for each in (*late, *self._expected)}

    def took(self, seconds: float) -> None:
        """Notes the duration of a dial that succeeded."""
        self._dial_s = max(self._dial_s / 2, seconds)

    @property
    def dial_grace_s(self) -> float:
        """How long we wait for a peer that should dial us, before we dial it."""
        return max(DIAL_GRACE_S, DIAL_GRACE_FACTOR * self._dial_s)

    async def connect(self, host: str, port: int) -> Session:
        """Returns the session with a node, and dials if there is none. Concurrent calls share one dial.

        If the address did not answer last time, the caller waits at most `dial_grace_s`. The dial continues in the
        background, since the peer may be back.

        Raises:
            TemporaryError: the address does not answer.
            RemoteProtocolError: the peer is not a megalfs node, or it broke the protocol.
        """
        if (session := self._session_at(HostPort(host, port))) is not None:
            return session
        task = self._dialling.get((host, port))
        if task is None:
            self._due_at[host, port] = self._loop.time() + self.patience_s(HostPort(host, port))
            task = asyncio.create_task(self._dial(host, port))
            self._dialling[host, port] = task
            task.add_done_callback(partial(self._dialled, (host, port)))
        if (host, port) in self._expected:
            await asyncio.wait({task}, timeout=self.patience_s(HostPort(host, port)))
            if not task.done():
                raise OverdueError(f"{HostPort(host, port)} is still silent")
        elif (why := self._silent.get((host, port))) is not None:
            await asyncio.wait({task}, timeout=self.dial_grace_s)
            if not task.done():
                raise TemporaryError(str(why), hint=why.hint)
        return await asyncio.shield(task)

    def _session_at(self, endpoint: HostPort) -> Session | None:
        # An address that the user named must be dialled. That a peer says it listens there proves nothing.
        is_named, address = reach.is_named(endpoint), (endpoint.host, endpoint.port)
        for session in self._sessions.values():
            is_known = address in session.dialled or (not is_named and address == session.source)
            if is_known and not session.is_closed:
                return session
        return None

    def _dialled(self, address: tuple[str, int], task: asyncio.Task[Session]) -> None:
        self._dialling.pop(address, None)
        self._silent.pop(address, None)
        due_at = self._due_at.pop(address)
        error = None if task.cancelled() else task.exception()  # the caller may no longer wait
        if error is None and not task.cancelled():
            self._expected.discard(address)
        if isinstance(error, TemporaryError):
            self._silent[address] = TemporaryError(str(error), hint=error.hint)  # without its traceback
            if due_at <= self._loop.time():
                self._due_at[address] = due_at
            if len(self._silent) > SILENT_MAX:
                del self._silent[oldest := next(iter(self._silent))]
                if oldest not in self._dialling:
                    self._due_at.pop(oldest, None)

    def patience_s(self, endpoint: HostPort) -> float:
        """How much longer a download should wait for a node's answer, before it uses an origin.

        The time runs from the oldest dial or call without an answer. So a dead node delays only the first files.
        """
        now, address = self._loop.time(), (endpoint.host, endpoint.port)
        if (session := self._session_at(endpoint)) is not None:
            return max(0.0, self._calls.silent_since.get(session, now) + PATIENCE_S - now)
        if address in self._dialling:
            return max(0.0, self._due_at[address] - now)
        return PATIENCE_AGAIN_S if address in self._due_at else PATIENCE_S

    async def unless_overdue[T](self, endpoint: HostPort, work: Coroutine[Any, Any, T]) -> T:
        """The result of work that asks one node. Raises OverdueError once `patience_s` is over."""
        task = asyncio.create_task(work)
        try:
            while True:
                left_s = self.patience_s(endpoint)
                if (await asyncio.wait({task}, timeout=left_s))[0]:
                    return task.result()
                if not left_s:
                    raise OverdueError(f"{endpoint} has not answered in time")
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def without_overdue(self, endpoints: Sequence[HostPort]) -> list[HostPort]:
        """Calls each node once, and leaves out those that are silent for longer than `patience_s`."""

        async def is_in_time(endpoint: HostPort) -> bool:
            try:
                await self.unless_overdue(endpoint, self._calls.ping(endpoint))
            except MegalfsError as error:
                return not isinstance(error, OverdueError)
            return True

        return list(compress(endpoints, await asyncio.gather(*map(is_in_time, endpoints))))

    def cancel(self) -> list[asyncio.Task[Session]]:
        """Cancels the running dials, and returns them."""
        for task in self._dialling.values():
            task.cancel()
        return list(self._dialling.values())
