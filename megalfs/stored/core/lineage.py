"""Where a version comes from: its parent and its ancestors, and which job may save the next one.

A *branch* is what one job saves between two of its restores. The versions of a branch form a line, so a commit
describes all its ancestors by the last one of each branch.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated

from msgspec import Meta, Struct

KEEP_MAX = 100  # a commit lists them in one statement
BRANCHES_MAX = 24  # as above
VERSIONS_MAX = 1000  # of a name with its channels; a round looks at each
STEP = "step-"
SaveId = Annotated[str, Meta(pattern=r"\A[0-9]{1,19}-[0-9a-f]{8}\Z")]
HexOid = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Text = Annotated[str, Meta(max_length=255)]


class StoredCommit(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Makes a save a version. The machine that has uploaded, pinned or coordinated the save signs it.

    Attributes:
        oid, seq, tree_size: of the name's record.
        files: their number, with the list of files.
        earlier: the ancestors that stay beside it, the parent first. `best` is among them.
        best: the save that its trainer holds to be the best: this one, an ancestor, or none.
        by: the coordinator's host name.
        path: the name of the file that was saved, or that of the directory with a final slash.
        is_milestone: it is pinned from the start.
        is_for_bucket: it is a milestone that its job copies to a bucket.
        job, branch, began: those of its `Turn`.
        ancestors: the `seq` of the last ancestor in each of the latest branches.
        passed: a rollback, a fallback or `overwrite` has given up all other versions up to this `seq`.
        is_upload: an upload or a pin has made it, so no job's `keep=` frees it. It is also marked as a milestone,
            which is all that a holder of 0.4.0 reads.
        channel: the one that it was made for; "" for the name itself.
        base: for an upload, the `seq` of the record that it has built on; 0 if there was none.
    """

    name: Text
    save: SaveId
    oid: HexOid
    seq: int
    tree_size: int
    files: int
    size: int
    copies: Annotated[int, Meta(ge=1)]
    earlier: tuple[SaveId, ...] = ()
    by: Text = ""
    step: int | None = None
    path: Annotated[str, Meta(max_length=256)] = ""
    is_milestone: bool = False
    is_for_bucket: bool = False
    job: str = ""
    branch: str = ""
    began: int = 0
    ancestors: dict[str, int] = {}
    passed: int = 0
    best: SaveId | None = None
    is_upload: bool = False
    channel: Text = ""
    base: int | None = None

    @property
    def order(self) -> tuple[int, str, str]:
        """Agrees with the order of the records."""
        return self.seq, self.oid, self.save

    @property
    def kept(self) -> tuple[str, ...]:
        """The saves that stay, newest first."""
        return self.save, *self.earlier

    def descends_from(self, other: StoredCommit) -> bool:
        """Whether a version is this one, or an ancestor. All that precedes the listed branches counts as one."""
        if other.save == self.save or other.seq <= self.ancestors.get(other.branch, -1):
            return True
        if not self.branch:  # 0.3.0 knew no parents
            return other.order < self.order
        return len(self.ancestors) == BRANCHES_MAX and other.seq < min(self.ancestors.values())


class Named(Struct, frozen=True):
    """What the name's newest record says."""

    seq: int
    oid: str
    is_rollback: bool = False
    is_withdrawn: bool = False


class Turn(Struct, frozen=True, kw_only=True):
    """What a job knows at the moment when it begins a save.

    Attributes:
        job, branch: random ids.
        began: that moment, by the monotonic clock of the job's machine.
        restored: the version of its last restore.
        seen: the name's record when the job last restored that record's version, or a fallback.
    """

    job: str
    branch: str
    began: int = 0
    restored: StoredCommit | None = None
    seen: Named | None = None


class Succession(Struct, frozen=True, kw_only=True):
    """Whether a job may save the name's next version, and what that version follows.

    Attributes:
        refusal, remedy: why the job may not, and what helps.
        earlier, ancestors, passed: for the `StoredCommit`.
        best: the ancestor that stays the best version.
    """

    refusal: str = ""
    remedy: str = ""
    earlier: tuple[str, ...] = ()
    ancestors: dict[str, int] = {}
    passed: int = 0
    best: str | None = None


def save_id(base_seq: int, nonce: str) -> str:
    """The id of a save that begins after the record `base_seq`. A commit can thus tell which saves began before it."""
    return f"{base_seq}-{nonce[:8]}"


def newest_of(commits: Iterable[StoredCommit]) -> StoredCommit | None:
    """The commit that every machine chooses."""
    return max(commits, key=lambda each: each.order, default=None)


def last_checkpoint(commits: Iterable[StoredCommit]) -> StoredCommit | None:
    """The newest commit that a job has saved."""
    return newest_of(each for each in commits if not each.is_upload)


def overtaken(commits: Iterable[StoredCommit]) -> set[str]:
    """The uploads that another has replaced without having seen them: both have built on one record."""
    siblings: dict[tuple[str, int], list[StoredCommit]] = {}
    for each in sorted(commits, key=lambda each: each.order):
        if each.base is not None:
            siblings.setdefault((each.channel, each.base), []).append(each)
    return {each.save for *earlier, last in siblings.values() for each in earlier if each.oid != last.oid}


def named_commit(named: Named | None, commits: Iterable[StoredCommit]) -> StoredCommit | None:
    """The commit of the name's version. Two steps may have equal files, and so one oid."""
    if named is None or named.is_withdrawn:
        return None
    return newest_of(each for each in commits if each.oid == named.oid and each.seq <= named.seq)


def succession(
    turn: Turn,
    named: Named | None,
    commits: Sequence[StoredCommit],
    *,
    keep: int,
    overwrite: bool,
    step: int | None = None,
    oid: str = "",
    is_best: bool = False,
) -> Succession:
    """Decides about a job's next version. One with its parent's oid and step takes that one's place."""
    own = newest_of(each for each in commits if each.job == turn.job)
    if own is not None and own.began > turn.began:
        return Succession(refusal="has a save of this job that began later, so this one is given up")
    if named is not None and not named.is_withdrawn and not overwrite:
        known = turn.seen
        if own is not None and (known is None or own.seq > known.seq):
            known = Named(own.seq, own.oid)
        remedy = "restore it first, save under another name, or pass overwrite=True to give up its versions"
        if known is None:
            text = f"is at the version {named.oid[:12]}, which this job has not restored"
            return Succession(refusal=text, remedy=remedy)
        if known.oid != named.oid or (named.is_rollback and known.seq != named.seq):
            mover = "a rollback" if named.is_rollback else "another job"
            return Succession(refusal=f"was moved to {named.oid[:12]} by {mover}", remedy=remedy)
    # A withdrawal gives no version up.
    passed = 0 if named is None or (named.is_withdrawn and not overwrite) else named.seq
    parent = newest_of(each for each in commits if each.branch == turn.branch) or turn.restored
    if parent is None:
        return Succession(passed=passed)
    goes_back = step is not None and parent.step is not None and step < parent.step
    if goes_back and not overwrite:
        return Succession(
            refusal=f"would go back from step {parent.step} to step {step}: "
            "the trainer has probably not loaded what was restored",
            remedy="load the path that restore returns, or pass overwrite=True to go back",
        )
    earlier = (parent.earlier if (oid, step) == (parent.oid, parent.step) else parent.kept)[: keep - 1]
    best = None if is_best or goes_back else parent.best
    if best is not None and best not in earlier:
        earlier += (best,)
    ancestors = sorted((parent.ancestors | {parent.branch: parent.seq}).items(), key=lambda each: each[1])
    return Succession(
        earlier=earlier,
        best=best,
        ancestors=dict(ancestors[-BRANCHES_MAX:]),
        passed=parent.passed if passed == parent.seq else max(passed, parent.passed),
    )


def versions_meant(
    revision: str, current: StoredCommit | None, commits: Iterable[StoredCommit]
) -> list[StoredCommit]:
    """The versions that `step-N` or the first digits of an oid stand for, newest first.

    A step is looked for among the ancestors of the name's version, since a job may save it again after a rollback.
    """
    newest_first = sorted(commits, key=lambda each: each.order, reverse=True)
    if not revision.startswith(STEP):
        return [each for each in newest_first if each.oid.startswith(revision.lower())]
    line = (each for each in newest_first if current is not None and current.descends_from(each))
    return [each for each in line if f"{STEP}{each.step}" == revision][:1]
