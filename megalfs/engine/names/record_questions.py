"""Requests name records from nodes. Concurrent lookups at one node are batched into one request.

Without batching, a machine that keeps 2,000 names or a tracker of 1,000 machines would do little else. Known records
are not sent again.
"""

import asyncio
from collections.abc import Collection
from hashlib import sha256

from msgspec import Struct, field

from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.swarm.calls import Calls
from megalfs.engine.swarm.questions import (
    MARK_BYTES,
    MARKS_MAX,
    NAMES,
    NAMES_PER_QUESTION_MAX,
    NEWS,
    WantedName,
    WantedNews,
)
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

LATE_S = 30.0  # the next poll gets an answer that came too late for the last one, up to this age


def mark_of(record: bytes) -> bytes:
    """The short hash that identifies a known record."""
    return sha256(record).digest()[:MARK_BYTES]


class _PendingName(Struct, eq=False):
    name: str
    known: Collection[bytes]
    answer: asyncio.Future[list[bytes]]


class _Endpoint(Struct, eq=False):
    """The queue of lookups for one remote node."""

    of_members: bool
    pending: list[_PendingName] = field(default_factory=list)
    # The answers that no caller awaited: by name, with their time of arrival.
    late: dict[str, tuple[float, list[bytes]]] = field(default_factory=dict)
    is_busy: bool = False


class RecordQuestions:
    """Batches one node's name lookups. All names in a batch have the same `keys` (see `WantedName`)."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._loop = asyncio.get_running_loop()
        self._endpoints: dict[tuple[HostPort, bool, bool, frozenset[NodeKey]], _Endpoint] = {}
        self._tasks = Tasks()

    async def ask(
        self,
        endpoint: HostPort,
        name: str,
        *,
        keys: frozenset[NodeKey],
        is_any: bool,
        of_members: bool = False,
        known: Collection[bytes] = (),
    ) -> list[bytes]:
        """The records of a name at one node; those in `known` may be left out.

        Raises:
            MegalfsError: as `Calls.ask`.
        """
        asked = self._endpoints.setdefault((endpoint, is_any, of_members, keys), _Endpoint(of_members))
        if (late := asked.late.pop(name, None)) and self._loop.time() < late[0] + LATE_S:
            return late[1]
        asked_name = _PendingName(name, known, self._loop.create_future())
        asked.pending.append(asked_name)
        if not asked.is_busy:
            asked.is_busy = True
            self._tasks.start(self._ask_all(endpoint, asked, keys, is_any=is_any))
        return await asked_name.answer

    async def close(self) -> None:
        """Cancels all lookups."""
        await self._tasks.close()

    async def _ask_all(
        self, endpoint: HostPort, asked: _Endpoint, keys: frozenset[NodeKey], *, is_any: bool
    ) -> None:
        raw_keys = [key.raw for key in sorted(keys)[:NAMES_PER_ANSWER_MAX]]
        try:
            while asked.pending:
                await asyncio.sleep(0)  # lets concurrent lookups join this batch
                # Callers give up on a silent node. Their lookups would pile up faster than they time out.
                asked.pending = [each for each in asked.pending if not each.answer.done()]
                now, asked.pending = (
                    asked.pending[:NAMES_PER_QUESTION_MAX],
                    asked.pending[NAMES_PER_QUESTION_MAX:],
                )
                if len(now) > 1:
                    await self._ask_together(endpoint, asked, now, raw_keys, is_any=is_any)
                elif now:
                    await self._ask_alone(endpoint, asked, now[0], raw_keys, is_any=is_any)
        finally:
            asked.is_busy = False
            for asked_name in asked.pending:
                asked_name.answer.cancel()
            asked.pending = []

    async def _ask_together(
        self,
        endpoint: HostPort,
        asked: _Endpoint,
        pending: list[_PendingName],
        keys: list[bytes],
        *,
        is_any: bool,
    ) -> None:
        """Sends batched requests until every name has its answer."""
        while pending:
            known = b"".join(mark_of(record) for asked_name in pending for record in asked_name.known)
            wanted = WantedNews(
                [asked_name.name for asked_name in pending],
                known[: MARKS_MAX * MARK_BYTES],
                keys,
                is_any,
                asked.of_members,
            )
            try:
                news = await self._calls.ask(endpoint, NEWS, wanted)
            except MegalfsError as error:
                for asked_name in pending:
                    self._settle(asked, asked_name, error)
                return
            count = min(max(news.count, 1), len(pending))
            found: dict[int, list[bytes]] = {}
            for number, record in news.records:
                found.setdefault(number, []).append(record)
            for number, asked_name in enumerate(pending[:count]):
                self._settle(asked, asked_name, found.get(number, []))
            pending = pending[count:]

    async def _ask_alone(
        self,
        endpoint: HostPort,
        asked: _Endpoint,
        asked_name: _PendingName,
        keys: list[bytes],
        *,
        is_any: bool,
    ) -> None:
        wanted = WantedName(asked_name.name, keys, is_any, asked.of_members)
        try:
            self._settle(asked, asked_name, (await self._calls.ask(endpoint, NAMES, wanted)).records)
        except MegalfsError as error:
            self._settle(asked, asked_name, error)

    def _settle(self, asked: _Endpoint, asked_name: _PendingName, result: list[bytes] | MegalfsError) -> None:
        if isinstance(result, MegalfsError):
            if not asked_name.answer.done():
                asked_name.answer.set_exception(result)
        elif asked_name.answer.done():  # the caller no longer waits
            asked.late[asked_name.name] = self._loop.time(), result
        else:
            asked_name.answer.set_result(result)
