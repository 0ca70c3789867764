"""Test users, each with a home, a root, git and git-lfs. They run real processes, on loopback only."""

import base64
import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from http.client import HTTPResponse
from pathlib import Path
from random import Random
from typing import cast

import processes
import pytest
from processes import Done, Megalfs, Running, may_be_bare, wait_until

requires_git_lfs = pytest.mark.usefixtures("git_lfs")
GIT_S_MAX = 120.0
LFS_TYPE = "application/vnd.git-lfs+json"
GIT_CONFIG = """
[user]
    name = A Person
    email = person@example.invalid
[init]
    defaultBranch = main
[protocol "file"]
    allow = always
[advice]
    detachedHead = false
[filter "lfs"]
    process = git-lfs filter-process
    required = true
    clean = git-lfs clean -- %f
    smudge = git-lfs smudge -- %f
"""
# The result of `megalfs lfs install`, which is the same for all users of a machine.
_installed: dict[tuple[str, str | None], bytes] = {}


class Person(Megalfs):
    """One user of one machine. A single `install` is the only setup that git gets."""

    def __init__(self, directory: Path, environ: Mapping[str, str] | None = None) -> None:
        super().__init__(directory)
        self.environ = {name: v for name, v in self.environ.items() if not name.startswith("GIT_")}
        self.environ |= {
            "GIT_CONFIG_GLOBAL": str(directory / ".gitconfig"),
            "GIT_CONFIG_SYSTEM": str(directory / "system-gitconfig"),
            "GIT_TERMINAL_PROMPT": "0",
            "GIT_LFS_FORCE_PROGRESS": "1",
            "MEGALFS_ROOT": str(self.root),
            **(environ or {}),
        }
        (directory / ".gitconfig").write_text(GIT_CONFIG)

    def install(self) -> Person:
        """`megalfs lfs install`."""
        config = self.directory / ".gitconfig"
        before = config.read_text(), self.environ.get("PYTHONPATH")  # an earlier release writes its own agent
        if before not in _installed:
            self.ok("lfs", "install")
            _installed[before] = config.read_bytes()
        config.write_bytes(_installed[before])
        return self

    def try_git(
        self, *argv: object, cwd: Path | None = None, environ: Mapping[str, str] | None = None
    ) -> Done:
        """Runs git and accepts any exit code."""
        done = subprocess.run(
            [*self.prefix, "git", *may_be_bare(cwd), *map(str, argv)],
            cwd=cwd or self.directory,
            env=self.environ | dict(environ or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_S_MAX,
            check=False,
        )
        return Done(done.returncode, done.stdout.decode(), done.stderr.decode())

    def git(self, *argv: object, cwd: Path | None = None, environ: Mapping[str, str] | None = None) -> str:
        """Runs git, requires success, and returns its output."""
        done = self.try_git(*argv, cwd=cwd, environ=environ)
        assert done.code == 0, f"git {argv}: exit {done.code}\n{done.out}{done.err}"
        return done.out + done.err

    @contextmanager
    def git_running(
        self, *argv: object, cwd: Path, environ: Mapping[str, str]
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Starts git in its own process group, without waiting."""
        log = self.directory / "git-running.log"
        with (
            log.open("wb") as out,
            subprocess.Popen(
                [*self.prefix, "git", *map(str, argv)],
                cwd=cwd,
                env=self.environ | dict(environ),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)

    @property
    def node(self) -> dict[str, object] | None:
        """The contents of this root's `node.json`."""
        try:
            document = json.loads((self.root / "node.json").read_bytes())
        except OSError, ValueError:
            return None
        return document if isinstance(document, dict) else None

    @property
    def address(self) -> str:
        """`127.0.0.1:PORT` of the node that an agent started."""
        assert self.node is not None
        return f"127.0.0.1:{self.node['http_port']}"

    def kill_node(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Ends the node that an agent started, by its pid."""
        if (node := self.node) is None:
            return
        owner = cast("dict[str, int]", node["owner"])
        pid, started = owner["pid"], owner["started"]
        if not is_running(pid, started):  # a killed node leaves its file, and its pid may be in use again
            return
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return
        wait_until(lambda: not is_running(pid, started), f"the end of node {pid}")

    def new_repository(self, name: str = "work", **options: object) -> Path:
        """An empty work tree that tracks `*.bin`, with a bare remote, set up by `init-repo`.

        The remote cannot store large files. They come from the swarm, as if the remote were on another machine.
        """
        remote, work = self.directory / f"{name}.git", self.directory / name
        self.git("init", "-q", "--bare", remote)
        self.git("config", "lfs.storage", "/dev/null/none", cwd=remote)
        self.git("init", "-q", work)
        self.git("remote", "add", "origin", remote, cwd=work)
        (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
        self.git("add", "-A", cwd=work)
        self.git("commit", "-qm", "start", cwd=work)
        flags = [part for key, value in options.items() for part in (f"--{key}", value)]
        self.ok("lfs", "init-repo", "--name", f"swarm/{name}", *flags, cwd=work)
        return work

    def branch_from_start(self, work: Path) -> None:
        """Checks out a new branch `older` at the first commit."""
        first = self.git("rev-list", "--max-parents=0", "HEAD", cwd=work).strip()
        self.git("checkout", "-b", "older", first, cwd=work)

    def commit(self, work: Path, files: Mapping[str, bytes]) -> None:
        """Writes and commits files."""
        for name, content in files.items():
            (work / name).parent.mkdir(parents=True, exist_ok=True)
            (work / name).write_bytes(content)
        self.git("add", "-A", cwd=work)
        self.git("commit", "-qm", f"{len(files)} files", cwd=work)

    def close(self) -> None:
        """Stops the user's processes, including the node."""
        super().close()
        self.kill_node()


def received(person: Person) -> int:
    """Bytes of pieces that the node of a root has received from all sources since it started."""
    return int(str(person.ok("status", "--json").records[0]["bytes_in"]))


def until_served(person: Person, data: bytes) -> None:
    """Waits until a user's node serves an object. git-lfs gets a small one before the node has recorded it."""
    path = f"/v1/file/{oid_of(data)}"
    wait_until(lambda: processes.ask(person.address, path).body == data, "the node serves the object")


def until_announced(tracker: Running, data: bytes) -> None:
    """Waits until a tracker knows a holder of an object. A push does not wait for that."""
    path = f"/v1/peers/{oid_of(data)}"
    wait_until(lambda: bool(processes.ask(tracker.address, path).json()["peers"]), "an announcement")


def is_running(pid: int, started: int) -> bool:
    """Whether the process that began at `started` runs. A zombie holds its files while it has other threads."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return False
    return int(fields[19]) == started and (fields[0] not in "ZX" or int(fields[17]) > 1)


@pytest.fixture
def new_person(tmp_path: Path) -> Iterator[Callable[..., Person]]:
    """Creates users by name, and stops their processes at the end."""
    made: list[Person] = []

    def make(name: str, **environ: str) -> Person:
        made.append(Person(tmp_path / name, environ))
        return made[-1]

    yield make
    for each in made:
        each.close()


def ask(
    server: Running,
    path: str,
    body: object = None,
    *,
    method: str = "POST",
    login: str = "",
    repo: str = "team/model",
    headers: Mapping[str, str] | None = None,
) -> tuple[int, dict[str, object]]:
    """Sends one request to a node's LFS server. Returns the status and the body."""
    url = f"http://{server.address}/{repo}.git/info/lfs{path}"
    request = urllib.request.Request(url, method=method, headers=dict(headers or {}))
    request.add_header("Accept", LFS_TYPE)
    if login:
        request.add_header("Authorization", "Basic " + base64.b64encode(login.encode()).decode())
    data = body if isinstance(body, bytes) else None if body is None else json.dumps(body).encode()
    try:
        with cast("HTTPResponse", urllib.request.urlopen(request, data, timeout=60)) as response:
            return response.status, json.loads(response.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.loads(error.read())


def content(seed: int, size: int) -> bytes:
    """The same bytes for the same seed."""
    return Random(seed).randbytes(size)


def oid_of(data: bytes) -> str:
    """The oid, as in a pointer file."""
    return sha256(data).hexdigest()


def objects_in(git_directory: Path) -> set[str]:
    """The oids in the LFS storage of a clone."""
    return {path.name for path in (git_directory / "lfs" / "objects").glob("??/??/*") if path.is_file()}
