"""A version goes only when a rule or a person's word says so: with kills, uploads, labels, pins and partitions."""

import itertools
import os

import pytest
from msgspec.structs import replace
from sim.checkpoint_world import COPIES, CheckpointWorld

from megalfs.stored.core.freeing import Pin, merged
from megalfs.stored.core.lineage import BRANCHES_MAX, Named, overtaken, versions_meant

SEEDS = range(int(os.environ.get("SIM_SEEDS", "20")))


def heal(world):
    for each in world.machines:
        each.side = 0
    world.repair(world.machines[0])


def upload_label_or_prune(world, machine):
    rng, whole = world.rng, world.whole_near(machine)
    event = rng.choice(["upload", "upload", "label", "keep", "named"])
    if event == "upload" or not whole:
        world.upload(machine)
    elif event == "label":
        world.label(machine, rng.choice(whole))
    elif event == "keep":
        world.prune(machine, keep=rng.randrange(4))
    elif (commit := rng.choice(whole)) != world.look(world.near(machine)).current:
        world.prune(machine, commit=commit)


def step(world, jobs, running):
    """One random event. Damage and the loss of a machine come singly, as `copies=2` promises no more."""
    rng, machine = world.rng, world.rng.choice(world.machines)
    event = rng.choices(
        [
            "save",
            "go on",
            "kill",
            "start",
            "smoke",
            "rollback",
            "pin",
            "split",
            "round",
            "gc",
            "damage",
            "destroy",
            "word",
        ],
        [10, 30, 1, 3, 1, 1, 2, 2, 3, 1, 1, 1, 3],
    )[0]
    if event == "save" and len(running) < 3:
        at = rng.randrange(len(jobs))
        running.setdefault(at, world.save(jobs[at], overwrite=rng.random() < 0.02))
    elif event in {"go on", "kill"} and running:
        at = rng.choice(sorted(running))
        if event == "kill" or next(running[at], None) is None:
            running.pop(at).close()
    elif event in {"start", "smoke"}:
        at = rng.randrange(len(jobs))
        running.pop(at, (_ for _ in ())).close()
        jobs[at] = (
            jobs[at] if rng.random() < 0.3 else world.job(rng.sample(world.machines, rng.randint(1, 3)))
        )
        if event == "start":
            world.restore(jobs[at])
    elif event == "rollback" and (whole := world.whole_near(machine)):
        world.roll_back(machine, rng.choice(whole))
    elif event == "pin" and (whole := world.whole_near(machine)):
        world.pin(machine, rng.choice(whole), is_pinned=rng.random() < 0.6)
    elif event == "word":
        upload_label_or_prune(world, machine)
    elif event == "split":
        for each in world.machines:
            each.side = rng.randrange(2) if machine.side == 0 else 0
    elif event == "round":
        world.repair(machine)
    elif event == "gc":
        world.tidy(world.near(machine), frees_killed=True)
    elif event in {"damage", "destroy"} and not running:
        heal(world)
        for files in machine.files.values():
            files -= set(files if event == "destroy" else sorted(files)[:1])
        heal(world)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_version_goes_without_a_rule_or_a_word(seed):
    world = CheckpointWorld(6, seed=seed, keep=1 + seed % 3)
    jobs, running = [world.job(world.machines[:2]), world.job(world.machines[3:])], {}
    for _ in range(600):
        step(world, jobs, running)
        for save, commit in world.committed.items():
            assert world.copies(commit) or not world.must_stay(save), world.must_stay(save)
    assert world.committed
    for each in running.values():
        each.close()
    heal(world)
    uploads = {save for save, commit in world.committed.items() if commit.is_upload}
    lasting = (world.pinned | world.labelled | uploads) - world.removed
    assert all(world.copies(world.committed[save]) >= COPIES for save in lasting)
    assert not world.saves() & world.removed


def saved(world, job, **how):
    list(world.save(job, **how))
    return job.state


def test_only_the_kept_versions_are_left_after_killed_saves():
    world = CheckpointWorld(4, seed=1, keep=2)
    job = world.job(world.machines)
    kept = [saved(world, job) for _ in range(3)][1:]
    for _ in range(3):
        list(itertools.islice(saving := world.save(job), 2))
        saving.close()
        assert len(world.saves()) == 3
    assert world.saves() > set(kept)
    last = saved(world, job)
    assert world.saves() == {kept[-1], last}


@pytest.mark.parametrize("keep", [1, 2, 3])
def test_the_best_version_stays_across_restarts_until_another_is_better(keep):
    world = CheckpointWorld(4, seed=1, keep=keep)
    job = world.job(world.machines)
    line = [best := saved(world, job, is_best=True)]
    for _ in range(5):
        world.restore(job := world.job(world.machines))
        line.append(saved(world, job))
        assert world.saves() == {best, *line[-keep:]}
    line.append(saved(world, job, is_best=True))
    assert world.saves() == set(line[-keep:])


def test_a_step_below_its_parents_needs_overwrite():
    world = CheckpointWorld(4, seed=1, keep=1)
    run = saved(world, world.job(world.machines), step=500, is_best=True)
    world.restore(job := world.job(world.machines))
    assert saved(world, job, step=499) == run
    assert saved(world, job, step=500) != run
    assert {saved(world, job, step=1, overwrite=True)} == world.saves()


def test_a_job_that_has_not_restored_the_name_needs_overwrite():
    world = CheckpointWorld(4, seed=1, keep=2)
    run, smoke = saved(world, world.job(world.machines)), world.job(world.machines)
    assert saved(world, smoke) is None
    assert world.saves() == {run}
    assert {saved(world, smoke, overwrite=True)} == world.saves()


def test_a_rollback_stops_the_job_and_its_version_stays_as_the_parent():
    world = CheckpointWorld(4, seed=1, keep=2)
    job = world.job(world.machines)
    good, bad = saved(world, job), saved(world, job)
    world.roll_back(world.machines[0], world.committed[good])
    assert saved(world, job) == bad
    world.restore(job)
    assert {good, saved(world, job)} == world.saves()


def test_a_save_that_a_later_one_has_overtaken_does_not_commit():
    world = CheckpointWorld(4, seed=1, keep=1)
    job = world.job(world.machines)
    next(slow := world.save(job))
    last = saved(world, job)
    assert "followed" not in list(slow)
    assert list(world.committed) == [last]


def test_the_loser_of_a_partition_stops_and_its_versions_stay_until_they_are_unpinned():
    world = CheckpointWorld(6, seed=1, keep=1)
    saved(world, world.job(world.machines))
    loser, winner = world.job(world.machines[:3]), world.job(world.machines[3:])
    for job in (loser, winner):
        world.restore(job)
    for each in winner.ranks:
        each.side, each.skew = 1, 1000
    lost, _ = saved(world, loser), saved(world, winner)
    heal(world)
    assert saved(world, loser) == lost
    world.restore(winner)
    assert {lost, saved(world, winner)} == world.saves()
    world.pin(world.machines[0], world.committed[lost], is_pinned=False)
    assert world.saves() == {winner.state}


def test_a_step_is_found_among_the_ancestors_after_many_restarts():
    world = CheckpointWorld(2, seed=1, keep=2)
    job = world.job(world.machines)
    base, rejected = saved(world, job), saved(world, job)
    world.roll_back(world.machines[0], world.committed[base])
    world.restore(job)
    again = saved(world, job)
    steps = [
        replace(world.committed[each], step=step) for each, step in ((base, 1), (rejected, 2), (again, 2))
    ]
    assert versions_meant("step-2", steps[0], steps) == []
    for _ in range(2 * BRANCHES_MAX):
        assert [each.save for each in versions_meant("step-2", world.committed[job.state], steps)] == [again]
        world.restore(job)
        saved(world, job)


def test_a_withdrawn_run_stays_also_when_a_new_job_takes_its_name():
    world = CheckpointWorld(2, seed=1, keep=2)
    job = world.job(world.machines)
    old = {saved(world, job), last := saved(world, job)}
    world.tell(
        world.machines, Named(world.next_seq(world.machines[0]), world.committed[last].oid, is_withdrawn=True)
    )
    world.tidy(world.machines, frees_killed=True)
    assert world.saves() == old
    job = world.job(world.machines)
    new = [saved(world, job) for _ in range(3)]
    assert world.saves() == {*old, *new[1:]}


def test_an_upload_undoes_no_pin_of_a_person():
    person, upload = (
        Pin("1-00000000", "0" * 64, 5, True),
        Pin("1-00000000", "0" * 64, 0, False, bucket="s3://runs"),
    )
    for pins in ([person, upload], [upload, person]):
        assert list(merged(pins).values()) == [replace(person, bucket="s3://runs")]


def test_prune_keeps_the_newest_and_what_a_word_holds_and_counts_no_unfinished_upload():
    world = CheckpointWorld(2, seed=1, keep=1)
    machine = world.machines[0]
    old, labelled, pinned, plain, kept, waiting, newest = (world.upload(machine) for _ in range(7))
    for each in world.machines:
        each.commits[waiting] = replace(each.commits[waiting], channel="waiting")
    world.label(machine, world.committed[labelled])
    world.pin(machine, world.committed[pinned], is_pinned=True)
    world.prune(machine, keep=2)
    assert (world.removed, world.saves()) == ({old, plain}, {labelled, pinned, kept, waiting, newest})
    world.prune(machine, keep=0)
    assert world.saves() == {labelled, pinned, newest}


def test_of_two_uploads_on_one_base_the_earlier_has_lost_the_race():
    world = CheckpointWorld(2, seed=1, keep=1)
    first, lost, won, canary = (world.committed[world.upload(world.machines[0])] for _ in range(4))
    later = [replace(each, base=first.seq) for each in (lost, won, replace(canary, channel="canary"))]
    assert overtaken([replace(first, base=0), *later]) == {lost.save}
