"""Tells other nodes at once that a name has changed. A node holds their request open until that happens.

The request has one digest of the names' states (`name_states.py`), and is answered when they give another. The answer
is only a hint to look a name up.
"""

import asyncio
import logging
from collections.abc import Callable, Set
from contextlib import ExitStack, closing, suppress
from hashlib import sha256
from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.disk.touches import Touches
from megalfs.engine.names.name_states import STATE_BYTES, NameStates
from megalfs.engine.net.tasks import jittered, repeat, wait_at_most
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.names import NAME_MARK_BYTES, SignedName, mark_of_name
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.calls import Asker, Calls, Digest32
from megalfs.errors import MegalfsError
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

HELD_S = 25.0
WATCHED_MAX = 2048  # names in one request
ASKERS_MAX = 1024  # whose last request is remembered
AGAIN_S = 10.0  # a follower's next request comes within this time
LOOK_S = 1.0  # at the root, while a request waits
REST_SHARE = 10  # pause as a multiple of the time for reading the root's records
_DIGEST_BYTES = 16


def digest_of(states: bytes) -> bytes:
    """What a follower sends instead of the states that it knows."""
    return sha256(states).digest()[:_DIGEST_BYTES]


class WantedChanges(Struct):
    """`changes`: waits until one of the keys changes one of the names. A member also hears of other members' keys.

    Attributes:
        digest: of the last states. A first request has none, and is answered at once.
    """

    marks: Annotated[bytes, Meta(max_length=WATCHED_MAX * NAME_MARK_BYTES)]
    keys: Annotated[list[Digest32], Meta(max_length=NAMES_PER_ANSWER_MAX)]
    digest: Annotated[bytes, Meta(max_length=_DIGEST_BYTES)] = b""


class Changes(Struct):
    """The answer.

    Attributes:
        states: in the order of the request's marks. They are left out if the digest is still right.
        names, number: unused. A follower that runs 0.4.0 refuses an answer without them.
    """

    states: Annotated[bytes, Meta(max_length=WATCHED_MAX * STATE_BYTES)]
    names: tuple[()] = ()
    number: int = 0


CHANGES = RemoteCall("changes", WantedChanges, Changes, Callers.ANYONE, is_held=True)


class _Request(Struct, eq=False):
    wanted: WantedChanges
    wake: asyncio.Event
    at: float
    is_of_member: bool

    def is_for(self, mark: bytes, key: NodeKey) -> bool:
        return mark in self.wanted.marks and key.raw in self.wanted.keys


class NameChanges:
    """The requests that wait for a change of one node's names.

    Attributes:
        listeners: called with each record that a process of this root signs.
    """

    def __init__(self, root: Root, states: NameStates, is_member: Callable[[NodeKey], bool]) -> None:
        self.listeners: list[Callable[[SignedName], None]] = []
        self._root = root
        self._states = states
        self._is_member = is_member
        self._is_asked, self._is_stale = asyncio.Event(), asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._held: dict[tuple[NodeKey, bytes], _Request] = {}  # one for each process
        self._last: dict[tuple[NodeKey, bytes], _Request] = {}  # oldest first

    def serve(self, calls: Calls) -> None:
        """Registers the handler for the requests of other nodes."""
        calls.serve(CHANGES, self._answer)

    def tell(self, signed: SignedName) -> None:
        """Answers the requests that wait for this record's name. Thread-safe."""
        with suppress(RuntimeError):  # the node has stopped
            self._loop.call_soon_threadsafe(self._add, signed)

    def askers_of(self, name: str, key: NodeKey) -> dict[tuple[NodeKey, bytes], bool]:
        """The processes whose last request was for a key's changes of a name, and whether that request is recent."""
        mark, since = mark_of_name(name), self._loop.time() - HELD_S - AGAIN_S
        return {who: each.at > since for who, each in self._last.items() if each.is_for(mark, key)}

    def _add(self, signed: SignedName) -> None:
        mark = mark_of_name(signed.record.name)
        self._states.forget(mark)
        self._is_stale.set()
        for request in self._held.values():
            if request.is_for(mark, signed.key) or (request.is_of_member and mark in request.wanted.marks):
                request.wake.set()

    async def run(self) -> None:
        """Notices the records that any process stores, until it is cancelled."""
        await repeat(self._refresh, LOOK_S, wake=self._is_stale)

    async def _refresh(self) -> None:
        if not self._held:
            self._is_asked.clear()
            await self._is_asked.wait()
        try:
            marks = await self._states.refresh()
        except MegalfsError as error:  # lookups report it
            log.debug("cannot read the names: %s", error)
            return
        if marks is not None:
            for request in self._held.values():
                # Any change of the root may open a name to a stranger.
                if not request.is_of_member or any(mark in request.wanted.marks for mark in marks):
                    request.wake.set()
            await asyncio.sleep(min(LOOK_S, REST_SHARE * self._states.read_s))

    async def watch_root(self) -> None:
        """Tells of the names that commands sign, until it is cancelled."""
        touched = asyncio.Event()
        with ExitStack() as stack:
            try:
                touches = stack.enter_context(closing(Touches()))
                await asyncio.to_thread(touches.watch, self._root.names)
            except OSError as error:
                log.info("new versions reach other nodes only by their polls: %s", error)
                return
            while True:
                self._loop.add_reader(touches.fd, touched.set)
                try:
                    await touched.wait()
                finally:
                    self._loop.remove_reader(touches.fd)
                touched.clear()
                for signed in await asyncio.to_thread(self._read, touches.take()):
                    self._add(signed)
                    for listener in self.listeners:
                        listener(signed)

    def _read(self, files: Set[str]) -> list[SignedName]:
        found = []
        for file in files:
            with suppress(OSError, MegalfsError):
                found.append(SignedName.parse((self._root.names / file).read_bytes()))
        return found

    async def _answer(self, asker: Asker, wanted: WantedChanges) -> Changes:
        who = asker.key, asker.instance
        request = _Request(wanted, asyncio.Event(), self._loop.time(), self._is_member(asker.key))
        if self._last.pop(who, None) is None and len(self._last) >= ASKERS_MAX:
            del self._last[next(iter(self._last))]
        self._last[who] = request
        if (earlier := self._held.get(who)) is not None:
            earlier.wake.set()
        self._held[who], until = request, self._loop.time() + jittered(HELD_S)
        self._is_asked.set()
        try:
            while True:
                request.wake.clear()
                answer = await self._new_states(asker, request)
                if answer.states or self._held.get(who) is not request:
                    return answer
                if not await wait_at_most(until - self._loop.time(), request.wake):
                    return answer
        finally:
            if self._held.get(who) is request:
                del self._held[who]

    async def _new_states(self, asker: Asker, request: _Request) -> Changes:
        wanted, keys = request.wanted, set(request.wanted.keys)
        marks = [
            wanted.marks[at : at + NAME_MARK_BYTES] for at in range(0, len(wanted.marks), NAME_MARK_BYTES)
        ]
        if request.is_of_member:
            states = self._states.for_member(marks, keys)
        else:
            states = await for_asker(self._states.for_stranger, marks, keys, asker.key)
        return Changes(b"" if digest_of(states) == wanted.digest else states)
