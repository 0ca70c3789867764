"""A team on a real Gitea. Ann and Bob have megalfs; Eve has only git-lfs."""

import base64
import json
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, objects_in, oid_of, requires_git_lfs
from processes import Reply, ask, wait_until
from real.gitea import Gitea
from real.parts import debian, need
from scripted_server import serving

__all__ = ["new_person"]

pytestmark = requires_git_lfs
SSH = debian("openssh-client", "ssh")
SKIP = {"GIT_LFS_SKIP_SMUDGE": "1"}
ATTRIBUTES = b"*.bin filter=lfs diff=lfs merge=lfs -text lockable\n*.txt lockable\n"


class Team:
    """One repository of the forge, with a first commit. Ann works as its owner."""

    def __init__(self, gitea: Gitea, new_person: Callable[..., Person], *, is_private: bool = True) -> None:
        self.gitea, self._new_person = gitea, new_person
        self.name = f"model-{secrets.token_hex(4)}"
        self.api = f"/repos/{gitea.user}/{self.name}"
        self.url = f"{gitea.url}/{gitea.user}/{self.name}.git"
        self.ssh_url = f"ssh://git@127.0.0.1:{gitea.ssh_port}/{gitea.user}/{self.name}.git"
        self.ann = new_person("ann").install()
        self.work = cloned(self.ann, gitea.new_repository(self.name, is_private=is_private))
        self.files: dict[str, bytes] = {}
        self.ann.commit(self.work, {".gitattributes": ATTRIBUTES, "plan.txt": b"one"})
        self.notes = self.ann.ok("lfs", "init-repo", cwd=self.work).err
        self.push(self.ann, self.work, "a.bin")

    def account(self, person: Person) -> str:
        return f"{person.directory.name}-{self.name}"

    def member(self, name: str, permission: str = "write") -> Person:
        """A person with an account, whose password git has stored."""
        person, password = self._new_person(name), self.gitea.password
        account = self.account(person)
        self.gitea.api(
            "POST",
            "/admin/users",
            username=account,
            password=password,
            email=f"{account}@example.invalid",
            must_change_password=False,
        )
        self.gitea.api("PUT", f"{self.api}/collaborators/{account}", permission=permission)
        person = person if name == "eve" else person.install()
        store_login(person, f"http://{account}:{password}@{self.gitea.address}")
        return person

    def ssh_member(self, name: str) -> Person:
        """A member with an ssh key and no password."""
        person = self.member(name)
        (person.directory / ".git-credentials").unlink()
        key = person.directory / "key"
        subprocess.run([need(SSH) / "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        public = key.with_suffix(".pub").read_text()
        self.gitea.api("POST", f"/admin/users/{self.account(person)}/keys", title="laptop", key=public)
        options = (
            f"-o IdentityAgent=none -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile={key}.hosts"
        )
        person.environ["GIT_SSH_COMMAND"] = f"ssh -F /dev/null -i {key} {options}"
        return person

    def push(self, person: Person, work: Path, name: str, size: int = 20_000) -> str:
        """Commits and pushes a new file."""
        self.files[name] = self.name.encode() + content(len(self.files), size)
        person.commit(work, {name: self.files[name]})
        return person.git("push", "-q", "origin", "main", cwd=work)

    def assert_complete(self, work: Path) -> None:
        assert [name for name, data in self.files.items() if (work / name).read_bytes() != data] == []


def cloned(person: Person, *argv: str) -> Path:
    clone = person.directory / f"clone-{secrets.token_hex(4)}"
    person.git("clone", "-q", *argv, clone)
    return clone


def at_own_node(person: Person, oid: str) -> Reply:
    """A private forge's objects need the token of the node's root."""
    token = (person.root / "token").read_text().strip()
    return ask(person.address, f"/v1/file/{oid}", {"Authorization": f"Bearer {token}"})


def store_login(person: Person, url: str) -> None:
    person.git("config", "--global", "credential.helper", "store")
    (person.directory / ".git-credentials").write_text(f"{url}\n")


@pytest.fixture
def team(gitea: Gitea, new_person: Callable[..., Person]) -> Team:
    return Team(gitea, new_person)


def test_push_and_clone_with_each_git(gitea: Gitea, new_person: Callable[..., Person], git_bin: Path) -> None:
    """The three sizes travel in a group, in one GET, and in a swarm."""
    team = Team(gitea, lambda name: new_person(name, PATH=f"{git_bin}:{os.environ['PATH']}"))
    assert gitea.password not in team.ann.git("log", "-p", cwd=team.work)
    team.push(team.ann, team.work, "b.bin", 1_100_000)
    team.push(team.ann, team.work, "c.bin", 8_500_000)
    team.ann.kill_node()
    bob, eve = team.member("bob"), team.member("eve")
    clone = cloned(eve, team.url)
    team.push(eve, clone, "d.bin")
    team.assert_complete(clone)
    team.assert_complete(cloned(bob, team.url))
    assert eve.node is None
    for data in team.files.values():
        wait_until(lambda data=data: at_own_node(bob, oid_of(data)).body == data, "Bob's node has it")


def test_a_damaged_object_among_many_small_ones_fails_the_push(team: Team) -> None:
    files = {f"{number}.bin": team.name.encode() + content(number, 3000) for number in range(12)}
    team.ann.commit(team.work, files)
    oid = oid_of(damaged := files.pop("7.bin"))
    (team.work / ".git/lfs/objects" / oid[:2] / oid[2:4] / oid).write_bytes(damaged[::-1])
    done = team.ann.try_git("push", "-q", "origin", "main", cwd=team.work)
    [line] = [line for line in done.err.splitlines() if "megalfs: " in line and "wrong SHA-256" in line]
    assert (done.code, "7.bin" in line) == (1, True)
    assert at_own_node(team.ann, oid).status == 404
    assert all(at_own_node(team.ann, oid_of(data)).body == data for data in files.values())


def test_a_damaged_large_object_fails_the_push_and_the_sound_one_is_served(team: Team) -> None:
    sound, damaged = (team.name.encode() + content(number, 1_100_000) for number in (1, 2))
    team.ann.commit(team.work, {"sound.bin": sound, "damaged.bin": damaged})
    oid = oid_of(damaged)
    (team.work / ".git/lfs/objects" / oid[:2] / oid[2:4] / oid).write_bytes(damaged[::-1])
    done = team.ann.try_git("push", "-q", "origin", "main", cwd=team.work)
    [line] = [line for line in done.err.splitlines() if "megalfs: " in line and "wrong SHA-256" in line]
    assert (done.code, "damaged.bin" in line) == (1, True)
    wait_until(lambda: at_own_node(team.ann, oid_of(sound)).body == sound, "the node has the sound object")
    assert at_own_node(team.ann, oid).status == 404


def give_token(team: Team, bob: Person, clone: Path, place: str) -> None:
    gitea = team.gitea
    login = f"{gitea.user}:{gitea.token}"
    with_login = team.url.replace("//", f"//{login}@")
    match place:
        case "netrc":
            (bob.directory / ".netrc").write_text(
                f"machine 127.0.0.1\r\nlogin {gitea.user}\r\npassword {gitea.token}\r\n"
            )
        case "header":
            header = f"AUTHORIZATION: basic {base64.b64encode(login.encode()).decode()}"
            bob.git("config", f"http.{gitea.url}/.extraHeader", header, cwd=clone)
        case "helper by path":
            store_login(bob, with_login)
            bob.git("config", "credential.useHttpPath", "true", cwd=clone)
        case "askpass":
            script = bob.directory / "askpass"
            script.write_text(f"#!/bin/sh\necho {gitea.token}\n")
            script.chmod(0o755)
            bob.environ["GIT_ASKPASS"] = str(script)
        case "insteadOf":
            bob.git("config", f"url.http://{login}@{gitea.address}/.insteadOf", f"{gitea.url}/", cwd=clone)
        case "lfs.url":
            bob.ok("lfs", "install", cwd=clone)
            bob.git("config", "lfs.url", f"{with_login}/info/lfs", cwd=clone)


def test_a_token_in_each_place(team: Team, new_person: Callable[..., Person]) -> None:
    """The repository is private. Ann's login is in her remote's URL."""
    for place in ("netrc", "header", "helper by path", "askpass", "insteadOf", "lfs.url"):
        bob, data = new_person(place).install(), f"{team.name} {place}".encode()
        bob.git("clone", "-q", team.work, "clone", environ=SKIP)
        clone = bob.directory / "clone"
        bob.git("remote", "set-url", "origin", team.url, cwd=clone)
        give_token(team, bob, clone, place)
        bob.ok("pull", ".", cwd=clone)
        team.assert_complete(clone)
        bob.commit(clone, {"b.bin": data})
        bob.git("lfs", "push", "--object-id", "origin", oid_of(data), cwd=clone)
        assert bob.node is not None
        bob.kill_node()
        path = f"/{team.gitea.user}/{team.name}.git/info/lfs/objects/{oid_of(data)}"
        login = base64.b64encode(f"{team.gitea.user}:{team.gitea.token}".encode()).decode()
        assert ask(team.gitea.address, path, {"Authorization": f"Basic {login}"}).body == data, place


def test_locks_stop_a_push(team: Team) -> None:
    ann, work, eve, bob = team.ann, team.work, team.member("eve"), team.member("bob")
    ann.git("config", "--file", ".lfsconfig", "lfs.locksverify", "true", cwd=work)
    team.push(ann, work, "b.bin")
    theirs, clone = cloned(eve, team.url), cloned(bob, team.url)
    for name in ("a.bin", "plan.txt"):
        eve.git("lfs", "lock", name, cwd=theirs)
        (clone / name).unlink()
        bob.commit(clone, {name: b"changed"})
        bob.git("tag", "-f", "v1", cwd=clone)
        refusals = [bob.try_git("push", cwd=clone)]
        bob.git("reset", "-q", "--hard", "HEAD~", cwd=clone)
        refusals.append(bob.try_git("push", "--tags", cwd=clone))
        for refused in refusals:
            assert refused.code != 0
            assert f"{name} is locked by {team.account(eve)}" in refused.err + refused.out
    bob.git("lfs", "lock", "b.bin", cwd=clone)
    team.push(bob, clone, "b.bin")
    # A pull leaves only Bob's own lock writable.
    for name in team.files:
        (clone / name).unlink()
    bob.git("checkout-index", "-a", "-f", cwd=clone, environ=SKIP)
    bob.ok("pull", ".", cwd=clone)
    team.assert_complete(clone)
    assert [name for name in team.files if (clone / name).stat().st_mode & 0o222] == ["b.bin"]


@pytest.mark.parametrize("git_bin", ["newest"], indirect=True)
def test_a_new_git_checks_locks_before_any_transfer_and_with_other_hooks(team: Team, git_bin: Path) -> None:
    ann, work, bob = team.ann, team.work, team.member("bob")
    bob.environ["PATH"] = f"{git_bin}:{bob.environ['PATH']}"
    ann.git("config", "--file", ".lfsconfig", "lfs.locksverify", "true", cwd=work)
    team.push(ann, work, "b.bin")
    ann.git("lfs", "lock", "plan.txt", cwd=work)
    clone = bob.directory / "clone"
    bob.git("clone", "-q", team.url, clone, environ=SKIP)
    (clone / "plan.txt").unlink()
    bob.commit(clone, {"plan.txt": b"changed"})
    for settings in ([], ["-c", "core.hooksPath=own-hooks"]):
        refused = bob.try_git(*settings, "push", cwd=clone)
        assert refused.code != 0
        assert f"plan.txt is locked by {team.gitea.user}" in refused.err
    ann.git("lfs", "unlock", "plan.txt", cwd=work)
    bob.git("-c", "core.hooksPath=own-hooks", "push", cwd=clone)
    # The hook leaves other repositories alone.
    bob.git("init", "-q", "plain")
    bob.commit(bob.directory / "plain", {"a.txt": b"a"})
    bob.git("push", team.url, "main:plain", cwd=bob.directory / "plain")
    assert not (bob.directory / "plain/.git/lfs/megalfs").exists()


def test_forks_and_a_pull_request(gitea: Gitea, new_person: Callable[..., Person]) -> None:
    team = Team(gitea, new_person, is_private=False)
    assert "git config lfs.url FORK.git/info/lfs" in team.notes
    for person in (team.member("bob", "read"), eve := team.member("eve", "read")):
        account = team.account(person)
        fork = gitea.api("POST", f"{team.api}/forks?sudo={account}")["clone_url"]
        clone = cloned(person, fork)
        if person is eve:
            eve.git("config", "lfs.url", f"{fork}/info/lfs", cwd=clone)
        team.push(person, clone, f"{account}.bin")
        assert account in (person.directory / ".git-credentials").read_text()
        team.assert_complete(cloned(team.ann, fork))
        request = gitea.api("POST", f"{team.api}/pulls", title="A file", head=f"{account}:main", base="main")
        path = f"{team.api}/pulls/{request['number']}"
        wait_until(lambda path=path: gitea.api("GET", path)["mergeable"], "the forge has checked the request")
        gitea.api("POST", f"{path}/merge", Do="merge")
    team.assert_complete(cloned(eve, team.url))


@pytest.mark.parametrize(("is_private", "sets_url"), [(True, False), (False, True)])
def test_a_renamed_repository(
    gitea: Gitea, new_person: Callable[..., Person], is_private: bool, sets_url: bool
) -> None:
    team = Team(gitea, new_person, is_private=is_private)
    bob, eve = team.member("bob"), team.member("eve")
    renamed = gitea.api("PATCH", team.api, name=f"{team.name}-new")["clone_url"]
    clone = cloned(bob, renamed if sets_url else team.url)
    team.assert_complete(clone)
    assert "Locked a.bin" in bob.git("lfs", "lock", "a.bin", cwd=clone)
    assert "megalfs lfs init-repo && git push" in team.push(bob, clone, "b.bin")
    assert f"has moved to {renamed}/info/lfs" in bob.ok("lfs", "init-repo", cwd=clone).err
    assert team.url not in (clone / ".megalfs.toml").read_text()
    assert "has moved" not in team.push(bob, clone, "c.bin")
    team.assert_complete(cloned(eve, renamed))


def test_ssh_beside_http(team: Team) -> None:
    bob, eve = team.ssh_member("bob"), team.ssh_member("eve")
    clone = cloned(bob, team.ssh_url)
    team.push(bob, clone, "b.bin")
    assert "Locked a.bin" in bob.git("lfs", "lock", "a.bin", cwd=clone)
    assert "git clone -c lfs.url=SSH_URL" in team.notes
    team.assert_complete(cloned(eve, "-c", f"lfs.url={team.ssh_url}", team.ssh_url))
    # The other way round: the repository is set up from a clone by ssh.
    bob.git("rm", "-q", ".lfsconfig", ".megalfs.toml", cwd=clone)
    bob.git("commit", "-qm", "Without megalfs", cwd=clone)
    bob.git("push", "-q", cwd=clone)
    assert f"git clone -c lfs.url={team.url}/info/lfs" in bob.ok("lfs", "init-repo", cwd=clone).err
    team.push(bob, clone, "c.bin")
    team.ann.git("pull", "-q", "origin", "main", cwd=team.work)
    team.assert_complete(team.work)
    # ssh has no redirect that shows a new name, but the changed remote does.
    renamed = team.gitea.api("PATCH", team.api, name=f"{team.name}-new")["ssh_url"]
    bob.git("remote", "set-url", "origin", renamed, cwd=clone)
    bob.ok("lfs", "init-repo", cwd=clone)
    team.push(bob, clone, "d.bin")
    team.assert_complete(cloned(eve, renamed))


def test_pull_in_a_repository_without_megalfs(team: Team) -> None:
    team.ann.git("rm", "-q", ".lfsconfig", ".megalfs.toml", cwd=team.work)
    team.ann.git("commit", "-qm", "Without megalfs", cwd=team.work)
    team.ann.git("push", "-q", "origin", "main", cwd=team.work)
    eve = team.member("eve")
    eve.git("clone", "-q", team.url, "clone", environ=SKIP)
    eve.ok("pull", ".", cwd=eve.directory / "clone")
    team.assert_complete(eve.directory / "clone")


@pytest.mark.parametrize("how", ["http", "ssh"])
def test_a_branch_from_before_init_repo(gitea, new_person, how):
    team = Team(gitea, new_person)
    bob, eve = (team.ssh_member if how == "ssh" else team.member)("bob"), team.member("eve")
    work = cloned(bob, team.ssh_url if how == "ssh" else team.url)
    bob.git("remote", "set-head", "origin", "-d", cwd=work)
    bob.branch_from_start(work)
    bob.git("branch", "-D", "main", cwd=work)
    one, two = secrets.token_bytes(3000), secrets.token_bytes(3000)
    bob.commit(work, {"o.bin": one})
    bob.git("push", "origin", "older", cwd=work)
    theirs = cloned(eve, "-b", "older", team.url)
    assert (theirs / "o.bin").read_bytes() == one
    eve.commit(theirs, {"p.bin": two})
    eve.git("rm", "o.bin", cwd=theirs)
    eve.git("commit", "-m", "x", cwd=theirs)
    eve.git("push", cwd=theirs)
    bob.git("fetch", cwd=work)
    bob.git("checkout", "origin/older", cwd=work)
    assert (work / "p.bin").read_bytes() == two
    bob.git("lfs", "prune", "--verify-remote", cwd=work)


def test_repeated_init_repo_keeps_a_forge_retired(gitea, new_person):
    team, tracker = Team(gitea, new_person), new_person("hub").serve("tracker")
    team.ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker.address}", "--force", cwd=team.work)
    team.ann.ok("lfs", "init-repo", cwd=team.work)
    assert tracker.address in (team.work / ".lfsconfig").read_text().splitlines()[-1]


def test_fork_with_instead_of(gitea, new_person):
    team = Team(gitea, new_person, is_private=False)
    bob = team.member("bob", "read")
    fork = gitea.api("POST", f"{team.api}/forks?sudo={team.account(bob)}")["clone_url"]
    work = cloned(bob, fork)
    logins = bob.directory / ".git-credentials"
    logins.write_text(logins.read_text() + logins.read_text().replace("127.0.0.1", "localhost"))
    bob.git(
        "config", f"url.{gitea.url.replace('127.0.0.1', 'localhost')}/.insteadOf", f"{gitea.url}/", cwd=work
    )
    team.push(bob, work, "f.bin")


def test_a_push_needs_no_object_that_the_server_has(gitea, new_person):
    """`enqueueAndCollectRetriesFor` in git-lfs's tq/transfer_queue.go: a file is needed only if it is asked for."""
    team = Team(gitea, new_person, is_private=False)
    old, bob = team.files["a.bin"], team.member("bob")
    fork = gitea.api("POST", f"{team.api}/forks?sudo={team.account(bob)}")["clone_url"]
    team.push(team.ann, team.work, "a.bin", 30_000)
    clone = cloned(bob, team.url)
    bob.git("push", "-q", gitea.new_repository(f"{team.name}-copy"), "main", cwd=clone)
    bob.git("remote", "add", "fork", fork, cwd=clone)
    bob.git("push", "-q", "fork", "main", cwd=clone)
    bob.git("lfs", "push", "--all", "origin", cwd=clone)
    assert objects_in(clone / ".git") == {oid_of(team.files["a.bin"])}

    bob.git("clone", "-q", team.url, thin := bob.directory / "thin", environ=SKIP)
    bob.git("revert", "--no-edit", "HEAD", cwd=thin, environ=SKIP)
    bob.commit(thin, {"new.bin": (new := secrets.token_bytes(3000))})
    bob.git("push", "-q", "origin", "main", cwd=thin)
    assert [path.name for path in thin.glob(".git/lfs/objects/*/*/*")] == [oid_of(new)]
    assert not any(path.is_symlink() for path in (bob.root / "lfs").iterdir())
    team.files |= {"a.bin": old, "new.bin": new}
    team.assert_complete(cloned(team.member("eve"), team.url))

    bob.commit(thin, {"lost.bin": (lost := secrets.token_bytes(3000))})
    next(thin.glob(f".git/lfs/objects/*/*/{oid_of(lost)}")).unlink()
    refused = bob.try_git("push", "-q", "origin", "main", cwd=thin)
    assert refused.code != 0
    assert f"lost.bin ({oid_of(lost)}): the object is missing in this clone and at the remote" in refused.err
    bob.git("-c", "lfs.allowincompletepush=true", "push", "-q", "origin", "main", cwd=thin)


SIGNATURE = "?signed=a%2Fb%7e%3D"
AGENT = """
import json, os, sys
from urllib.request import Request, urlopen
for event in map(json.loads, sys.stdin):
    done = {"event": "complete", "oid": event.get("oid")}
    if event["event"] == "init":
        done = {} if "WORD" in os.environ else {"error": {"code": 1, "message": "WORD is not set"}}
    elif event["event"] == "terminate":
        break
    else:
        link, body = event["action"], open(event["path"], "rb").read() if "path" in event else None
        url = link["href"].replace("parts:", "http:")
        content = urlopen(Request(url, body, link["header"], method="PUT" if body else "GET")).read()
        if not body:
            done["path"] = ".git/part-" + event["oid"]
            open(done["path"], "wb").write(content)
    print(json.dumps(done), flush=True)
"""


@contextmanager
def in_front_of(gitea: Gitea, transfer: str) -> Iterator[str]:
    """A proxy with signed links. They have a user name and need a login, or else only the agent `parts` reads them."""

    class Front(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            headers = {
                name: self.headers[name] for name in ("Accept", "Authorization") if name in self.headers
            }
            path = self.path.removesuffix(SIGNATURE)
            reply = ask(gitea.address, path, headers, method=self.command, body=body)
            status, answer = reply.status, reply.body
            if path.endswith("/batch") and status == 200:
                is_offered = transfer in json.loads(body)["transfers"]
                status, answer = (200, self.changed(reply.json())) if is_offered else (400, b"{}")
            elif status == 200 and path == self.path and "/objects/" in path:
                status = 403
            self.send_response(status)
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        do_PUT = do_POST = do_GET  # noqa: N815 - names of the standard library

        def changed(self, answer: dict) -> bytes:
            for name, link in (
                each for entry in answer["objects"] for each in entry.get("actions", {}).items()
            ):
                is_basic = transfer == "basic" or name == "verify"
                start = f"http://{gitea.user}@" if is_basic else "parts://"
                link["href"] = link["href"].replace(gitea.url, start + self.headers["Host"]) + SIGNATURE
                if is_basic:
                    del link["header"]["Authorization"]
            return json.dumps(answer | {"transfer": transfer}).encode()

    with serving(Front) as url:
        yield url


@pytest.mark.parametrize("transfer", ["basic", "parts"])
def test_links_with_a_user_name_and_the_servers_own_agent(team: Team, new_person, transfer: str) -> None:
    """Azure DevOps sends such links (issues 4655 and 5847 of git-lfs). Agents: its "Custom Transfer Agents" page."""
    ann, bob, gitea = team.ann, new_person("bob").install(), team.gitea
    (agent := ann.directory / "agent.py").write_text(AGENT)

    def configure(person: Person, work: Path) -> None:
        store_login(person, url.replace("//", f"//{gitea.user}:{gitea.token}@"))
        person.git("config", "lfs.url", f"{url}/{gitea.user}/{team.name}.git/info/lfs", cwd=work)
        person.git("config", "lfs.customtransfer.parts.path", sys.executable, cwd=work)
        person.git("config", "lfs.customtransfer.parts.args", f"-S {agent}", cwd=work)

    with in_front_of(gitea, transfer) as url:
        configure(ann, team.work)
        ann.environ["WORD"] = bob.environ["WORD"] = "only in the shell: Ann's node runs already"
        team.push(ann, team.work, "b.bin")
        team.push(ann, team.work, "c.bin", 8_500_000)
        bob.git("clone", "-q", team.work, clone := bob.directory / "clone", environ=SKIP)
        bob.git("remote", "set-url", "origin", team.url, cwd=clone)
        bob.ok("lfs", "install", cwd=clone)
        configure(bob, clone)
        bob.git("lfs", "pull", cwd=clone)
        team.assert_complete(clone)
        assert bob.node is not None
        if transfer == "parts":
            del ann.environ["WORD"]
            ann.commit(team.work, {"d.bin": secrets.token_bytes(3000)})
            refused = ann.try_git("push", "-q", "origin", "main", cwd=team.work)
            assert refused.code != 0
            assert "the transfer agent 'parts' failed: WORD is not set" in refused.err
