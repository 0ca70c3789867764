"""Stock git-lfs, without megalfs, against a node; and git-lfs with the agent, which then transfers only chunks."""

import base64
import json
import shutil
import threading
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

import pytest
from helpers_lfs import (
    Person,
    ask,
    content,
    new_person,
    objects_in,
    oid_of,
    received,
    requires_git_lfs,
    until_announced,
    until_served,
)
from processes import Done, Running, free_port, wait_until
from real.parts import GIT_LFS, GIT_LFS_NEWEST, Part, need

__all__ = ["new_person"]

NewPerson = Callable[..., Person]


def repository(person: Person, server: Running, login: str = "") -> Path:
    """A work tree with a bare remote, whose LFS server is the node."""
    remote, work = person.directory / "work.git", person.directory / "work"
    person.git("init", "-q", "--bare", remote)
    person.git("init", "-q", work)
    person.git("remote", "add", "origin", remote, cwd=work)
    (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
    at = f"{login}@" if login else ""
    person.git(
        "config",
        "-f",
        ".lfsconfig",
        "lfs.url",
        f"http://{at}{server.address}/team/model.git/info/lfs",
        cwd=work,
    )
    person.git("add", "-A", cwd=work)
    person.git("commit", "-qm", "start", cwd=work)
    return work


def log_in(person: Person, server: Running, token: str) -> None:
    """Stores a login as `git credential-store` does after the user has typed it."""
    stored = person.directory / "credentials"
    person.git("config", "--global", "credential.helper", f"store --file {stored}")
    stored.write_text(f"http://ann:{token}@{server.address}\n")


@requires_git_lfs
def test_stock_git_lfs_pushes_clones_and_locks(new_person: NewPerson) -> None:
    server = new_person("node").serve("node", "start")
    ann, bob = new_person("ann"), new_person("bob")
    work = repository(ann, server)
    files = {"a.bin": content(1, 2_000_000), "b.bin": content(2, 500), "zero.bin": b""}
    ann.commit(work, files)
    said = ann.git("push", "origin", "main", cwd=work)
    assert "(2/2)" in said
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    clone = bob.directory / "clone"
    assert all((clone / name).read_bytes() == data for name, data in files.items())

    ann.git("config", f"lfs.http://{server.address}/team/model.git/info/lfs.locksverify", "true", cwd=work)
    assert "Locked a.bin" in ann.git("lfs", "lock", "a.bin", cwd=work)
    assert "a.bin" in bob.git("lfs", "locks", cwd=clone)
    assert bob.try_git("lfs", "lock", "a.bin", cwd=clone).code != 0
    ann.commit(work, {"a.bin": content(3, 2_000_000)})
    ann.git("push", "origin", "main", cwd=work)
    assert "Unlocked a.bin" in ann.git("lfs", "unlock", "a.bin", cwd=work)
    assert ann.git("lfs", "locks", cwd=work).strip() == ""


@requires_git_lfs
def test_stock_git_lfs_resumes_after_the_node_was_killed(new_person: NewPerson) -> None:
    """The second run requests the rest with Range."""
    node, ann, bob = new_person("node", MEGALFS_LIMIT_UP="6M"), new_person("ann"), new_person("bob")
    listen = f"127.0.0.1:{free_port()}"
    server = node.serve("node", "start", listen=listen)
    work, data = repository(ann, server), content(11, 12_000_000)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    incomplete = clone / ".git/lfs/incomplete"
    with bob.git_running("lfs", "pull", cwd=clone, environ={}) as git:
        wait_until(
            lambda: any(part.stat().st_size > 4_000_000 for part in incomplete.glob("*")), "a third of it"
        )
        server.kill()
        git.wait(60)
    again = node.serve("node", "start", listen=listen)
    bob.git("lfs", "pull", cwd=clone)
    assert (clone / "a.bin").read_bytes() == data
    with urllib.request.urlopen(f"http://{again.address}/metrics", timeout=60) as reply:
        lines = [line.split() for line in reply.read().decode().splitlines()]
    [sent] = [float(line[1]) for line in lines if line[0] == 'megalfs_sent_bytes_total{via="http"}']
    assert sent < len(data) - 3_000_000


@requires_git_lfs
def test_a_token_is_needed_where_others_can_reach_the_node(new_person: NewPerson) -> None:
    node = new_person("node")
    server = node.serve("node", "start", listen="0.0.0.0:0")
    token = node.ok("lfs", "token", "ann").out.strip()
    assert node.ok("lfs", "token").out.split() == ["ann"]
    ann = new_person("ann")
    work = repository(ann, server)
    data = content(4, 300_000)
    ann.commit(work, {"a.bin": data})
    refused = ann.try_git("push", "origin", "main", cwd=work)
    assert refused.code != 0
    log_in(ann, server, token)
    ann.git("push", "origin", "main", cwd=work)
    lock = {"path": "a.bin"}
    assert ask(server, "/locks", lock)[0] == 401
    assert ask(server, "/locks", lock, login=f"ann:{token[:-1]}x")[0] == 401
    assert ask(server, "/locks", lock, login=f"ann:{token}")[0] == 201
    # Reading is open.
    bob = new_person("bob")
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data
    node.ok("lfs", "token", "ann", "--revoke")
    assert ask(server, "/locks/verify", {}, login=f"ann:{token}")[0] == 401


@requires_git_lfs
def test_a_file_locked_by_another_user_is_not_pushed(new_person: NewPerson) -> None:
    """git-lfs itself checks no locks when it uses an agent."""
    node, ann, bob = new_person("node"), new_person("ann"), new_person("bob").install()
    server = node.serve("node", "start", listen="0.0.0.0:0")
    for person, name in ((ann, "ann"), (bob, "bob")):
        log_in(person, server, node.ok("lfs", "token", name).out.strip())
        stored = person.directory / "credentials"
        stored.write_text(stored.read_text().replace("ann:", f"{name}:"))
    work = repository(ann, server)
    ann.commit(work, {"a.bin": content(1, 5000)})
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    clone = bob.directory / "clone"
    bob.git("config", f"lfs.http://{server.address}/team/model.git/info/lfs.locksverify", "true", cwd=clone)
    ann.git("lfs", "lock", "a.bin", cwd=work)
    bob.commit(clone, {"a.bin": content(2, 5000)})
    refused = bob.try_git("push", "origin", "main", cwd=clone)
    assert refused.code != 0
    assert "a.bin is locked by ann" in refused.err
    ann.git("lfs", "unlock", "a.bin", cwd=work)
    bob.git("push", "-q", "origin", "main", cwd=clone)


@requires_git_lfs
def test_an_allow_list_and_a_token(new_person: NewPerson) -> None:
    """On a node with an access list, a client with a token and no key can read, write and lock."""
    listed = new_person("listed").ok("auth", "init").out.strip()
    node = new_person("node", MEGALFS_ALLOW_KEYS=listed)
    server = node.serve("node", "start")
    token = node.ok("lfs", "token", "ann").out.strip()
    ann, bob, eve = new_person("ann"), new_person("bob"), new_person("eve").install()
    work, data = repository(ann, server), content(9, 400_000)
    ann.commit(work, {"a.bin": data})
    url = f"http://{server.address}/team/model.git/info/lfs"

    for wrong in ("", token[:-1] + "x"):
        log_in(ann, server, wrong)
        refused = ann.try_git("push", "origin", "main", cwd=work)
        assert refused.code != 0
        assert f"Git credentials for {url} not found" in refused.err
    for person in (ann, bob, eve):
        log_in(person, server, token)
    ann.git("push", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data
    assert "Locked a.bin" in ann.git("lfs", "lock", "a.bin", cwd=work)
    assert "a.bin" in bob.git("lfs", "locks", cwd=bob.directory / "clone")
    assert "Unlocked a.bin" in ann.git("lfs", "unlock", "a.bin", cwd=work)
    # With the agent, whose own key is not listed either.
    eve.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (eve.directory / "clone/a.bin").read_bytes() == data

    oid = oid_of(data)
    batch = {"operation": "download", "objects": [{"oid": oid, "size": len(data)}]}
    status, answer = ask(server, "/objects/batch", batch)
    assert status == 401
    assert "megalfs lfs token NAME" in str(answer["message"])
    for path, method in (("/locks", "GET"), ("/locks/verify", "POST"), ("/verify", "POST")):
        assert ask(server, path, None if method == "GET" else {}, method=method)[0] == 401
    assert ask(server, f"/objects/{oid}", data, method="PUT")[0] == 401
    with pytest.raises(urllib.error.HTTPError, match="401") as refusal:
        urllib.request.urlopen(f"http://{server.address}/v1/file/{oid}", timeout=60)
    refusal.value.close()
    # A token opens objects and nothing else of the node.
    basic = {"Authorization": "Basic " + base64.b64encode(f"ann:{token}".encode()).decode()}
    for path in ("/v1/status", f"/v1/file/{oid}/manifests", "/v1/names?name=x"):
        request = urllib.request.Request(f"http://{server.address}{path}", headers=basic)
        with pytest.raises(urllib.error.HTTPError, match="401") as refusal:
            urllib.request.urlopen(request, timeout=60)
        refusal.value.close()
    node.ok("lfs", "token", "ann", "--revoke")
    assert ask(server, "/objects/batch", batch, login=f"ann:{token}")[0] == 401


@requires_git_lfs
def test_hybrid_mode_moves_only_chunks_that_the_server_lacks(new_person: NewPerson) -> None:
    """The server offers `megalfs` to clients that have it. Other clients can still clone."""
    node = new_person("node")
    server = node.serve("node", "start")
    ann, bob, eve = new_person("ann").install(), new_person("bob").install(), new_person("eve")
    work, data = repository(ann, server), content(6, 6_000_000)
    ann.commit(work, {"a.bin": data})
    assert "no other machine" not in ann.git("push", "origin", "main", cwd=work)
    before = received(node)
    assert before >= len(data) - 1
    changed = data[:3_000_000] + b"an edit" + data[3_000_000:]
    ann.commit(work, {"a.bin": changed})
    ann.git("push", "origin", "main", cwd=work)
    after = received(node)
    assert 0 < after - before < 2_200_000
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == changed
    assert bob.node is not None
    eve.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (eve.directory / "clone/a.bin").read_bytes() == changed
    assert eve.node is None


@requires_git_lfs
def test_a_home_has_everything_when_git_push_returns(new_person: NewPerson) -> None:
    node = new_person("node")
    server = node.serve("node", "start", listen="0.0.0.0:0")
    token = node.ok("lfs", "token", "ann").out.strip()
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository(peer=server.address)
    ann.git("config", "megalfs.home", f"http://{server.address}/team/model.git/info/lfs", cwd=work)
    data = content(7, 700_000)
    ann.commit(work, {"a.bin": data, "b.bin": data[:1000]})
    refused = ann.try_git("push", "origin", "main", cwd=work)
    assert refused.code != 0
    assert "megalfs lfs token" in refused.err
    log_in(ann, server, token)
    said = ann.git("push", "origin", "main", cwd=work)
    assert "no other machine" not in said
    ann.kill_node()
    shutil.rmtree(ann.root)
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data
    assert objects_in(bob.directory / "clone/.git") == {oid_of(data), oid_of(data[:1000])}


@requires_git_lfs
@pytest.mark.parametrize("way", ["askpass", "header", "rewritten url"])
def test_logins_that_work_with_git_lfs_work_with_megalfs(new_person: NewPerson, way: str) -> None:
    """In an editor's terminal, or as CI services check out: no helper of this user knows the login."""
    listed = new_person("listed").ok("auth", "init").out.strip()
    node = new_person("node", MEGALFS_ALLOW_KEYS=listed)
    server = node.serve("node", "start")
    token = node.ok("lfs", "token", "ann").out.strip()
    ann, bob = new_person("ann"), new_person("bob").install()
    work, data = repository(ann, server), content(11, 300_000)
    ann.commit(work, {"a.bin": data, "b.bin": data[::-1]})
    log_in(ann, server, token)
    ann.git("push", "-q", "origin", "main", cwd=work)
    ann.ok("lfs", "init-repo", cwd=work)
    ann.git("push", "-q", "origin", "main", cwd=work)

    options, environ = [], {}
    if way == "askpass":
        program = bob.directory / "askpass"
        program.write_text(f'#!/bin/sh\ncase "$1" in Username*) echo ann;; *) echo {token};; esac\n')
        program.chmod(0o755)
        environ = {"GIT_ASKPASS": str(program)}
    elif way == "header":
        basic = base64.b64encode(f"ann:{token}".encode()).decode()
        options = ["-c", f"http.http://{server.address}/.extraheader=AUTHORIZATION: basic {basic}"]
    else:
        options = ["-c", f"url.http://ann:{token}@{server.address}/.insteadOf=http://{server.address}/"]
    bob.git("clone", "-q", *options, ann.directory / "work.git", "clone", environ=environ)
    assert (bob.directory / "clone/a.bin").read_bytes() == data
    # `megalfs pull` gets the login from its own environment.
    shutil.rmtree(bob.directory / "clone")
    bob.kill_node()
    shutil.rmtree(bob.root)
    skip = {"GIT_LFS_SKIP_SMUDGE": "1"}
    bob.git("clone", "-q", *options, ann.directory / "work.git", "clone", environ=skip)
    bob.environ |= environ
    bob.ok("pull", ".", cwd=bob.directory / "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data


@requires_git_lfs
def test_a_push_fails_if_the_repositorys_server_refuses_it(new_person: NewPerson) -> None:
    """The push fails as with plain git-lfs, until the repository stops using that server."""
    server = new_person("node").serve("node", "start", listen="0.0.0.0:0")  # wants a token
    ann, tracker = new_person("ann"), new_person("tracker").serve("tracker")
    work = repository(ann, server)
    ann.install().ok("lfs", "init-repo", cwd=work)
    ann.commit(work, {"a.bin": content(12, 200_000)})
    ann.git("remote", "set-url", "origin", "https://git.invalid/team/model.git", cwd=work)
    for _ in range(2):
        refused = ann.try_git("lfs", "push", "origin", "main", cwd=work)
        assert refused.code != 0
        assert "a.bin" in refused.err
        assert "401" in refused.err
        ann.git("config", "megalfs.tracker", f"http://{tracker.address}", cwd=work)
    assert "megalfs lfs init-repo --tracker URL --force" in refused.err
    ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker.address}", "--force", cwd=work)
    assert "people without megalfs" not in ann.git("lfs", "push", "origin", "main", cwd=work)
    until_announced(tracker, content(12, 200_000))
    eve = new_person("eve")
    eve.git("clone", "-q", work, "clone")
    assert (eve.directory / "clone/a.bin").read_bytes() == content(12, 200_000)
    # If the URL is not an LFS server, the push succeeds with a note.
    ann.git("config", "--file", ".lfsconfig", "lfs.url", f"httP://{server.address}/none", cwd=work)
    told = ann.git("lfs", "push", "origin", "main", cwd=work)
    assert "people without megalfs cannot get 1 of 1 objects" in told


@requires_git_lfs
def test_a_repositorys_existing_server_is_an_origin(new_person: NewPerson) -> None:
    """A team turns megalfs on. A clone needs no peer, and becomes one."""
    server = new_person("node").serve("node", "start")
    ann, bob, eve = new_person("ann"), new_person("bob").install(), new_person("eve").install()
    work, data = repository(ann, server), content(8, 900_000)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    ann.ok("lfs", "init-repo", cwd=work)
    assert server.address in (work / ".megalfs.toml").read_text()
    ann.git("push", "-q", "origin", "main", cwd=work)
    pat = new_person("pat")
    pat.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    pat.ok("pull", ".", cwd=pat.directory / "clone")
    assert (pat.directory / "clone/a.bin").read_bytes() == data
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data
    server.kill()
    until_served(bob, data)
    eve.git("clone", "-q", "-c", f"megalfs.peer={bob.address}", ann.directory / "work.git", "clone")
    assert (eve.directory / "clone/a.bin").read_bytes() == data


class CountingServer(BaseHTTPRequestHandler):
    """An LFS server that has objects, and counts the requests for them."""

    protocol_version = "HTTP/1.1"
    objects: ClassVar[dict[str, bytes]] = {}
    questions: ClassVar[list[int]] = []

    def do_POST(self) -> None:
        wanted = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["objects"]
        self.questions.append(len(wanted))
        padding = {"X-Padding": "x" * 4000}  # as long as signed links are
        for each in wanted:
            href = f"http://{self.headers['Host']}/{each['oid']}"
            each["actions"] = {"download": {"href": href, "header": padding}}
        self._answer(json.dumps({"objects": wanted}).encode())

    def do_GET(self) -> None:
        assert self.headers["X-Padding"]
        self._answer(self.objects[self.path.strip("/")])

    def _answer(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@requires_git_lfs
def test_many_small_files_need_few_batch_requests(new_person: NewPerson) -> None:
    """An object that is corrupt on the server is requested again, and reported. The others arrive."""
    ann, bob = new_person("ann"), new_person("bob").install()
    files = {f"{number}.bin": content(100 + number, 1000 + number) for number in range(120)}
    CountingServer.objects |= {oid_of(data): data for data in files.values()}
    server = ThreadingHTTPServer(("127.0.0.1", 0), CountingServer)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        ann.git("init", "-q", "work")
        work = ann.directory / "work"
        (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
        ann.commit(work, files)
        url = f"http://127.0.0.1:{server.server_address[1]}/x"
        ann.ok("lfs", "init-repo", "--server", url, cwd=work)
        shutil.rmtree(work / ".git/lfs/objects")
        bob.git("config", "--global", "megalfs.server", url)  # only the user may name one on this machine
        bob.git("clone", "-q", work, "clone")
        assert {name: (bob.directory / "clone" / name).read_bytes() for name in files} == files
        assert len(CountingServer.questions) < len(files) / 4, CountingServer.questions
        wrong = oid_of(files["77.bin"])
        CountingServer.objects[wrong] = b"x" * len(files["77.bin"])
        bob.kill_node()
        shutil.rmtree(bob.root)
        failed = bob.try_git("clone", "-q", work, "again")
        assert failed.code != 0
        assert f"77.bin ({wrong})" in failed.err
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@requires_git_lfs
@pytest.mark.parametrize("version", [GIT_LFS, GIT_LFS_NEWEST], ids=["installed", "newest"])
def test_wrong_bytes_of_a_longer_object_reach_neither_git_nor_the_store(
    new_person: NewPerson, version: Part
) -> None:
    """The node leaves the first check to git-lfs, and makes the next one itself."""
    data, wrong = content(11, 2 << 20), content(12, 2 << 20)
    CountingServer.objects[oid_of(data)] = wrong
    with ThreadingHTTPServer(("127.0.0.1", 0), CountingServer) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            ann = new_person("ann").install()
            url = f"http://127.0.0.1:{server.server_address[1]}/a.git"
            work = ann.new_repository(server=f"{url}/info/lfs")
            ann.commit(work, {"a.bin": data})
            ann.environ["PATH"] = f"{need(version)}:{ann.environ['PATH']}"
            ann.git("remote", "set-url", "origin", url, cwd=work)
            shutil.rmtree(work / ".git/lfs/objects")
            failed = ann.try_git("lfs", "fetch", cwd=work)
            assert failed.code != 0
            assert oid_of(wrong) in failed.err
            assert not objects_in(work / ".git")
            wait_until(lambda: not (ann.root / "lfs" / oid_of(data)).exists(), "the node drops the file")
            assert oid_of(wrong) not in ann.ok("ls", "--json").out
            assert f"megalfs: a.bin ({oid_of(data)})" in ann.try_git("lfs", "fetch", cwd=work).err
            CountingServer.objects[oid_of(data)] = data
            ann.git("lfs", "fetch", cwd=work)
            until_served(ann, data)
        finally:
            server.shutdown()


class BusyServer(BaseHTTPRequestHandler):
    """An LFS server that refuses each request once, and says when to retry."""

    objects: ClassVar[dict[str, bytes]] = {}
    asked: ClassVar[list[str]] = []

    def do_POST(self) -> None:
        [wanted] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["objects"]
        href = f"http://{self.headers['Host']}/{wanted['oid']}"
        answer = {"objects": [{**wanted, "actions": {"download": {"href": href}}}]}
        self._answer(json.dumps(answer).encode())

    def do_GET(self) -> None:
        self._answer(self.objects[self.path.strip("/")])

    def _answer(self, body: bytes) -> None:
        is_first = self.path not in self.asked
        self.asked.append(self.path)
        self.send_response(429 if is_first else 200)
        if is_first:
            self.send_header("Retry-After", "1")
        body = b"" if is_first else body
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@requires_git_lfs
def test_a_busy_server_is_retried_after_retry_after(new_person: NewPerson) -> None:
    """429 with Retry-After, from the Batch API and for the object, is handled as git-lfs handles it."""
    data = content(10, 300_000)
    oid = oid_of(data)
    BusyServer.objects, BusyServer.asked = {oid: data}, []
    server = ThreadingHTTPServer(("127.0.0.1", 0), BusyServer)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        ann = new_person("ann").install()
        work = ann.new_repository(server=f"http://127.0.0.1:{server.server_address[1]}/lfs")
        ann.commit(work, {"a.bin": data})
        shutil.rmtree(work / ".git/lfs/objects")
        ann.git("lfs", "pull", cwd=work)
        assert objects_in(work / ".git") == {oid}
        asked = Counter(BusyServer.asked)  # with one request of each kind that has no login
        assert asked.keys() == {"/lfs/objects/batch", f"/{oid}"}
        assert all(2 <= count <= 3 for count in asked.values())
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def prune(person: Person, work: Path) -> Done:
    """Prunes the objects that no branch needs and that the server reports having."""
    for key in ("fetchrecentrefsdays", "fetchrecentcommitsdays", "pruneoffsetdays"):
        person.git("config", f"lfs.{key}", "0", cwd=work)
    return person.try_git("lfs", "prune", "--verify-remote", cwd=work)


@requires_git_lfs
def test_the_server_confirms_only_objects_that_it_has(new_person: NewPerson) -> None:
    """`git lfs prune --verify-remote` trusts the server's answer, and deletes the last copy."""
    node, ann, bob = new_person("node"), new_person("ann"), new_person("bob")
    published, data = (
        node.directory / "own.bin",
        {"lost.bin": content(1, 5000), "own.bin": content(2, 90_000)},
    )
    published.write_bytes(data["own.bin"])
    server = node.serve("node", "start", published)
    work = repository(ann, server)
    ann.commit(work, data)
    ann.git("push", "-q", "origin", "main", cwd=work)
    # The node's operator moves a file of their own. The node must still keep what was pushed.
    published.unlink()
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/own.bin").read_bytes() == data["own.bin"]

    ann.git("rm", "-q", *data, cwd=work)
    ann.git("commit", "-qm", "nothing", cwd=work)
    ann.git("push", "-q", "origin", "main", cwd=work)
    lost = {"oid": oid_of(data["lost.bin"]), "size": 5000}
    (node.root / "lfs" / str(lost["oid"])).unlink()
    assert ask(server, "/verify", lost)[0] == 404
    assert "missing on remote" in prune(ann, work).err
    assert objects_in(work / ".git") == {oid_of(each) for each in data.values()}
    # After another push the server has the object again, so it may be pruned here.
    ann.git("lfs", "push", "--all", "origin", cwd=work)
    assert ask(server, "/verify", lost)[0] == 200
    assert prune(ann, work).code == 0
    assert objects_in(work / ".git") == set()


@requires_git_lfs
def test_the_last_copy_is_not_pruned(new_person: NewPerson) -> None:
    """git-lfs treats an agent's start as proof. Our agent starts only if another node has the objects."""
    tracker = new_person("tracker").serve("tracker")
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository(tracker=f"http://{tracker.address}")
    data = {"a.bin": content(1, 5000), "b.bin": content(2, 400_000)}
    ann.commit(work, data)
    ann.git("push", "-q", "origin", "main", cwd=work)
    # like a host that keeps no large files
    shutil.rmtree(ann.directory / "work.git/lfs", ignore_errors=True)
    ann.git("rm", "-q", *data, cwd=work)
    ann.git("commit", "-qm", "nothing", cwd=work)
    ann.git("push", "-q", "origin", "main", cwd=work)
    kept = prune(ann, work)
    assert kept.code != 0
    assert "nothing is pruned: 2 of 2 objects are only here" in kept.err
    for command in ("--verify-remote=true prune", "fetch --prune", "fetch -rp origin"):
        always = f"lfs.pruneverifyremotealways={'fetch' in command}"
        assert "nothing is pruned" in ann.try_git("-c", always, "lfs", *command.split(), cwd=work).err
    assert objects_in(work / ".git") == {oid_of(each) for each in data.values()}
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    bob.git("checkout", "-q", "HEAD~1", cwd=bob.directory / "clone")
    wait_until(lambda: prune(ann, work).code == 0, "bob's node announces its copies")
    assert objects_in(work / ".git") == set()


@requires_git_lfs
def test_a_home_that_lost_an_object_gets_it_again(new_person: NewPerson) -> None:
    """The home's owner has published the same file. The pushed object is stored separately from it."""
    node, ann = new_person("node"), new_person("ann").install()
    published, data = node.directory / "own.bin", content(3, 300_000)
    published.write_bytes(data)
    home = node.serve("node", "start", published)
    work = ann.new_repository(peer=home.address)
    ann.git("config", "megalfs.home", f"http://{home.address}/team/model.git/info/lfs", cwd=work)
    ann.commit(work, {"a.bin": data})
    kept = node.root / "lfs" / oid_of(data)
    ann.git("push", "-q", "origin", "main", cwd=work)
    published.unlink()
    assert kept.read_bytes() == data
    kept.unlink()
    ann.git("lfs", "push", "--all", "origin", cwd=work)
    assert kept.read_bytes() == data


@requires_git_lfs
def test_a_fetch_that_prunes_downloads_and_verifies(new_person: NewPerson) -> None:
    ann, bob = new_person("ann"), new_person("bob").install()
    work = repository(ann, new_person("node").serve("node", "start"))
    ann.commit(work, {"a.bin": content(1, 5000)})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    new = {"a.bin": content(2, 5000), "b.bin": content(3, 5000)}
    ann.commit(work, new)
    ann.git("push", "-q", "origin", "main", cwd=work)
    clone = bob.directory / "clone"
    bob.git("-c", "filter.lfs.process=git-lfs filter-process --skip", "pull", "-q", cwd=clone)
    for key in ("fetchrecentrefsdays", "fetchrecentcommitsdays", "pruneoffsetdays"):
        bob.git("config", f"lfs.{key}", "0", cwd=clone)
    assert objects_in(clone / ".git") == {oid_of(content(1, 5000))}
    bob.git("-c", "lfs.pruneverifyremotealways=true", "lfs", "fetch", "--prune", cwd=clone)
    assert objects_in(clone / ".git") == set(map(oid_of, new.values()))
