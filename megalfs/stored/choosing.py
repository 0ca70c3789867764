"""Chooses the version that a job restores: the name's, or one that the job has asked for. It never guesses."""

import asyncio
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.swarm.asking import ask_all
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError, UsageError
from megalfs.stored.bucket import Milestones
from megalfs.stored.copying import files_of, tree_of, waiting
from megalfs.stored.core.lineage import (
    STEP,
    Named,
    StoredCommit,
    last_checkpoint,
    named_commit,
    versions_meant,
)
from megalfs.stored.core.placing import lost_files
from megalfs.stored.holders import SOURCES_MAX, NameHolders, shown
from megalfs.stored.messages import TREE, CommitNote, StoredFile, flat_name
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import endpoint_of


class NoVersionError(NotFoundError):
    """The cluster says that a name has no version, so a job may start from its beginning."""


class Wish(Struct, frozen=True, kw_only=True):
    """What the user wants restored.

    Attributes:
        version: REV of `NAME@REV`; "" for the name's version.
        to: the bucket with the run's milestones.
        with_best: the job also needs the best ancestor.
    """

    name: str
    version: str
    fallback: bool
    to: str
    wait_s: float
    with_best: bool = False


class Chosen(Struct, frozen=True, kw_only=True):
    """A version whose files all exist.

    Attributes:
        note: None if the version comes from the bucket.
        entries, sources: each path's file, and the addresses of the machines that have it.
        seen: the name's record, if the job may save over it after this restore.
        skipped: what the newer versions lack.
        best: the best version, if it is wanted and is an ancestor.
        is_best_lost: that one is gone. `commit` then names none, so that the job's saves do not either.
    """

    commit: StoredCommit
    note: CommitNote | None
    entries: dict[str, TreeEntry]
    sources: dict[str, list[str]]
    seen: Named | None
    skipped: str
    best: Chosen | None = None
    is_best_lost: bool = False

    def file(self, path: str) -> StoredFile:
        """A path's file, as holders know it."""
        return StoredFile(flat_name(path), self.entries[path].oid.raw, self.entries[path].size)


class Choice:
    """One job's choice. Methods raise MegalfsError."""

    def __init__(self, holders: NameHolders, wish: Wish, own: HostPort) -> None:
        """
        Args:
            own: the node of this root.
        """
        self._holders, self._wish, self._own = holders, wish, own
        self._bucket = Milestones(wish.to, wish.name) if wish.to else None

    async def make(self) -> Chosen:
        """Waits for machines with missing files. Only then does it take a fallback.

        Raises:
            NoVersionError: the cluster says that the name has none.
            NotFoundError: the wanted version is unknown, or freed.
            TemporaryError: files are missing, or too few machines answer to know that there is no version.
        """
        self._wish = replace(self._wish, version=await self._holders.spelled(self._wish.version))
        chosen = await self._wanted()
        if not self._wish.with_best or chosen.commit.best in {None, chosen.commit.save}:
            return chosen
        # Only the last commit spares its best version. That of an older one may be freed, so waiting would not help.
        is_spared = chosen.commit == last_checkpoint(self._holders.run.commits.values())
        try:
            patience = waiting(self._wish.wait_s if is_spared else 0)
            return replace(chosen, best=await patience.run_async(lambda: self._best_of(chosen.commit)))
        except TemporaryError:
            if is_spared and not self._wish.fallback:
                raise
        return replace(chosen, commit=replace(chosen.commit, best=None), is_best_lost=True)

    async def _best_of(self, commit: StoredCommit) -> Chosen:
        assert commit.best is not None
        await self._holders.look()
        if best := (await self._holders.look_at_all()).commits.get(commit.best):
            found = await self._in_cluster(best, skipped=[])
            if isinstance(found, Chosen):
                return found
        if self._bucket and (best := await asyncio.to_thread(self._bucket.commit_of, commit.best)):
            return self._chosen(best, None, await asyncio.to_thread(self._bucket.tree, best), [])
        raise TemporaryError(
            f"the best checkpoint of '{self._wish.name}' is not whole on the machines that answer",
            hint="start the nodes of its holders, or pass fallback=True to go on without it",
        )

    async def _wanted(self) -> Chosen:
        try:
            return await waiting(self._wish.wait_s).run_async(lambda: self._first_whole(falls_back=False))
        except TemporaryError:
            if self._wish.version or not self._wish.fallback:
                raise
        return await self._first_whole(falls_back=True)

    async def _first_whole(self, *, falls_back: bool) -> Chosen:
        run = await self._holders.look()
        if not self._wish.version and run.current is not None:
            if not falls_back:
                await self._be_current(run.current)
            found = await self._in_cluster(run.current, skipped=[])
            if isinstance(found, Chosen):
                return found
        run, missing = await self._holders.look_at_all(), list[str]()
        if run.named is None:
            await self._be_sure()
        if self._wish.version and (whole := await self._meant_in_cluster()) is not None:
            return whole
        stored = await asyncio.to_thread(self._bucket.commits, self._wish.version) if self._bucket else []
        commits = list(({each.save: each for each in stored} | dict(run.commits)).values())
        if run.named is not None and not self._wish.version and not named_commit(run.named, commits):
            missing.append(f"no machine that answers has any file of {run.named.oid[:12]}")
        for commit in self._candidates(run.named, commits, falls_back=falls_back):
            if isinstance(found := await self._in_cluster(commit, skipped=missing), Chosen):
                return found
            if self._bucket and any(each.oid == commit.oid for each in stored):
                tree = await asyncio.to_thread(self._bucket.tree, commit)
                return self._chosen(commit, None, tree, missing)
            missing.append(f"{commit.oid[:12]} lacks {shown(found)}")
        hint = "start the nodes of the machines that have these files"
        if not (falls_back or self._wish.version or self._wish.fallback):
            hint += ", or pass fallback=True to restore the newest earlier version that is whole"
        raise TemporaryError(f"'{self._wish.name}' is not whole: {'; '.join(missing)}", hint=hint)

    async def _meant_in_cluster(self) -> Chosen | None:
        """The wanted revision, if the cluster has it whole. The bucket is then not asked."""
        run = self._holders.run
        meant = versions_meant(self._wish.version, run.current, run.commits.values())
        if len({each.oid for each in meant}) != 1:
            return None
        found = await self._in_cluster(meant[0], skipped=[])
        return found if isinstance(found, Chosen) else None

    def _candidates(
        self, named: Named | None, commits: Sequence[StoredCommit], *, falls_back: bool
    ) -> list[StoredCommit]:
        """The wanted version, and then those that may stand in for it."""
        name, revision = self._wish.name, self._wish.version
        current = (
            named_commit(named, commits) if named and not named.is_withdrawn else last_checkpoint(commits)
        )
        if revision:
            return [version_meant(name, revision, current, commits)]
        if named is None and current is None:
            raise NoVersionError(f"'{name}' has no checkpoint")
        if named is not None and named.is_withdrawn:
            raise NoVersionError(f"'{name}' is withdrawn", hint=f"megalfs versions {name} lists what is left")
        if not falls_back:
            return [current] if current else []
        if current is None:
            line = [each for each in commits if not each.is_upload]
        else:
            line = [each for each in commits if current.descends_from(each)]
        return sorted(line, key=lambda each: each.order, reverse=True)

    async def _be_current(self, commit: StoredCommit) -> None:
        """Without a tracker, raises TemporaryError if a newer version may be out of this machine's reach."""
        holders, node = self._holders, self._holders.node
        trackers = list(map(endpoint_of, node.settings.trackers))
        if not trackers or (await holders.members.everyone())[1]:
            return
        sessions = await ask_all(
            node.peers, trackers, lambda at: node.peers.connect(at.host, at.port), is_optional=True
        )
        if any(
            not isinstance(each, MegalfsError) and not node.cluster.has(each.key)
            for each in sessions.values()
        ):
            why = "the tracker does not take this machine for a member"
        elif len(silent := holders.silent) >= max(2, commit.copies):
            why = f"no tracker answers, and neither do {shown(silent)}"
        else:
            return
        hint = "megalfs doctor; or pass fallback=True to restore the newest version that is known here"
        raise TemporaryError(
            f"'{holders.name}' may have a newer version than {commit.oid[:12]}: {why}", hint=hint
        )

    async def _be_sure(self) -> None:
        """Raises TemporaryError unless the cluster itself has said that it does not know the name."""
        holders, settings = self._holders, self._holders.node.settings
        answered = {each.endpoint for each in holders.machines.values()}
        members = holders.members
        if settings.trackers:
            (_, is_listed), is_settled = await asyncio.gather(
                members.everyone(), members.has_settled_tracker()
            )
            is_sure = is_listed and is_settled
        else:
            is_sure = answered.issuperset(settings.peers)
        if not (is_sure and isinstance(holders.absence, NotFoundError)):
            asked = shown(
                map(str, map(endpoint_of, settings.trackers) if settings.trackers else settings.peers)
            )
            why = f"{asked} is away, has just started, or does not take this machine for a member"
            raise TemporaryError(
                f"the cluster has not said whether '{holders.name}' has a checkpoint: {why}",
                hint="megalfs doctor shows which; a longer wait= outlasts the restart of a tracker",
            )

    async def _in_cluster(self, commit: StoredCommit, *, skipped: list[str]) -> Chosen | list[str]:
        """The version, or the files that no machine has."""
        holders = self._holders
        machines = holders.of_save(commit.save)
        if commit.save not in holders.notes or lost_files([TREE], machines):
            return ["the list of its files"]
        tree = await tree_of(holders, commit, self._own, wait_s=self._wish.wait_s)
        if lost := set(lost_files(files_of(Oid.parse(commit.oid), commit.tree_size, tree.entries), machines)):
            return [each.path for each in tree.entries if flat_name(each.path) in lost]
        return self._chosen(commit, holders.notes[commit.save], tree, skipped)

    def _chosen(
        self, commit: StoredCommit, note: CommitNote | None, tree: Tree, skipped: list[str]
    ) -> Chosen:
        named, having = self._holders.run.named, dict[str, list[str]]()
        if named is None and not self._wish.version:
            named = Named(commit.seq, commit.oid)
        for machine in self._holders.machines.values():
            for file in machine.save(commit.save).files:
                having.setdefault(file, []).append(machine.address)
        return Chosen(
            commit=commit,
            note=note,
            entries={each.path: each for each in tree.entries},
            sources={each.path: having.get(flat_name(each.path), [])[:SOURCES_MAX] for each in tree.entries},
            seen=named if named and (named.oid == commit.oid or not self._wish.version) else None,
            skipped="; ".join(skipped),
        )


def version_meant(
    name: str, revision: str, current: StoredCommit | None, commits: Sequence[StoredCommit]
) -> StoredCommit:
    """The one version that a revision stands for. Raises NotFoundError or UsageError."""
    found, hint = versions_meant(revision, current, commits), f"megalfs versions {name}"
    if not found and (other := next((each for each in commits if f"{STEP}{each.step}" == revision), None)):
        text = f"the version of '{name}' does not descend from any {revision}"
        raise NotFoundError(text, hint=f"one that was given up is {name}@{other.oid[:12]}")
    if not found:
        raise NotFoundError(f"no machine that answers has the version {revision!r} of '{name}'", hint=hint)
    if len({each.oid for each in found}) > 1:
        raise UsageError(f"several versions of '{name}' begin with {revision!r}", hint=hint)
    return found[0]
