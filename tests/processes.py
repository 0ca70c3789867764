"""Real megalfs processes for tests: own root, own port, output kept, stopped by pid.

A server listens on port 0 and says in its `ready` record which port it got, so two tests never race for one.
"""

import atexit
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import SystemRandom
from tempfile import gettempdir
from typing import Any

import warm

REPOSITORY = Path(__file__).resolve().parent.parent
READY_S_MAX = 60.0
RUN_S_MAX = 120.0
POLL_S = 0.02


def wait_until(check: Callable[[], bool], what: str, *, timeout_s: float = READY_S_MAX) -> None:
    """Polls until `check` holds; the only place where tests wait. Leaves half the time to the awaited process."""
    deadline_s = time.monotonic() + timeout_s
    pause = threading.Event()
    asked_at = time.monotonic()
    while not check():
        assert time.monotonic() < deadline_s, f"not within {timeout_s} s: {what}"
        pause.wait(max(POLL_S, time.monotonic() - asked_at))
        asked_at = time.monotonic()


def environment(home: Path, more: Mapping[str, str] | None = None) -> dict[str, str]:
    """This process's environment without megalfs settings, with `home` as the home directory."""
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(("MEGALFS", "MEGAENGINE"))
    }
    kept |= {"HOME": str(home), "XDG_CONFIG_HOME": str(home / ".config"), "NO_PROXY": "*"}
    kept["MEGALFS_DISCOVER"] = "false"  # no multicast; the test of the LAN asks for it, on loopback
    kept["MEGALFS_LISTEN"] = "127.0.0.1:0"  # else a link names the default port, which another test may take
    kept["MEGALFS_KEEP_LOAD_WAIT"] = "0s"  # tests read kept files to see when the path has moved
    kept["MEGALFS_HUB_UPSTREAM"] = ""  # tests have their own: stand_in_hub.py
    programs = Path((more or {}).get("PYTHONPATH", REPOSITORY), "bin")  # an installed release has its own
    kept["PATH"] = os.pathsep.join([str(programs if programs.is_dir() else warm.directory()), kept["PATH"]])
    kept["PYTHONPATH"] = os.pathsep.join([str(REPOSITORY), *filter(None, [kept.get("PYTHONPATH")])])
    return kept | dict(more or {})


@dataclass(frozen=True)
class Done:
    """A command that ended."""

    code: int
    out: str
    err: str

    @property
    def records(self) -> list[dict[str, object]]:
        """The JSON objects on stdout."""
        return [json.loads(line) for line in self.out.splitlines()]


@dataclass
class Running:
    """A command that may still run; its output goes to files, so that it never blocks on a full pipe."""

    process: subprocess.Popen[bytes]
    out_path: Path
    err_path: Path
    ready: dict[str, object] = field(default_factory=dict)

    @property
    def out(self) -> str:
        """What it has printed on stdout so far."""
        return self.out_path.read_text()

    @property
    def err(self) -> str:
        """What it has printed on stderr so far."""
        return self.err_path.read_text()

    @property
    def records(self) -> list[dict[str, object]]:
        """The JSON objects that are complete on stdout."""
        return [json.loads(line) for line in self.out.split("\n")[:-1]]

    @property
    def address(self) -> str:
        """`127.0.0.1:PORT` of a server."""
        return f"127.0.0.1:{self.ready['port']}"

    @property
    def link(self) -> str:
        """The first link that it published."""
        return str(next(record["link"] for record in self.records if "link" in record))

    def wait(self, *, timeout_s: float = RUN_S_MAX) -> Done:
        """Waits until it ends by itself."""
        code = self.process.wait(timeout_s)
        return Done(code, self.out, self.err)

    def stop(self, number: signal.Signals = signal.SIGTERM, *, timeout_s: float = 30.0) -> Done:
        """Sends a signal and waits for the end."""
        if self.process.poll() is None:
            os.kill(warm.pid_of(self.process), number)
        return self.wait(timeout_s=timeout_s)

    def kill(self) -> Done:
        """kill -9."""
        return self.stop(signal.SIGKILL)


class Megalfs:
    """One root and its commands; whatever was started here is ended by `close`."""

    def __init__(
        self, directory: Path, *, root: Path | None = None, environ: Mapping[str, str] | None = None
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.root = root or directory / "root"
        self.environ = environment(directory, environ)
        self.prefix: list[str] = []  # before every command: `ip netns exec NAME`, in a bench
        self.started: list[Running] = []

    def run(
        self, *argv: object, cwd: Path | None = None, timeout_s: float = RUN_S_MAX, stdin: bytes | None = None
    ) -> Done:
        """Runs a command to its end."""
        given = subprocess.DEVNULL if stdin is None else subprocess.PIPE
        with self._open(argv, cwd, stdin=given, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                out, err = process.communicate(stdin, timeout_s)
            except BaseException:
                process.kill()
                raise
        return Done(process.returncode, out.decode(), err.decode())

    def ok(self, *argv: object, cwd: Path | None = None) -> Done:
        """As `run`, for a command that must succeed."""
        done = self.run(*argv, cwd=cwd)
        assert done.code == 0, f"{argv}: exit {done.code}\n{done.err}"
        return done

    def start(self, *argv: object, cwd: Path | None = None) -> Running:
        """Starts a command and returns at once."""
        stem = self.directory / f"process-{len(self.started)}"
        out_path, err_path = stem.with_suffix(".out"), stem.with_suffix(".err")
        with out_path.open("wb") as out, err_path.open("wb") as err:
            process = self._open(argv, cwd, stdin=subprocess.DEVNULL, stdout=out, stderr=err)
        running = Running(process, out_path, err_path)
        self.started.append(running)
        return running

    def serve(self, *argv: object, listen: str = "127.0.0.1:0") -> Running:
        """Starts `seed`, `node start` or `tracker`, and returns when `/readyz` answers 200."""
        running = self.start(*argv, "--listen", listen, "--json")

        def is_ready() -> bool:
            assert running.process.poll() is None, f"{argv} ended: {running.err}"
            found = [record for record in running.records if record.get("event") == "ready"]
            running.ready = found[0] if found else {}
            return bool(found) and is_ready_at(running.address)

        wait_until(is_ready, f"{argv} ready")
        return running

    def seed(self, *paths: object) -> Running:
        """Publishes and serves files."""
        return self.serve("seed", *paths)

    def close(self) -> None:
        """Ends what is still running, by pid."""
        for running in self.started:
            if running.process.poll() is None:
                running.kill()

    def _open(self, argv: Sequence[object], cwd: Path | None, **streams: Any) -> subprocess.Popen[bytes]:
        command, cwd = self._argv(argv), cwd or self.directory
        if not self.prefix and warm.can_be_warm(self.environ):
            return warm.WarmPopen(command[3:], cwd=cwd, env=self.environ, **streams)
        return subprocess.Popen(command, cwd=cwd, env=self.environ, **streams)

    def _argv(self, argv: Sequence[object]) -> list[str]:
        return [*self.prefix, sys.executable, "-m", "megalfs", "--root", str(self.root), *map(str, argv)]


def free_port() -> int:
    """A port that stays free, so a killed node can take it again.

    It lies below the range from which the kernel assigns ports. A file in the run's temporary directory reserves it.
    """
    for _ in range(100):
        port = SystemRandom().randrange(12_000, 32_000)
        reservation = Path(gettempdir(), f"megalfs-port-{port}")
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            reservation.touch(exist_ok=False)
            atexit.register(reservation.unlink, missing_ok=True)
            return port
    raise AssertionError("no free port")


def is_ready_at(address: str) -> bool:
    """Whether `/readyz` answers 200."""
    try:
        with urllib.request.urlopen(f"http://{address}/readyz", timeout=5) as response:
            return bool(response.status == 200)
    except urllib.error.URLError, OSError:
        return False


@dataclass(frozen=True)
class Reply:
    """A whole answer."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        """The body, read."""
        return json.loads(self.body)


CURRENT_CLIENT = "llama-cpp/b9000"  # it gets a file's bytes before the proof


def ask(
    address: str, path: str, headers: dict[str, str] | None = None, *, method: str = "GET", body: bytes = b""
) -> Reply:
    """One request; header names in the answer are lower case. A file of the Hub is asked for as by `CURRENT_CLIENT`."""
    headers = ({"User-Agent": CURRENT_CLIENT} if "/resolve/" in path else {}) | (headers or {})
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request(method, path, body=body or None, headers=headers)
        response = connection.getresponse()
        found = {name.lower(): value for name, value in response.getheaders()}
        return Reply(response.status, found, response.read())
    finally:
        connection.close()


def may_be_bare(cwd: Path | None) -> tuple[str, ...]:
    """The arguments that git 3 needs if it runs in a bare repository."""
    return ("-c", "safe.bareRepository=all") if cwd and Path(cwd, "HEAD").is_file() else ()
