"""`publish --live` serves snapshots, so the published path may change at once."""

import os
import shutil
import signal
from hashlib import sha256
from random import Random

import pytest
from processes import ask, wait_until
from warm import pid_of

from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.live import YOUNG_S
from megalfs.engine.store.snapshots import mark_sent

STRANGER = str(SigningKey(bytes(32)).public)


def step(node, text, *more, size=100, age_s=YOUNG_S, readers=("--reader", "all")):
    """Overwrites the checkpoint in place and publishes it, as if some time ago. Returns the oid of its weights."""
    (run := node.directory / "run").mkdir(exist_ok=True)
    (run / "weights").write_bytes(content := Random(text).randbytes(size))
    (run / "label").write_text(text)
    node.link = node.ok("publish", "run", "--name", "policy", *readers, "--live", "--json", *more).records[0][
        "link"
    ]
    note = max(node.root.glob("live/*/*.json"), key=lambda each: int(each.stem))
    os.utime(note, (made := note.stat().st_mtime - age_s, made))
    return sha256(content).hexdigest()


def snapshots(node):
    return "".join(sorted(each.read_text() for each in node.root.glob("live/*/*/run/label")))


def served(server, *oids):
    return [ask(server.address, f"/v1/file/{oid}").status == 200 for oid in oids]


def test_the_last_steps_are_served_and_the_newest_survives_gc_and_a_restart(megalfs, new_node):
    oids = [step(megalfs, text) for text in "12344"]
    shutil.rmtree(megalfs.directory / "run")
    server = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    assert (snapshots(megalfs), served(server, *oids[:4])) == ("234", [False, True, True, True])
    server.kill()
    megalfs.ok("gc", "--dry-run")
    assert snapshots(megalfs) == "234"
    megalfs.ok("gc")
    assert snapshots(megalfs) == "4"
    gpu = new_node("gpu")
    gpu.ok("pull", "policy", "--peer", megalfs.serve("node", "start", "--addr", "127.0.0.1:0").address)
    assert (gpu.directory / "policy" / "label").read_text() == "4"


def test_young_snapshots_stay_for_distant_servers_until_gc(megalfs):
    for text in "12345":
        step(megalfs, text, age_s=YOUNG_S if text == "1" else -600)
    assert snapshots(megalfs) == "2345"
    megalfs.ok("gc")
    assert snapshots(megalfs) == "5"


def test_only_live_makes_a_copy_and_seed_takes_it_too(megalfs):
    (file := megalfs.directory / "model.bin").write_bytes(b"one")
    megalfs.ok("publish", file, "--name", "policy")
    assert not (megalfs.root / "live").exists()
    assert megalfs.run("publish", file, "--live").code == 2
    server = megalfs.seed(file, "--name", "policy", "--live")
    file.write_bytes(b"two")
    assert "also served" not in megalfs.ok("seed", file, "--name", "policy", "--live").err
    file.unlink()
    assert served(server, sha256(b"one").hexdigest(), sha256(b"two").hexdigest()) == [True, True]


def test_snapshots_have_the_readers_of_their_path(megalfs):
    server = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    public = step(megalfs, "1")
    assert served(server, public) == [True]
    oids = [public, step(megalfs, "2", readers=("--reader", STRANGER)), step(megalfs, "3", readers=())]
    assert served(server, *oids) == [False] * 3
    assert served(server, step(megalfs, "4", "--reader", "all")) == [True]


def test_a_private_file_stays_private_in_the_snapshot_of_its_directory(megalfs):
    secret = step(megalfs, "1")
    megalfs.ok("publish", "run/weights", "--reader", STRANGER)
    later = step(megalfs, "2")
    server = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    assert served(server, secret, later, sha256(b"2").hexdigest()) == [False, False, True]


@pytest.mark.parametrize("target", ["run", "policy", "run/weights"])
def test_unpublish_ends_the_serving_and_deletes_nothing(megalfs, target):
    oids = [step(megalfs, text) for text in "12"]
    shutil.rmtree(megalfs.directory / "run")
    server = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    said = megalfs.ok("unpublish", target).err
    assert (served(server, *oids), snapshots(megalfs)) == ([False, False], "12")
    assert "/live/" not in said
    assert "still served" not in said
    megalfs.ok("gc")
    assert snapshots(megalfs) == ("2" if target == "run/weights" else "")


def test_a_snapshot_that_is_being_fetched_stays(megalfs, new_node):
    step(megalfs, "1", size=6_000_000)
    server, gpu = megalfs.serve("node", "start", "--addr", "127.0.0.1:0"), new_node("gpu")
    pull = gpu.start("pull", megalfs.link.split(",peer=")[0], "--peer", server.address, "--limit-down", "2M")
    wait_until(lambda: any(megalfs.root.glob("live/*/1.sent")), "the pull has begun")
    os.kill(pid_of(pull.process), signal.SIGSTOP)
    for text in "2345":
        step(megalfs, text)
    os.kill(pid_of(pull.process), signal.SIGCONT)
    assert snapshots(megalfs) == "1345"
    assert pull.wait().code == 0


def test_at_most_three_older_snapshots_stay_for_their_receivers(megalfs):
    for text in "12345678":
        step(megalfs, text)
        for file in megalfs.root.glob("live/*/*/run/weights"):
            mark_sent(megalfs.root / "live", file)
    assert snapshots(megalfs) == "123678"
