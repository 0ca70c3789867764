"""Direct requests to a node's LFS server, and how the LFS client handles other servers."""

import asyncio
import json
import os
import signal
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import ClassVar, cast

import pytest
from helpers_lfs import Person, ask, content, new_person, oid_of
from nodes import running, until
from processes import Running

from megalfs.cli.main import main as megalfs
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import (
    NotAuthorisedError,
    NotFoundError,
    RemoteProtocolError,
    TemporaryError,
    UsageError,
)
from megalfs.git.lfs import objects
from megalfs.git.lfs.client.client import LfsClient
from megalfs.lfs.server.locks import LockedError, Locks
from megalfs.lfs.service import LfsService
from megalfs.lfs.transfers import downloads

__all__ = ["new_person"]

NewPerson = Callable[..., Person]


def test_upload_verify_and_download_through_the_batch_api(new_person: NewPerson) -> None:
    server = new_person("node").serve("node", "start")
    data = content(5, 200_000)
    oid = oid_of(data)
    wanted = {"operation": "upload", "transfers": ["basic"], "objects": [{"oid": oid, "size": len(data)}]}
    status, answer = ask(server, "/objects/batch", wanted)
    assert (status, answer["transfer"]) == (200, "basic")
    [entry] = cast("list[dict[str, dict[str, dict[str, str]]]]", answer["objects"])
    assert entry["actions"]["upload"]["href"].endswith(f"/team/model.git/info/lfs/objects/{oid}")
    # Wrong bytes, then the right ones, and a verification with the wrong size.
    assert ask(server, f"/objects/{oid}", data[:-1] + b"?", method="PUT")[0] == 422
    assert ask(server, "/verify", {"oid": oid, "size": len(data)})[0] == 404
    assert ask(server, f"/objects/{oid}", data, method="PUT")[0] == 200
    assert ask(server, "/verify", {"oid": oid, "size": len(data)})[0] == 200
    assert ask(server, "/verify", {"oid": oid, "size": len(data) - 1})[0] == 404
    status, answer = ask(server, "/objects/batch", wanted)
    assert "actions" not in cast("list[dict[str, object]]", answer["objects"])[0]
    status, answer = ask(
        server, "/objects/batch", wanted | {"operation": "download", "transfers": ["basic", "megalfs"]}
    )
    [entry] = cast("list[dict[str, dict[str, dict[str, str]]]]", answer["objects"])
    assert answer["transfer"] == "megalfs"
    assert server.address in entry["actions"]["download"]["header"]["Megalfs-Peers"]  # type: ignore[index]
    request = urllib.request.Request(
        entry["actions"]["download"]["href"], headers={"Range": "bytes=1000-1999"}
    )
    with urllib.request.urlopen(request, timeout=60) as response:
        assert (response.status, response.read()) == (206, data[1000:2000])


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({}, 422),
        ({"operation": "dance", "objects": []}, 422),
        ({"operation": "download", "objects": [{"oid": "x"}]}, 422),
        ({"operation": "download", "objects": [], "hash_algo": "sha1"}, 409),
        ({"operation": "download", "objects": [{"oid": "0" * 64, "size": 1}] * 1001}, 413),
        ([], 422),
        (b"{", 400),
        (b"[" * 2_000_000, 400),
        (b'{"objects":[' + b"[]," * 1_000_000 + b"1]}", 400),
    ],
)
def test_requests_that_are_refused(server_of_module: Running, body: object, status: int) -> None:
    code, answer = ask(server_of_module, "/objects/batch", body)
    assert code == status
    assert answer["message"]


def test_unknown_and_invalid_objects_get_per_object_errors(server_of_module: Running) -> None:
    objects = [{"oid": "0" * 64, "size": 1}, {"oid": "../../etc/passwd", "size": 1}]
    status, answer = ask(server_of_module, "/objects/batch", {"operation": "download", "objects": objects})
    found = cast("list[dict[str, dict[str, int]]]", answer["objects"])
    assert (status, [entry["error"]["code"] for entry in found]) == (200, [404, 422])


@pytest.fixture(scope="module")
def server_of_module(tmp_path_factory: pytest.TempPathFactory) -> object:
    """One node for all requests that change nothing."""
    from processes import Megalfs

    node = Megalfs(tmp_path_factory.mktemp("node"))
    yield node.serve("node", "start")
    node.close()


def test_locks(tmp_path: Path) -> None:
    locks = Locks(tmp_path / "locks.sqlite")
    made = [locks.create("r", f"{index}.bin", "ann") for index in range(5)]
    with pytest.raises(LockedError) as caught:
        locks.create("r", "3.bin", "bob")
    assert caught.value.lock == made[3]
    assert locks.create("other", "3.bin", "bob").owner == "bob"
    first, cursor = locks.find("r", limit=3)
    rest, end = locks.find("r", limit=3, cursor=cursor)
    assert ([*first, *rest], end) == (made, "")
    assert locks.find("r", path="2.bin") == ([made[2]], "")
    assert locks.find("r", lock_id=made[1].id) == ([made[1]], "")
    with pytest.raises(NotAuthorisedError):
        locks.remove("r", made[0].id, "bob", force=False)
    assert locks.remove("r", made[0].id, "bob", force=True) == made[0]
    with pytest.raises(NotFoundError):
        locks.remove("r", made[0].id, "ann", force=False)
    for path in ("", "a\0b", "x" * 5000):
        with pytest.raises(UsageError):
            locks.create("r", path, "ann")


def test_bad_requests_get_json_errors(new_person: NewPerson) -> None:
    """Every bad request gets one message that git-lfs shows. A bad object fails only that object."""
    node = new_person("node", MEGALFS_ADVERTISE="lfs.example.org:443")
    server = node.serve("node", "start")
    good = {"oid": oid_of(b"x"), "size": 1}
    status, answer = ask(
        server, "/objects/batch", {"operation": "upload", "objects": [good, {**good, "size": -1}]}
    )
    first, second = cast("list[dict[str, dict[str, int]]]", answer["objects"])
    assert (status, "upload" in first["actions"], second["error"]["code"]) == (200, True, 422)
    for path, body, method, expected in (
        ("/objects/batch", b"[" * 2_000_000, "POST", 400),
        ("/locks", b"[" * 2_000_000, "POST", 400),
        ("/objects/batch", b" " * 5_000_000, "POST", 413),
        ("/objects/batch", {"operation": "download", "objects": [], "transfers": ["tus"]}, "POST", 422),
        ("/objects/batch", None, "GET", 404),
        ("/nothing", None, "GET", 404),
        ("/locks", {"path": ["a"]}, "POST", 422),
        ("/locks", {"path": "../x"}, "POST", 422),
    ):
        status, answer = ask(server, path, body, method=method)
        assert (status, bool(answer["message"])) == (expected, True), path
    wanted = {"operation": "upload", "objects": [good]}
    for name in ("~ann/x+y", ".dot", "a%20b", "caf%C3%A9"):
        status, answer = ask(server, "/objects/batch", wanted, repo=name)
        assert f"/{name}.git/info/lfs/objects/" in json.dumps(answer), name


def test_links_use_the_clients_scheme_and_host(new_person: NewPerson) -> None:
    """Behind a TLS proxy, a login is never passed on to a plain HTTP link."""
    node = new_person("node", MEGALFS_ADVERTISE="lfs.example.org:443")
    server, good = node.serve("node", "start"), {"oid": oid_of(b"x"), "size": 1}
    token = node.ok("lfs", "token", "ann").out.strip()

    def link(**headers: str) -> tuple[str, bool]:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        _, answer = ask(
            server,
            "/objects/batch",
            {"operation": "upload", "objects": [good]},
            login=f"ann:{token}",
            headers=sent,
        )
        [entry] = cast("list[dict[str, dict[str, dict[str, object]]]]", answer["objects"])
        upload = entry["actions"]["upload"]
        return str(upload["href"]).partition("/team/")[0], "Authorization" in cast(
            "dict[str, str]", upload["header"]
        )

    assert link() == (f"http://{server.address}", True)
    assert link(Host="lfs.example.org") == ("https://lfs.example.org", True)
    assert link(Host="lfs.example.org", X_Forwarded_Proto="https") == ("https://lfs.example.org", True)
    assert link(X_Forwarded_Host="git.example.org", Forwarded="for=1.2.3.4;proto=https") == (
        "https://git.example.org",
        True,
    )
    assert link(X_Forwarded_For="1.2.3.4") == (f"http://{server.address}", False)
    status, answer = ask(server, "/locks", method="GET", headers={"Host": "evil.example.org"})
    assert (status, "host_names" in str(answer["message"])) == (403, True)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")
def test_other_users_of_the_machine_need_a_token(new_person: NewPerson) -> None:
    server = new_person("node").serve("node", "start")
    lock = {"path": "a.bin"}
    assert ask(server, "/locks", lock)[0] == 201
    url = f"http://{server.address}/team/model.git/info/lfs/locks"
    program = (
        "import sys, urllib.request, urllib.error\n"
        'try: urllib.request.urlopen(sys.argv[1], b\'{"path": "b.bin"}\')\n'
        "except urllib.error.HTTPError as error: print(error.code, error.read().decode())"
    )
    said = subprocess.run(
        ["/usr/bin/python3", "-c", program, url],
        user=65534,
        capture_output=True,
        text=True,
        check=True,
        cwd="/",
    )
    assert said.stdout.startswith("401")
    assert "megalfs lfs token" in said.stdout


class IllServer(BaseHTTPRequestHandler):
    """An LFS server with the faults that git-lfs tolerates."""

    tried: ClassVar[list[str]] = []
    stored: ClassVar[dict[str, bytes]] = {}

    def do_POST(self) -> None:
        self._take_body()
        self.tried.append(self.path)
        if self.path.startswith("/ill") and self.tried.count(self.path) < 3:
            return self._answer(502)
        base, name = f"http://{self.headers['Host']}", self.path.split("/")[1]
        link = {"href": f"{base}/moved/{name}", "header": {"X-Kept": "yes"}}
        entry: dict[str, object] = {"oid": OID, "size": 3, "authenticated": True}
        entry["_links" if name == "old" else "actions"] = {"upload": link, "download": link}
        if name == "late":
            link["expires_at"] = "2001-01-01T00:00:00Z"
        if name == "wrong":
            entry["oid"] = "0" * 64
        hash_algo = {"hash_algo": "md5"} if name == "md5" else {}
        return self._answer(200, json.dumps({"objects": [entry], **hash_algo}).encode())

    def do_PUT(self) -> None:
        body = self._take_body()
        self.tried.append(self.path)
        if self.path.startswith("/moved"):
            return self._answer(307, location=self.path.replace("moved", "store"))
        if self.tried.count(self.path) < 3:
            return self._answer(500)
        assert "Authorization" not in self.headers
        self.stored[self.path] = body
        return self._answer(200)

    def _take_body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def _answer(self, status: int, body: bytes = b"", *, location: str = "") -> None:
        self.send_response(status)
        if location:
            self.send_header("Location", location)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


OID = oid_of(b"abc")


def test_the_client_tolerates_the_server_faults_that_git_lfs_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Transient errors, redirects, authenticated links, old links, and responses that are refused."""
    (tmp_path / "abc").write_bytes(b"abc")
    server = ThreadingHTTPServer(("127.0.0.1", 0), IllServer)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    base = f"http://127.0.0.1:{server.server_address[1]}"
    reach.name([base])
    ssh = tmp_path / "ssh"
    ssh.write_text(f"""#!/bin/sh
[ "$*" = "-p 22 git@example.invalid git-lfs-authenticate /t/a.git upload" ] && echo '{{"href": "{base}/byssh"}}'
""")
    ssh.chmod(0o755)
    monkeypatch.setenv("GIT_SSH_COMMAND", str(ssh))

    async def use_client() -> None:
        client, oid = LfsClient(), Oid.parse(OID)
        places = {name: f"{base}/{name}" for name in ("ill", "old")}
        places["byssh"] = "ssh://git@example.invalid:22/t/a.git"
        try:
            for name, place in places.items():
                upload = await client.upload_to(place, oid, 3)
                assert upload is not None
                await client.put(upload, oid, 3, tmp_path / "abc", reached=lambda _: None)
                assert IllServer.stored[f"/store/{name}"] == b"abc"
            for name in ("late", "wrong", "md5"):
                with pytest.raises((TemporaryError, RemoteProtocolError)):
                    await client.find(f"{base}/{name}", oid, 3)
        finally:
            await client.close()

    try:
        asyncio.run(use_client())
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


class PickyServer(BaseHTTPRequestHandler):
    """Admits one user, who may write to one repository only. Both refusals have the same status."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        is_good = self.path.startswith("/ann/") and self.headers["Authorization"] not in {None, "wrong"}
        body = json.dumps({"objects": [{"oid": OID, "size": 3}]}).encode()
        self.send_response(200 if is_good else 401)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def picky_server() -> Iterator[str]:
    """The URL of a running `PickyServer`."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), PickyServer)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    base = f"http://127.0.0.1:{server.server_address[1]}"
    reach.name([base])
    yield base
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.parametrize(("typed", "is_let_in"), [(["wrong", "good"], True), (["wrong", "wrong"], False)])
def test_a_password_is_asked_for_again_but_not_for_each_file(
    picky_server: str, typed: list[str], is_let_in: bool
) -> None:
    asked = iter(typed)

    async def log_in(server: str, operation: str) -> bytes:
        assert (server, operation) == (f"{picky_server}/ann/model", "upload")
        return json.dumps({"header": {"Authorization": next(asked)}}).encode()

    async def use_client() -> None:
        client = LfsClient(log_in)
        try:
            for _ in range(3):
                uploads = [client.upload_to(f"{picky_server}/ann/model", Oid.parse(OID), 3) for _ in range(9)]
                answers = await asyncio.gather(*uploads, return_exceptions=True)
                kind = type(None) if is_let_in else NotAuthorisedError
                assert {type(each) for each in answers} == {kind}
        finally:
            await client.close()

    asyncio.run(use_client())


def test_a_login_is_kept_when_another_repository_refuses_it(
    picky_server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a user who pushes to a fork would be asked for the password again, by git too."""
    base = picky_server
    stored = tmp_path / "credentials"
    stored.write_text(base.replace("//", "//ann:secret@") + "\n")
    (tmp_path / "gitconfig").write_text(f"[credential]\n\thelper = store --file {stored}\n")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))

    async def use_client() -> None:
        client, oid = LfsClient(), Oid.parse(OID)
        try:
            assert await client.upload_to(f"{base}/ann/model", oid, 3) is None
            with pytest.raises(NotAuthorisedError):
                await client.upload_to(f"{base}/team/model", oid, 3)
        finally:
            await client.close()

    asyncio.run(use_client())
    assert "ann:secret" in stored.read_text()


# A node and `gc` remove the unfinished files of a killed node, and no others.


def age(monkeypatch: pytest.MonkeyPatch, *paths: Path) -> None:
    """Makes files old. All other files then seem old by our clock, but not by the file system's."""
    for path in paths:
        os.utime(path, (1, 1))
    monkeypatch.setattr(objects, "time", SimpleNamespace(time=lambda: time.time() + 7200))


def test_only_an_abandoned_upload_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with running(tmp_path, services=[LfsService]) as node:
            directory = node.store.root.path / "lfs"
            dead, live, new = (directory / f".{name}.0.incoming" for name in ("dead", "live", "new"))
            dead.touch()
            live.touch()
        async with running(tmp_path, services=[LfsService]):
            pass
        assert dead.exists(), "a short run cannot tell whether it is abandoned"
        monkeypatch.setattr(downloads, "ABANDONED_S", 0.01)
        async with running(tmp_path, services=[LfsService]):
            live.write_bytes(b"more")
            new.touch()
            age(monkeypatch, dead)
            await until(lambda: not dead.exists(), within_s=20)
        assert set(directory.glob("*.incoming")) == {live, new}

    asyncio.run(main())


def test_gc_removes_an_abandoned_upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        directory = objects.Objects(store).directory
    dead, live, whole = paths = [directory / name for name in (".a.0.incoming", ".b.0.incoming", "c" * 64)]
    for path in paths:
        path.touch()
    age(monkeypatch, dead, whole)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    for flags, left in ((["--dry-run"], {dead, live, whole}), ([], {live, whole})):
        environ = {"HOME": str(tmp_path), "MEGALFS_ROOT": str(store.root.path)}
        assert megalfs(["gc", *flags], environ) == 0
        assert set(directory.iterdir()) == left
