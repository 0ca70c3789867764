"""Which saves stay. A version goes only when a rule here, or a person's word, says so."""

from collections.abc import Iterable, Mapping
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.stored.core.lineage import Commit, HexOid, Named, SaveId, named_commit, newest_of

WITHDRAWN_S = 86400  # for so long, the withdrawal of a run can be undone
RIVAL = "another job has saved it at the same time; megalfs unpin frees it"


class Pin(Struct, frozen=True, omit_defaults=True):
    """The last word about one version. Every holder of the name stores it.

    Attributes:
        seq: the higher one counts. An upload has 0, so it undoes no person's pin.
        bucket: the URL of a bucket that has the version.
    """

    save: SaveId
    oid: HexOid
    seq: int
    is_pinned: bool
    step: int | None = None
    bucket: Annotated[str, Meta(max_length=1024)] = ""


class Run(Struct, frozen=True, kw_only=True):
    """What the machines that answer know of one name.

    Attributes:
        commits, pins: by save.
        busy: the saves that are being written or read.
        staged: the saves that have reached their commit, and may have moved the name.
    """

    named: Named | None
    commits: Mapping[str, Commit]
    pins: Mapping[str, Pin] = {}
    busy: frozenset[str] = frozenset()
    staged: frozenset[str] = frozenset()

    @property
    def current(self) -> Commit | None:
        """The commit of the name's version."""
        return named_commit(self.named, self.commits.values())

    def is_pinned(self, save: str) -> bool:
        """Whether a person has pinned a version, or it is a milestone that no bucket has."""
        if save in self.pins:
            return self.pins[save].is_pinned
        return save in self.commits and self.commits[save].is_milestone


class Fate(Struct, frozen=True):
    """Whether a save stays, and why."""

    stays: bool
    reason: str


def merged(pins: Iterable[Pin]) -> dict[str, Pin]:
    """The last word about each save. It is the same in any order."""
    found: dict[str, Pin] = {}
    for pin in sorted(pins, key=lambda each: (each.seq, each.is_pinned, each.bucket)):
        found[pin.save] = replace(pin, bucket=pin.bucket or found.get(pin.save, pin).bucket)
    return found


def fates(
    run: Run, saves: Iterable[str], *, now: float, frees_killed: bool = False, frees_withdrawn: bool = False
) -> dict[str, Fate]:
    """Decides about some saves of a name.

    Args:
        now: in seconds since 1970.
        frees_killed: a new save, or `gc`, needs the room of the saves that have not committed.
        frees_withdrawn: `gc` ends the day for which a withdrawn run stays.
    """
    named, current, last = run.named, run.current, newest_of(run.commits.values())
    kept = {save for each in (current, last) if each is not None for save in each.kept}

    def fate(save: str) -> Fate:  # noqa: PLR0911 - the first rule that applies decides
        commit = run.commits.get(save)
        seq = int(save.partition("-")[0]) + 1 if commit is None else commit.seq  # or what it would have had
        if run.is_pinned(save):
            return Fate(True, "it is pinned")
        if save in run.busy:
            return Fate(True, "it is being written or read")
        if named is not None and named.is_withdrawn and seq <= named.seq:
            if frees_withdrawn or now >= named.seq + WITHDRAWN_S:
                return Fate(False, "its name is withdrawn")
            return Fate(True, "its name was withdrawn less than a day ago")
        if named is not None and not named.is_withdrawn and current is None:
            return Fate(True, "no machine that answers has the name's version")
        if current is not None and save == current.best:
            return Fate(True, "it is the best version")
        if save in kept:
            return Fate(True, "keep= asks for it")
        if commit is not None and last is not None:
            return _of_version(commit, last, is_unpinned=save in run.pins)
        if last is not None and seq <= last.seq:
            return Fate(False, "it has not committed, and a later save has")
        if save in run.staged:
            return Fate(True, "it may have committed")
        return Fate(not frees_killed, "it has ended without a commit")

    return {save: fate(save) for save in saves}


def _of_version(commit: Commit, last: Commit, *, is_unpinned: bool) -> Fate:
    if last.descends_from(commit):
        return Fate(False, "it is older than the versions that keep= asks for")
    if commit.seq <= last.passed:
        return Fate(False, "a rollback, a fallback or overwrite=True has given it up")
    if is_unpinned:
        return Fate(False, "it is unpinned")
    return Fate(True, RIVAL)
