"""A node gives a forge's objects to strangers only if the forge does. The forge is a real Gitea."""

import base64
import secrets
import signal
import subprocess
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, oid_of, received, requires_git_lfs, until_served
from helpers_lfs import ask as ask_lfs
from last_version import root_2
from processes import ask, wait_until
from real.git.lfs.test_forge import SKIP, Team, cloned, store_login

__all__ = ["new_person", "root_2"]
pytestmark = requires_git_lfs
SIZES = {"small.bin": 3000, "middle.bin": 1_100_000, "large.bin": 8_500_000}  # each travels in its own way


def status(address: str, data: bytes, **headers: str) -> int:
    return ask(address, f"/v1/file/{oid_of(data)}", headers).status


def assert_closed(person: Person, data: bytes) -> None:
    """The node has recorded the object, and refuses it."""
    own = f"Bearer {(person.root / 'token').read_text().strip()}"
    wait_until(lambda: status(person.address, data, Authorization=own) == 200, "the node has the object")
    assert status(person.address, data) == 404


def secret_file(tmp_path: Path) -> str:
    (tmp_path / "secret").write_text(secrets.token_hex(32))
    return str(tmp_path / "secret")


def test_the_readers_follow_the_forge(gitea, new_person):
    team = Team(gitea, new_person)
    assert "if their server gives them without a login" in team.notes
    for name, size in SIZES.items():
        assert "only this machine can read these large files" in team.push(team.ann, team.work, name, size)
    bob = team.member("bob")
    clone = cloned(bob, team.url)
    team.assert_complete(clone)
    for data in team.files.values():
        assert_closed(team.ann, data)
        assert_closed(bob, data)
    for is_private in (False, True):
        gitea.api("PATCH", team.api, private=is_private)
        said = team.push(team.ann, team.work, f"{is_private}.bin")
        assert ("anyone who reaches this machine can read" in said) != is_private
        bob.git("pull", "-q", cwd=clone)
        wanted = 404 if is_private else 200
        for person in (team.ann, bob):
            wait_until(
                lambda at=person.address, wanted=wanted: (
                    {status(at, x) for x in team.files.values()} == {wanted}
                ),
                f"all objects get {wanted}",
            )


@pytest.mark.parametrize("way", ["header", "url", "ssh"])
def test_a_login_that_needs_no_prompt_is_a_login(gitea, new_person, way):
    team, login = Team(gitea, new_person), f"{gitea.user}:{gitea.password}"
    bob = team.ssh_member("bob") if way == "ssh" else new_person("bob").install()
    if way == "header":
        header = f"Authorization: Basic {base64.b64encode(login.encode()).decode()}"
        bob.git("config", "--global", "http.extraHeader", header)
    urls = {"header": team.url, "url": team.url.replace("//", f"//{login}@"), "ssh": team.ssh_url}
    clone = cloned(bob, urls[way])
    assert "only this machine" in team.push(bob, clone, "b.bin")
    for data in team.files.values():
        assert_closed(bob, data)


@pytest.mark.parametrize("is_private", [True, False])
def test_a_pull_in_a_work_tree_has_the_forges_readers(gitea, new_person, is_private):
    team = Team(gitea, new_person, is_private=is_private)
    bob = team.member("bob")
    bob.git("clone", "-q", team.url, "clone", environ=SKIP)
    bob.ok("pull", ".", cwd=bob.directory / "clone")
    node = bob.serve("node", "start")
    assert status(node.address, team.files["a.bin"]) == (404 if is_private else 200)


@pytest.mark.parametrize("fork", ["public", "private", "private, on another host", "a directory"])
def test_only_a_public_fork_uploads_to_its_upstream(gitea, new_person, fork):
    team, data = Team(gitea, new_person, is_private=False), secrets.token_bytes(5000)
    url = gitea.new_repository(f"{team.name}-fork", is_private=fork != "public")
    if "another host" in fork:
        url = url.replace("127.0.0.1", "localhost")
    elif "directory" in fork:
        team.ann.git("init", "-q", "--bare", url := str(team.ann.directory / "backup.git"))
    team.ann.git("remote", "add", "fork", url, cwd=team.work)
    team.ann.commit(team.work, {"customer.bin": data})
    said = team.ann.git("push", "fork", "main", cwd=team.work)
    path = f"/{gitea.user}/{team.name}.git/info/lfs/objects/{oid_of(data)}"
    assert ask(gitea.address, path).status == (200 if fork == "public" else 404)
    assert ("not sent to its upstream" in said) == (fork != "public")
    assert status(team.ann.address, data) == (200 if fork == "public" else 404)
    bob = new_person("bob").install()
    assert (cloned(bob, url) / "customer.bin").read_bytes() == data


def test_a_token_reads_what_was_pushed_to_a_member_and_nothing_else(new_person, tmp_path):
    member = {"MEGALFS_CLUSTER_SECRET": secret_file(tmp_path)}
    store, ann, eve = new_person("store", **member), new_person("ann", **member).install(), new_person("eve")
    (store.directory / "other").write_bytes(other := content(1, 5000))
    store.ok("publish", "other")
    home, token = (
        store.serve("node", "start", listen="0.0.0.0:0"),
        store.ok("lfs", "token", "team").out.strip(),
    )
    address = f"127.0.0.1:{home.ready['port']}"
    for person in (ann, eve):
        store_login(person, f"http://team:{token}@{address}")
    work = ann.new_repository()
    ann.ok("lfs", "init-repo", "--force", "--server", f"http://{address}/team/model.git/info/lfs", cwd=work)
    ann.commit(work, files := {"small.bin": content(2, 5000), "large.bin": content(3, 6_000_000)})
    ann.git("push", "origin", "main", cwd=work)
    assert received(store) == len(files["large.bin"])  # as chunks
    clone = cloned(eve, "-c", f"lfs.url=http://{address}/team/model.git/info/lfs", f"file://{work}.git")
    for name, data in files.items():
        assert (clone / name).read_bytes() == data
        assert status(address, data) == 404
    batch = {"operation": "upload", "objects": [{"oid": oid_of(other), "size": len(other)}]}
    assert "actions" in ask_lfs(home, "/objects/batch", batch, login=f"team:{token}")[1]["objects"][0]
    login = "Basic " + base64.b64encode(f"team:{token}".encode()).decode()
    assert status(address, other, Authorization=login) == 404


def test_a_members_repository_uses_the_clusters_tracker(new_person, tmp_path):
    member = {"MEGALFS_CLUSTER_SECRET": secret_file(tmp_path)}
    tracker = f"http://{new_person('hub', **member).serve('tracker').address}"
    ann, bob = (new_person(name, **member, MEGALFS_TRACKERS=tracker).install() for name in ("ann", "bob"))
    work = ann.new_repository()
    assert tracker in (work / ".megalfs.toml").read_text()
    assert "only the cluster can read" in ann.ok("lfs", "init-repo", cwd=work).err
    ann.commit(work, {"a.bin": (data := content(1, 5000))})
    with (tmp_path / "log").open("w") as log:  # git writes to a file at its own position
        subprocess.run(["git", "push", "origin", "main"], cwd=work, env=ann.environ, stderr=log, check=True)
    assert "only the cluster can read these large files" in (tmp_path / "log").read_text()
    assert (cloned(bob, f"{work}.git") / "a.bin").read_bytes() == data
    for person in (ann, bob):
        assert_closed(person, data)


def test_the_upgrade_closes_what_may_be_a_forges(gitea, new_person, root_2):
    team, old = Team(gitea, new_person), {"PYTHONPATH": str(root_2)}
    tracker = f"http://{new_person('hub').serve('tracker').address}"
    bob, carol, dave = people = [new_person(name, **old) for name in ("bob", "carol", "dave")]
    for person in (bob, carol):
        store_login(person, f"http://{gitea.user}:{gitea.password}@{gitea.address}")
    for person in (bob, dave):
        person.ok("lfs", "install")
    clone, private = cloned(bob, team.url), team.files["a.bin"]
    until_served(bob, private)
    carol.git("clone", "-q", team.url, "clone", environ=SKIP)
    carol.ok("pull", ".", cwd=carol.directory / "clone")
    work = dave.new_repository(tracker=tracker)
    dave.commit(work, {"a.bin": (without_forge := content(1, 5000))})
    dave.git("push", "origin", "main", cwd=work)
    for person in people:
        person.kill_node(signal.SIGTERM)
        del person.environ["PYTHONPATH"]
    nodes = [person.serve("node", "start") for person in people]
    for node in nodes[:2]:
        assert status(node.address, private) == 404
        assert "git lfs push --all origin" in node.err
    assert status(nodes[2].address, without_forge) == 200
    gitea.api("PATCH", team.api, private=False)
    bob.ok("lfs", "install")
    bob.git("lfs", "push", "--all", "origin", cwd=clone)
    assert status(nodes[0].address, private) == 200
