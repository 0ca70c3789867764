"""A push checks the locks of exactly the commits that git sends, and only at a server that has locks."""

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from megalfs.git.agent import push as agent_push
from megalfs.git.agent import repository as agent_repository
from megalfs.git.agent.push import Push
from megalfs.git.lfs.setup import clone_settings
from megalfs.git.lfs_settings import LfsSettings

SETTINGS = {"lfs.url": ["https://forge.example/a.git/info/lfs"], "lfs.locksverify": ["true"]}
BRANCHES = ("main", "topic", "private")


def run(*argv: str, given: str = "") -> str:
    output = agent_repository.git(*argv, given=given)
    assert output is not None, argv
    return output


def commit(branch: str, path: str, parent: str = "") -> str:
    """One commit for `git fast-import`."""
    start = f"from refs/heads/{parent}\n" if parent else ""
    head = f"commit refs/heads/{branch}\ncommitter A <a@example.invalid> 1 +0000\ndata 0\n"
    return f"{head}{start}M 644 inline {path}\ndata 0\n\n"


@pytest.fixture(autouse=True)
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("no_proxy", "*")
    run("init", "-q", "-b", "main", "--template=")


@pytest.mark.parametrize(
    ("setting", "words", "expected"),
    [
        ("push.default=simple", "origin", "main"),
        ("push.default=matching", "origin", "main topic"),
        ("push.default=matching", "origin main", "main"),
        ("push.default=simple", "origin :", "main topic"),
        ("remote.origin.push=+:", "origin", "main topic"),
        ("remote.origin.mirror=yes", "origin", "main private topic"),
        ("remote.origin.mirror=false", "origin", "main"),
        ("push.default=simple", "./remote.git main", "main"),
    ],
)
def test_only_the_commits_that_git_sends_meet_locks(
    monkeypatch: pytest.MonkeyPatch, setting: str, words: str, expected: str
) -> None:
    def git(*argv: str) -> str | None:
        if "locks" in argv:
            return "".join(f"  {name}\teve\tID:1\n" for name in ("old", *BRANCHES))
        return agent_repository.git("-c", setting, *argv)

    shared = commit("base", "old")
    run("init", "-q", "--bare", "--template=", "remote.git")
    theirs = commit("main", "unfetched", "base") + "reset refs/heads/topic\nfrom refs/heads/base\n"
    run("--git-dir=remote.git", "fast-import", given=shared + theirs)
    run("fast-import", given=shared + "".join(commit(name, name, "base") for name in BRANCHES))
    monkeypatch.setattr(agent_push, "_read", lambda _: f"git push {words} ".replace(" ", "\0"))
    settings = LfsSettings({**SETTINGS, "remote.origin.url": ["./remote.git"]})
    refusal = Push.above(1, git, words.split(maxsplit=1)[0]).refusal(settings)
    assert refusal == ", ".join(f"{name} is locked by eve" for name in expected.split())


def test_the_server_is_told_the_ref_that_git_lfs_would_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def ref(command: str) -> str:
        monkeypatch.setattr(agent_push, "_read", lambda _: f"{command} ".replace(" ", "\0"))
        return Push.above(1, agent_repository.git, "origin").ref

    run("fast-import", given=commit("main", "a") + "reset refs/tags/v1\nfrom refs/heads/main\n")
    run("config", "branch.main.remote", "origin")
    run("config", "branch.main.merge", "refs/heads/up")
    assert ref("git push origin main") == ref("git push origin main:heads/main") == "refs/heads/main"
    assert ref("git push origin v1:v2") == "refs/tags/v2"
    assert ref("git-lfs push origin main") == "refs/heads/up"
    run("config", "push.default", "upstream")
    assert ref("git push") == ref("git push origin main") == "refs/heads/up"
    assert ref("git push origin HEAD") == "refs/heads/main"
    run("config", "remote.origin.push", "refs/heads/*:refs/heads/ann/*")
    assert ref("git push origin main") == "refs/heads/ann/main"


def test_a_push_url_that_equals_the_clones_server_is_the_users() -> None:
    url = "http://127.0.0.1:1/a.git/info/lfs"
    included = str(clone_settings(url, Path("/root")))
    settings = LfsSettings({"include.path": [included], "lfs.url": [url], "lfs.pushurl": [url]})
    assert (settings.users("lfs.url"), settings.users("lfs.pushurl")) == (None, url)


class Forge(BaseHTTPRequestHandler):
    """Answers lock requests with the status that begins the path. It redirects git for `old.git`."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(int(self.path[1:4]))
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(301 if "old.git" in self.path else 200)
        self.send_header("Location", self.path.replace("old.git", "new.git"))
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def forge() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Forge) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("path", "is_refused"),
    [("404/new.git", False), ("501/new.git", False), ("404/old.git", True), ("403/new.git", True)],
)
def test_a_server_without_locks_takes_a_push_but_a_renamed_repository_does_not(
    forge: str, path: str, is_refused: bool
) -> None:
    run("fast-import", given=commit("main", "a"))
    run("remote", "add", "origin", f"{forge}/{path}")
    settings = LfsSettings({"lfs.locksverify": ["true"], "remote.origin.url": [f"{forge}/{path}"]})
    assert bool(Push(agent_repository.git, "origin").refusal(settings)) == is_refused
