"""Keeps one request open at each source of names, which answers it when a followed name changes."""

import asyncio
import random
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.engine.names.changes import CHANGES, HELD_S, WATCHED_MAX, Changes, WantedChanges, digest_of
from megalfs.engine.names.name_states import NO_STATE, STATE_BYTES
from megalfs.engine.net.tasks import Finished, Tasks, repeat
from megalfs.engine.protocol.names import mark_of_name
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.swarm.calls import Asker, DisconnectedError, OwnNodeError
from megalfs.errors import MegalfsError, RemoteProtocolError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.swarm.last_answers import LastAnswers
    from megalfs.engine.swarm.peers import Peers

SOURCES_MAX = 64
REST_S = 0.02  # between two requests, so that a source which always answers at once costs little
SPREAD_S = 1.0  # a source that has failed is asked again at a random moment within this time


class _Source(Struct):
    """What one source has answered.

    Attributes:
        states: the last one of each name that had a record. A tracker that restarts has none for a while.
        digest: empty until the running task has had an answer.
    """

    task: asyncio.Task[None] | None = None
    states: dict[str, bytes] = field(default_factory=dict)
    digest: bytes = b""
    has_failed: bool = False


class Watches:
    """The open requests of one node."""

    def __init__(
        self, peers: Peers, last_answers: LastAnswers, changed: Callable[[Collection[str]], None]
    ) -> None:
        """
        Args:
            changed: called with names that a source has a new record of.
        """
        self._peers = peers
        self._last_answers = last_answers
        self._changed = changed
        self._tasks = Tasks()
        self._wishes: dict[object, tuple[Collection[str], Sequence[NodeKey]]] = {}
        self._names: list[str] = []
        self._wanted = WantedChanges(b"", [])
        self._sources: dict[HostPort, _Source] = {}
        self._has_all_names = self._has_all_sources = True

    @property
    def tell_all(self) -> bool:
        """Whether every change of a name is told. A source that is away tells of its changes when it returns."""
        return self._has_all_names and self._has_all_sources

    def answers(self, endpoint: HostPort) -> bool:
        """Whether a source has answered its last request."""
        return endpoint in self._sources and not self._sources[endpoint].has_failed

    def watch_for(self, who: object, names: Collection[str], keys: Sequence[NodeKey]) -> None:
        """Sets one follower's names, and their keys with the most needed first. Other requests are replaced."""
        self._wishes[who] = names, keys
        wanted = sorted({name for each, _ in self._wishes.values() for name in each})
        followed = dict.fromkeys(chain.from_iterable(each for _, each in self._wishes.values()))
        raw_keys = [key.raw for key in followed][:NAMES_PER_ANSWER_MAX]
        self._has_all_names = len(wanted) <= WATCHED_MAX
        if (wanted := wanted[:WATCHED_MAX]) != self._names or raw_keys != self._wanted.keys:
            self._names, self._wanted = wanted, WantedChanges(b"".join(map(mark_of_name, wanted)), raw_keys)
            for endpoint, source in self._sources.items():
                source.states = {name: source.states[name] for name in wanted if name in source.states}
                if not source.has_failed:
                    self._start(endpoint)

    def watch_at(self, endpoints: Sequence[HostPort]) -> None:
        """Sets the sources, and tries those again that have failed."""
        self._has_all_sources = len(endpoints) <= SOURCES_MAX
        for endpoint in self._sources.keys() - endpoints[:SOURCES_MAX]:
            _stop(self._sources.pop(endpoint))
        for endpoint in endpoints[:SOURCES_MAX]:
            if (source := self._sources.setdefault(endpoint, _Source())).task is None:
                spread_s = random.uniform(0, SPREAD_S)  # noqa: S311 - no secret
                self._start(endpoint, after_s=spread_s if source.has_failed else 0.0)

    async def close(self) -> None:
        """Ends all requests."""
        self._sources.clear()
        await self._tasks.close()

    def _start(self, endpoint: HostPort, *, after_s: float = 0.0) -> None:
        async def watch() -> None:
            await asyncio.sleep(after_s)
            await repeat(partial(self._watch, endpoint, source), REST_S)

        _stop(source := self._sources[endpoint])
        if self._names:
            source.task = self._tasks.start(watch())

    async def _watch(self, endpoint: HostPort, source: _Source) -> float | None:
        """One request. It ends when a name changes, or after `HELD_S`. The first is answered at once."""
        names, is_first = self._names, not source.digest
        wanted = WantedChanges(self._wanted.marks, self._wanted.keys, source.digest)
        try:
            answer = await self._ask(endpoint, wanted)
            if answer.states and len(answer.states) != STATE_BYTES * len(names):
                raise RemoteProtocolError(f"{endpoint} sent the states of other names")
        except MegalfsError as error:
            if is_first or not isinstance(error, DisconnectedError):  # a busy node closes idle sessions
                self._last_answers.record(endpoint, error)
            source.task, source.has_failed = None, True
            raise Finished from None
        source.has_failed = False
        if answer.states or is_first:
            source.digest = digest_of(answer.states)
        self._changed(_note_states(source, names, answer.states))
        return 0.0 if is_first else None

    async def _ask(self, endpoint: HostPort, wanted: WantedChanges) -> Changes:
        peers = self._peers
        try:
            answer = await peers.calls.ask(endpoint, CHANGES, wanted, held_s=HELD_S if wanted.digest else 0.0)
        except OwnNodeError:  # all machines may share one list of trackers
            return await peers.calls.handler_of(CHANGES)(Asker(peers.key.public, peers.instance, ""), wanted)
        self._last_answers.record(endpoint, None)
        return answer


def _stop(source: _Source) -> None:
    if source.task is not None:
        source.task.cancel()
    source.task, source.digest = None, b""


def _note_states(source: _Source, names: Sequence[str], states: bytes) -> Collection[str]:
    """Returns the names whose states are new."""
    told = zip(
        names, (states[at : at + STATE_BYTES] for at in range(0, len(states), STATE_BYTES)), strict=False
    )
    news = {name: state for name, state in told if state not in {NO_STATE, source.states.get(name)}}
    source.states |= news
    return news
