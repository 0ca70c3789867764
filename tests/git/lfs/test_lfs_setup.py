"""Which LFS server a repository has, what the repository may configure, and how the agent behaves."""

import json
import os
import resource
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from adversaries import flip
from helpers_lfs import Person, content, new_person, oid_of
from helpers_store import make_store

from megalfs.config import Settings
from megalfs.engine.publish.ingest import publish
from megalfs.engine.pull.patterns import Filter
from megalfs.errors import ConfigError
from megalfs.git.gitcmd import run_git
from megalfs.git.lfs.lookup import RepositoryFile, find_sources
from megalfs.git.lfs.server_url import as_reached, server_of
from megalfs.git.lfs.setup import stub_path
from megalfs.git.lfs.transfer import Transfer
from megalfs.lfs.transfers.unsynced import Unsynced
from megalfs.lfs.worktree.worktree import WorkTree
from megalfs.remotes import gittorrent_helper, remote_helper
from megalfs.syntax.hostport import HostPort

__all__ = ["new_person"]

NewPerson = Callable[..., Person]
INIT = (
    b'{"event":"init","operation":"download","remote":"origin","concurrent":true,"concurrenttransfers":8}\n'
)


@pytest.mark.parametrize(
    ("remote", "server"),
    [
        ("https://host/a/b", "https://host/a/b.git/info/lfs"),
        ("http://host:81/a/b.git/", "http://host:81/a/b.git/info/lfs"),
        ("git@host:a/b.git", "https://host/a/b.git/info/lfs"),
        ("ssh://git@host:22/a/b.git", "https://host/a/b.git/info/lfs"),
        ("git://host/a/b.git", "https://host/a/b.git/info/lfs"),
        ("file:///srv/a.git", "file:///srv/a.git"),
        ("megalfs::p2p://key/a.git", ""),
        ("nowhere", ""),
    ],
)
def test_the_server_that_a_remote_implies(tmp_path: Path, remote: str, server: str) -> None:
    assert server_of(remote, tmp_path) == server


@pytest.mark.parametrize(
    ("server", "remote", "expected"),
    [
        (
            "ssh://git@h.example:22/a/r.git",
            "https://ci:secret@h.example/a/r",
            "https://h.example/a/r.git/info/lfs",
        ),
        (
            "ssh://git@h.example:22/a/r.git",
            "http://h.example:3000/a/r.git",
            "http://h.example:3000/a/r.git/info/lfs",
        ),
        ("ssh://git@h.example/a/r.git", "https://h.example/fork/r.git", None),
        ("ssh://git@h.example/a/r.git", "git@h.example:a/r.git", None),
        ("https://lfs.example/a/r.git/info/lfs", "https://h.example/a/r.git", None),
        ("ssh://git@h.example/a/r.git", "", None),
    ],
)
def test_a_server_is_reached_by_the_remotes_protocol(server: str, remote: str, expected: str | None) -> None:
    """`None` means that the server's URL stays unchanged."""
    assert as_reached(server, remote) == (expected or server)


def test_a_node_that_git_started_ends_when_it_is_idle(new_person: NewPerson) -> None:
    ann = new_person("ann")
    assert ann.start("lfs", "node", "--idle", "1").wait().code == 0
    assert ann.node is None


# What a repository may configure


def test_a_repository_names_peers_and_trackers_and_nothing_else(caplog: pytest.LogCaptureFixture) -> None:
    text = (
        'peers = ["127.0.0.1:7427"]\ntrackers = ["http://127.0.0.1:80/t"]\norigins = ["http://127.0.0.1/x"]\n'
    )
    found = RepositoryFile.parse(text)
    assert found == RepositoryFile((HostPort("127.0.0.1", 7427),), ("http://127.0.0.1:80/t",))
    assert "'origins'" in caplog.text


@pytest.mark.parametrize(
    "text",
    [
        "peers = [",
        'peers = "127.0.0.1:1"',
        "peers = [1]",
        'peers = ["169.254.169.254:80"]',
        'peers = ["[fe80::1]:80"]',
        'peers = ["[::ffff:169.254.169.254]:80"]',
        'peers = ["0.0.0.0:80"]',
        'peers = ["224.0.0.1:80"]',
        'trackers = ["http://169.254.169.254/latest"]',
        'trackers = ["file:///etc/passwd"]',
        'trackers = ["http://user:password@127.0.0.1/"]',
        "peers = [" + '"127.0.0.1:1",' * 65 + "]",
    ],
)
def test_invalid_or_unsafe_repository_files_are_rejected(text: str) -> None:
    with pytest.raises(ConfigError):
        RepositoryFile.parse(text)


@pytest.mark.parametrize(
    ("remote", "servers"),
    [
        ("https://h.example/a/r", ["https://h.example/a/r.git/info/lfs"]),
        (
            "https://me:secret@h.example/me/r",
            ["https://h.example/a/r.git/info/lfs", "https://h.example/me/r.git/info/lfs"],
        ),
        (
            "https://elsewhere.example/me/r",
            ["https://h.example/a/r.git/info/lfs", "https://elsewhere.example/me/r.git/info/lfs"],
        ),
        ("/srv/r.git", ["https://h.example/a/r.git/info/lfs"]),
    ],
)
def test_a_fork_has_a_server_of_its_own(remote: str, servers: list[str]) -> None:
    """The same holds for a renamed repository. Either server may have an object."""
    text = 'servers = ["https://h.example/a/r.git/info/lfs"]'
    assert list(find_sources(Settings(), {}, text, "here", remote=remote).servers) == servers


def test_sources_named_only_by_the_repository_are_untrusted() -> None:
    mine, theirs = HostPort("127.0.0.1", 1), HostPort("127.0.0.1", 2)
    text = f'peers = ["{mine}", "{theirs}"]\ntrackers = ["http://127.0.0.1:3"]\n'
    found = find_sources(
        Settings(peers=(mine,)), {"megalfs.peer": ["127.0.0.1:4"]}, text, ".megalfs.toml at HEAD"
    )
    assert found.sources.peers == (mine, HostPort("127.0.0.1", 4), theirs)
    assert found.sources.strangers == {"127.0.0.1:2", "127.0.0.1:3"}
    assert "127.0.0.1:1, 127.0.0.1:4 of your configuration" in found.description
    assert "trackers http://127.0.0.1:3 of .megalfs.toml at HEAD" in found.description


# The agent


@pytest.fixture
def stub(tmp_path: Path) -> Iterator[Callable[[], subprocess.Popen[bytes]]]:
    """Starts agents as git-lfs does, on a root whose node seems to run (this process)."""
    root, stat = tmp_path / "root", Path(f"/proc/{os.getpid()}/stat").read_text()
    root.mkdir()
    owner = {"pid": os.getpid(), "started": int(stat.rpartition(")")[2].split()[19])}
    (root / "node.json").write_text(json.dumps({"owner": owner, "listen": "127.0.0.1:9", "http_port": 9}))
    started: list[subprocess.Popen[bytes]] = []

    def start() -> subprocess.Popen[bytes]:
        started.append(
            subprocess.Popen(
                [sys.executable, "-I", "-S", str(stub_path())],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env={**os.environ, "MEGALFS_ROOT": str(root)},
                cwd=tmp_path,
            )
        )
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()


def test_init_is_answered_quickly(stub: Callable[[], subprocess.Popen[bytes]]) -> None:
    """git-lfs starts eight agents in turn. The machine is shared, so the best CPU time of ten runs counts."""
    lives = []
    for _ in range(10):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        out, _ = stub().communicate(INIT, timeout=60)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        assert json.loads(out) == {}
        lives.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
    assert min(lives) < 0.060
    process = stub()
    assert process.stdin is not None
    assert process.stdout is not None
    answers = []
    for _ in range(30):
        begun = time.monotonic()
        process.stdin.write(INIT)
        process.stdin.flush()
        process.stdout.readline()
        answers.append(time.monotonic() - begun)
    assert min(answers) < 0.020


def test_the_agent_exits_on_terminate_or_a_closed_pipe(stub: Callable[[], subprocess.Popen[bytes]]) -> None:
    for last in (b'{"event":"terminate"}\n', b""):
        process = stub()
        out, err = process.communicate(INIT + last, timeout=60)
        assert (process.returncode, out, err) == (0, b"{}\n", b"")


def test_a_node_that_does_not_answer_is_reported(stub: Callable[[], subprocess.Popen[bytes]]) -> None:
    """Progress comes first, so that the other agents may begin; then one `complete` with the reason."""
    process, oid = stub(), "ab" * 32
    assert process.stdin is not None
    assert process.stdout is not None
    request = json.dumps({"event": "download", "oid": oid, "size": 1000, "action": None}).encode() + b"\n"
    process.stdin.write(INIT + request)
    process.stdin.flush()
    lines = [json.loads(process.stdout.readline()) for _ in range(3)]
    assert lines[0] == {}
    assert lines[1] == {"event": "progress", "oid": oid, "bytesSoFar": 1, "bytesSinceLast": 1}
    assert lines[2]["event"] == "complete"
    assert oid in lines[2]["error"]["message"]
    assert "megalfs status" in lines[2]["error"]["message"]
    assert process.communicate(b'{"event":"terminate"}\n', timeout=60)[0] == b""


def test_an_unknown_operation_is_refused_at_init(stub: Callable[[], subprocess.Popen[bytes]]) -> None:
    out, _ = stub().communicate(INIT.replace(b"download", b"dance"), timeout=60)
    assert "dance" in json.loads(out)["error"]["message"]


def test_a_bad_request_fails_alone(new_person: NewPerson) -> None:
    """The agent skips malformed lines, answers invalid requests, and completes the last request."""
    ann = new_person("ann")
    work = ann.new_repository()
    good = work / "good"
    good.write_bytes(content(1, 1000))
    oid = oid_of(good.read_bytes())
    noise = [
        b'{"event":"down',
        b"[]",
        b"null",
        b"\xff\xfe",
        b"[" * 100_000,
        b"x" * (3 << 20),
        b'{"event":"dance"}',
    ]
    bad: list[dict[str, object]] = [
        {"event": "download", "oid": "../../x", "size": 5},
        {"event": "download", "oid": oid, "size": -5},
        {"event": "download", "oid": oid, "size": "5"},
        {"event": "download", "size": 5},
        {"event": "upload", "oid": oid, "size": 1000, "path": str(work / "missing")},
        {"event": "upload", "oid": oid, "size": 1000, "path": 5},
        {"event": "upload", "oid": oid_of(b"other"), "size": 1000, "path": str(good)},
    ]
    last = {"event": "upload", "oid": oid, "size": 1000, "path": str(good)}
    lines = [*noise, *(json.dumps(each).encode() for each in (*bad, last))]
    with subprocess.Popen(
        [sys.executable, "-I", "-S", str(stub_path())],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=ann.environ | {"MEGALFS_ROOT": str(ann.root)},
        cwd=work,
    ) as agent:
        assert agent.stdin is not None
        assert agent.stdout is not None
        agent.stdin.write(INIT + b"".join(line + b"\n" for line in lines))
        agent.stdin.flush()
        ends: list[dict[str, object]] = []
        while len(ends) <= len(bad) and (line := agent.stdout.readline()):
            ends += [message for message in [json.loads(line)] if message.get("event") == "complete"]
        agent.stdin.write(b'{"event":"terminate"}\n')
    assert agent.returncode == 0
    assert [each["oid"] for each in ends] == [str(each.get("oid")) for each in (*bad, last)]
    assert ["error" in each for each in ends] == [True] * len(bad) + [False]


def test_notes_go_to_git_lfs_and_to_no_other_terminal() -> None:
    """When another program started the agent, its messages used to reach all shells above it."""
    tell = "import sys; sys.path.insert(0, sys.argv[1]); from megalfs.git.agent.parent import tell; tell('a note')"
    command = shlex.join([sys.executable, "-I", "-S", "-c", tell, str(stub_path().parents[2])])
    for closed in ("exec 2>/dev/null;", "", "", ""):
        command = shlex.join(["sh", "-c", f"{closed} {command}; exit $?"])
    done = subprocess.run(shlex.split(command), capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")


def test_unsynced_objects_are_hashed_again_after_a_restart(tmp_path: Path) -> None:
    """Large objects are handed over before they are synced. The list of unsynced ones outlives the node."""
    with make_store(tmp_path) as store:
        paths = [tmp_path / name for name in ("whole", "damaged", "synced")]
        for index, path in enumerate(paths):
            path.write_bytes(content(index, 300_000))
        oids = [publish(store, path).oid for path in paths]
        before = Unsynced(store, tmp_path)
        for oid, path in zip(oids, paths, strict=True):
            before.add(oid, path)
        before.settle(oids[2])
        flip(paths[1], 100_000)

        after = Unsynced(store, tmp_path)
        left = after.withdraw()
        assert left == oids[:2]
        assert [store.at(path) is not None for path in paths] == [False, False, True]
        after.recheck(left)
        assert [store.at(path) is not None for path in paths] == [True, False, True]
        assert Unsynced(store, tmp_path).withdraw() == []


# The LFS server of a `gittorrent://` remote follows the remote's URL.


def test_the_lfs_server_follows_set_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def server_after(key: str, owner: str) -> str:
        url = f"https://git.invalid/{owner}/tiny"
        run_git(tmp_path, "config", f"remote.origin.{key}", f"gittorrent::{url}")
        gittorrent_helper.ServerRemote("origin", url).list_refs(for_push=True)
        return run_git(tmp_path, "config", "remote.origin.lfsurl").decode().strip()

    run_git(tmp_path, "init", "--quiet")
    monkeypatch.setenv("GIT_DIR", str(tmp_path / ".git"))
    monkeypatch.setattr(remote_helper, "choose_root", lambda _: tmp_path / "root")
    monkeypatch.setattr(gittorrent_helper, "git_with_server", lambda *_, **__: (0, b""))
    for owner in ("public", "private"):
        assert server_after("url", owner) == f"https://git.invalid/{owner}/tiny.git/info/lfs"
    assert "/private/" in server_after("pushurl", "other")
    run_git(tmp_path, "config", "remote.origin.lfsurl", "https://own.invalid")
    assert server_after("url", "third") == "https://own.invalid"


# A pattern that is no valid regex is no error. A reversed range is empty.


@pytest.mark.parametrize(
    ("pattern", "expected"), [("m-[9-10]", "0"), ("m-[9-1]", ""), ("m-[!9-1]", "0159a"), ("//", "")]
)
def test_a_reversed_range_or_an_empty_path_is_no_error(pattern: str, expected: str) -> None:
    assert "".join(each for each in "0159a" if Filter((pattern,)).is_wanted(f"m-{each}")) == expected


# A relative path in git's settings begins in the directory of git-lfs, not in that of the node.


SERVER = "https://forge.example/a.git/info/lfs"


def test_a_transfer_finds_files_from_the_directory_of_its_agent() -> None:
    paths = {"sslcapath": "cas", "sslcert": "me.pem", "sslkey": "/me.key", "cookiefile": ".git/cookies"}
    git = {f"http.{name}": [path] for name, path in paths.items()}
    body = {
        "oid": "0" * 64,
        "size": 1,
        "storage": "/s",
        "session": "",
        "text": "",
        "where": "",
        "top": "/clone",
    }
    settings = Transfer.parse({**body, "git": git}).user.settings
    assert settings.authorities(SERVER) == ("", "/clone/cas")
    assert settings.certificate(SERVER) == ("/clone/me.pem", "/me.key")
    assert settings.cookie_file(SERVER) == "/clone/.git/cookies"
    settings = Transfer.parse({**body, "git": {"http.sslcainfo": ["ca.pem"]}}).user.settings
    assert (settings.authorities(SERVER), settings.cookie_file(SERVER)) == (("/clone/ca.pem", ""), "")


def test_a_pull_from_outside_finds_files_in_the_work_tree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    top = tmp_path / "work"
    subprocess.run(["git", "init", "-q", top], check=True)
    subprocess.run(["git", "-C", top, "config", "http.cookieFile", "cookies"], check=True)
    (top / "below").mkdir()
    for here, base in ((tmp_path, top), (top / "below", top / "below")):
        monkeypatch.chdir(here)
        assert WorkTree(top, top / ".git/lfs").settings.cookie_file(SERVER) == str(base / "cookies")
