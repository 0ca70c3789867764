"""Uploads, labels, `prune` and `drop` on real nodes, of which some are destroyed, away, or of the last release."""

import sys

from last_version import last
from machines import lan
from processes import wait_until
from real.checkpoints.cluster import (
    HUB,
    LOGIN,
    destroy,
    hub_client,
    job,
    load,
    start_cluster,
    start_minio,
    start_node,
    stored,
    upload,
)

__all__ = ["lan", "last"]


def versions(machine, name="acme/m"):
    return {each["oid"][:40]: each for each in machine.ok(f"megalfs versions {name} --json").records}


def uploaded(machine):
    return [each for each in stored(machine) if each.stat().st_size == 200_000]


def operator(lan):
    laptop, ticket = lan["laptop"], lan["head"].ok("megalfs cluster init --operator").out
    assert laptop.run("megalfs cluster join -", stdin=ticket.encode()).code == 0
    return laptop


def test_commits_outlast_their_machine_and_a_returning_holder_brings_none_back(lan):
    start_cluster(lan, "head", "ann", "bob", **HUB, MEGALFS_COPIES="3")
    head, bob, laptop = lan["head"], lan["bob"], operator(lan)
    commits = {upload(lan["ann"], number): number for number in range(4)}
    first, *middle, newest = commits
    destroy(lan["ann"])
    laptop.ok(f"megalfs label acme/m@{first[:12]} v1")
    assert len(uploaded(head)) == len(uploaded(bob)) == 4
    load(bob, commits | {"v1": 0})
    assert not stored(laptop)

    assert bob.run("megalfs prune acme/m --keep 1").code, "he may not move the name"
    bob.close()
    laptop.ok("megalfs prune acme/m --keep 1")
    start_node(bob)
    wait_until(lambda: len(uploaded(head)) == len(uploaded(bob)) == 2, "bob frees them too", timeout_s=120)
    assert {oid for oid, each in versions(bob).items() if each["removed"]} == set(middle)
    load(bob, {"v1": 0, newest: 3})


def test_every_member_uploads_to_a_shared_owner(lan):
    start_cluster(lan, "head", "bob", "ann", **HUB)
    bob, ann, laptop = lan["bob"], lan["ann"], operator(lan)
    commits = {upload(ann, number): number for number in range(2)}
    ann.ok(f"megalfs label acme/m@{next(iter(commits))[:12]} v1")
    assert "would ignore" in bob.run(hub_client("upload(2)")).err
    assert ann.run("megalfs cluster owner 'acme/*' --shared").code, "she is no operator"
    authors = [each["by"] for each in versions(ann).values()]
    assert laptop.ok("megalfs cluster owner 'acme/*' --shared").out == "acme/m\n"
    assert [each["by"] for each in versions(ann).values()] == authors, "the operator has only signed again"
    load(bob, {"main": 1, "v1": 0})
    commits |= {upload(bob, 2): 2, upload(ann, 3): 3}
    load(bob, commits | {"main": 3, "v1": 0})
    assert [each["message"] for each in versions(ann).values()] == [f"upload {each}" for each in (3, 2, 1, 0)]
    bob.ok("megalfs prune acme/m --keep 1")
    load(ann, {"main": 3, "v1": 0})

    upload(ann, 4, "acme/new")
    upload(bob, 5, "acme/new")
    laptop.ok("megalfs cluster owner 'acme/*' --forget")
    upload(ann, 6, "acme/hers")
    assert "would ignore" in bob.run(hub_client("upload(7, 'acme/hers')")).err


def test_an_operators_machine_shares_one_name_of_its_own(lan):
    start_cluster(lan, "head", "bob", **HUB)
    head, bob = lan["head"], lan["bob"]
    commits = {upload(head, number): number for number in range(2)}
    head.ok(f"megalfs label acme/m@{next(iter(commits))[:12]} v1")
    commits[upload(head, 2)] = 2
    head.ok("megalfs cluster owner acme/m --shared")
    load(bob, commits | {"main": 2, "v1": 0})
    upload(bob, 3)
    head.ok("megalfs prune acme/m --keep 1")
    load(bob, {"main": 3, "v1": 0})


def test_no_drop_deletes_the_last_copy_unless_it_is_forced(lan):
    start_cluster(lan, "head", "one", "two")
    head, one, two, laptop = lan["head"], lan["one"], lan["two"], operator(lan)

    def copies():
        return [path for each in (one, two) for path in each.home.glob(".megalfs/models/.versions/m/*/w")]

    head.ok("mkdir m && echo 1 > m/w && megalfs publish m --name m")
    one.ok("megalfs keep m")
    two.ok("megalfs keep m --as job")
    head.ok("rm -r m")
    one.ok("megalfs drop m")
    wait_until(lambda: len(copies()) == 1, "one has deleted its copy")
    two.ok("megalfs drop --as job")
    wait_until(lambda: "the last copy of m" in head.run("megalfs fleet").out, "fleet says why it stays")
    assert "no other machine answers" in two.run("megalfs drop m").err

    laptop.ok("megalfs keep m --on one --wait 1m")
    two.ok("megalfs drop m --force")
    wait_until(lambda: len(copies()) == 1, "two has deleted its copy")
    assert "only one has" in laptop.run("megalfs drop m --on one").err
    laptop.ok("megalfs drop m --on one --force")
    wait_until(lambda: not copies(), "the order deletes the last copy")


def test_uploads_and_checkpoints_of_the_last_release_survive_each_step_of_the_upgrade(lan, last):
    head, ann, new = lan["head"], lan["ann"], {"MEGALFS_DISCOVER": "false", **HUB}
    old = f"{sys.executable} -m megalfs"
    head.environ = ann.environ = new | {"PYTHONPATH": str(last)}
    ticket = head.ok(f"{old} cluster init").out
    for each in (head, ann):
        assert each.run(f"{old} cluster join -", stdin=ticket.encode()).code == 0
        each.start(f"{old} node start", until="serving")
    ann.ok(job("c = run(); save(c, 1); save(c, 2)"))
    wait_until(lambda: ann.run(f"{old} pull nosuch").code == 3, "0.4.0 takes an upload")
    commits = {upload(ann, number): number for number in range(2)}
    saved = {each["oid"] for each in ann.ok(f"{old} versions run7 --json").records}

    def upgrade(machine):
        machine.close()
        machine.environ = new
        start_node(machine)

    upgrade(ann)
    wait_until(lambda: len(uploaded(head)) == 2, "the old node holds the old uploads", timeout_s=120)
    assert {each["oid"] for each in versions(ann, "run7").values()} == saved
    commits |= {upload(ann, number): number for number in range(2, 5)}
    ann.ok(job("c = run(); assert restore(c) == 2; save(c, 3)"))
    head.ok(job("c = run(); assert restore(c) == 3; save(c, 4)"))
    head.close()
    destroy(ann)
    upgrade(head)
    wait_until(lambda: not head.run(hub_client("check('main', 4)")).code, "the tracker has settled")
    load(head, commits)
    assert list(versions(head)) == list(commits)[::-1]
    head.ok(job("assert restore(run()) == 4"))


def test_a_milestone_in_a_bucket_is_a_version_like_any_other(lan):
    start_minio(lan)
    start_cluster(lan, "head", "one")
    head, one = lan["head"], lan["one"]
    one.environ |= LOGIN
    one.ok(
        job("c = run(keep=1, every=2, to='s3://runs/run7'); [save(c, n) for n in (2, 3, 4, 5)]; c.close()")
    )
    assert [each["step"] for each in versions(head, "run7").values() if each["copies"]] == [5]
    assert one.ok("megalfs pull run7@step-2 -o two -q > /dev/null; cat two/Step.txt").out == "2"
    assert "Step.txt" in one.run("megalfs diff run7@step-2 run7").out
    one.ok("megalfs label run7@step-4 good")
    assert one.ok("megalfs pull run7@good -o good -q > /dev/null; cat good/Step.txt").out == "4"
    one.ok("megalfs publish run7@step-2 --name run7")
    head.ok(job("assert restore(run()) == 2"))
    one.ok("megalfs pin run7@good")
    assert head.ok("megalfs pull run7@good -o good -q > /dev/null; cat good/Step.txt").out == "4", (
        "without a login"
    )

    one.run(job("c = run(every=2, to='s3://absent/run7'); restore(c); save(c, 6); c.close()"))
    waits = head.run("megalfs fleet")
    assert (waits.code, "not in its bucket" in waits.out) == (9, True)
    one.ok(job("c = run(every=2, to='s3://runs/run7'); restore(c); save(c, 7); c.close()"))
    head.ok("megalfs fleet --wait 30s")
