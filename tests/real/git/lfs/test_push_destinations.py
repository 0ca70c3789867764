"""A successful push has put its objects on the right server, and setup keeps git's files intact."""

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, oid_of, requires_git_lfs, until_announced
from processes import Running, ask, wait_until

from megalfs.git.lfs.setup import settle_clone

__all__ = ["new_person"]
pytestmark = requires_git_lfs

NewPerson = Callable[..., Person]
DATA = content(1, 300_000)


def url_of(server: Running) -> str:
    return f"http://{server.address}/team/model.git/info/lfs"


def has_object(server: Running) -> bool:
    return ask(server.address, f"/v1/file/{oid_of(DATA)}").body == DATA


def plain_repository(ann: Person, server: Running | None) -> Path:
    """A repository before `init-repo`. Its remote keeps large files only if there is no server."""
    remote, work = ann.directory / "work.git", ann.directory / "work"
    ann.git("init", "-q", "--bare", remote)
    ann.git("init", "-q", work)
    ann.git("remote", "add", "origin", remote, cwd=work)
    if server is not None:
        ann.git("config", "lfs.storage", "/dev/null/none", cwd=remote)
        ann.git("config", "-f", ".lfsconfig", "lfs.url", url_of(server), cwd=work)
    ann.commit(work, {".gitattributes": b"*.bin filter=lfs diff=lfs merge=lfs -text\n"})
    return work


def push(ann: Person, work: Path, remote: str = "origin") -> str:
    ann.commit(work, {"a.bin": DATA})
    return ann.git("push", remote, "HEAD", cwd=work)


@pytest.mark.parametrize("command", ["checkout -b older HEAD~1", "revert --no-edit HEAD"])
def test_a_push_from_a_commit_without_megalfs_reaches_the_server(new_person: NewPerson, command: str) -> None:
    server, ann = new_person("store").serve("node", "start"), new_person("ann").install()
    work = plain_repository(ann, server)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git(*command.split(), cwd=work)
    said = push(ann, work)
    assert has_object(server), said


def test_a_push_from_a_branch_without_lfsconfig_reaches_the_remotes_server(new_person: NewPerson) -> None:
    server, ann = new_person("store").serve("node", "start"), new_person("ann").install()
    work = plain_repository(ann, None)
    ann.git("remote", "set-url", "origin", url_of(server).removesuffix("/info/lfs"), cwd=work)
    ann.ok("lfs", "init-repo", cwd=work)
    assert server.address in (work / ".lfsconfig").read_text()
    ann.git("checkout", "-b", "older", "HEAD~1", cwd=work)
    ann.commit(work, {"a.bin": DATA})
    said = ann.git("lfs", "push", "--all", "origin", "older", cwd=work)
    assert has_object(server), said


def test_a_push_reaches_a_server_that_was_written_into_lfsconfig_by_hand(new_person: NewPerson) -> None:
    old, new = (new_person(name).serve("node", "start") for name in ("old", "new"))
    ann = new_person("ann").install()
    work = plain_repository(ann, old)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("config", "-f", ".lfsconfig", "lfs.url", url_of(new), cwd=work)
    said = push(ann, work)
    assert has_object(new), said


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_server_that_becomes_the_tracker_gets_the_push_unless_forced(
    new_person: NewPerson, is_forced: bool
) -> None:
    server, ann = new_person("store").serve("tracker"), new_person("ann").install()
    work = plain_repository(ann, server)
    for flags in ([], ["--force"] * is_forced):
        ann.ok("lfs", "init-repo", "--tracker", f"http://{server.address}", *flags, cwd=work)
    said = push(ann, work)
    assert has_object(server) != is_forced, said


def test_a_clone_with_its_own_lfs_url_sends_nothing_to_the_public_server(new_person: NewPerson) -> None:
    public, private = (new_person(name).serve("node", "start") for name in ("public", "private"))
    ann = new_person("ann").install()
    work = plain_repository(ann, public)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("init", "-q", "--bare", "private.git")
    ann.git("remote", "add", "private", ann.directory / "private.git", cwd=work)
    ann.git("config", "lfs.url", url_of(private), cwd=work)
    said = push(ann, work, "private")
    assert has_object(private), said
    assert not has_object(public), said


def test_a_push_obeys_instead_of_for_the_repositorys_server(new_person: NewPerson) -> None:
    old, new = (new_person(name).serve("node", "start") for name in ("old", "new"))
    ann = new_person("ann").install()
    work = plain_repository(ann, old)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("config", f"url.http://{new.address}/.insteadOf", f"http://{old.address}/", cwd=work)
    push(ann, work)
    assert (has_object(old), has_object(new)) == (False, True)


def test_a_push_says_why_a_directory_did_not_get_its_objects(new_person: NewPerson) -> None:
    ann = new_person("ann").install()
    work = plain_repository(ann, None)
    ann.ok("lfs", "init-repo", cwd=work)
    (ann.directory / "work.git/lfs").write_text("")  # stands for a full or unwritable disk
    assert "the remote could not store the objects" in push(ann, work)


def test_a_peer_with_the_objects_does_not_hide_the_directorys_error(new_person: NewPerson) -> None:
    ann, bob = new_person("ann").install(), new_person("bob")
    (bob.directory / "a.bin").write_bytes(DATA)
    bob.ok("publish", "a.bin")
    work = ann.new_repository()
    ann.git("config", "megalfs.peer", bob.serve("node", "start").address, cwd=work)
    said = push(ann, work)
    assert "no other machine" not in said
    assert "the remote could not store the objects" in said


def test_a_shared_work_tree_gets_a_pushed_object_that_its_node_already_has(new_person: NewPerson) -> None:
    ann, bob = new_person("ann"), new_person("bob")
    work, clone = plain_repository(ann, None), bob.directory / "work"
    ann.ok("repo", "add", work)
    node = ann.serve("node", "start")
    bob.git("clone", work)
    bob.commit(clone, {"a.bin": DATA})
    bob.git("-c", f"lfs.url={url_of(node)}", "lfs", "push", "origin", "main", cwd=clone)
    bob.git("-c", f"lfs.url=http://{node.address}/work.git/info/lfs", "push", "origin", "main:new", cwd=clone)
    ann.git("merge", "new", cwd=work)
    assert (work / "a.bin").read_bytes() == DATA


def test_a_local_uninstall_returns_to_plain_git_lfs(new_person: NewPerson) -> None:
    server, ann = new_person("store").serve("node", "start"), new_person("ann")
    work = plain_repository(ann, server)
    ann.ok("lfs", "install", "--local", cwd=work)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.ok("lfs", "uninstall", "--local", cwd=work)
    said = push(ann, work)
    assert has_object(server), said


@pytest.mark.parametrize("name", ["CORP\\ann", "disk#2"])
def test_a_root_with_special_characters_keeps_the_git_config_valid(new_person: NewPerson, name: str) -> None:
    server, ann = new_person("store").serve("node", "start"), new_person(name).install()
    work = plain_repository(ann, server)
    ann.run("lfs", "init-repo", cwd=work)
    assert Path(ann.git("config", "include.path", cwd=work).strip()).is_file()


def test_a_linked_git_config_keeps_its_link_and_mode(tmp_path: Path) -> None:
    (real := tmp_path / "shared").write_text("")
    real.chmod(0o666)
    (config := tmp_path / "config").symlink_to(real)
    settle_clone(config, "http://store/r.git/info/lfs", tmp_path / "root")
    assert "[include]" in real.read_text()
    assert config.stat().st_mode & 0o777 == 0o666


@pytest.mark.parametrize("named", ["committed", "user"])
def test_older_branch_with_plain_sshd(new_person, named):
    tracker, ann, bob = (
        new_person("hub").serve("tracker"),
        new_person("ann").install(),
        new_person("bob").install(),
    )
    work = plain_repository(ann, None)
    url = f"http://{tracker.address}"
    ann.git("remote", "remove", "origin", cwd=work)
    ann.ok("lfs", "init-repo", "--tracker", url, cwd=work)
    (ssh := ann.directory / "ssh").write_text(
        "#!/bin/sh\nfor last; do :; done\n"
        'case "$*" in *git-lfs-*) echo "git-lfs-authenticate: command not found" >&2; exit 127;; esac\n'
        'exec sh -c "$last"\n'
    )
    ssh.chmod(0o755)
    ann.environ["GIT_SSH_COMMAND"] = bob.environ["GIT_SSH_COMMAND"] = str(ssh)
    remote = f"ssh://git@localhost{ann.directory}/work.git"
    ann.git("remote", "add", "origin", remote, cwd=work)
    if named == "user":
        ann.git("config", "megalfs.tracker", url, cwd=work)
    ann.commit(work, {"m.bin": content(5, 3000)})
    ann.git("push", "origin", "main", cwd=work)
    until_announced(tracker, content(5, 3000))
    ann.branch_from_start(work)
    push(ann, work)
    bob.git("clone", "-q", remote, clone := bob.directory / "clone")
    bob.git("checkout", "older", cwd=clone)
    assert (clone / "a.bin").read_bytes() == DATA


def test_older_branch_with_a_home(new_person):
    server, home = (new_person(n).serve("node", "start") for n in ("s", "home"))
    ann = new_person("ann").install()
    work = plain_repository(ann, server)
    ann.ok("lfs", "init-repo", "--home", url_of(home), cwd=work)
    ann.branch_from_start(work)
    said = push(ann, work)
    assert (has_object(home), has_object(server)) == (True, True), said


@pytest.mark.parametrize("how", ["older", "lfs.url", "lfs.pushurl"])
def test_server_that_is_the_users_peer(new_person, how):
    server, ann = new_person("s").serve("node", "start"), new_person("ann").install()
    work = plain_repository(ann, server if how == "older" else new_person("public").serve("node", "start"))
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("config", "--global", "megalfs.peer", server.address)
    if how == "older":
        ann.branch_from_start(work)
    else:
        ann.git("config", how, url_of(server), cwd=work)
    said = push(ann, work)
    assert has_object(server), said


def test_instead_of_keeps_a_tracker_a_placeholder(new_person):
    tracker, ann = new_person("hub").serve("tracker"), new_person("ann").install()
    work = plain_repository(ann, None)
    ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker.address}", "--force", cwd=work)
    ann.git(
        "config",
        f"url.http://{tracker.address.replace('127.0.0.1', 'localhost')}/.insteadOf",
        f"http://{tracker.address}/",
        cwd=work,
    )
    said = push(ann, work)
    assert not has_object(tracker), said


def test_without_a_server_a_push_needs_no_object_that_a_peer_has(new_person) -> None:
    ann, bob, skip = new_person("ann").install(), new_person("bob").install(), {"GIT_LFS_SKIP_SMUDGE": "1"}
    work = ann.new_repository()
    for version in (b"one", b"two"):
        ann.commit(work, {"a.bin": version})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", thin := bob.directory / "thin", environ=skip)
    bob.git("revert", "--no-edit", "HEAD", cwd=thin, environ=skip)
    assert "the object is missing" in bob.try_git("push", "-q", cwd=thin).err
    bob.git("-c", f"megalfs.peer={ann.address}", "push", "-q", cwd=thin)


def test_init_repo_says_if_no_large_file_is_tracked(new_person) -> None:
    ann = new_person("ann").install()
    ann.git("init", "-q", work := ann.directory / "work")
    (work / ".gitattributes").write_text("# *.bin filter=lfs\n")
    assert "git lfs track '*.safetensors'" in ann.ok("lfs", "init-repo", cwd=work).err
    ann.git("lfs", "track", "*.safetensors", cwd=work)
    assert "git lfs track" not in ann.ok("lfs", "init-repo", cwd=work).err


def test_a_clone_that_went_well_logs_no_dropped_agent(new_person) -> None:
    ann, bob = new_person("ann").install(), new_person("bob").install()
    ann.commit(work := ann.new_repository(), {f"{number}.bin": b"%d" % number for number in range(20)})
    ann.git("push", "-q", "origin", "main", cwd=work)
    node = bob.start("-v", "lfs", "node")
    wait_until(lambda: "serving on" in node.err, "a node")
    bob.git("clone", "-q", "-c", f"megalfs.peer={ann.address}", ann.directory / "work.git", "clone")
    bob.kill_node(signal.SIGTERM)
    assert (bob.directory / "clone/7.bin").read_bytes() == b"7"
    assert "dropped" not in node.err
