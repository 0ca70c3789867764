"""Which saves stay. A version goes only when a rule here, or a person's word, says so."""

from collections.abc import Iterable, Mapping
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.engine.protocol.revisions import is_waiting
from megalfs.stored.core.lineage import HexOid, Named, SaveId, StoredCommit, last_checkpoint, named_commit

RIVAL = "another job has saved it; megalfs prune or unpin frees it"


class Pin(Struct, frozen=True, omit_defaults=True):
    """The last word about one version. Every holder of the name stores it.

    Attributes:
        seq: the higher one counts. An upload has 0, so it undoes no person's pin.
        bucket: the URL of a bucket that has the version.
        record, branch: of a version in a bucket, whose commit the holders no longer have.
    """

    save: SaveId
    oid: HexOid
    seq: int
    is_pinned: bool
    step: int | None = None
    bucket: Annotated[str, Meta(max_length=1024)] = ""
    record: bytes = b""
    branch: str = ""


class NameState(Struct, frozen=True, kw_only=True):
    """What the machines that answer know of one name.

    Attributes:
        commits, pins: by save.
        busy: the saves that are being written or read.
        staged: the saves that have reached their commit, and may have moved the name.
        removed: the saves that a person has pruned.
        revisions: a label or channel that has a version, by its oid.
        outdated: a holder that cannot be used, if there is one.
    """

    named: Named | None
    commits: Mapping[str, StoredCommit]
    pins: Mapping[str, Pin] = {}
    busy: frozenset[str] = frozenset()
    staged: frozenset[str] = frozenset()
    removed: frozenset[str] = frozenset()
    revisions: Mapping[str, str] = {}
    outdated: str = ""

    @property
    def current(self) -> StoredCommit | None:
        """The commit of the name's version."""
        return named_commit(self.named, self.commits.values())

    def is_pinned(self, save: str) -> bool:
        """Whether a person has pinned a version, or it is a milestone that no bucket has."""
        if save in self.pins:
            return self.pins[save].is_pinned
        commit = self.commits.get(save)
        return commit is not None and commit.is_milestone and not commit.is_upload


class SaveFate(Struct, frozen=True):
    """Whether a save stays, and why."""

    stays: bool
    reason: str


def stranded(run: NameState) -> set[str]:
    """The milestones that wait for their bucket, unless a job is reading one of them, as it does to upload it."""
    uploaded = {save for save, pin in run.pins.items() if pin.bucket}
    meant = {save for save, each in run.commits.items() if each.is_for_bucket and run.is_pinned(save)}
    waiting = meant - uploaded
    return waiting if waiting.isdisjoint(run.busy) else set()


def merged(pins: Iterable[Pin]) -> dict[str, Pin]:
    """The last word about each save. It is the same in any order."""
    found: dict[str, Pin] = {}
    for pin in sorted(pins, key=lambda each: (each.seq, each.is_pinned, each.bucket)):
        known = found.get(pin.save, pin)
        found[pin.save] = replace(
            pin,
            bucket=pin.bucket or known.bucket,
            record=pin.record or known.record,
            branch=pin.branch or known.branch,
        )
    return found


def own_fate(run: NameState, save: str) -> SaveFate | None:  # noqa: PLR0911 - the first rule that applies decides
    """The rules that need no other version. A holder checks each request to free against them."""
    commit = run.commits.get(save)
    if run.outdated:
        return SaveFate(True, f"its holder {run.outdated} runs megalfs 0.3.0")
    if save in run.busy:
        return SaveFate(True, "it is being written or read")
    if save in run.removed:
        return SaveFate(False, "it is pruned")
    if run.is_pinned(save):
        return SaveFate(True, "it is pinned")
    if commit is None:
        return None
    if commit.is_upload:
        return SaveFate(True, "it is stored until megalfs prune")
    if commit.oid in run.revisions:
        return SaveFate(True, f"it is the version of @{run.revisions[commit.oid]}")
    if run.named is not None and run.named.is_withdrawn and commit.seq <= run.named.seq:
        return SaveFate(True, "its name is withdrawn, so only megalfs prune frees it")
    return None


def fates(run: NameState, saves: Iterable[str], *, frees_killed: bool = False) -> dict[str, SaveFate]:
    """Decides about some saves of a name.

    Args:
        frees_killed: a new save, or `gc`, needs the room of the saves that have not committed.
    """
    named, current, last = run.named, run.current, last_checkpoint(run.commits.values())
    kept = {save for each in (current, last) if each is not None for save in each.kept}

    def fate(save: str) -> SaveFate:  # noqa: PLR0911 - the first rule that applies decides
        commit = run.commits.get(save)
        if (found := own_fate(run, save)) is not None:
            return found
        if run.staged and named is not None and not named.is_withdrawn and current is None:
            return SaveFate(True, "no machine that answers has the name's version")
        if current is not None and save == current.best:
            return SaveFate(True, "it is the best version")
        if save in kept:
            return SaveFate(True, "keep= asks for it")
        if commit is not None and last is not None:
            return _of_version(commit, last, is_unpinned=save in run.pins)
        if last is not None and int(save.partition("-")[0]) < last.seq:
            return SaveFate(False, "it has not committed, and a later save has")
        if save in run.staged:
            return SaveFate(True, "it may have committed")
        return SaveFate(not frees_killed, "it has ended without a commit")

    return {save: fate(save) for save in saves}


def pruned(run: NameState, keep: int) -> dict[str, SaveFate]:
    """What `prune --keep` does with each version. Unfinished uploads do not count towards `keep`."""
    newest_first = sorted(run.commits.values(), key=lambda each: each.order, reverse=True)
    current, last = run.current, last_checkpoint(newest_first)
    best = {each.best for each in (current, last) if each is not None}
    recent: set[str] = set()
    counted: set[str] = set()
    for each in newest_first:
        if len(counted) == keep:
            break
        recent.add(each.oid)
        if not is_waiting(each.channel):
            counted.add(each.oid)

    def fate(commit: StoredCommit) -> SaveFate:
        if current is not None and commit.oid == current.oid:
            return SaveFate(True, "it is the name's version")
        if commit.oid in recent:
            return SaveFate(True, "--keep asks for it")
        if commit.oid in run.revisions:
            return SaveFate(True, f"it is the version of @{run.revisions[commit.oid]}")
        if run.is_pinned(commit.save):
            return SaveFate(True, "it is pinned")
        if commit.save in best:
            return SaveFate(True, "it is the best version")
        return SaveFate(False, "it is older than the versions that --keep asks for")

    return {each.save: fate(each) for each in newest_first}


def _of_version(commit: StoredCommit, last: StoredCommit, *, is_unpinned: bool) -> SaveFate:
    if last.descends_from(commit):
        return SaveFate(False, "it is older than the versions that keep= asks for")
    if commit.seq <= last.passed:
        return SaveFate(False, "a rollback, a fallback or overwrite=True has given it up")
    if is_unpinned:
        return SaveFate(False, "it is unpinned")
    return SaveFate(True, RIVAL)
