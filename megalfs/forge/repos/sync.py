"""Syncs repositories: announces changes of our own, and updates followed ones to their newest state.

    receive a state -> check it against the known states -> fetch its bundles from the swarm, or over a link
    -> set our bare copy to exactly its refs -> announce and seed the bundles

core/sync.py makes the decisions. This module carries them out, one repository at a time.
"""

import asyncio
import logging
import shlex
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from megalfs import on_disk
from megalfs.engine.disk.mounts import using, watched
from megalfs.engine.net.tasks import Tasks, log_failure, repeat
from megalfs.engine.store.access import OF_CLUSTER
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.troubles import Troubles
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
    PolicyError,
    SpaceError,
    TemporaryError,
)
from megalfs.forge.repos.bundle_access import (
    close_large_files,
    delete_past_bundles,
    restrict_bundles,
    share_bundles,
)
from megalfs.forge.repos.bundle_sources import BundleSources
from megalfs.forge.repos.bundles import apply_bundles, make_mirror, torn_files
from megalfs.forge.repos.bundles_again import applied_bundles
from megalfs.forge.repos.core.announcements import FileBody, NodeBody, RepoBody
from megalfs.forge.repos.core.gossip import Learned
from megalfs.forge.repos.core.refs import object_format
from megalfs.forge.repos.core.repo_state import RepoState, SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.core.sync import Step, SyncSchedule, announced_seq, next_step
from megalfs.forge.repos.owner import publish_repository
from megalfs.forge.repos.shared import check_present, refs_stamp
from megalfs.forge.repos.states import StateIntake
from megalfs.forge.repos.table import Repo
from megalfs.forge.repos.transfer import BundleTransfer, forget_partials
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos

log = logging.getLogger(__name__)

# Bundles pay off for clones that take seconds. With a nearby owner, a bundle of 100 MB takes half a second longer than
# `connect`. If the owner's uplink is slow and one other node has the bundle, it takes half as long.
BUNDLES_BYTES_MIN = 16 << 20
LOOK_ANYWAY_S = 86400.0


class RepoSync:
    """The repositories of one node."""

    def __init__(
        self,
        node: PeerNode,
        repos: Repos,
        p2p: P2p,
        *,
        on_met: Callable[[NodeKey], None],
        on_copied: Callable[[RepoId], None],
        on_moved: Callable[[RepoId], None],
    ) -> None:
        """
        Args:
            on_met: called for each node that gossip announces.
            on_copied: called once for each state that a copy reaches.
            on_moved: called for each repository that is new here, or whose refs have moved.
        """
        self._node = node
        self._repos = repos
        self._p2p = p2p
        self.transfer = BundleTransfer(node.store, repos, p2p)
        self._rounds = SyncSchedule(node.settings.sync_interval_s)
        self.intake = StateIntake(
            repos, p2p, self.transfer,
            trusted=lambda: node.settings.trusted_keys, lock=self._lock, changed=self._changed,
        )  # fmt: skip
        self.sources = BundleSources(node, repos, p2p, self.transfer, self.intake.blame)
        self._on_met, self._on_copied, self._on_moved = on_met, on_copied, on_moved
        self._copied: dict[RepoId, str] = {}
        self._wakes = (asyncio.Event(), asyncio.Event())
        self._tasks = Tasks()
        self._troubles = Troubles(node.now)
        self._locks: WeakValueDictionary[RepoId, asyncio.Lock] = WeakValueDictionary()
        self._announced: dict[RepoId, RepoBody] = {}
        self._was_closed = True  # whether allow_keys was set, as it may have been in the last run
        self._allowed: frozenset[NodeKey] = frozenset()  # allow_keys at the last check of the readers
        self._stamps: dict[RepoId, object] = {}  # our own repositories, as last published
        p2p.gossip.listeners.append(self._learned)

    # --- life ------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Announces the stored repositories again, then starts the sync loops."""
        for repo in await asyncio.to_thread(self._repos.all):
            # If the repository was public, its next state is announced.
            await asyncio.to_thread(self._close_unlisted, repo)
            is_public = await asyncio.to_thread(self._repos.access.may_read, None, repo.id)
            if is_public and not await asyncio.to_thread(self._repos.is_gone, repo.id):
                for signed in await asyncio.to_thread(self._repos.states.newest, repo.id):
                    self._p2p.gossip.announce_state(signed)
            if repo.path:
                self._announce(repo, await asyncio.to_thread(self._repos.states.newest, repo.id))
        # External repositories have their own loop, so that a long download never delays our own commits.
        for wake, is_external in zip(self._wakes, (False, True), strict=True):
            look = partial(self._look, is_external=is_external)
            self._tasks.keep_running(repeat, look, self._pause_s, wake=wake, about="repositories")

    async def close(self) -> None:
        """Cancels the running tasks. Unfinished work is picked up at the next start."""
        await self._tasks.close()

    def wake(self) -> None:
        """Looks at all repositories soon, instead of at the end of the interval."""
        for wake in self._wakes:
            wake.set()

    def _pause_s(self) -> float:
        return self._rounds.pause_s(self._node.now())

    async def _look(self, *, is_external: bool) -> None:
        """One round; a repository that fails does not block the others."""
        repos = await asyncio.to_thread(self._repos.all)
        self._withdraw_removed(repos)
        self._rounds.keep_only({repo.id for repo in repos})
        if not is_external:
            await asyncio.to_thread(self._name_private, repos)
            await asyncio.to_thread(self._warn_of_other_readers, repos)
        for repo in [each for each in repos if each.is_external is is_external]:
            try:
                if not repo.is_external:
                    await self._publish_if_changed(repo)
                elif repo.is_followed and self._rounds.is_due(self._node.now(), repo.id):
                    await self._keep_in_step(repo)
            except MegalfsError as error:
                self._troubles.say(f"{repo.name}: {error}")
            except Exception as error:  # noqa: BLE001 - the other repositories go on
                log_failure(error)

    async def _keep_in_step(self, repo: Repo) -> None:
        states = await asyncio.to_thread(self._repos.states.newest, repo.id)
        announced = announced_seq(self._p2p.gossip.gossip, repo.id)
        is_private = bool(states and states[0].state.readers)  # not gossiped, so we poll the owner
        is_private |= await self._may_be_private(repo.id)
        is_behind = next_step(states, announced, None) is Step.ASK  # too large for gossip, or lost
        if is_private or is_behind or self._rounds.is_retry(repo.id):  # a newer state may have other bundles
            await self.intake.ask_around(repo.id, self.sources.holders(repo.id))
        await self._bring(repo.id, is_asked=False)

    async def _may_be_private(self, repo: RepoId) -> bool:
        """Whether a private state may follow our newest one. A withdrawn repository can return as a private one."""
        return await asyncio.to_thread(self._repos.is_gone, repo) or self.intake.lacks_private_state(repo)

    # --- ours ------------------------------------------------------------------------------------------------

    async def pushed(self, repo: Repo) -> None:
        """Signs and announces the changes of a push at once."""
        try:
            await self._publish(repo)
        except MegalfsError as error:
            log.warning("%s: %s", repo.name, error)

    async def _publish_if_changed(self, repo: Repo) -> None:
        """Runs `_publish` if the repository has changed, and at least once a day so that states are renewed."""
        files = await asyncio.to_thread(watched, partial(_stamp_of, repo))
        keys = await asyncio.to_thread(
            lambda: (self._repos.access.writers(repo.id), self._repos.access.readers(repo.id))
        )
        stamp = (repo.name, repo.description, keys, files, self._node.now() // LOOK_ANYWAY_S)
        imported = await asyncio.to_thread(self._repos.large_files, repo.id)
        if imported or self._stamps.get(repo.id) != stamp or repo.id not in self._announced:
            await self._publish(repo)
            self._stamps[repo.id] = stamp

    async def _publish(self, repo: Repo) -> None:
        await asyncio.to_thread(check_present, repo, self._repos)
        async with self._lock(repo.id):
            await asyncio.to_thread(self._close_unlisted, repo)
            signed = await asyncio.to_thread(publish_repository, self._node.store, self._repos, repo)
            if signed is not None:
                log.info("%s is at state %d", repo.name, signed.state.seq)
                self._on_moved(repo.id)
                self._p2p.gossip.announce_state(signed)
                self._node.announcer.wake()
            self._announce(repo, await asyncio.to_thread(self._repos.states.newest, repo.id))

    def _name_private(self, repos: Sequence[Repo]) -> None:
        """Tells the user which repositories stay private without `allow_keys`. Blocks.

        It does so at the start, and after a reload that removes the setting.
        """
        was_closed, self._was_closed = self._was_closed, bool(self._node.settings.allow_keys)
        if was_closed and not self._was_closed:
            own = [repo for repo in repos if not repo.is_external]
            lists = ((repo.name, self._repos.access.readers(repo.id)) for repo in own)
            if names := ", ".join(name for name, keys in lists if keys and OF_CLUSTER not in keys):
                hint = "megalfs repo add . --reader all makes a repository public"
                tell(
                    "private",
                    f"still private, also without allow_keys: {names}; {hint}",
                    repos=names,
                    hint=hint,
                )

    def _warn_of_other_readers(self, repos: Sequence[Repo]) -> None:
        """Names the readers that `allow_keys` lacks, at the start and after a change. Blocks."""
        before, self._allowed = self._allowed, self._node.settings.allow_keys
        if not self._allowed or self._allowed == before:
            return
        for repo in (each for each in repos if not each.is_external):
            listed = {*self._repos.access.readers(repo.id), *self._repos.access.writers(repo.id)}
            if keys := " ".join(sorted(map(str, listed - self._allowed - {repo.creator, OF_CLUSTER}))):
                text = "keys outside allow_keys can read %s from its copies; to end that: megalfs repo forbid %s %s"
                log.warning(text, repo.name, repo.id, keys)

    def _close_unlisted(self, repo: Repo) -> bool:
        """As `AccessRules.close_unlisted`, and tells the user of a member how to open the repository. Blocks."""
        access = self._repos.access
        if repo.is_external or access.readers(repo.id):
            return False
        if access.is_member() and not access.is_open_to_all(repo.id):
            if any(signed.state.readers for signed in self._repos.states.all(repo.id)):
                access.open_to_all(repo.id)  # only that word opens a private one; 0.2.0 did not record it
            else:
                text = "only the cluster and allow_keys can read %s now; to open it: megalfs repo add %s --reader all"
                log.warning(text, repo.name, shlex.quote(repo.path.removesuffix("/.git")))
        return access.close_unlisted(repo.id, repo.creator, self._node.settings.allow_keys)

    def _announce(self, repo: Repo, states: Sequence[SignedState]) -> None:
        """Announces that we hold a repository's bundles, and that we own it if we do. Skips repetitions."""
        if not states or self._repos.is_gone(repo.id):
            return
        newest = states[0]
        access = self._repos.access
        if newest.state.readers or (access.is_member() and not access.may_read(None, repo.id)):
            self._withdraw(repo.id)  # it may have been public before
            return
        body = RepoBody(repo.id, repo.name, repo.description, repo.root, newest.state.seq, newest.hash)
        if self._announced.get(repo.id) == body:
            return
        if repo.id in self._announced:
            self._p2p.gossip.forget_bundles(repo.id)
        self._announced[repo.id] = body
        if not repo.is_external:
            self._p2p.gossip.announce(body)
        for bundle in newest.state.bundles:
            self._p2p.gossip.announce(FileBody(bundle.oid, bundle.size, repo.id, newest.state.seq))

    def _withdraw_removed(self, repos: Sequence[Repo]) -> None:
        """Withdraws the announcements of repositories that are no longer shared."""
        present = {repo.id for repo in repos}
        for repo_id in list(self._announced):
            if repo_id not in present:
                self._withdraw(repo_id)

    def _withdraw(self, repo: RepoId) -> None:
        """Announces that our own repository is no longer public, if it was announced before."""
        if (body := self._announced.pop(repo, None)) is None:
            return
        self._p2p.gossip.forget_bundles(repo)
        if RepoId.of(body.root, self._p2p.key) == repo:
            gone = RepoBody(repo, body.name, "", body.root, body.seq, body.state, is_removed=True)
            self._p2p.gossip.announce(gone)

    # --- states from peers -------------------------------------------------------------------------------------

    def _learned(self, news: Learned) -> Coroutine[Any, Any, None] | None:
        body = news.announcement.body
        if isinstance(body, NodeBody):
            self._p2p.note_node(news.announcement)
            self._on_met(news.announcement.key)
        elif isinstance(body, SignedState):
            return self.intake.take(body, news.peer)
        elif isinstance(body, RepoBody):
            return self.intake.announced(body, news.announcement.key)
        return None

    async def found(self, signed: SignedState, holder: NodeKey) -> None:
        """Takes a state from a node that the DHT named, which says it has its bundles."""
        self.sources.add_holder(signed.state.repo, holder)
        await self.intake.take(signed, holder)

    # --- followed repositories ---------------------------------------------------------------------------------

    async def bring(self, repo: RepoId) -> tuple[Repo, SignedState]:
        """Updates a repository to the newest state among several peers, and follows it from now on.

        Raises:
            NotFoundError: no node has announced it.
            PolicyError: its creator signed conflicting states.
            MegalfsError: no peer has the bundles of its state.
        """
        row = await asyncio.to_thread(self._repos.find, repo)
        if row is not None and not row.is_external:
            await self._publish(row)
            return row, (await asyncio.to_thread(self._repos.states.newest, repo))[0]
        await self.intake.ask_around(repo, self.sources.holders(repo))
        await asyncio.to_thread(self._repos.set_gone, repo, is_gone=False)
        await asyncio.to_thread(self._repos.follow, repo)
        return await self._bring(repo, is_asked=True)

    async def cloned(self, creator: NodeKey, name: str, *, is_retry: bool = False) -> None:
        """Starts keeping and serving a copy of a repository that a local user has cloned from its owner.

        A retry leaves a removed repository alone, since the user may have removed it after the clone.

        Raises:
            MegalfsError: the owner does not send its state.
        """
        known = self._repos.copy_named(creator, name)
        if known is not None and known.is_followed:
            return
        for signed in (answer := await self.intake.ask(creator, name, 0)):
            if signed.state.creator != creator:
                raise PolicyError(
                    f"{creator.peer_id} sent a repository that belongs to {signed.state.creator}"
                )
            repo = signed.state.repo
            if is_retry and await asyncio.to_thread(self._repos.is_gone, repo):
                return
            if signed is not answer[-1] and signed.state.seq < await self.intake.top(repo):
                continue  # we asked for all states, so this is no rollback
            await asyncio.to_thread(self._repos.set_gone, repo, is_gone=False)
            await self.intake.take(signed, creator)
            if await asyncio.to_thread(self._repos.find, repo) is None:
                await asyncio.to_thread(self._repos.learn, signed)  # its states were kept when it was removed
            await asyncio.to_thread(self._repos.follow, repo)
            self._changed(repo)
            self._on_moved(repo)

    async def copy_of(self, creator: NodeKey, name: str) -> tuple[Repo, int] | None:
        """Updates our copy from peers, and returns it with its sequence number; None for an unknown repository."""
        repo = self._repos.copy_named(creator, name)
        if repo is None:
            return None
        row, signed = await self.bring(repo.id)
        return row, signed.state.seq

    def holders_of(self, creator: NodeKey, name: str) -> tuple[HostPort, ...]:
        """The swarm addresses of a repository's holders, or of its creator if the repository is unknown."""
        repo = self._repos.copy_named(creator, name)
        return self.sources.swarm_of(repo.id) if repo else self.sources.addresses([creator])

    async def bundles_of(self, creator: NodeKey, name: str) -> list[Path]:
        """Fetches a repository's bundles from the swarm. Returns no paths if `connect` alone is as fast.

        Raises:
            MegalfsError: the peers that announced the bundles did not deliver them.
        """
        repo = self._repos.copy_named(creator, name)
        states = await asyncio.to_thread(self._repos.states.newest, repo.id) if repo else []
        if repo is None or len(states) != 1:
            return []
        bundles = states[0].state.bundles
        is_big = sum(bundle.size for bundle in bundles) >= BUNDLES_BYTES_MIN
        missing = [bundle for bundle in bundles if not self.sources.is_held(repo.id, bundle)]
        if not is_big or (missing and not set(self.sources.holders(repo.id)) - {creator}):
            return []
        async with self._lock(repo.id):
            for bundle in missing:
                if not self.sources.is_held(repo.id, bundle):  # it may have arrived while we waited
                    await self.sources.fetch(repo.id, bundle)
        self._announce(repo, states)
        return [self.sources.place_of(bundle) for bundle in bundles]

    async def _bring(self, repo: RepoId, *, is_asked: bool) -> tuple[Repo, SignedState]:
        try:
            async with self._lock(repo):
                return await self._bring_locked(repo, is_asked=is_asked)
        except MegalfsError as error:
            self._rounds.failed(self._node.now(), repo, is_bad=isinstance(error, IntegrityError))
            raise

    async def _bring_locked(self, repo: RepoId, *, is_asked: bool) -> tuple[Repo, SignedState]:
        states = await asyncio.to_thread(self._repos.states.newest, repo)
        row = await asyncio.to_thread(self._repos.find, repo)
        if row is None:
            raise NotFoundError(f"{repo} is not known here", hint="megalfs repo list")
        if states and states[0].state.readers and self._copied.get(repo) != states[0].hash:
            await asyncio.to_thread(self._restrict_copy, row)
        can_seed = True
        match next_step(states, 0, await asyncio.to_thread(self._copy, row)):
            case Step.WAIT | Step.ASK:
                raise TemporaryError("its state has not arrived yet")
            case Step.HOLD:
                if row.path:
                    return row, states[0]
                raise PolicyError(f"the creator of {row.name!r} signed two states that contradict each other")
            case Step.FETCH:
                await self._fetch_and_apply(row, states[0].state, is_asked=is_asked)
                row = await asyncio.to_thread(self._repos.find, repo)
                if row is None:
                    raise NotFoundError(f"{repo} was removed during its sync", hint="megalfs repo list")
            case Step.NONE:
                can_seed = await self._replace_bundles(row, states[0].state, is_asked=is_asked)
        self._announce(row, states)
        if self._copied.get(repo) != states[0].hash:
            self._copied[repo] = states[0].hash
            self._on_copied(repo)
            self._on_moved(repo)
        if states[0].state.readers:
            return row, states[0]  # its owner is asked again in every round
        is_public = not await self._may_be_private(repo)
        if can_seed and is_public and announced_seq(self._p2p.gossip.gossip, repo) <= states[0].state.seq:
            self._rounds.settled(repo)
        else:
            self._rounds.failed(self._node.now(), repo)
        return row, states[0]

    async def _replace_bundles(self, row: Repo, state: RepoState, *, is_asked: bool) -> bool:
        """Fetches new bundles of unchanged refs. Returns False if that fails; the copy itself stays usable."""
        applied = await asyncio.to_thread(applied_bundles, self._repos.mirror(row.id))
        try:
            if any(bundle.oid not in applied for bundle in state.bundles):
                await self._fetch_and_apply(row, state, is_asked=is_asked)
        except MegalfsError as error:
            self._troubles.say(f"{row.name}: {error}")
            return False
        return True

    def _restrict_copy(self, row: Repo) -> None:
        """Restricts the blobs of a private repository that may have been public so far. Blocks."""
        close_large_files(self._node.store, row.id, self._repos.large_files(row.id))
        restrict_bundles(self._node.store, self._repos, row)

    def _copy(self, row: Repo) -> dict[str, str] | None:
        """The refs that our copy is at; None when there is none. Blocks."""
        is_here = bool(row.path) and on_disk.is_file(Path(row.path) / "HEAD")
        if is_here and row.id not in self._copied and torn_files(Path(row.path)):  # after a power cut
            return None
        return self._repos.refs(row.id) if is_here else None

    async def _fetch_and_apply(self, row: Repo, state: RepoState, *, is_asked: bool) -> None:
        wanted = [bundle for bundle in state.bundles if not self.sources.is_held(row.id, bundle)]
        size = sum(bundle.size for bundle in wanted)
        if size > self._node.settings.sync_bytes_max and not is_asked:
            raise SpaceError(
                f"its bundles have {size} bytes, more than sync_bytes_max allows for an automatic sync"
            )
        for bundle in wanted:
            await self.sources.fetch(row.id, bundle)
        mirror = self._repos.mirror(row.id)
        paths = [self.sources.place_of(bundle) for bundle in state.bundles]
        await asyncio.to_thread(make_mirror, mirror, object_format(state.root))
        await asyncio.to_thread(apply_bundles, mirror, paths, state, is_asked=is_asked)
        oids = [bundle.oid for bundle in state.bundles]
        await asyncio.to_thread(share_bundles, self._node.store, self._repos, row.id, oids)
        await asyncio.to_thread(self._repos.set_copy, row.id, mirror, state.refs)
        await asyncio.to_thread(forget_partials, self._repos.bundles, row.id)
        log.info("%s is at state %d of %s", row.name, state.seq, row.creator)
        await asyncio.to_thread(delete_past_bundles, self._node.store, self._repos, row.id)

    # --- one at a time, and not too often ----------------------------------------------------------------------

    def _lock(self, repo: RepoId) -> asyncio.Lock:
        return self._locks.setdefault(repo, asyncio.Lock())

    def _changed(self, repo: RepoId) -> None:
        self._rounds.changed(repo)
        self._stamps.pop(repo, None)
        self.wake()


def _stamp_of(repo: Repo) -> object:
    with using(repo.path):
        return refs_stamp(Path(repo.path))
