"""The sender: a node with a temporary root and key that serves one path to one receiver, and then ends."""

import asyncio
import hmac
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.api import PULL_PORTS, http_server
from megalfs.engine.net import reach
from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.node.access import NodeAccess
from megalfs.engine.node.node import PeerNode
from megalfs.engine.node.tracker_check import tracker_warnings
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.store.state import FileState, state_of
from megalfs.engine.swarm.announcer import Provider
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, TemporaryError
from megalfs.send.protocol import (
    BEGIN,
    OPEN,
    REPORT,
    STOP,
    KeyExchange,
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
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.publish.publishing import PublishedLink
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.calls import Asker
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

CODE_LIFE_S = 600.0
SILENCE_S_MAX = 120.0  # longer than a pull waits for a lost source
LAST_ANSWER_S = 0.3  # lets the last answer leave before the connection closes
STOP_S_MAX = 2.0
EXCHANGES_MAX = 16
NUMBER_TRIES = 5
NEW_CODE = "megalfs send makes a new code"
_FAULTS = {FileState.MISSING: "is gone", FileState.UNREADABLE: "is not readable"}


class SendingNode(PeerNode):
    """Call `open`, show `code`, call `wait`, and `close` in any case."""

    def __init__(
        self, store: Store, settings: Settings, sent: PublishedLink, on_progress: Callable[[Snapshot], None]
    ) -> None:
        super().__init__(store, isolated(settings), store.root.identity.load_or_create_key())
        self.code = SendCode.new()
        self._trackers = settings.trackers
        self._sent = sent
        self._on_progress = on_progress
        self._secrets: dict[NodeKey, bytes] = {}
        self.receiver: NodeKey | None = None
        self._reported = asyncio.Event()
        self._is_over = False
        self._error: MegalfsError | None = None
        self.calls.serve(BEGIN, self._begin)
        self.calls.serve(OPEN, self._admit)
        self.calls.serve(REPORT, self._report)

    def _make_access(self, *, has_root: bool) -> NodeAccess:
        return _ReceiverOnly(self, has_root=has_root)

    async def open(self, listen: HostPort | None = None) -> None:
        """Listens and announces the number. Warns if only the local network can reach this node.

        Raises:
            TemporaryError: no receiver could find it.
        """
        trackers, settings = self._trackers, self.settings
        reach.name(trackers)
        self.reached.candidates.append(lambda: [(endpoint_of(each), None) for each in trackers])
        host = chosen.host if (chosen := listen or settings.listen) else "0.0.0.0"  # noqa: S104 - to be reached
        await self.start(
            listen or HostPort(host, 0), http=http_server, ports=None if listen else PULL_PORTS[1:]
        )
        self.set_ready()
        self.look_after_files()
        if settings.discover:
            self.neighbours.announce(host, self.port)
        warnings = await tracker_warnings(self.settings, self.peers, self.reached, trackers)
        has_relay = len(warnings) < len(set(trackers))
        if trackers and not has_relay and not settings.discover:
            raise TemporaryError(warnings[0], hint="name another relay with --tracker URL")
        for line in warnings:
            log.warning("%s", line)
        if not has_relay:
            log.warning(
                "no relay: the code works only on this local network; elsewhere both add --tracker URL"
            )
        elif not warnings:
            await self._avoid_used_numbers(trackers)
        topic = {self.code.topic}
        self.announcer.add(Provider(services=lambda: topic, scoped=lambda: dict.fromkeys(trackers, topic)))
        self.announcer.wake()

    async def _avoid_used_numbers(self, trackers: Sequence[str]) -> None:
        with suppress(MegalfsError):
            for _ in range(NUMBER_TRIES):
                if not any(
                    await asyncio.gather(*(self.announcer.ask(each, self.code.topic) for each in trackers))
                ):
                    return
                self.code = SendCode.new()

    async def wait(self) -> None:
        """Returns when the receiver has everything.

        Raises:
            NotAuthorisedError: a receiver tried a wrong code.
            TemporaryError: the code expired, or the transfer broke off.
        """
        expires_at = self.now() + CODE_LIFE_S
        while not self._is_over:
            self._reported.clear()
            if self.receiver is None:
                limit_s, reason = expires_at - self.now(), "the code expired after 10 minutes"
            else:
                limit_s, reason = SILENCE_S_MAX, "the receiver no longer answers"
            if not await wait_at_most(limit_s, self._reported):
                self._end(TemporaryError(reason, hint=NEW_CODE))
        await asyncio.sleep(LAST_ANSWER_S)
        if self._error is not None:
            raise self._error

    async def close(self) -> None:
        """Tells the receiver first, which would otherwise wait for this node as after an outage."""
        with suppress(MegalfsError, TimeoutError):  # the receiver may be gone
            async with asyncio.timeout(STOP_S_MAX):
                for session in list(self.peers.sessions.values()):
                    if session.key == self.receiver:
                        await self.calls.ask_session(session, STOP, SendStop())
        await super().close()

    def _end(self, error: MegalfsError | None) -> None:
        self._is_over, self._error, self.receiver = True, error, None
        self._reported.set()

    async def _begin(self, asker: Asker, question: SendBegin) -> SendBegin:
        if question.number != self.code.number or self._is_over or self.receiver is not None:
            raise NotFoundError("no such code here")
        exchange = KeyExchange(self.code, self.key.public, asker.key, is_sender=True)
        self._secrets[asker.key] = exchange.finish(question.message)
        if len(self._secrets) > EXCHANGES_MAX:
            del self._secrets[next(iter(self._secrets))]
        return SendBegin(question.number, exchange.message)

    async def _admit(self, asker: Asker, question: SendOpen) -> SendOpen:
        secret = self._secrets.get(asker.key)
        if secret is None or self._is_over:
            raise NotFoundError("the code was used or has expired")
        self._secrets.clear()  # exchanges that began in parallel get no guess
        if not hmac.compare_digest(question.proof, receiver_proof(secret)):
            self._end(NotAuthorisedError("a receiver tried a wrong code; nothing was sent", hint=NEW_CODE))
            raise NotAuthorisedError("wrong code")
        self.receiver = asker.key
        self._reported.set()
        link = str(self._sent.link)
        return SendOpen(sender_proof(secret, link), link)

    async def _report(self, asker: Asker, report: SendReport) -> SendReport:
        if asker.key != self.receiver:
            raise NotFoundError("no such transfer here")
        self._reported.set()
        if report.state == "declined":
            log.warning("the receiver cannot write its target; the code is still valid")
            self.receiver = None
            self.swarms.close()
        elif report.state == "failed":
            self._end(TemporaryError(await asyncio.to_thread(self._why_failed), hint=NEW_CODE))
        else:
            name, total = self._sent.link.name or "", self._sent.bytes_total
            done = min(report.bytes_verified, total)
            self._on_progress(
                Snapshot(name=name, phase="fetching", bytes_total=total, bytes_verified=done, peer_count=1)
            )
            if report.state == "done":
                self._end(None)
        return report

    def _why_failed(self) -> str:
        """Names a file that can no longer be sent, if there is one. Blocks."""
        text = "the receiver gave up before the transfer was complete"
        for blob in self.store.blobs():
            if blob.places and (state := state_of(blob)) is not FileState.WHOLE:
                return f"{text}: {str(blob.places[0].path)!r} {_FAULTS.get(state, 'has changed')}"
        return text


class _ReceiverOnly(NodeAccess):
    """Only the receiver may read. Even machines of our own cluster may not."""

    def __init__(self, node: SendingNode, *, has_root: bool) -> None:
        super().__init__(
            node.store,
            node.key.public,
            node.cluster,
            allow_keys=frozenset,
            found=lambda _: {},
            has_root=has_root,
        )
        self._node = node

    def readable(self, key: NodeKey | None, oids: Iterable[Oid]) -> list[Oid]:
        is_receiver = key is not None and key == self._node.receiver
        return [oid for oid in oids if is_receiver or oid == self._node.code.topic]

    knowable = tellable = readable
