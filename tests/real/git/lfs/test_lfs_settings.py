"""git-lfs and megalfs must treat the same settings alike, in every place where git reads settings."""

import asyncio
import base64
import contextlib
import json
import os
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextvars import copy_context
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

import pytest
from certificates import write_certificate
from helpers_lfs import requires_git_lfs

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.pull.patterns import Filter
from megalfs.errors import NotFoundError
from megalfs.git.agent.login import log_in
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.git_user import GIT_USER, GitUser
from megalfs.git.lfs.server_url import usual_server
from megalfs.lfs.worktree.worktree import WorkTree

pytestmark = requires_git_lfs

OID = "ab" * 32
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{OID}\nsize 12345\n"


class Repository:
    """A work tree whose user has a separate home and no megalfs."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.home, self.top = directory / "home", directory / "work"
        self.home.mkdir()
        self._monkeypatch = monkeypatch
        for name in [*os.environ]:
            if name.startswith("GIT_") or name.lower().endswith("_proxy"):
                monkeypatch.delenv(name)
        monkeypatch.setenv("HOME", str(self.home))
        monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
        monkeypatch.setenv("GIT_TERMINAL_PROMPT", "0")
        (self.home / ".gitconfig").write_text("[user]\n\tname = A\n\temail = a@example.invalid\n")
        self.git("init", "-q", "-b", "main", self.top, cwd=directory)
        monkeypatch.chdir(self.top)

    def git(self, *argv: object, cwd: Path | None = None, is_failing: bool = False) -> str:
        """What git prints."""
        done = subprocess.run(
            ["git", *map(str, argv)],
            cwd=cwd or self.top,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert is_failing or done.returncode == 0, done.stderr
        return done.stdout

    def commit(self, names: Mapping[str, str]) -> None:
        """Commits files."""
        for name, text in names.items():
            path = self.top / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        self.git("add", "-A")
        self.git("commit", "-qm", "files")

    def set(self, place: str, settings: Mapping[str, str]) -> None:
        """Puts settings where git finds them."""
        match place:
            case "local" | "global":
                for key, value in settings.items():
                    self.git("config", f"--{place}", "--add", key, value)
            case "environment":
                self._monkeypatch.setenv("GIT_CONFIG_COUNT", str(len(settings)))
                for index, (key, value) in enumerate(settings.items()):
                    self._monkeypatch.setenv(f"GIT_CONFIG_KEY_{index}", key)
                    self._monkeypatch.setenv(f"GIT_CONFIG_VALUE_{index}", value)
            case "includeIf":
                for key, value in settings.items():
                    self.git("config", "--file", self.home / "more", "--add", key, value)
                self.git("config", "--global", f"includeIf.gitdir:{self.top}/.path", self.home / "more")
            case "command line":
                words = " ".join(f"'{key}'='{value}'" for key, value in settings.items())
                self._monkeypatch.setenv("GIT_CONFIG_PARAMETERS", words)
            case _:
                for key, value in settings.items():
                    self.git("config", "--file", place, "--add", key, value)


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    return Repository(tmp_path, monkeypatch)


class LoggingServer(BaseHTTPRequestHandler):
    """An empty LFS server that requires a login and records requests. It is also a proxy for every host."""

    asked: ClassVar[list[dict[str, str]]] = []
    wants_login: ClassVar[bool] = True

    def do_POST(self) -> None:
        wanted = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        told = {name.lower(): value for name, value in self.headers.items()}
        kept = {name: told[name] for name in ("authorization", "x-one", "x-two") if name in told}
        if "cookie" in told:  # git-lfs repeats it when it is asked for a login
            kept["cookie"] = told["cookie"].partition(";")[0]
        self.asked.append({"path": self.path, **kept})
        if self.wants_login and "authorization" not in told:
            return self._answer(401, {"message": "who are you?"})
        missing = {"code": 404, "message": "it has gone"}
        return self._answer(200, {"objects": [{**each, "error": missing} for each in wanted["objects"]]})

    def _answer(self, status: int, document: object) -> None:
        body = json.dumps(document).encode()
        self.send_response(status)
        if status == 401:
            self.send_header("WWW-Authenticate", "Basic realm=x")
        self.send_header("Content-Type", "application/vnd.git-lfs+json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def serving(certificate: tuple[Path, Path] | None = None, *, wants_client: bool = False) -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), LoggingServer)
    if certificate is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
        if wants_client:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(certificate[0])
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.handle_error = lambda *_: None  # type: ignore[method-assign]
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    LoggingServer.asked, LoggingServer.wants_login = [], True
    try:
        yield f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_address[1]}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def asked_by_git_lfs(repository: Repository) -> dict[str, str]:
    """The last request of `git lfs fetch`."""
    LoggingServer.asked.clear()
    repository.git("lfs", "fetch", "origin", "main", is_failing=True)
    return LoggingServer.asked[-1] if LoggingServer.asked else {}


def asked_by_megalfs(repository: Repository) -> dict[str, str]:
    """The last request of a client that has what an agent would tell it."""
    LoggingServer.asked.clear()
    settings = WorkTree(repository.top, repository.top / ".git/lfs").settings
    context = copy_context()  # later tests must not inherit this user's proxy and headers
    context.run(GIT_USER.set, GitUser(settings))
    server = context.run(usual_server, settings, "origin", repository.top, is_push=False)

    async def ask(place: str, operation: str) -> bytes:
        return json.dumps(log_in(place, operation, "origin")).encode()

    async def use_client() -> None:
        client = LfsClient(ask)
        try:
            with pytest.raises(NotFoundError):
                await client.find(server, Oid.parse(OID), 12345)
        finally:
            await client.close()

    reach.name([server])
    context.run(asyncio.run, use_client())
    return LoggingServer.asked[-1]


PLACES = ["local", "global", "environment", "includeIf", "command line"]


@pytest.mark.parametrize("place", PLACES)
def test_headers_and_a_login(repository: Repository, place: str) -> None:
    """A gateway in front of the server needs extra headers and a cookie. The login comes from ~/.netrc."""
    repository.commit({"a.bin": POINTER})
    with serving() as url:
        repository.git("remote", "add", "origin", f"{url}/team/model.git")
        (repository.home / ".netrc").write_text("machine 127.0.0.1\nlogin ann\npassword secret\n")
        (repository.home / "cookies").write_text("127.0.0.1\tFALSE\t/\tFALSE\t0\tgate\topen\n")
        general, special = "http.extraHeader", f"http.{url}/team.extraHeader"
        repository.set(place, {general: "X-One: no", special: "X-One: yes", "http.cookieFile": "~/cookies"})
        expected = asked_by_git_lfs(repository)
        assert expected["x-one"] == "yes"
        assert base64.b64decode(expected["authorization"].split()[1]) == b"ann:secret"
        assert asked_by_megalfs(repository) == expected


@pytest.mark.parametrize("place", [*PLACES, ".lfsconfig"])
def test_the_server(repository: Repository, place: str) -> None:
    """`.lfsconfig` may set `lfs.url` too, but its `extraHeader` is ignored."""
    LoggingServer.wants_login = False
    with serving() as url:
        LoggingServer.wants_login = False
        repository.git("remote", "add", "origin", f"{url}/team/model.git")
        repository.set(place, {"lfs.url": f"{url}/other", f"http.{url}.extraHeader": "X-Two: 2"})
        repository.commit({"a.bin": POINTER})
        expected = asked_by_git_lfs(repository)
        assert expected["path"] == "/other/objects/batch"
        assert ("x-two" in expected) == (place != ".lfsconfig")
        assert asked_by_megalfs(repository) == expected


def remembering(path: str) -> Callable[[Repository, str], None]:
    """Settings by which git knows the login of one repository only."""

    def prepare(repository: Repository, url: str) -> None:
        stored = repository.home / "stored"
        stored.write_text(url.replace("//", "//ann:secret@") + path + "\n")
        repository.set(
            "global", {"credential.helper": f"store --file {stored}", "credential.useHttpPath": "true"}
        )

    return prepare


def in_remote(repository: Repository, url: str) -> None:
    repository.git("remote", "set-url", "origin", url.replace("//", "//ann:s%40cret@") + "/team/model.git")


def wrong_netrc(repository: Repository, url: str) -> None:
    remembering("")(repository, url)
    repository.git("config", "--global", "credential.useHttpPath", "false")
    (repository.home / ".netrc").write_text("machine 127.0.0.1\nlogin bob\npassword old\n")


def by_alias(repository: Repository, url: str) -> None:
    repository.git("remote", "set-url", "origin", "forge:team/model.git")
    repository.set(
        "global", {f"url.{url}/.insteadOf": "forge:", "http.extraHeader": "Authorization: Basic eDp5"}
    )


def by_proxy(repository: Repository, url: str) -> None:
    repository.git("remote", "set-url", "origin", "http://forge.invalid/team/model.git")
    repository.set("global", {"http.proxy": url, "http.extraHeader": "Authorization: Basic eDp5"})


@pytest.mark.parametrize(
    "prepare", [remembering("/team/model.git"), in_remote, wrong_netrc, by_alias, by_proxy]
)
def test_logins(repository: Repository, prepare: Callable[[Repository, str], None]) -> None:
    repository.commit({"a.bin": POINTER})
    with serving() as url:
        repository.git("remote", "add", "origin", f"{url}/team/model.git")
        prepare(repository, url)
        expected = asked_by_git_lfs(repository)
        assert "authorization" in expected
        assert asked_by_megalfs(repository) == expected


@pytest.mark.parametrize("way", ["sslCAInfo", "sslVerify", "GIT_SSL_CAINFO", "GIT_SSL_NO_VERIFY", "sslCert"])
def test_certificates(repository: Repository, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    """A company's own CA, and a server that requires a client certificate."""
    LoggingServer.wants_login = False
    certificate = write_certificate(repository.home)
    repository.commit({"a.bin": POINTER})
    with serving(certificate, wants_client=way == "sslCert") as url:
        LoggingServer.wants_login = False
        repository.git("remote", "add", "origin", f"{url}/team/model.git")
        assert asked_by_git_lfs(repository) == {}
        match way:
            case "GIT_SSL_CAINFO":
                monkeypatch.setenv(way, str(certificate[0]))
            case "GIT_SSL_NO_VERIFY":
                monkeypatch.setenv(way, "true")
            case "sslVerify":
                repository.set("global", {f"http.{url}.sslVerify": "false"})
            case _:
                repository.set("global", {f"http.{url}.sslCAInfo": str(certificate[0])})
        if way == "sslCert":
            keys = dict(zip(("sslCert", "sslKey"), map(str, certificate), strict=True))
            repository.set("local", {f"http.{url}/.{name}": value for name, value in keys.items()})
        expected = asked_by_git_lfs(repository)
        assert expected["path"] == "/team/model.git/info/lfs/objects/batch"
        assert asked_by_megalfs(repository) == expected


@pytest.mark.parametrize("place", [*PLACES, ".lfsconfig"])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"lfs.url": "https://lfs.example.org/x"},
        {"remote.origin.lfsurl": "https://lfs.example.org/y"},
        {"remote.origin.lfsurl": "https://lfs.example.org/y", "lfs.url": "https://lfs.example.org/x"},
        {"url.https://real.example.org/.insteadOf": "https://git.example.org/"},
        {"lfs.storage": "~/objects"},
        {"lfs.storage": "objects"},
        {"lfs.storage": "/tmp/objects"},
    ],
)
def test_storage_and_server_match_git_lfs_env(
    repository: Repository, place: str, settings: dict[str, str]
) -> None:
    repository.git("remote", "add", "origin", "https://git.example.org/team/model")
    repository.set(place, settings)
    told = dict(line.partition("=")[::2] for line in repository.git("lfs", "env").splitlines())
    tree = WorkTree.find(repository.top)
    assert tree is not None
    assert str(tree.storage / "objects") == told["LocalMediaDir"]
    server = usual_server(tree.settings, "origin", repository.top, is_push=False)
    assert server == told["Endpoint"].partition(" (")[0]


FILES = [
    "a.bin", "b.BIN", "dir/a.bin", "dir/deep/a.bin", "dir/deep/x1.bin", "model-00001-of-2.bin", "model-00002-of-2.bin",
    "model-00003-of-2.bin", "other/dir/c.bin", "x[1].bin", "x-y.bin", "sp ace.bin", "deep/z.bin", "q?.bin", "éé.bin",
]  # fmt: skip
PATTERNS = [
    "a.bin", "/a.bin", "*.bin", "dir", "dir/", "/dir", "dir/*", "dir/**", "**/a.bin", "dir/**/a.bin", "**/deep/**",
    "model-0000[12]*", "model-0000[!1]*", "model-0000[^12]-*", "x[[]1].bin", r"x\[1\].bin", "x[a-z+-.]y.bin", "deep",
    "[[:alpha:]].bin", "[[:digit:]a].bin", "[[:upper:]].bin", "?.bin", "d*/a.bin", "d**p", "a.bin, dir/deep", "*/deep",
    "sp ace.bin", "q\\?.bin", "nothing", "*", "**", "dir/deep/x[0-9].bin", "model-0000[1-2]-of-?.bin",
    "[^a].bin", "[[:lower:]].bin", "é*",
]  # fmt: skip


def test_patterns(repository: Repository) -> None:
    repository.commit(dict.fromkeys(FILES, POINTER))
    tree, wrong = WorkTree.find(repository.top), {}
    assert tree is not None
    for pattern in PATTERNS:
        for flag in ("include", "exclude"):
            listed = repository.git(
                "-c", "core.quotePath=false", "lfs", "ls-files", "--name-only", f"--{flag}", pattern
            )
            wanted: Filter = tree.filter(**{"include": [], "exclude": [], flag: [pattern]})
            found = {name for name in FILES if wanted.is_wanted(name)}
            if found != set(listed.splitlines()):
                wrong[flag, pattern] = (found, listed.splitlines())
    assert not wrong


def test_a_pattern_in_lfsconfig(repository: Repository) -> None:
    repository.set(".lfsconfig", {"lfs.fetchinclude": "model-0000[12]*"})
    tree = WorkTree.find(repository.top)
    assert tree is not None
    assert [name for name in FILES if tree.filter([], []).is_wanted(name)] == FILES[5:7]
