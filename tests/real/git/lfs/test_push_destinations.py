"""A successful push has put its objects on the right server, and setup keeps git's files intact."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, objects_in, oid_of, requires_git_lfs
from processes import Running, ask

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


def test_a_server_that_the_user_also_names_as_a_peer_gets_the_push(new_person: NewPerson) -> None:
    server, ann = new_person("store").serve("node", "start"), new_person("ann").install()
    work = plain_repository(ann, server)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("config", "--global", "megalfs.peer", server.address)
    said = push(ann, work)
    assert has_object(server), said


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


def test_a_directory_has_every_small_object_when_the_push_returns(new_person: NewPerson) -> None:
    ann = new_person("ann").install()
    work = plain_repository(ann, None)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.commit(work, {f"{n}.bin": content(n, 2000) for n in range(300)})
    ann.git("push", "origin", "main", cwd=work)
    assert len(objects_in(ann.directory / "work.git")) == 300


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
