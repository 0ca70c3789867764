"""What was saved comes back: parents, pins, damage and space, with real nodes. `tests/heavy` adds torch's ranks."""

import shlex
import shutil
import subprocess
import sys

import pytest
from last_version import THIRD, install
from machines import lan
from processes import wait_until
from real.checkpoints.cluster import (
    LOGIN,
    job,
    rot,
    start_cluster,
    start_minio,
    start_node,
    steps,
    stored,
    weights,
)

__all__ = ["lan"]
SIMILAR_SAVES = """
import numpy, safetensors.numpy
numbers, checkpoints = numpy.random.default_rng(1).random(1_000_000, "float32"), run(keep=1)
os.mkdir("out")
for step in (1, 2):
    numbers[::100] += 1
    safetensors.numpy.save_file({"w": numbers}, "out/model.safetensors")
    checkpoints.save("out", step=step)
"""
SAVE_OF_THIRD = """
from megalfs.engine.cluster.errands import Errands
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.store.root import Root
from megalfs.keep.checkpoints import saving
from megalfs.keep.checkpoints.saves import Saves
from megalfs.library import root_of, settings_with, store_of

terms, settings = saving.Terms(name="run7", copies=2, keep=2, wait_s=20), settings_with()
with store_of(root := Root.open(root_of(None), create=True)) as store, Errands(store, settings) as errands:
    node, saves = errands.node, Saves(store, settings)
    ranks = [saving.Rank(str(node.key.public), str(own_addresses(root, settings)[0]), 1)]
    for text in (b"1", b"2"):
        [share] = errands.start(saving.begin(node, terms, ranks)).result()
        with saves.lock("run7", share.save):
            path = saves.write("run7", share.save, "w", text)
            file = errands.start(saving.add_file(node, "run7", share, path)).result()
            errands.start(saving.commit(node, terms, ranks, share, [file])).result()
"""


@pytest.fixture
def on_tmpfs(lan):
    """Gives machines a home on tmpfs, where a write through a mapping changes no time."""
    mounted = []

    def mount(*names):
        for name in names:
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", lan[name].home], check=True)
            mounted.append(lan[name].home)

    yield mount
    for each in mounted:
        subprocess.run(["umount", "-l", each], check=True)


def versions(machine, name="run7"):
    return {each["step"]: each for each in machine.ok(f"megalfs versions {name} --json").records}


def test_a_job_saves_only_over_what_it_has_restored(lan):
    start_cluster(lan, "head", "one")
    head, one = lan["head"], lan["one"]
    one.ok(
        job(
            "c = run(); assert restore(c) is None; save(c, 1); save(c, 2, wait=False, message='fine'); c.close()"
        )
    )
    assert "which this job has not restored" in head.run(job("save(run(), 9)")).err
    assert steps(head, one) == [1, 1, 2, 2]
    assert versions(head)[2]["message"] == "fine"

    head.ok("megalfs publish run7@step-1 --name run7")
    head.ok(job("c = run(); assert restore(c) == 1; save(c, 2); save(c, 2)"))
    assert steps(head, one) == [1, 1, 2, 2]
    one.ok(job("c = run(); assert restore(c) == 2; save(c, 3)"))
    one.ok("megalfs pull run7@step-2 -o pulled")
    assert (one.home / "pulled/Step.txt").read_text() == "2"
    assert one.run("megalfs pull run7@step-1 -o freed").code == 3
    assert one.ok("megalfs info run7 --json").records[0]["size"] > 1_500_000
    assert "has not restored" in one.run(job("c = run(); restore(c, version='step-2'); save(c, 3)")).err
    one.ok(job("save(run(overwrite=True), 9)"))
    assert steps(head, one) == [9, 9]


def test_a_restore_completes_a_directory_and_sets_aside_one_that_differs(lan):
    start_cluster(lan, "head", "one", "two")
    lan["one"].ok(job("save(run(), 1)"))
    two, out = lan["two"], lan["two"].home / "out"
    two.ok(job("run().restore('out', include='*.txt')"))
    assert [each.name for each in out.rglob("*")] == ["checkpoint-1", "Step.txt"]
    assert two.ok(job("assert restore(run()) == 1")).err == ""
    (out / "checkpoint-1/Step.txt").write_text("half")
    assert "is set aside as checkpoint-1.before-" in two.ok(job("assert restore(run()) == 1")).err
    assert sorted(each.read_text() for each in out.glob("*/Step.txt")) == ["1", "half"]
    (two.home / "last.ckpt").write_text("one file")
    two.ok(job("run('file').save('last.ckpt'); assert run('file').restore('out') == 'out/last.ckpt'"))
    assert (out / "last.ckpt").read_text() == "one file"


def test_a_restore_fails_unless_a_fallback_is_asked_for(lan):
    start_cluster(lan, "head", "one")
    lan["one"].ok(job("c = run(); save(c, 1); c = run(copies=1); save(c, 2)"))
    lan["one"].close()
    assert "fallback=True" in lan["head"].run(job("restore(run(wait=1))")).err
    done = lan["head"].ok(job("c = run(wait=1, copies=1); assert restore(c, fallback=True) == 1; save(c, 3)"))
    assert "restoring the earlier version" in done.err
    assert steps(lan["head"]) == [1, 3]
    start_node(lan["one"])
    lan["head"].close()
    assert (
        "has not said whether 'new' has a checkpoint"
        in lan["one"].run(job("restore(run('new', wait=1))")).err
    )


def test_commands_count_the_copies_and_nodes_replace_a_lost_one_also_of_a_pinned_version(lan):
    start_cluster(lan, "head", "one", "two", "three")
    head, others = lan["head"], [lan[each] for each in ("head", "two", "three")]
    lan["one"].ok(job("save(run(keep=1), 1)"))
    lan["three"].ok("megalfs pin run7")
    lan["one"].ok(job("c = run(keep=1); restore(c); save(c, 2); save(c, 3)"))
    for line in ("ls", "ls --cluster", "versions run7", "fleet", "fleet --wait 1m run7"):
        said = lan["one"].ok(f"megalfs {line}").out
        assert "step 3" in said
        assert "every file on 2 machines" in said
        assert ".checkpoints" not in said

    lan["one"].close()
    for line in ("ls --cluster", "versions run7", "fleet"):
        assert "one more loss would destroy it" in (done := head.run(f"megalfs {line}")).out, done.err
    assert done.code == 9
    wait_until(lambda: head.run("megalfs fleet").code == 0, "nodes have replaced the copies", timeout_s=200)
    assert steps(*others) == [1, 1, 3, 3]
    assert "has no pin; pinned: run7@" in head.ok("megalfs unpin run7").err
    assert "unpinned run7@" in head.ok("megalfs unpin run7@step-1").err
    assert steps(*others) == [3, 3]


def test_gc_frees_killed_saves_and_only_prune_frees_a_withdrawn_run(lan):
    start_cluster(lan, "head", "one")
    head, one = lan["head"], lan["one"]
    kill = "from megalfs.checkpoints.saving import Saving; Saving.commit = lambda *_: os._exit(0); "
    one.ok(job(f"c = run(keep=1, every=2); save(c, 1); save(c, 2); save(c, 3); {kill}save(c, 4)"))
    one.ok(job(f"c = run(); restore(c); {kill}save(c, 5)"))
    assert steps(one) == [2, 3, 5]
    one.ok("megalfs gc")
    assert steps(one) == [2, 3]
    head.ok("megalfs unpublish run7")
    for each in (one, head):
        each.ok("megalfs gc")
    assert steps(head, one) == [2, 2, 3, 3]
    assert "kept 1 version: it is pinned" in head.ok("megalfs prune run7 --keep 0").err
    assert steps(head, one) == [2, 2]
    one.ok(job("assert restore(run()) is None; assert restore(run(), version='step-2') == 2"))


def test_no_node_keeps_a_freed_save_open_as_the_base_of_the_next(lan):
    start_cluster(lan, "a", "b")
    lan["a"].ok(job(SIMILAR_SAVES))

    def still_open():
        paths = subprocess.run("ls -l /proc/[0-9]*/fd", shell=True, capture_output=True, text=True).stdout
        homes = [f"{lan[name].home}/.megalfs/models/" for name in "ab"]
        return [
            each for each in paths.splitlines() if "(deleted)" in each and any(at in each for at in homes)
        ]

    wait_until(lambda: len(weights(lan["a"]) + weights(lan["b"])) == 2, "the first save is freed")
    wait_until(lambda: not still_open(), "its space is back, long before an idle swarm ends", timeout_s=20)


def test_copies_obey_the_quota_and_fleet_warns_before(lan):
    start_cluster(lan, "head", "one", MEGALFS_KEEP_QUOTA="2MB")
    lan["one"].ok(job("save(run(), 1)"))
    assert "head  run7: its disk or keep_quota has no room" in lan["head"].ok("megalfs fleet").out
    assert "SpaceError" in lan["one"].run(job("c = run(); restore(c); save(c, 2)")).err
    assert sum(each.stat().st_size for each in stored(lan["head"])) < 2_000_000


def test_a_restore_takes_a_damaged_part_from_another_machine_or_fails(lan, on_tmpfs):
    on_tmpfs("head", "one")
    start_cluster(lan, "head", "one")
    head, one = lan["head"], lan["one"]
    one.ok(job("save(run(), 1)"))
    good = weights(one)[0].read_bytes()
    rot(weights(one)[0])
    assert "is damaged on this disk" in one.ok(job("assert restore(run()) == 1")).err
    wait_until(
        lambda: [each.read_bytes() for each in weights(one)] == [good], "the node repairs it", timeout_s=90
    )
    rot(weights(one)[0])
    one.ok("megalfs pull run7 -o pulled")
    assert (one.home / "pulled/model/weights é.bin").read_bytes() == good
    one.ok("megalfs rm pulled")
    wait_until(lambda: one.run("megalfs fleet").code == 0, "the node repairs it again", timeout_s=90)
    for each in (head, one):
        rot(weights(each)[0])
    assert "IntegrityError" in one.run(job("restore(run(), 'again')")).err
    assert not list((one.home / "again").iterdir())
    one.ok(job("c = run('frozen'); save(c, 7)"))
    for each in (*weights(head), *weights(one)):
        rot(each)
    head.ok(job("c = run('same'); save(c, 7); assert restore(c) == 7"))


def test_nodes_find_and_repair_damage_in_checkpoints_and_kept_models(lan, on_tmpfs):
    on_tmpfs("one")
    start_cluster(lan, "head", "one", MEGALFS_KEEP_REREAD="5s")
    head, one = lan["head"], lan["one"]
    head.ok("mkdir llama && head -c 3000000 /dev/urandom > llama/w.bin && megalfs publish llama --name llama")
    one.ok("megalfs keep llama")
    one.ok(job("save(run(), 1); save(run('alone', copies=1), 2)"))
    good = {
        each: each.read_bytes()
        for each in (*weights(one), (one.home / ".megalfs/models/llama/w.bin").resolve())
    }
    for each in good:
        rot(each)

    def metrics():
        lines = one.ok("curl -s localhost:7427/metrics").out.splitlines()
        return {each for each in lines if each.startswith(("megalfs_damaged", "megalfs_repairs"))}

    wait_until(
        lambda: metrics() == {"megalfs_damaged_files 1", "megalfs_repairs_total 2"}, "repairs", timeout_s=120
    )
    assert sum(each.read_bytes() == content for each, content in good.items()) == 2
    wait_until(
        lambda: "repaired in the last week: 2" in head.run("megalfs fleet").out, "fleet shows the repairs"
    )
    assert "damaged files that are not repaired: 1" in (done := head.run("megalfs fleet")).out
    assert done.code == 9


def test_a_run_goes_on_after_a_new_secret_has_removed_the_machine_that_saved_it(lan):
    start_cluster(lan, "head", "one", "gone")
    head, one = lan["head"], lan["one"]
    lan["gone"].ok(job("save(run(), 1)"))
    ticket = head.ok("megalfs cluster init --new-secret").out
    assert one.run("megalfs cluster join -", stdin=ticket.encode()).code == 0
    lan["gone"].ok(job("c = run(copies=3); restore(c); save(c, 2)"))
    head.ok("megalfs cluster end-old-secret")
    one.ok(job("c = run(); assert restore(c) == 2; save(c, 3); save(c, 4)"))
    assert "secret has ended" in (refused := lan["gone"].run(job("restore(run(wait=1))"))).err
    assert refused.code == 1
    lan["gone"].run(job("save(run(overwrite=True, copies=1, wait=2), 9)"))
    head.ok(job("assert restore(run()) == 4"))
    assert steps(head, one) == [3, 3, 4, 4]


def test_the_checkpoints_of_the_third_release_open_and_its_holder_is_not_used(lan):
    head, one, old = lan["head"], lan["one"], {"PYTHONPATH": str(install(THIRD)), "MEGALFS_DISCOVER": "false"}
    ticket = head.ok(f"PYTHONPATH={old['PYTHONPATH']} {sys.executable} -m megalfs cluster init").out
    for each in (head, one):
        each.environ = old
        assert each.run(f"{sys.executable} -m megalfs cluster join -", stdin=ticket.encode()).code == 0
        each.start(f"{sys.executable} -m megalfs node start", until="serving")
    one.ok(f"{sys.executable} -c {shlex.quote(SAVE_OF_THIRD)}")

    def upgrade(machine):
        machine.close()
        machine.environ = {"MEGALFS_DISCOVER": "false"}
        start_node(machine)

    upgrade(one)
    assert "head runs megalfs 0.3.0" in one.run(job("save(run(overwrite=True, wait=1), 9)")).err
    upgrade(head)
    head.ok(job("c = run(); assert open(c.restore('out') + '/w').read() == '2'; save(c, 3)"))
    assert steps(head, one) == [2, 2, 3, 3]


def test_milestones_go_to_a_bucket_from_which_a_new_cluster_goes_on(lan):
    start_cluster(lan, "head", "one")
    lan["one"].environ |= LOGIN
    options = "keep=1, every=2, to='s3://runs/run7'"
    assert lan["one"].run(job(f"c = run({options}, overwrite=True); save(c, 2); save(c, 3); c.close()")).code
    assert steps(lan["one"]) == [2, 3]
    start_minio(lan)
    lan["one"].ok(job(f"c = run({options}); restore(c); save(c, 4); save(c, 5); c.close()"))
    assert steps(lan["head"], lan["one"]) == [5, 5]
    assert {step for step, each in versions(lan["head"]).items() if each["bucket"]} == {2, 4}
    lan["one"].ok(job(f"assert restore(run({options}), version='step-2') == 2"))
    lan["one"].ok("megalfs publish run7@step-2 --name run7")

    for each in ("head", "one"):
        lan[each].close()
        shutil.rmtree(lan[each].home / ".megalfs")
    start_cluster(lan, "new", "other")
    lan["new"].environ |= LOGIN
    assert "has not restored" in lan["new"].run(job(f"save(run({options}), 2)")).err
    lan["new"].ok(job(f"c = run({options}); assert restore(c) == 2; save(c, 5)"))
    assert steps(lan["new"], lan["other"]) == [5, 5]
