"""A file has the readers of its source, and only an explicit word makes it public."""

import os
import stat
import subprocess
from hashlib import sha256
from pathlib import Path

import pytest
from askers import BOB, CAT, EVERYONE, NOBODY, described, flags, key_of, readers
from processes import Megalfs, ask, wait_until

NODE = ("node", "start", "--addr", "127.0.0.1:0")


def write(node: Megalfs, name: str, size: int = 2000) -> bytes:
    (path := node.directory / name).parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content := os.urandom(size))
    return content


def who(running, content: bytes):
    return readers(running.address, {"": content})[""]


@pytest.fixture
def new_member(new_node, tmp_path):
    (secret := tmp_path / "secret").write_text(os.urandom(32).hex())

    def make(name: str, **environ: str) -> Megalfs:
        node = new_node(name)
        node.environ |= {"MEGALFS_CLUSTER_SECRET": str(secret), "MEGALFS_FOLLOW_CLUSTER": "true", **environ}
        return node

    return make


@pytest.mark.parametrize("size", [2000, 2_000_000])
def test_a_member_and_its_copies_serve_the_cluster_and_their_listed_keys(new_member, new_node, size):
    head, gpu = new_member("head"), new_member("gpu", MEGALFS_ALLOW_KEYS=key_of("cat"))
    first, second = head.serve(*NODE), gpu.serve(*NODE)
    closed, listed = write(head, "llama/w", size), write(head, "for-bob", size)
    said = head.ok("publish", "llama", "--name", "llama")
    assert "only the cluster can read it; --reader all opens it" in said.err
    assert "only the cluster and 1 listed key" in head.ok("publish", "for-bob", *flags("bob")).err
    gpu.ok("pull", "llama", sha256(listed).hexdigest(), "--peer", first.address)

    assert (who(first, closed), who(first, listed)) == (NOBODY, BOB)
    assert (who(second, closed), who(second, listed)) == (CAT, NOBODY)
    assert not described(first.address, "eve", {"closed": closed})
    refused = new_node("stranger").run("pull", "llama", "--peer", first.address, "--wait-peers", "1")
    assert refused.code == 3
    assert "megalfs publish PATH --reader did:key:" in refused.err

    head.ok("unpublish", "llama/w")
    head.ok("rm", "--original", "llama")
    assert ask(first.address, "/v1/names?name=llama&key=any").json() == []


def test_the_word_all_stays_with_the_path_and_the_name(new_member):
    head = new_member("head")
    running, opened = head.serve(*NODE), write(head, "v1/w")
    assert "anyone" in head.ok("publish", "v1", "--name", "m", "--reader", "all").err
    assert who(running, opened) == EVERYONE
    changed, following, other = write(head, "v1/w"), write(head, "v2/w"), write(head, "v3/w")
    head.ok("publish", "v1")
    head.ok("publish", "v2", "--name", "m")
    head.ok("publish", "v3")
    assert [who(running, each) for each in (changed, following, other)] == [EVERYONE, EVERYONE, NOBODY]


def test_files_close_when_the_machine_joins_and_stay_closed_when_it_leaves(new_member):
    ann = new_member("ann")
    secret = ann.environ.pop("MEGALFS_CLUSTER_SECRET")
    earlier, opened, later = (write(ann, name) for name in ("earlier", "opened", "later"))
    ann.ok("publish", "earlier")
    ann.ok("publish", "opened", "--reader", "all")
    ann.environ["MEGALFS_CLUSTER_SECRET"] = secret
    running = ann.serve(*NODE)
    assert (who(running, earlier), who(running, opened)) == (NOBODY, EVERYONE)
    assert "--reader all" in running.stop().err

    ann.environ["MEGALFS_CLUSTER_SECRET"] = ""
    assert "MEGALFS_CLUSTER_SECRET is empty" in ann.run(*NODE, "--listen", "127.0.0.1:0").err
    del ann.environ["MEGALFS_CLUSTER_SECRET"]
    for words in (("publish", "later"), (*NODE, "--listen", "127.0.0.1:0")):
        assert "last used with MEGALFS_CLUSTER_SECRET" in ann.run(*words).err
    assert "1 file stays closed" in ann.ok("cluster", "leave").out
    running = ann.serve(*NODE)
    ann.ok("publish", "later")
    assert [who(running, each) for each in (earlier, opened, later)] == [NOBODY, EVERYONE, EVERYONE]


def test_a_name_keeps_its_readers_from_any_path(megalfs):
    running = megalfs.serve(*NODE)
    versions = [write(megalfs, f"step-{number}/w") for number in range(5)]
    megalfs.ok("publish", "step-0", "--name", "tuned", *flags("bob", "cat"))
    megalfs.ok("publish", "step-0", *flags("bob"))
    megalfs.ok("publish", "step-1", "--name", "tuned")
    megalfs.ok("rm", "--original", "step-1")
    megalfs.ok("publish", "step-2", "--name", "tuned@canary", "--live")
    megalfs.ok("publish", "step-3", "--name", "tuned")
    assert [who(running, versions[number]) for number in (0, 2, 3)] == [BOB] * 3

    running.stop()
    (megalfs.root / "repos.sqlite").unlink()
    megalfs.ok("publish", "step-4", "--name", "tuned")
    assert who(megalfs.serve(*NODE), versions[4]) == NOBODY


@pytest.mark.parametrize("size", [2000, 2_000_000])
def test_allow_keys_travels_with_copies(new_node, size):
    ann, dan = new_node("ann"), new_node("dan")
    own = dan.ok("auth", "init", "--json").records[0]["key"]
    ann.environ["MEGALFS_ALLOW_KEYS"] = f"{own} {key_of('bob')}"
    content = write(ann, "w", size)
    dan.ok("pull", ann.seed("w").link)
    assert who(dan.serve(*NODE), content) == BOB


def test_a_lost_list_opens_no_file_that_was_pulled_into_a_private_directory(new_node):
    ann, source = new_node("ann"), new_node("source")
    write(ann, "private/own")
    ann.ok("publish", "private", *flags("bob"))
    content = write(source, "w")
    ann.ok("pull", source.seed("w").link, "-o", "private/w")
    (ann.root / "repos.sqlite").unlink()
    assert who(ann.serve(*NODE), content) == NOBODY


def test_seed_and_pull_serve_strangers_only_what_they_were_given(new_node):
    ann, bob = new_node("ann"), new_node("bob")
    files = {name: write(ann, name) for name in ("earlier/w", "given/w", "handed/w", "again/w")}
    ann.ok("publish", "earlier", "--name", "earlier")
    ann.ok("publish", "again")
    running = ann.seed("given")
    ann.ok("seed", "handed")
    ann.ok("publish", "again")
    assert readers(running.address, files) == dict.fromkeys(files, EVERYONE) | {"earlier/w": NOBODY}
    assert not described(running.address, "eve", {"earlier": files["earlier/w"]})
    assert ask(running.address, "/v1/names?name=earlier").json() == []
    running.stop()

    files["pulled"] = write(bob, "pulled")
    ann.start("pull", bob.seed("pulled").link, "--linger", "5m", "--listen", "127.0.0.1:0")
    wait_until((ann.directory / "pulled").exists, "the pull has ended")
    [record] = ann.root.glob("handed-*.log")
    address = f"127.0.0.1:{record.stem.rpartition('-')[2]}"
    wait_until(lambda: readers(address, files)["pulled"] == EVERYONE, "the file is served")
    assert readers(address, files) == dict.fromkeys(files, NOBODY) | {"pulled": EVERYONE}


def test_members_get_the_whole_root_from_a_seed(new_member):
    head, gpu = new_member("head"), new_member("gpu")
    content, _ = write(head, "earlier"), write(head, "given")
    head.ok("publish", "earlier")
    gpu.ok("pull", sha256(content).hexdigest(), "--peer", head.seed("given").address, "-o", "got")
    assert (gpu.directory / "got").read_bytes() == content


def test_only_this_machine_and_the_read_token_learn_of_a_closed_kept_name(new_member, tmp_path):
    (token := tmp_path / "token").write_text("word")
    head = new_member("head", MEGALFS_READ_TOKEN=str(token))
    running, afar = head.serve(*NODE), {"X-Forwarded-For": "192.0.2.1"}
    for name, words in {"closed": (), "open": ("--reader", "all")}.items():
        write(head, f"{name}/w")
        head.ok("publish", name, "--name", name, *words)
        head.ok("keep", name)

    def ready(name, **headers):
        reply = ask(running.address, f"/readyz?name={name}", headers=headers)
        return reply.status, reply.body[:6]

    assert ready("closed") == ready("open", **afar) == (200, b"newest")
    assert ready("closed", Authorization="Bearer word", **afar) == (200, b"newest")
    assert ready("closed", **afar) == ready("unknown", **afar) == (503, b"not ke")


def test_doctor_names_a_tracker_that_lacks_the_secret(new_member, new_node):
    ours, foreign = new_member("head").serve("tracker"), new_node("other").serve("tracker")
    gpu = new_member("gpu", MEGALFS_TRACKERS=f"{ours.address} {foreign.address}")
    found = [each for each in gpu.run("doctor", "--json").records if each["id"] == "tracker"]
    assert [each["level"] for each in found] == ["ok", "bad"]
    assert f"{foreign.address} answers, but does not share the cluster's secret" in found[1]["seen"]


def test_a_redirected_ticket_is_readable_only_by_its_user(megalfs):
    ticket = Path(megalfs.directory, "ticket")
    subprocess.run(
        "umask 022; megalfs cluster init --address 127.0.0.1:7427 > ticket",
        shell=True,
        cwd=ticket.parent,
        env=megalfs.environ,
        check=True,
    )
    assert (stat.S_IMODE(ticket.stat().st_mode), ticket.read_text()[:15]) == (0o600, "megalfs-cluster")


def test_our_own_secrets_are_left_out_unless_one_is_the_only_path(new_member):
    ann = new_member("ann")
    write(ann, "home/w")
    ann.ok("publish", "home/w")
    home, secret = ann.directory / "home", Path(ann.environ["MEGALFS_CLUSTER_SECRET"])
    (home / "notes").write_text(f"join with megalfs-cluster:{'ab' * 32},tracker=http://head:7427")
    (home / "job.env").write_text(f"SECRET={secret.read_text()}\n")
    (home / "link").symlink_to(next(ann.root.rglob("key.pem")))
    (home / "ticket").write_text("a long note " * 500 + (home / "notes").read_text(), encoding="utf-16")
    (bob := new_member("bob")).ok("auth", "init")
    (home / "theirs").write_bytes(next(bob.root.rglob("key.pem")).read_bytes())
    (home / "checksum").write_text("ab" * 32)
    [record] = (done := ann.ok("publish", "home", "--json")).records
    assert (record["files"], record["left_out"]) == (2, 5), done.err
    done = ann.ok("publish", "home/notes", "home/w")
    assert (len(done.out.split()), "a secret of megalfs" in done.err) == (1, True)
    ann.ok("publish", "home/notes")
