"""Checks and stores the repository states and announcements that peers send.

If a peer sends a forged state, or one older than a known state, the fault is recorded under its key.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from megalfs.engine.net.threads import for_asker
from megalfs.errors import MegalfsError, NotFoundError, PolicyError, RemoteProtocolError
from megalfs.forge.repos.core.announcements import RepoBody
from megalfs.forge.repos.core.repo_state import SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.core.sync import Reaction, is_joined, react, usable, who_is_behind, withdrawn_seq
from megalfs.forge.repos.table import Repo
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos
    from megalfs.forge.repos.transfer import BundleTransfer

log = logging.getLogger(__name__)

ASKED_MAX = 3  # peers whose newest state a newcomer compares
ROW_BYTES = 1 << 10
TOLD_BYTES = 4 << 20  # the storage limit is checked after this many bytes from peers


class StateIntake:
    """The states of one node's repositories, as they come in."""

    def __init__(
        self,
        repos: Repos,
        p2p: P2p,
        transfer: BundleTransfer,
        *,
        trusted: Callable[[], frozenset[NodeKey]],
        lock: Callable[[RepoId], asyncio.Lock],
        changed: Callable[[RepoId], None],
    ) -> None:
        """
        Args:
            trusted: the keys whose repositories are followed, in addition to those of bootstrap nodes.
            changed: called when there is new information about a repository.
        """
        self._repos = repos
        self._p2p = p2p
        self._transfer = transfer
        self._trusted = trusted
        self._lock = lock
        self._changed = changed
        self._told_bytes = 0
        self._private_ahead: dict[RepoId, SignedState] = {}  # received, but not stored yet

    def _follows(self, creator: NodeKey) -> bool:
        return creator in self._trusted() or any(each.key == creator for each in self._p2p.options.bootstrap)

    async def announced(self, body: RepoBody, creator: NodeKey) -> None:
        """Handles an owner's announcement: lists an unknown repository, or schedules a sync of a followed one."""
        async with self._lock(body.repo):
            known = await for_asker(self._repos.find, body.repo)
            if body.is_removed:
                await self.withdrawn(known)
            elif known is None:
                await self._list(body, creator)
            else:
                await for_asker(self._repos.set_gone, body.repo, is_gone=False)
                if known.is_followed:
                    self._changed(body.repo)

    async def withdrawn(self, known: Repo | None) -> None:
        """Handles an owner's word that it has stopped sharing a repository."""
        if known is not None and known.is_external and not known.path:
            await for_asker(self._repos.remove, known.id)
        elif known is not None and known.is_external:
            # The copy stays, and is no longer announced. Its owner may still share it with us alone.
            await for_asker(self._repos.set_gone, known.id, is_gone=True)
            self._changed(known.id)

    async def _list(self, body: RepoBody, creator: NodeKey) -> None:
        if await for_asker(self._repos.is_gone, body.repo):
            return
        found = Repo(
            id=body.repo,
            name=body.name,
            creator=creator,
            description=body.description,
            is_external=True,
            root=body.root,
            is_followed=self._follows(creator),
        )
        await self._make_room(ROW_BYTES)
        await for_asker(self._repos.add, found)
        self._changed(body.repo)
        log.info("discovered %s: %s of %s", body.repo, body.name, creator)

    async def _make_room(self, size: int) -> None:
        """Counts `size` bytes that are about to be stored, and frees space from time to time."""
        self._told_bytes += size
        if self._told_bytes >= TOLD_BYTES:
            self._told_bytes = 0
            await for_asker(self._repos.make_room)

    async def ask(self, peer: NodeKey, repo: RepoId | str, after: int) -> list[SignedState]:
        """As `BundleTransfer.ask_states`. If the newest state is private, earlier ones cannot change the readers.

        Otherwise a missed public state would open the large files of the private one.
        """
        answer = await self._transfer.ask_states(peer, repo, after)
        newest = answer[-1].state
        if newest.readers and newest.seq > await self.top(newest.repo):
            self._private_ahead[newest.repo] = self._in_force(answer[-1])
        return answer

    def lacks_private_state(self, repo: RepoId) -> bool:
        """Whether `ask` has received a private state that is not stored yet."""
        return repo in self._private_ahead

    async def has_other_readers(self, repo: RepoId) -> bool:
        """Whether `ask` has received a private state whose readers are not the stored ones yet."""
        ahead = self._private_ahead.get(repo)
        if ahead is None or ahead.state.seq < await self.top(repo):
            return False
        readers = await for_asker(self._repos.access.readers, repo)
        return {ahead.state.creator, *ahead.state.readers} != set(readers)

    def _in_force(self, signed: SignedState) -> SignedState:
        """Returns `signed`, or a later private state that `ask` has received."""
        ahead = self._private_ahead.get(signed.state.repo, signed)
        return ahead if ahead.state.seq > signed.state.seq else signed

    async def take(self, signed: SignedState, source: NodeKey) -> None:
        """Handles a received state as `react` decides."""
        async with self._lock(signed.state.repo):
            await self._take(signed, source)

    async def _take(self, signed: SignedState, source: NodeKey) -> None:
        repo = signed.state.repo
        known = await for_asker(self._repos.states.newest, repo)
        reaction = react(known, signed, self._p2p.key)
        if reaction is Reaction.ASK and await self._has_chain(known[0], signed, source):
            reaction = Reaction.KEEP
        match reaction:
            case Reaction.REFUSE:
                await self.blame(source, repo, "served an older state")
            case Reaction.KEEP:
                await self._keep(signed)
            case Reaction.PROVE:
                await for_asker(self._repos.states.put_fork, known[0], signed)
                await self._denounce(known[0], signed)
            case Reaction.ADOPT:
                await for_asker(self._repos.states.put_fork, known[0], signed)
            case Reaction.NONE | Reaction.ASK:
                pass
        if reaction not in {Reaction.NONE, Reaction.REFUSE, Reaction.ASK}:
            self._changed(repo)

    async def _keep(self, signed: SignedState) -> None:
        repo, creator = signed.state.repo, signed.state.creator
        await self._make_room(ROW_BYTES + len(signed.encode()))
        await for_asker(self._repos.states.put, signed)
        row = await for_asker(self._repos.find, repo)
        if row is None:
            log.info("discovered %s: %s of %s", repo, signed.state.name, creator)
        is_gone = await for_asker(self._repos.is_gone, repo)
        if is_gone and row is not None and signed.state.seq > withdrawn_seq(self._p2p.gossip.gossip, repo):
            # shared again, perhaps with fewer readers
            await for_asker(self._repos.set_gone, repo, is_gone=False)
            is_gone = False
        in_force = self._in_force(signed)
        if not is_gone and (row is None or row.is_external):
            await for_asker(self._repos.learn, in_force)
            if self._follows(creator):
                await for_asker(self._repos.follow, repo)
        if self._in_force(signed) is signed:  # only now, since its readers must be stored first
            self._private_ahead.pop(repo, None)
        if not is_gone and await for_asker(self._repos.access.may_read, None, repo):
            self._p2p.gossip.announce_state(in_force)

    async def _has_chain(self, known: SignedState, new: SignedState, source: NodeKey) -> bool:
        """Whether a chain of states links `known` to `new`. It is requested from the sender, then the owner."""
        for peer in dict.fromkeys([source, new.state.creator]):
            try:
                chain = await self.ask(peer, new.state.repo, known.state.seq)
            except MegalfsError as error:
                log.debug("no chain from %s: %s", peer, error)
                continue
            if is_joined(known, chain, new):
                return True
        return False

    async def ask_around(self, repo: RepoId, peers: list[NodeKey]) -> None:
        """Asks a few peers for their newest state and takes the highest. Records the peers that are behind."""
        top = await self.top(repo)
        heads: dict[NodeKey, SignedState] = {}
        for peer in peers[:ASKED_MAX]:
            try:
                answer = await self.ask(peer, repo, top)
            except (PolicyError, RemoteProtocolError) as error:
                await self.blame(peer, repo, f"served a forged state: {error}"[:200])
            except MegalfsError as error:
                log.debug("no state from %s: %s", peer, error)
            else:
                heads[peer] = answer[-1]
                async with self._lock(repo):
                    known = await self.top(repo)  # `catch_up` may have run meanwhile
                    for signed in usable(answer, known):
                        if signed.state.seq >= known or signed is answer[-1]:
                            await self._take(signed, peer)
        for peer in who_is_behind(top, heads):
            await self.blame(peer, repo, "served an older state")

    async def catch_up(self, repo: RepoId, peer: NodeKey, within_s: float | None) -> None:
        """Takes a peer's newer states, unless the repository is busy. The sync loop then takes a private one.

        Raises:
            MegalfsError, TimeoutError: the peer has not answered within `within_s`.
        """
        top, lock = await self.top(repo), self._lock(repo)
        try:
            async with asyncio.timeout(within_s):
                answer = await self.ask(peer, repo, top)
        except NotFoundError:
            return
        newest = answer[-1].state
        if newest.seq > top and not lock.locked():  # a download may hold the lock for hours
            async with lock:
                top = await self.top(repo)
                for signed in (each for each in usable(answer, top) if each.state.seq > top):
                    await self._take(signed, peer)
        if newest.readers and newest.seq > await self.top(repo):
            self._changed(repo)

    async def top(self, repo: RepoId) -> int:
        """The number of our newest state, or 0."""
        return max((each.state.seq for each in await for_asker(self._repos.states.newest, repo)), default=0)

    async def blame(self, peer: NodeKey, repo: RepoId, reason: str) -> None:
        """Logs and records a peer's fault."""
        log.warning("%s %s (%s)", peer, reason, repo)
        await for_asker(self._repos.nodes.put_fault, str(peer), str(repo), reason)

    async def _denounce(self, known: SignedState, new: SignedState) -> None:
        state = new.state
        await self.blame(state.creator, state.repo, "signed two states that contradict each other")
        log.warning(
            "%s: its creator signed two states that contradict each other (%s, %s); neither is followed",
            state.name, known.hash[:12], new.hash[:12],
        )  # fmt: skip
