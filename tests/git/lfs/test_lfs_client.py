"""The LFS client obeys the server. Each response here is one of GitLab, Gitea, GitHub or their stores."""

import asyncio
import gzip
import json
import os
import subprocess
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from typing import ClassVar, NamedTuple

import pytest
from helpers_lfs import oid_of
from nodes import read_from, until

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.pull.patterns import Filter
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    TemporaryError,
)
from megalfs.git.agent.absent import placeholders
from megalfs.git.agent.login import log_in
from megalfs.git.agent.push import Push
from megalfs.git.lfs.client.addresses import moved_server
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.git_user import GIT_USER, GitUser
from megalfs.git.lfs_settings import LfsSettings

CONTENT = Random(3).randbytes(700_000)
OID = oid_of(CONTENT)


class Reply(NamedTuple):
    """One response of the server."""

    status: int = 200
    document: object = None
    headers: Mapping[str, str] = {}
    body: bytes | None = None


class Request(NamedTuple):
    """One request to the server, with header names in lower case."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes


class Scripted(BaseHTTPRequestHandler):
    """A scripted server: a function from requests to replies."""

    protocol_version = "HTTP/1.1"
    answer: ClassVar[Callable[[Request], Reply]]
    asked: ClassVar[list[Request]] = []
    clock: ClassVar[float] = 0.0

    @classmethod
    def date_time_string(cls, timestamp: float | None = None) -> str:  # type: ignore[override]
        return formatdate(timestamp or cls.clock or time.time(), usegmt=True)

    def _any(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(self.command, self.path, headers, self._take_body(headers))
        self.asked.append(request)
        reply = type(self).answer(request)
        body = json.dumps(reply.document).encode() if reply.body is None else reply.body
        self.send_response(reply.status)
        for name, value in {"Content-Length": str(len(body)), **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = _any  # noqa: N815 - names of the standard library

    def _take_body(self, headers: Mapping[str, str]) -> bytes:
        """RFC 9112 section 6.3: a request with both lengths may be an attack, and is refused by careful servers."""
        if headers.get("transfer-encoding") != "chunked":
            return self.rfile.read(int(headers.get("content-length", 0)))
        assert "content-length" not in headers
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def url() -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Scripted)
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    Scripted.asked, Scripted.clock = [], 0.0
    base = f"http://127.0.0.1:{server.server_address[1]}"
    reach.name([base])
    yield base
    server.shutdown()
    thread.join()
    server.server_close()


def with_client(
    work: Callable[[LfsClient], Awaitable[object]], logins: Mapping[str, str] | None = None
) -> object:
    """Runs a function with a client whose user has these logins, keyed by URL."""

    async def log_in(server: str, _: str) -> bytes:
        found = (logins or {}).get(server)
        return json.dumps({"header": {"Authorization": found}} if found else {}).encode()

    async def run() -> object:
        client = LfsClient(log_in)
        try:
            return await work(client)
        finally:
            await client.close()

    return asyncio.run(run())


def pushing(url: str, path: Path) -> Callable[[LfsClient], Awaitable[object]]:
    async def push(client: LfsClient) -> None:
        upload = await client.upload_to(f"{url}/r.git/info/lfs", Oid.parse(OID), len(CONTENT))
        assert upload is not None
        await client.put(upload, Oid.parse(OID), len(CONTENT), path, reached=lambda _: None)

    path.write_bytes(CONTENT)
    return push


def batch(**actions: object) -> Reply:
    return Reply(document={"objects": [{"oid": OID, "size": len(CONTENT), "actions": actions}]})


@pytest.mark.parametrize("name", ["Transfer-Encoding", "transfer-encoding"])
def test_uploads_to_gitlab_use_chunked_encoding(url: str, tmp_path: Path, name: str) -> None:
    """`upload_headers` of gitlab's lfs_api_controller.rb; behind HTTP/2 names are in lower case."""
    header = {"Authorization": "Basic eDp5", "Content-Type": "application/octet-stream", name: "chunked"}
    Scripted.answer = lambda asked: batch(upload={"href": f"{url}/put", "header": header})
    with_client(pushing(url, tmp_path / "a"))
    put = Scripted.asked[-1]
    assert (put.method, put.path, put.body) == ("PUT", "/put", CONTENT)
    assert put.headers["authorization"] == "Basic eDp5"


def test_a_server_never_gets_a_whole_damaged_object(url: str, tmp_path: Path) -> None:
    """A bucket behind a signed link stores any bytes."""
    Scripted.answer = lambda asked: batch(upload={"href": f"{url}/put"})
    push = pushing(url, tmp_path / "a")
    (tmp_path / "a").write_bytes(CONTENT[::-1])
    with pytest.raises(IntegrityError, match="wrong SHA-256"):
        with_client(push)
    assert all(len(each.body) < len(CONTENT) for each in Scripted.asked)


def test_each_action_has_its_own_headers(url: str, tmp_path: Path) -> None:
    """Upload headers do not go to the verify URL. A link may be relative. The server sets the content type."""
    upload = {"href": "/put?sign=1", "header": {"content-type": "x/y", "X-Store": "1", "Content-Length": "7"}}
    verify = {"href": f"{url}/verify", "header": {"X-Verify": "2"}}
    Scripted.answer = lambda asked: batch(upload=upload, verify=verify)
    with_client(pushing(url, tmp_path / "a"))
    question, put, told = Scripted.asked
    assert json.loads(question.body)["hash_algo"] == "sha256"
    assert (put.path, put.body, put.headers["content-type"]) == ("/put?sign=1", CONTENT, "x/y")
    assert "x-store" not in told.headers
    assert (told.headers["x-verify"], told.headers["content-type"]) == ("2", "application/vnd.git-lfs+json")
    assert json.loads(told.body) == {"oid": OID, "size": len(CONTENT)}


def test_a_failed_verify_action_fails_the_push(url: str, tmp_path: Path) -> None:
    answers = {"/put": Reply(), "/verify": Reply(404)}
    links = {name: {"href": f"{url}/{path}"} for name, path in (("upload", "put"), ("verify", "verify"))}
    Scripted.answer = lambda asked: answers.get(asked.path) or batch(**links)
    with pytest.raises(OriginRefusedError):
        with_client(pushing(url, tmp_path / "a"))


def test_an_upload_whose_link_expired_gets_a_new_one(url: str, tmp_path: Path) -> None:
    """S3 answers 403."""
    numbers = iter(range(9))

    def answer(asked: Request) -> Reply:
        if asked.method == "POST":
            return batch(upload={"href": f"{url}/put/{next(numbers)}"})
        return Reply(403 if asked.path == "/put/0" else 200)

    Scripted.answer = answer
    with_client(pushing(url, tmp_path / "a"))
    assert [each.path for each in Scripted.asked if each.method == "PUT"] == ["/put/0", "/put/1"]


def test_a_store_on_another_host_asks_for_a_login_of_its_own(url: str, tmp_path: Path) -> None:
    """The login goes only to its server. A link marked as authenticated causes no prompt."""
    other = url.replace("127.0.0.1", "localhost")
    reach.name([other])

    def answer(asked: Request) -> Reply:
        login = asked.headers.get("authorization")
        if asked.method == "POST":
            return batch(upload={"href": f"{other}/put"}) if login == "server" else Reply(401)
        return Reply(200 if login == "store" else 401)

    Scripted.answer = answer
    logins = {f"{url}/r.git/info/lfs": "server", f"{other}/": "store"}
    with_client(pushing(url, tmp_path / "a"), logins)
    assert [each.headers.get("authorization") for each in Scripted.asked] == [None, "server", None, "store"]


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("is_date", [False, True])
def test_requests_to_a_busy_server_wait_for_retry_after(url: str, status: int, *, is_date: bool) -> None:
    """The delay follows the server's clock, which may be wrong. No other request is sent earlier."""
    began: list[float] = []
    Scripted.clock = time.time() - 5000

    def answer(asked: Request) -> Reply:
        began.append(time.monotonic())
        if len(began) > 1:
            return batch(download={"href": f"{url}/a"})
        later = Scripted.date_time_string(timestamp=Scripted.clock + 2) if is_date else "1"
        return Reply(status, {}, {"Retry-After": later})

    Scripted.answer = answer

    async def ask(client: LfsClient) -> None:
        first = asyncio.create_task(client.find(f"{url}/one", Oid.parse(OID), 1))
        await until(lambda: bool(client._requests._not_before))
        await asyncio.gather(first, client.find(f"{url}/two", Oid.parse(OID), 1))

    with_client(ask)
    assert min(began[1:]) - began[0] > 0.9


def test_a_very_long_retry_after_is_reported_as_an_error(url: str) -> None:
    Scripted.answer = lambda asked: Reply(429, {"message": "enough"}, {"Retry-After": "86400"})
    with pytest.raises(TemporaryError, match="enough; the server asks for a retry in 86400 s"):
        with_client(lambda client: client.find(url, Oid.parse(OID), 1))


@pytest.mark.parametrize(
    ("reply", "kind", "said"),
    [
        (Reply(422, {"message": "size must be positive"}), OriginRefusedError, "size must be positive"),
        (Reply(413, body=b"<html>too large"), OriginRefusedError, "413"),
        (Reply(507, {"message": "no room"}), OriginRefusedError, "no room"),
        (Reply(403, {"message": "read only"}), NotAuthorisedError, "read only"),
        (Reply(404, {"message": "Not Found"}), NotFoundError, "Not Found"),
        (Reply(404, body=b"<html>"), NotFoundError, "does not exist"),
        (
            Reply(document={"objects": [{"oid": OID, "error": {"code": 410, "message": "gone"}}]}),
            NotFoundError,
            "gone",
        ),
        (
            Reply(document={"objects": [{"oid": OID, "error": {"code": 422, "message": "odd"}}]}),
            MegalfsError,
            "odd",
        ),
    ],
)
def test_refusals_include_the_servers_message(
    url: str, reply: Reply, kind: type[MegalfsError], said: str
) -> None:
    Scripted.answer = lambda asked: reply
    with pytest.raises(kind, match=said):
        with_client(lambda client: client.find(url, Oid.parse(OID), 1))


def test_answers_may_be_compressed(url: str) -> None:
    packed = gzip.compress(json.dumps(batch(download={"href": f"{url}/a"}).document).encode())
    Scripted.answer = lambda asked: Reply(headers={"Content-Encoding": "gzip"}, body=packed)
    assert with_client(lambda client: client.find(url, Oid.parse(OID), 1)).href == f"{url}/a"


def test_a_download_link_that_expires_is_renewed(url: str) -> None:
    """Imitates a store whose signed links expire. Here each is valid for two reads."""
    reads: dict[str, int] = {}

    def answer(asked: Request) -> Reply:
        if asked.method == "POST":
            return batch(download={"href": f"{url}/a?sign={len(Scripted.asked)}", "header": {"X-A": "1"}})
        reads[asked.path] = reads.get(asked.path, 0) + 1
        if reads[asked.path] > 2 or "x-a" not in asked.headers:
            return Reply(403)
        first, last = map(int, asked.headers["range"].removeprefix("bytes=").split("-"))
        told = {"Content-Range": f"bytes {first}-{last}/{len(CONTENT)}"}
        return Reply(206, headers=told, body=CONTENT[first : last + 1])

    Scripted.answer = answer

    async def read(client: LfsClient) -> bytes:
        action = await client.find(url, Oid.parse(OID), len(CONTENT))
        origin, size = Origin(action.href, proxies={}, headers=action.headers), 100_000

        def read_all() -> bytes:
            got = bytearray(len(CONTENT))
            for at in range(0, len(CONTENT), size):
                origin.fill_range(at, size, len(CONTENT))(memoryview(got)[at : at + size], lambda _: None)
            origin.close()
            return bytes(got)

        return await asyncio.to_thread(read_all)

    assert with_client(read) == CONTENT


def test_a_renamed_repository_is_followed(url: str) -> None:
    """Gitea redirects git to the repository, but tells git-lfs that it does not exist."""

    def answer(asked: Request) -> Reply:
        if asked.path.startswith("/new"):
            return batch(download={"href": f"{url}/a"})
        if asked.method == "GET":
            return Reply(307, headers={"Location": asked.path.replace("/old", "/new")})
        return Reply(404, {"message": "Not Found"})

    Scripted.answer = answer

    async def ask(client: LfsClient) -> str:
        await client.find(f"{url}/old.git/info/lfs", Oid.parse(OID), 1)
        return client.moved.newest(f"{url}/old.git/info/lfs")

    assert with_client(ask) == f"{url}/new.git/info/lfs"
    assert moved_server(f"{url}/old.git/info/refs", "https://elsewhere.invalid/x.git/info/refs") == ""


def test_git_settings_for_a_host_apply_to_every_request(url: str, tmp_path: Path) -> None:
    settings = LfsSettings({f"http.{url}/.extraheader": ["X-Gate: 1"], "http.extraheader": ["X-Other: 1"]})
    links = {name: {"href": f"{url}/{name}"} for name in ("upload", "verify")}
    Scripted.answer = lambda asked: batch(**links)

    async def push(client: LfsClient) -> None:
        GIT_USER.set(GitUser(settings, "refs/heads/topic"))
        await pushing(url, tmp_path / "a")(client)

    with_client(push)
    assert [each.headers.get("x-gate") for each in Scripted.asked] == ["1"] * 3
    assert json.loads(Scripted.asked[0].body)["ref"] == {"name": "refs/heads/topic"}


def test_settings() -> None:
    """tests/real compares these settings with git-lfs."""
    url = "https://git.example.org/team/model.git/info/lfs"
    git = {
        "lfs.https://git.example.org/team/model.locksverify": ["true"],
        "lfs.https://*.example.org.locksverify": ["false"],
        "remote.origin.url": ["forge:team/model"],
        "url.https://git.example.org/.insteadof": ["forge:"],
        "url.ssh://git@git.example.org/.pushinsteadof": ["forge:"],
    }
    settings = LfsSettings(git, {"lfs.pushurl": ["HTTPS://a/b"], "http.proxy": ["http://evil.invalid"]})
    assert settings.is_verifying_locks(url)
    assert not settings.is_verifying_locks("https://other.example.org/x")
    assert settings.is_verifying_locks("https://github.com/a/b.git/info/lfs")
    assert settings.remote_url("origin", is_push=False) == "https://git.example.org/team/model"
    assert settings.remote_url("origin", is_push=True) == "ssh://git@git.example.org/team/model"
    assert (settings.server(is_push=True), settings.server(is_push=False)) == ("https://a/b", "")
    assert settings.proxy(url) == ""


def test_patterns() -> None:
    assert Filter(("model-0000[12]*",)).is_wanted("dir/model-00001.bin")
    assert not Filter(("model-0000[12]*",)).is_wanted("model-00003.bin")
    assert not Filter(("*",), ("/dir/",)).is_wanted("dir/a.bin")


def test_what_a_push_sends() -> None:
    """The refs and paths follow from git's command line."""

    def git(*argv: str) -> str:
        if argv[0] == "config":
            return ""
        return "refs/heads/main\n" if argv[0] == "rev-parse" else f"a.txt\0{argv[-4]}\0"

    assert Push(git, "origin").ref == "refs/heads/main"
    assert Push(git, "origin", ["+topic:other"]).ref == "refs/heads/other"
    assert Push(git, "origin", ["+topic:other"]).paths() == {"a.txt", "topic"}
    assert Push(git, "origin", [":gone"]).paths() == set()


def test_a_large_download_obeys_a_long_retry_after(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    replies = [
        batch(download={"href": f"{url}/get"}),
        Reply(429, headers={"Retry-After": "60"}),
        Reply(body=CONTENT),
    ]
    Scripted.answer = lambda _: replies.pop(0)
    pauses: list[float] = []

    async def download(client: LfsClient) -> bytes:
        action = await client.find(f"{url}/r.git/info/lfs", Oid.parse(OID), len(CONTENT))
        with closing(Origin(action.href, proxies={}, headers=action.headers)) as origin:
            monkeypatch.setattr(origin.is_cut, "wait", pauses.append)
            return read_from(origin, 0, len(CONTENT))

    assert with_client(download) == CONTENT
    assert pauses == [60]


def test_a_committed_url_cannot_pass_options_to_ssh(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("GIT_SSH_COMMAND", "false")
    assert log_in("ssh://-V/r.git", "upload", directory=str(tmp_path)) == {"error": "not a host name: '-V'"}


def as_user(work: Callable[[LfsClient], Awaitable[object]], settings: Mapping[str, str]):
    async def run(client: LfsClient) -> object:
        GIT_USER.set(GitUser(LfsSettings({key: [value] for key, value in settings.items()})))
        return await work(client)

    return run


@pytest.mark.parametrize(
    ("given", "sent"),
    [("/a%2Fb/../%7e//c?s=%2f%3D+%7E:@&&x", ""), ("/a b/é?n=a b#part", "/a%20b/%C3%A9?n=a%20b")],
)
def test_a_link_is_sent_as_the_server_spelled_it(url: str, tmp_path: Path, given: str, sent: str) -> None:
    """Go's net/url keeps `RawPath` and `RawQuery`, and signatures depend on that."""
    Scripted.answer = lambda asked: batch(upload={"href": url + given})
    with_client(pushing(url, tmp_path / "a"))
    assert Scripted.asked[-1].path == (sent or given)


@pytest.mark.parametrize(("login", "sent"), [("ann:a%40b", "Basic YW5uOmFAYg=="), ("ann", "stored")])
def test_a_login_in_a_link_is_used(url: str, tmp_path: Path, login: str, sent: str) -> None:
    """`getCredURLForAPI` in lfsapi/auth.go of git-lfs: a user name without a password selects a stored login."""

    def answer(asked: Request) -> Reply:
        if asked.method == "POST":
            return batch(upload={"href": url.replace("//", f"//{login}@") + "/put"})
        return Reply(200 if asked.headers.get("authorization") == sent else 401)

    Scripted.answer = answer
    with_client(pushing(url, tmp_path / "a"), {url.replace("//", "//ann@") + "/": "stored"})
    assert (Scripted.asked[-1].body, Scripted.asked[-1].headers["authorization"]) == (CONTENT, sent)


@pytest.mark.parametrize(("value", "paths"), [("true", ["/push/a", "/pull/a"]), ("false", ["/old/a"] * 2)])
def test_links_are_rewritten_on_request(url: str, tmp_path: Path, value: str, paths: list[str]) -> None:
    """git-lfs-config(5), `lfs.transfer.enablehrefrewrite`."""
    Scripted.answer = lambda asked: batch(upload={"href": f"{url}/old/a"}, download={"href": f"{url}/old/a"})
    settings = {
        "lfs.transfer.enablehrefrewrite": value,
        f"url.{url}/pull/.insteadof": f"{url}/old/",
        f"url.{url}/push/.pushinsteadof": f"{url}/old/",
    }
    with_client(as_user(pushing(url, tmp_path / "a"), settings))
    found = with_client(as_user(lambda client: client.find(url, Oid.parse(OID), 1), settings))
    assert [Scripted.asked[1].path, found.href.removeprefix(url)] == paths


@pytest.mark.parametrize(("value", "counts"), [("2", [1, 2, 2]), ("0", [5]), ("many", [5])])
def test_the_batch_size_is_the_users(url: str, value: str, counts: list[int]) -> None:
    """git-lfs-config(5), `lfs.transfer.batchSize`: a value below 1 means the default."""
    Scripted.answer = lambda asked: Reply(document=json.loads(asked.body))

    async def ask(client: LfsClient) -> None:
        await asyncio.gather(*(client.upload_to(url, Oid(bytes([n]) * 32), 1) for n in range(5)))

    with_client(as_user(ask, {"lfs.transfer.batchsize": value}))
    assert sorted(len(json.loads(each.body)["objects"]) for each in Scripted.asked) == counts


def test_which_agents_of_the_user_are_offered() -> None:
    """git-lfs-config(5), `lfs.customtransfer.<name>.direction` and `lfs.basictransfersonly`."""
    git = {f"lfs.customtransfer.{name}.path": ["x"] for name in ("megalfs", "multipart", "xet")}
    git["lfs.customtransfer.xet.direction"] = ["Upload"]
    user = GitUser(LfsSettings(git, {"lfs.customtransfer.committed.path": ["x"]}), runs_custom=True)
    assert [user.custom_agents(each) for each in ("upload", "download")] == [
        ("multipart", "xet"),
        ("multipart",),
    ]
    git["lfs.basictransfersonly"] = ["true"]
    assert user.custom_agents("upload") == ()


def test_only_the_pushing_git_lfs_sees_a_placeholder(tmp_path: Path) -> None:
    """This process plays git-lfs. Any other process would take the zeros for the object."""
    absent, arrived = tmp_path / "objects/ab/cd/one", tmp_path / "objects/ab/cd/two"
    with placeholders(
        {str(absent): 5 << 30, str(arrived): 4}, os.getpid(), lambda path: Path(path).mkdir(exist_ok=True)
    ):
        assert absent.stat().st_size == 5 << 30
        assert subprocess.run(["test", "-e", absent], check=False).returncode == 1
        (tmp_path / "real").write_text("real")
        (tmp_path / "real").replace(arrived)
    assert list(absent.parent.iterdir()) == [arrived]
