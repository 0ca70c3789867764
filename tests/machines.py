"""Machines as people have them: an address, a host name and a home of their own, default settings and ports.

Each is a network namespace on one bridge, so that every node may listen on the default port and multicast works as on a
LAN. Commands are those that are installed, found on PATH, typed into a shell; with `tty` they see a terminal, whose
screen is what a person would read. Needs root and iproute2: `lan` skips where these are missing, and says so.
"""

import contextlib
import fcntl
import itertools
import os
import pty
import select
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import termios
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import gettempdir

import pyte
import pytest
import warm
from netns import Host, Network, why_not
from processes import Done, Running, wait_until

__all__ = ["Lan", "Machine", "Screen", "Terminal", "lan"]

MBIT = 1000.0
RUN_S_MAX = 120.0
CONFIGURATION = Path("/etc/netns")  # what `ip netns exec` lays over /etc


def commands_path() -> str:
    """PATH with the commands of this checkout."""
    return os.pathsep.join([str(warm.directory()), str(Path(sys.executable).parent), os.environ["PATH"]])


@dataclass(frozen=True)
class Screen:
    """What a command left on a terminal: every line that scrolled by, without trailing blanks."""

    code: int
    lines: list[str]
    raw: bytes

    @property
    def text(self) -> str:
        """All lines."""
        return "\n".join(self.lines)


class Terminal:
    """A command on its own terminal. A thread reads the output, or the command would block."""

    def __init__(
        self, command: list[str], *, cwd: Path, environ: Mapping[str, str], columns: int, rows: int
    ) -> None:
        self._ours, theirs = pty.openpty()
        self._size = (columns or 80, rows or 24)
        self._raw = b""
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
        self.process = subprocess.Popen(
            command, cwd=cwd, env=environ, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
        )
        os.close(theirs)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        try:
            while self.process.poll() is None or select.select([self._ours], [], [], 0)[0]:
                if select.select([self._ours], [], [], 0.1)[0]:
                    self._raw += os.read(self._ours, 1 << 16)
        except OSError:  # EIO: the last process that had the terminal is gone
            pass
        os.close(self._ours)

    @property
    def lines(self) -> list[str]:
        """The current screen."""
        columns, rows = self._size
        screen = pyte.HistoryScreen(columns, rows, history=10_000)
        pyte.ByteStream(screen).feed(self._raw)
        scrolled = ["".join(row[column].data for column in range(columns)) for row in screen.history.top]
        lines = [each.rstrip() for each in (*scrolled, *screen.display)]
        while lines and not lines[-1]:
            lines.pop()
        return lines

    def type(self, text: str) -> None:
        """Presses keys."""
        os.write(self._ours, text.encode())

    def wait(self, *, timeout_s: float = RUN_S_MAX) -> Screen:
        """Waits until the command ends by itself."""
        code = self.process.wait(timeout_s)
        self._reader.join(timeout_s)
        return Screen(code, self.lines, self._raw)

    def interrupt(self) -> Screen:
        """What ctrl-c does."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
        return self.wait()


@dataclass
class Machine:
    """One machine; `home` is where its shell starts."""

    name: str
    host: Host
    home: Path
    environ: dict[str, str] = field(default_factory=dict)
    user: int = 0
    started: list[Running] = field(default_factory=list)
    terminals: list[Terminal] = field(default_factory=list)

    @property
    def address(self) -> str:
        """Its IPv4 address on the LAN."""
        return self.host.address

    def run(self, line: str, *, cwd: Path | None = None, stdin: bytes = b"") -> Done:
        """Types a line into a shell whose output goes to pipes."""
        done = subprocess.run(
            self._command(line),
            cwd=cwd or self.home,
            env=self._environment(),
            input=stdin,
            capture_output=True,
            timeout=RUN_S_MAX,
            check=False,
        )
        return Done(done.returncode, done.stdout.decode(), done.stderr.decode())

    def ok(self, line: str, *, cwd: Path | None = None) -> Done:
        """As `run`, for a line that must succeed."""
        done = self.run(line, cwd=cwd)
        assert done.code == 0, f"{self.name}$ {line}: exit {done.code}\n{done.out}{done.err}"
        return done

    def tty(self, line: str, *, columns: int = 80, rows: int = 24, cwd: Path | None = None) -> Screen:
        """Types a line on a terminal of that size. Some consoles report 0 rows."""
        return self.terminal(line, columns=columns, rows=rows, cwd=cwd).wait()

    def terminal(self, line: str, *, columns: int = 80, rows: int = 24, cwd: Path | None = None) -> Terminal:
        """Like `tty`, for a long-running command. It has its own terminal, and is stopped with the machine."""
        opened = Terminal(
            self._command(line),
            cwd=cwd or self.home,
            environ=self._environment() | {"TERM": "xterm"},
            columns=columns,
            rows=rows,
        )
        self.terminals.append(opened)
        return opened

    def start(self, line: str, *, until: str | None = None, cwd: Path | None = None) -> Running:
        """Starts a line in the background; with `until`, waits for that text on stdout or stderr."""
        stem = self.home.parent / f"{self.name}-{len(self.started)}"
        out_path, err_path = stem.with_suffix(".out"), stem.with_suffix(".err")
        with out_path.open("wb") as out, err_path.open("wb") as err:
            process = subprocess.Popen(
                self._command(f"exec {line}"),
                cwd=cwd or self.home,
                env=self._environment(),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
            )
        running = Running(process, out_path, err_path)
        self.started.append(running)
        if until is not None:

            def has_said() -> bool:
                if until in running.out + running.err:
                    return True
                assert process.poll() is None, f"{self.name}$ {line} ended: {running.out}{running.err}"
                return False

            wait_until(has_said, f"{self.name}$ {line} says {until!r}")
        return running

    def close(self) -> None:
        """Ends what was started here, by pid."""
        for running in self.started:
            if running.process.poll() is None:
                running.kill()
        for terminal in self.terminals:
            if terminal.process.poll() is None:
                terminal.process.kill()
                terminal.wait()
        # Detached processes, such as a node that git started, are found by their namespace.
        listed = subprocess.run(
            ["ip", "netns", "pids", self.host.name], capture_output=True, text=True, check=False
        )
        for pid in listed.stdout.split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)

    def _command(self, line: str) -> list[str]:
        shell = ["bash", "-c", line]
        if self.user:
            identity = [f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups"]
            shell = ["setpriv", *identity, *shell]
        naming = f"hostname {shlex.quote(self.name)}; exec {shlex.join(shell)}"
        return self.host.command(["unshare", "--uts", "sh", "-c", naming])

    def _environment(self) -> dict[str, str]:
        kept = {
            name: os.environ[name]
            for name in ("LANG", "TZ", "TMPDIR", "LD_LIBRARY_PATH")
            if name in os.environ
        }
        return {**kept, "PATH": commands_path(), "HOME": str(self.home), **self.environ}


class Lan:
    """Machines that reach each other by name: `lan["ann"]` makes the machine when it is first named."""

    def __init__(self, directory: Path, network: Network) -> None:
        self._directory = directory
        self._network = network
        self._free = iter(network.hosts)
        self.machines: dict[str, Machine] = {}

    def __getitem__(self, name: str) -> Machine:
        return self.machines.get(name) or self.add(name, next(self._free))

    def add(self, name: str, host: Host) -> Machine:
        """A machine at a host that need not be on the LAN itself."""
        home = self._directory / name
        home.mkdir()
        self.machines[name] = Machine(name, host, home)
        self._write_names()
        return self.machines[name]

    def make(self, name: str, *, user: int = 0, environ: Mapping[str, str] | None = None) -> Machine:
        """A machine whose commands run as another user, or with more in the environment."""
        machine = self[name]
        machine.user, machine.environ = user, dict(environ or {})
        if user:
            os.chown(machine.home, user, user)
        return machine

    def _write_names(self) -> None:
        lines = ["127.0.0.1 localhost", "::1 localhost"]
        lines += [f"{each.host.address} {each.name}" for each in self.machines.values()]
        for each in self.machines.values():
            directory = CONFIGURATION / each.host.name
            directory.mkdir(parents=True, exist_ok=True)
            (directory / "hosts").write_text("\n".join(lines) + "\n")

    def close(self) -> None:
        """Ends every process of every machine."""
        for machine in self.machines.values():
            machine.close()
            if machine.host not in self._network.hosts:
                subprocess.run(["ip", "netns", "del", machine.host.name], capture_output=True, check=False)
            shutil.rmtree(CONFIGURATION / machine.host.name, ignore_errors=True)


@pytest.fixture
def lan(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Lan]:
    """Up to six machines on one LAN, or as many as the parameter says."""
    reason = why_not()
    if reason is not None:
        pytest.skip(reason)
    for directory in itertools.takewhile(
        lambda each: each != Path(gettempdir()), [tmp_path, *tmp_path.parents[:3]]
    ):
        directory.chmod(0o755)  # other users must traverse it
    with Network(getattr(request, "param", 6), MBIT) as network:
        made = Lan(tmp_path, network)
        try:
            yield made
        finally:
            made.close()
