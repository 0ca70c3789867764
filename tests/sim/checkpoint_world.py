"""Machines that save checkpoints and take uploads by the rules of `stored/core/`. A save pauses after each step.

The world also keeps the truth that no machine has: each version's parent, and every word that a person has said.
"""

from dataclasses import dataclass, field
from random import Random

from msgspec.structs import replace

from megalfs.stored.core.freeing import NameState, Pin, fates, merged, pruned
from megalfs.stored.core.lineage import Named, StoredCommit, Turn, save_id, succession
from megalfs.stored.core.placing import SaveHolder, copies_of, place

COPIES = 2


@dataclass
class Machine:
    key: str
    rack: str
    skew: int
    side: int = 0
    files: dict[str, set[str]] = field(default_factory=dict)
    commits: dict[str, StoredCommit] = field(default_factory=dict)
    staged: set[str] = field(default_factory=set)
    pins: dict[str, Pin] = field(default_factory=dict)
    named: Named | None = None
    busy: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    labels: dict[str, str] = field(default_factory=dict)


@dataclass
class Job:
    ranks: list[Machine]
    turn: Turn
    state: str | None = None  # the save that its weights come from


class CheckpointWorld:
    def __init__(self, count, *, seed, keep):
        self.rng, self.keep, self.now = Random(seed), keep, 0
        self.machines = []
        self.committed = {}
        self.parents = {}
        self.given_up = 0  # a person's word has given up the versions up to this seq
        self.pinned, self.unpinned, self.labelled, self.removed = set(), set(), set(), set()
        for _ in range(count):
            self.join()

    def nonce(self):
        return f"{self.rng.getrandbits(32):08x}"

    def join(self):
        self.machines.append(Machine(self.nonce(), self.rng.choice("xy"), self.rng.randrange(50)))

    def job(self, ranks):
        return Job(ranks, Turn(job=self.nonce(), branch=self.nonce()))

    def near(self, machine):
        return [each for each in self.machines if each.side == machine.side]

    def look(self, machines):
        records = [each.named for each in machines if each.named]
        removed = frozenset().union(*(each.removed for each in machines))
        commits = {save: commit for each in machines for save, commit in each.commits.items()}
        return NameState(
            removed=removed,
            revisions={oid: label for each in machines for oid, label in each.labels.items()},
            named=max(records, key=lambda each: (each.seq, each.oid), default=None),
            commits={save: commit for save, commit in commits.items() if save not in removed},
            pins=merged(pin for each in machines for pin in each.pins.values()),
            busy=frozenset().union(*(each.busy for each in machines)),
            staged=frozenset().union(*(each.staged for each in machines)),
        )

    def holders(self, machines, save):
        return [
            SaveHolder(key=each.key, host=each.key, rack=each.rack, files=frozenset(each.files.get(save, ())))
            for each in machines
        ]

    def copies(self, commit, machines=None):
        return copies_of(commit.files, self.holders(machines or self.machines, commit.save))

    def saves(self):
        return {save for each in self.machines for save in each.files}

    def copy(self, machines, save):
        sizes = {file: 1 for each in machines for file in each.files.get(save, ())}
        wanted = place(sizes, self.holders(machines, save), COPIES)
        for each in machines:
            if each.key in wanted:
                each.files.setdefault(save, set()).update(wanted[each.key])

    def next_seq(self, machine):
        named = self.look(self.near(machine)).named
        self.now += 10
        return max(self.now + machine.skew, named.seq + 1 if named else 1)

    def tell(self, machines, named, commit=None):
        for each in machines:
            each.named = max(filter(None, [each.named, named]), key=lambda each: (each.seq, each.oid))
            if commit and commit.save in each.files:
                each.commits[commit.save] = commit

    def tidy(self, machines, **how):
        run = self.look(machines)
        for each in machines:
            each.pins, each.removed, each.labels = dict(run.pins), set(run.removed), dict(run.revisions)
            for save, fate in fates(run, list(each.files), **how).items():
                if not fate.stays:
                    del each.files[save]
                    each.commits.pop(save, None)
                    each.staged.discard(save)

    # What jobs, nodes and people do.

    def restore(self, job):
        run = self.look(near := self.near(job.ranks[0]))
        if run.current is not None and self.copies(run.current, near):
            job.turn = replace(job.turn, branch=self.nonce(), restored=run.current, seen=run.named)
            job.state = run.current.save

    def save(self, job, *, overwrite=False, step=None, is_best=False):
        """Yields after each step."""
        first, self.now = job.ranks[0], self.now + 1
        turn = replace(job.turn, began=self.now)

        def follows():
            run = self.look(self.near(first))
            return run, succession(
                turn,
                run.named,
                list(run.commits.values()),
                keep=self.keep,
                overwrite=overwrite,
                step=step,
                is_best=is_best,
            )

        run, found = follows()
        if found.refusal:
            return
        self.tidy(self.near(first), frees_killed=True)
        first.busy.add(save := save_id(run.named.seq if run.named else 0, self.nonce()))
        try:
            for at, each in enumerate(job.ranks):
                each.files.setdefault(save, set()).add(str(at))
                yield "written"
            self.copy(near := self.near(first), save)
            run, found = follows()
            if copies_of(len(job.ranks), self.holders(near, save)) < COPIES or found.refusal:
                return
            assert overwrite or run.current is None or run.named.oid == self.committed[job.state].oid
            commit = StoredCommit(
                name="run", save=save, oid=self.nonce() * 8, tree_size=1, files=len(job.ranks), size=1, copies=COPIES,
                seq=self.next_seq(first), job=turn.job, branch=turn.branch, began=turn.began,
                earlier=found.earlier, ancestors=found.ancestors, passed=found.passed,
                step=step, best=save if is_best else found.best,
            )  # fmt: skip
            for each in near:
                each.staged |= {save} & each.files.keys()
            self.given_up = max(self.given_up, run.named.seq if overwrite and run.named else 0)
            self.committed[save], self.parents[save], job.state = commit, job.state, save
            self.tell(near, Named(commit.seq, commit.oid), commit)
            yield "followed"
            self.tidy(self.near(first))
        finally:
            first.busy.discard(save)

    def upload(self, machine):
        near, seq = self.near(machine), self.next_seq(machine)
        commit = StoredCommit(
            name="run", save=save_id(seq, self.nonce()), oid=self.nonce() * 8, tree_size=1, files=1, size=1,
            copies=COPIES, seq=seq, branch=self.nonce(), is_milestone=True, is_upload=True,
        )  # fmt: skip
        machine.files[commit.save] = {"0"}
        self.copy(near, commit.save)
        self.committed[commit.save], self.parents[commit.save] = commit, None
        self.given_up = max(self.given_up, seq)  # a job that restores it passes over the run's checkpoints
        self.tell(near, Named(seq, commit.oid), commit)
        return commit.save

    def label(self, machine, commit):
        machine.labels[commit.oid] = f"v{len(self.labelled)}"
        self.labelled.add(commit.save)
        self.tidy(self.near(machine))

    def prune(self, machine, *, keep=None, commit=None):
        run = self.look(near := self.near(machine))
        going = (
            {commit.save} if commit else {save for save, fate in pruned(run, keep).items() if not fate.stays}
        )
        for save in going:
            assert commit or not (run.commits[save].oid in run.revisions or run.is_pinned(save))
        machine.removed |= going
        self.removed |= going
        self.tidy(near)

    def repair(self, machine):
        """A node's round."""
        run = self.look(near := self.near(machine))
        self.tidy(near)
        for save, commit in self.look(near).commits.items():
            self.copy(near, save)
            self.tell(near, run.named, commit)

    def whole_near(self, machine):
        near = self.near(machine)
        return [each for _, each in sorted(self.look(near).commits.items()) if self.copies(each, near)]

    def roll_back(self, machine, commit):
        self.given_up = max(self.given_up, seq := self.next_seq(machine))
        self.tell(self.near(machine), Named(seq, commit.oid, is_rollback=True))

    def pin(self, machine, commit, *, is_pinned):
        self.now += 1
        machine.pins[commit.save] = Pin(commit.save, commit.oid, self.now, is_pinned)
        self.pinned = self.pinned | {commit.save} if is_pinned else self.pinned - {commit.save}
        self.unpinned |= set() if is_pinned else {commit.save}
        self.tidy(self.near(machine))

    # The truth.

    def line(self, save):
        """A version and its ancestors, the parent first."""
        return [] if save is None else [save, *self.line(self.parents[save])]

    def must_stay(self, save):
        """Why no rule and no word lets a version go; "" if one does."""
        named = self.look(self.machines).named
        if save in self.removed:
            return ""
        if save in self.pinned or save in self.labelled or self.committed[save].is_upload:
            return "it is pinned, labelled or uploaded"
        if self.committed[save].oid == named.oid:
            return "it is the name's version"
        is_old = any(save in self.line(each)[self.keep :] for each in self.committed)
        if is_old or save in self.unpinned or self.committed[save].seq <= self.given_up:
            return ""
        return "nothing has replaced it"
