"""Tells whether a tracker has run long enough to know every name. Until then, a missing name may still exist."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.tracker import INTERVAL_S
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.announcer import RETRY_S, STORE_POLL_S
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker, OwnNodeError
from megalfs.engine.swarm.peers import Peers
from megalfs.syntax.hostport import HostPort

FIRST_START_S = RETRY_S + STORE_POLL_S  # a node that has found no tracker tries again by then
RESTART_S = INTERVAL_S + RETRY_S  # after a crash, a node notices the loss only at its next announcement
_MARK = "has-tracked"


class _WantedSettled(Struct):
    """`settled` has no arguments."""


class _Settled(Struct):
    is_settled: bool


SETTLED = RemoteCall("settled", _WantedSettled, _Settled, Callers.ANYONE)


class Settling:
    """Both sides of that question, for one node."""

    def __init__(self, root: Root, peers: Peers, *, is_tracker: bool) -> None:
        self._mark = root.host / _MARK
        self._peers = peers
        self._now = asyncio.get_running_loop().time
        self._is_marked = is_tracker and on_disk.exists(self._mark)
        wait_s = RESTART_S if self._is_marked else FIRST_START_S
        self._settled_at = self._now() + (wait_s if is_tracker else 0.0)
        self._known: set[bytes] = set()  # the instances of settled trackers
        peers.calls.serve(SETTLED, self._answer)

    def note_name(self) -> None:
        """Records that another node relies on this tracker for a name. Blocks."""
        if not self._is_marked:
            self._is_marked = True
            with suppress(OSError):
                self._mark.touch(0o600)

    async def is_any_settled(self, trackers: Iterable[HostPort]) -> bool:
        """Whether one of some trackers answers, and is settled."""
        return True in (await ask_all(self._peers, trackers, self._is_settled, is_enough=bool)).values()

    async def _is_settled(self, tracker: HostPort) -> bool:
        try:
            session = await self._peers.connect(tracker.host, tracker.port)
            if session.hello.instance not in self._known:
                answer = await self._peers.calls.ask_session(session, SETTLED, _WantedSettled())
                self._known |= {session.hello.instance} if answer.is_settled else set()
        except OwnNodeError:
            return self._now() >= self._settled_at
        return session.hello.instance in self._known

    async def _answer(self, _: Asker, __: _WantedSettled) -> _Settled:
        return _Settled(self._now() >= self._settled_at)
