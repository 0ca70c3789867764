"""Syncs notes between nodes: at once when a note is written or received, and otherwise every interval.

A node syncs with the repository's owner and a few other holders. It also syncs with peers that asked it recently. Such
a peer may have no copy and so be unknown as a holder, but it still gets replies at once. A node keeps the notes of its
own repositories, of followed ones, and of those that the user discusses.

Each exchange opens its own stream, which dials the key's current address. Calls would share a connection, and after a
network outage they would wait on the dead one.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.net.interfaces import connectivity
from megalfs.engine.net.sockets import watch_network
from megalfs.engine.net.tasks import Tasks, repeat, wait_at_most
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.errors import MegalfsError, NotFoundError, PolicyError, RemoteProtocolError, TemporaryError
from megalfs.forge.board.core.note_exchange import answer, exchange
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.peer.stream import Stream
    from megalfs.engine.swarm.swarms import Swarms
    from megalfs.forge.repos.bundle_sources import BundleSources
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.states import StateIntake
    from megalfs.forge.repos.table import Repo, Repos
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

SERVICE = RemoteStream("notes", Callers.ANYONE)
OTHERS_MAX = 3  # peers asked besides the owner
ASKERS_MAX = 8  # recent clients remembered per repository
EXCHANGE_S_MAX = 120.0
EXCHANGES_MAX = 32  # at once; a peer accepts 256 streams of all kinds
EACH_S_MIN = 0.25  # average per repository: with many repositories, unchanged ones are polled less often
RETRY_S_MIN = 1.0
STATE_CHECK_S = 600.0  # a copy asks the owner for its state this often, since gossip may not reach it
CALL_BACK_S_MAX = 3.0  # the wait for the state of a client or an owner, which may be unreachable


class _ExchangeState:
    """The state of one repository's exchanges."""

    def __init__(self) -> None:
        self.count = -1  # the number of notes at the last check
        self.due_s = 0.0  # at once
        self.failures = 0
        self.checked_at = -math.inf  # when the owner was asked for its state
        self.askers: dict[NodeKey, None] = {}
        self.silent: set[NodeKey] = set()
        self.lock = asyncio.Lock()


class NoteSync:
    """The notes of one node."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        swarms: Swarms,
        now: Callable[[], float],
        repos: Repos,
        p2p: P2p,
        sources: BundleSources,
        intake: StateIntake,
        on_new: Callable[[RepoId], None],
        on_exchanged: Callable[[NodeKey, RepoId, set[Oid], int], None],
    ) -> None:
        """
        Args:
            intake: takes a peer's state. That precedes its notes, since it names their readers.
            on_new: called when a repository has new notes.
            on_exchanged: called after an exchange, with the bundles of the user's patches whose notes the peer has
                now, and the number of notes before the exchange.
        """
        self._intake = intake
        self._on_new, self._on_exchanged = on_new, on_exchanged
        self._settings = settings
        self._now = now
        self._repos = repos
        self._p2p = p2p
        self._sources = sources
        self._rng = swarms.make_rng()
        self._states: dict[RepoId, _ExchangeState] = {}
        self._room = asyncio.Semaphore(EXCHANGES_MAX)
        self._wake = asyncio.Event()
        self._tasks = Tasks()
        p2p.register(SERVICE, self._answer)

    # --- life ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the sync loop."""
        self._tasks.keep_running(self._follow_network)
        self._tasks.keep_running(
            repeat, self._look, lambda: self._settings().sync_interval_s, wake=self._wake, about="notes"
        )

    async def close(self) -> None:
        """Cancels running exchanges. The remaining notes are synced later."""
        await self._tasks.close()

    def wake(self) -> None:
        """Checks for new notes now."""
        self._wake.set()

    def met(self, peer: NodeKey) -> None:
        """Retries the exchanges that a peer did not answer, now that it is back."""
        for state in self._states.values():
            if peer in state.silent:
                state.due_s = 0.0
                self._wake.set()

    async def _follow_network(self) -> None:
        """Syncs all repositories when this machine joins or leaves a network."""
        changed, known = asyncio.Event(), None
        stop_watching = watch_network(changed.set)
        try:
            while await changed.wait():
                changed.clear()
                before, known = known, await asyncio.to_thread(connectivity)
                if known != before:
                    for state in self._states.values():
                        state.due_s, state.failures = 0.0, 0
                    self._wake.set()
                await asyncio.sleep(RETRY_S_MIN)
        finally:
            stop_watching()

    async def _look(self) -> float:
        """Starts the exchanges that are due. Returns the seconds until the next one."""
        discussed = await asyncio.to_thread(self._repos.discussed)
        now = self._now()
        interval_s = max(self._settings().sync_interval_s, EACH_S_MIN * len(discussed))
        next_s = now + interval_s
        for repo, count in discussed:
            state = self._states.setdefault(repo.id, _ExchangeState())
            if state.count != count:
                state.count, state.due_s = count, 0.0
                self._on_new(repo.id)
            if now >= state.due_s and not state.lock.locked():
                state.due_s = now + interval_s
                self._tasks.start(self.sync(repo))
            if state.due_s > now:  # otherwise it is checked again when its running exchange ends
                next_s = min(next_s, state.due_s)
        return next_s - now

    # --- asking ----------------------------------------------------------------------------------------------

    async def sync(self, repo: Repo) -> int:
        """Exchanges a repository's notes with its peers. Returns the number of new notes."""
        state = self._states.setdefault(repo.id, _ExchangeState())
        async with state.lock:
            peers = await asyncio.to_thread(self._sync_peers, repo, state)
            # Read first: a patch that is opened during the exchange reaches the peer only with the next one.
            count, bundles = state.count, await asyncio.to_thread(self._own_bundles, repo)
            owner_done = asyncio.Event()

            async def in_turn(peer: NodeKey) -> int | None:
                # The owner comes first, since its state may take the others' access away.
                if peer != repo.creator and repo.creator in peers and repo.creator not in state.silent:
                    await wait_at_most(CALL_BACK_S_MAX, owner_done)
                received = await self._try(peer, repo, bundles, count)
                if peer == repo.creator:
                    owner_done.set()
                return received

            answers = await asyncio.gather(*map(in_turn, peers))
            state.silent = {peer for peer, received in zip(peers, answers, strict=True) if received is None}
            state.failures = state.failures + 1 if peers and len(state.silent) == len(peers) else 0
            if state.failures:
                pause_s = min(self._settings().sync_interval_s, RETRY_S_MIN * 2.0 ** min(state.failures, 16))
                state.due_s = self._now() + pause_s
        if any(answers) or state.failures or state.due_s <= self._now():
            self.wake()  # forward the received notes, and any written meanwhile
        return sum(received or 0 for received in answers)

    def _sync_peers(self, repo: Repo, state: _ExchangeState) -> list[NodeKey]:
        others = [key for key in (*self._sources.holders(repo.id), *state.askers) if key != repo.creator]
        others = [key for key in dict.fromkeys(others) if self._may_read(key, repo)]
        self._rng.shuffle(others)
        return [key for key in (repo.creator, *others[:OTHERS_MAX]) if key != self._p2p.key]

    def _may_read(self, peer: NodeKey, repo: Repo) -> bool:
        """Whether a peer gets notes. A repository that is known only from a clone may be private."""
        is_known = repo.path or peer == repo.creator or self._repos.states.newest(repo.id)
        return bool(is_known) and self._repos.access.may_read(peer, repo.id)

    def _own_bundles(self, repo: Repo) -> set[Oid]:
        return self._repos.notes(repo).bundles(by=self._p2p.key)

    async def _try(self, peer: NodeKey, repo: Repo, bundles: set[Oid], count: int) -> int | None:
        """Returns the number of notes received from a peer, or None if it did not answer."""
        try:
            async with self._room, asyncio.timeout(EXCHANGE_S_MAX):
                received = await self._exchange(peer, repo)
        except (PolicyError, RemoteProtocolError) as error:
            log.warning("notes of %s from %s: %s", repo.name, peer, error)
            return 0
        except (MegalfsError, TimeoutError) as error:
            log.debug("no notes of %s from %s: %s", repo.name, peer, error)
            return None
        self._on_exchanged(peer, repo.id, bundles, count)
        if received:
            log.info("received %d notes of %s from %s", received, repo.name, peer)
        return received

    async def _exchange(self, peer: NodeKey, repo: Repo) -> int:
        port = self._p2p.address.port if self._p2p.address else 0
        remote = await self._p2p.open(peer, SERVICE.name, f"{repo.id}#{port}")
        try:
            steps = exchange(await asyncio.to_thread(self._repos.notes, repo))
            step: bytes | int = await asyncio.to_thread(next, steps)
            is_first = True
            while isinstance(step, bytes):
                if peer != repo.creator:
                    await asyncio.to_thread(self._repos.check_reader, peer, repo.id)
                await remote.stream.send(step)
                reply = await remote.stream.receive()
                if not reply:
                    raise TemporaryError(f"{peer.peer_id} broke off")
                step = await asyncio.to_thread(_next_step, steps, reply)
                if is_first and repo.is_external:
                    await self._check_state(peer, repo, has_news=isinstance(step, bytes))
                is_first = False
            await remote.stream.finish()
            return step
        finally:
            await remote.close()

    async def _check_state(self, peer: NodeKey, repo: Repo, *, has_news: bool) -> None:
        state, now = self._states[repo.id], self._now()
        is_due = peer == repo.creator and now - state.checked_at > STATE_CHECK_S
        if has_news or is_due:
            await self._intake.catch_up(repo.id, peer, None)
            if await self._intake.has_other_readers(repo.id):
                raise TemporaryError("its readers have changed, and that state has not arrived yet")
        if is_due:
            state.checked_at = now

    # --- answering -------------------------------------------------------------------------------------------

    async def _answer(self, stream: Stream) -> None:
        """Answers an exchange. The subject names the repository and the client's listening port."""
        subject, _, port = stream.subject.partition("#")
        try:
            repo = RepoId.parse(subject)
            row = await for_asker(self._discussed, repo, stream.peer)
            notes = await for_asker(self._repos.notes, row)
            await for_asker(self._note_address, stream, port)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept(partial(for_asker, self._repos.check_reader, stream.peer, repo))
        askers = self._states.setdefault(repo, _ExchangeState()).askers
        askers.pop(stream.peer, None)
        askers[stream.peer] = None
        if len(askers) > ASKERS_MAX:
            del askers[next(iter(askers))]
        count = 0
        while request := await stream.receive():
            count += 1
            if count == 2 and row.is_external:  # the first request only compares
                with suppress(MegalfsError, TimeoutError):
                    await self._intake.catch_up(repo, stream.peer, CALL_BACK_S_MAX)
            if await self._intake.has_other_readers(repo):
                break
            await for_asker(self._repos.check_reader, stream.peer, repo)
            reply, received = await for_asker(answer, notes, request)
            if received:
                self.wake()
            await stream.send(reply)
        await stream.finish()

    def _note_address(self, stream: Stream, port: str) -> None:
        """Records the client's address, so that it gets new notes even if gossip does not know it."""
        if stream.host and port != "0":
            host = f"[{stream.host}]" if ":" in stream.host else stream.host
            self._repos.nodes.put_address(stream.peer, HostPort.parse(f"{host}:{port}"))

    def _discussed(self, wanted: RepoId, peer: NodeKey) -> Repo:
        repo = next((repo for repo, _ in self._repos.discussed() if repo.id == wanted), None)
        if repo is None or not self._may_read(peer, repo):
            raise NotFoundError(f"no notes of {wanted} here")
        return repo


def _next_step(steps: Generator[bytes, bytes, int], reply: bytes) -> bytes | int:
    """The next request, or the total number of received notes."""
    try:
        return steps.send(reply)
    except StopIteration as ended:
        return int(ended.value)
