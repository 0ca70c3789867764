"""The receiver: finds the sender by the code's number, proves the code, and pulls from that sender alone.

With all files received, `receive` tries for 20 s to tell the sender, and succeeds either way.
"""

import asyncio
import hmac
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.names.lookup import Names
from megalfs.engine.net import reach
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullSummary
from megalfs.engine.store.blobs import Store
from megalfs.engine.swarm.calls import Asker
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    SpaceError,
    TemporaryError,
)
from megalfs.send.protocol import (
    BEGIN,
    OPEN,
    REPORT,
    STOP,
    KeyExchange,
    ReceiverState,
    SendBegin,
    SendCode,
    SendOpen,
    SendReport,
    SendStop,
    receiver_proof,
    sender_proof,
)
from megalfs.send.settings import isolated
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

INTERVAL_S = 0.25
RETRY_S = 1.0
REPORT_S_MAX = 5.0
OUTCOME_S_MAX = 20.0  # the user also waits this long if the sender is gone
# After these, another attempt with the same code would fail too.
_SENDER_ERRORS = (TemporaryError, IntegrityError, NotFoundError)


async def receive(
    code: SendCode,
    options: PullOptions,
    *,
    store: Store,
    settings: Settings,
    on_progress: Callable[[Snapshot], None],
    deliver: Callable[[PullSummary], Awaitable[None]] | None = None,
) -> PullSummary:
    """Fetches what a code stands for. `store` is temporary, so no node serves the files afterwards.

    Args:
        deliver: passes the files on. The sender hears of success only after it.

    Raises:
        NotFoundError: no sender has this number.
        NotAuthorisedError: the words are wrong.
        MegalfsError: as a pull.
    """
    reach.name(settings.trackers)
    node = PeerNode(store, isolated(settings), store.root.identity.load_or_create_key())
    try:
        endpoint, secret = await _Search(node, code).run(settings.trackers, options.wait_peers_s)
        link = await _open(node, endpoint, secret)
        return await _pull(node, endpoint, link, options, on_progress, deliver)
    finally:
        await node.close()


class _Search:
    """Asks all candidates at once. The first one that knows the number is the sender."""

    def __init__(self, node: PeerNode, code: SendCode) -> None:
        self._node = node
        self._code = code
        self._asked: set[HostPort] = set()
        self._endpoints: dict[bytes, HostPort] = {}  # by key
        self._errors: dict[str, str] = {}
        self._found: asyncio.Queue[tuple[HostPort, bytes]] = asyncio.Queue()
        self._tasks = Tasks()

    async def run(self, trackers: Sequence[str], wait_s: float) -> tuple[HostPort, bytes]:
        """The sender's address, and the secret of the key exchange."""
        settings, neighbours = self._node.settings, self._node.neighbours
        try:
            for tracker in trackers:
                self._tasks.start(self._ask_tracker(tracker))
            if settings.discover:
                await neighbours.browse(settings.listen.host if settings.listen else "")
                neighbours.listen(self._add)
            async with asyncio.timeout(wait_s):
                return await self._found.get()
        except TimeoutError:
            if self._errors:
                raise TemporaryError("; ".join(self._errors.values())) from None
            where = " or ".join(
                [*(["on this local network"] if settings.discover else []), *(f"at {t}" for t in trackers)]
            )
            raise NotFoundError(
                f"no sender has the number {self._code.number} {where}",
                hint="a code works once, for 10 minutes; between networks both sides add the same --tracker URL",
            ) from None
        finally:
            neighbours.unlisten(self._add)
            await self._tasks.close()

    async def _ask_tracker(self, tracker: str) -> None:
        silent = self._errors[tracker] = f"the tracker {tracker} does not answer"

        async def ask() -> None:
            try:
                self._add(await self._node.announcer.ask(tracker, self._code.topic))
                self._errors.pop(tracker, None)
            except MegalfsError as error:
                self._errors[tracker] = f"{silent}: {error}"

        await repeat(ask, INTERVAL_S)

    def _add(self, endpoints: Sequence[HostPort]) -> None:
        for endpoint in set(endpoints) - self._asked:
            self._asked.add(endpoint)
            self._tasks.start(self._keep_asking(endpoint))

    async def _keep_asking(self, endpoint: HostPort) -> None:
        """Asks until the candidate answers. The sender may be asleep, or reconnecting to its relay."""
        with suppress(MegalfsError):  # most nodes of a LAN are not the sender
            await _until_answered(partial(self._begin, endpoint))

    async def _begin(self, endpoint: HostPort) -> None:
        node = self._node
        key = (await node.peers.connect(endpoint.host, endpoint.port)).key
        if self._endpoints.setdefault(key.raw, endpoint) != endpoint:
            return  # a second exchange, by another address, would replace the sender's first secret
        exchange = KeyExchange(self._code, key, node.key.public, is_sender=False)
        answer = await node.calls.ask(endpoint, BEGIN, SendBegin(self._code.number, exchange.message))
        self._found.put_nowait((endpoint, exchange.finish(answer.message)))


async def _open(node: PeerNode, endpoint: HostPort, secret: bytes) -> Link:
    """Proves the code to this one sender. Every further proof would give an impostor another guess."""
    hint = "ask the sender for a new code"
    try:
        answer = await node.calls.ask(endpoint, OPEN, SendOpen(receiver_proof(secret)))
    except NotAuthorisedError as error:
        raise NotAuthorisedError("the code is wrong, and the sender has cancelled it", hint=hint) from error
    if not hmac.compare_digest(answer.proof, sender_proof(secret, answer.link)):
        raise NotAuthorisedError("the machine that answered does not know the code", hint=hint)
    link = Link.parse(answer.link)
    return Link(oid=link.oid, name=link.name, size=link.size, manifest=link.manifest, kind=link.kind)


async def _pull(
    node: PeerNode,
    endpoint: HostPort,
    link: Link,
    options: PullOptions,
    on_progress: Callable[[Snapshot], None],
    deliver: Callable[[PullSummary], Awaitable[None]] | None = None,
) -> PullSummary:
    started, sources = node.now(), Sources(peers=(endpoint,))
    pulls = PullSet(node, replace(options, sources=sources), Path.cwd(), uses_lan=False)
    state: ReceiverState = "pulling"
    stopped = asyncio.Event()

    async def stop(asker: Asker, question: SendStop) -> SendStop:
        if asker.key == (await node.peers.connect(endpoint.host, endpoint.port)).key:
            stopped.set()
        return question

    async def report() -> None:
        now = pulls.snapshot()
        on_progress(now)

        async def send() -> None:
            if not stopped.is_set():
                await node.calls.ask(endpoint, REPORT, SendReport(state, now.bytes_verified))

        # No later report replaces the outcome. After a failure the sender fails too, even if it hears nothing.
        must_arrive = state in {"done", "declined"}
        with suppress(MegalfsError, TimeoutError):
            async with asyncio.timeout(OUTCOME_S_MAX if must_arrive else REPORT_S_MAX):
                await (_until_answered(send) if must_arrive else send())

    node.calls.serve(STOP, stop)
    reporting = Tasks()
    reporting.start(_repeat(report))
    try:
        await _run(pulls, link, Names(node.naming, sources), stopped)
        summary = pulls.summary(node.now() - started)
        if deliver is not None:
            await deliver(summary)
        state = "done"
    except BaseException as error:
        is_local = isinstance(error, MegalfsError) and not isinstance(error, _SENDER_ERRORS)
        state = "declined" if is_local and not pulls.snapshot().bytes_fetched else "failed"
        if state == "failed" and isinstance(error, SpaceError):
            error.hint = "free some space, and ask the sender for a new code"
        elif state == "failed" and isinstance(error, MegalfsError):
            advice = f"{error.hint}; " if is_local and error.hint else ""
            error.hint = f"{advice}the code is used up: ask the sender for a new code"
        raise
    finally:
        await reporting.close()
        await report()
    return summary


async def _run(pulls: PullSet, link: Link, names: Names, stopped: asyncio.Event) -> None:
    """Runs the pull. Raises TemporaryError if the sender has stopped while bytes are missing."""
    task = asyncio.create_task(pulls.run([str(link)], names))
    try:
        while not task.done():
            if stopped.is_set() and not 0 < (now := pulls.snapshot()).bytes_total <= now.bytes_verified:
                raise TemporaryError("the sender stopped before the transfer was complete")
            await asyncio.wait({task}, timeout=INTERVAL_S)
        task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _repeat(work: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(INTERVAL_S)
        await work()


async def _until_answered(ask: Callable[[], Awaitable[None]]) -> None:
    patience = Patience(math.inf, pause_s_max=RETRY_S)
    await Retries(patience, is_passing=lambda error: isinstance(error, TemporaryError)).run_async(ask)
