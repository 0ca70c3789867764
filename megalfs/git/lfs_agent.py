"""The transfer agent for git-lfs. It forwards messages to the node, and starts the node if none runs.

Every git command that transfers a file starts up to eight agents, so an agent must start quickly. It runs as `python -I
-S`, imports only the smallest standard modules and not the megalfs package, and calls git only when there is something
to transfer. It uses the C modules behind `json` and `socket`, because those two import `re` and `enum`, which take
longer than everything else.

The node handles all data, sources, retries and scheduling. One node serves every agent of this user, so it sees all
their files at once.

stdout carries the protocol to git-lfs. The agent first moves that descriptor, so that nothing else can write to it.
Messages for the user go into `complete.error.message`, the only agent output that git-lfs shows.
"""

from __future__ import annotations

import _json
import _socket
import os
import select
import sys
import time

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

MEGALFS_DIRECTORY = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
NODE_START_S_MAX = 60.0
NODE_STARTS_MAX = 3  # more retries would not fix a wrong setting
NODE_POLL_S = 0.02
CONNECT_S_MAX = 5.0
FINISH_S_MAX = 5.0  # for the notes about a push, such as that no other machine has its objects
NAME_S_MAX = 10.0  # `git lfs ls-files` can hang after one of its git processes has failed
TRIES_MAX = 4  # a node that ended while we waited is started again
LINE_BYTES_MAX = 1 << 20
CONFIG_BYTES_MAX = 64 << 10
LOG_TAIL_BYTES = 2000
LISTS = "MEGALFS_LISTS_PRUNED"  # set for the dry-run prune that lists the objects to verify
COMMITTED = (".megalfs.toml", ".lfsconfig")
# The permission masks of shared repositories. Other repositories use the user's umask.
SHARED = {
    "group": 0o007,
    "true": 0o007,
    "1": 0o007,
    "all": 0o002,
    "world": 0o002,
    "everybody": 0o002,
    "2": 0o002,
}
# The node inherits these git variables, since they belong to the user and not to one repository.
KEPT = {"GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM", "GIT_CONFIG_NOSYSTEM", "GIT_SSH_COMMAND"}
# The loopback address for a node that listens on every address.
LOCAL = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - compared, not bound


class _Strict:
    """The scanner options that `json.loads` uses."""

    strict, object_hook, object_pairs_hook, array_hook = True, None, None, None  # the last since Python 3.15
    parse_float, parse_int, parse_constant = float, int, float


try:
    _scan: Any = _json.make_scanner(_Strict)  # type: ignore[arg-type]  # typeshed takes it for a scanner
    _encode: Any = _json.make_encoder(
        None, str, _json.encode_basestring_ascii, None, ": ", ", ", False, False, True
    )
except (AttributeError, TypeError):  # these functions are private, so a new Python may change them
    import json

    _scan = json.JSONDecoder().raw_decode
    _encode = json.JSONEncoder(default=str).iterencode


def loads(text: bytes) -> Any:
    """A JSON document; raises ValueError, RecursionError."""
    document = text.decode("utf-8").strip()
    try:
        value, end = _scan(document, 0)
    except (StopIteration, SystemError):  # SystemError if `json` and its error class are not loaded
        raise ValueError("not JSON") from None
    if end != len(document):
        raise ValueError("more than one document")
    return value


def dumps(value: object) -> bytes:
    """A value as JSON."""
    return "".join(_encode(value, 0)).encode("ascii")


class GitLeftError(Exception):
    """git-lfs closed its pipe or was killed, so no reply can be sent."""


class FailedError(Exception):
    """One transfer failed for good; the text is for the user."""


class NodeLostError(Exception):
    """The node did not answer, or stopped in the middle."""


class Wire:
    """Lines of JSON from and to git-lfs."""

    def __init__(self, early: bytes, *, is_unanswered: bool = False) -> None:
        """
        Args:
            early: the messages that our starter has read. It has answered the first, unless `is_unanswered`.
        """
        self._out = os.dup(1)
        os.dup2(2, 1)
        self._buffer = early
        self.has_answered_init = bool(early) and not is_unanswered
        self._is_ended = False

    def read(self) -> dict[str, object] | None:
        """The next message; None at the end of input. Invalid lines are skipped: they name no object to fail."""
        while True:
            while b"\n" not in self._buffer:
                if self._is_ended:
                    return None
                self._fill()
            line, _, self._buffer = self._buffer.partition(b"\n")
            try:
                message = loads(line)
            except (ValueError, RecursionError):
                continue
            if isinstance(message, dict):
                return message

    def send(self, *messages: dict[str, object]) -> None:
        """Writes messages together, so that git-lfs wakes once."""
        line = b"".join([dumps(message) + b"\n" for message in messages])
        try:
            while line:
                line = line[os.write(self._out, line) :]
        except OSError as error:
            raise GitLeftError from error

    def wait(self, sock: _socket.socket | None, timeout_s: float) -> bool:
        """Waits up to `timeout_s` for data from the node, and returns whether any arrived.

        Raises:
            GitLeftError: git-lfs is gone.
        """
        watched = [0] * (not self._is_ended) + ([sock.fileno()] if sock is not None else [])
        readable, _, _ = select.select(watched, [], [], timeout_s)
        if 0 in readable:
            self._fill()
            if self._is_ended:
                raise GitLeftError
        return sock is not None and sock.fileno() in readable

    def _fill(self) -> None:
        block = os.read(0, 65536)
        self._is_ended = not block
        self._buffer += block
        if len(self._buffer) > LINE_BYTES_MAX and b"\n" not in self._buffer:
            self._buffer = b"!"  # too long for a message; this invalidates the rest of the line too


# --- the root and its node ------------------------------------------------------------------------------------


def root_directory() -> str:
    """The root, found as the command line finds it: `$MEGALFS_ROOT`, `$MEGAENGINE_ROOT`, `~/.megalfs`."""
    environ = os.environ
    named = environ.get("MEGALFS_ROOT") or environ.get("MEGAENGINE_ROOT") or "~/.megalfs"
    root = os.path.abspath(os.path.expanduser(named))
    if os.path.isdir(root + "/personas"):  # a persona's clone uses the persona's node
        return (git("config", "megalfs-persona.root") or "").strip() or root
    return root


def host_directory(root: str) -> str:
    """This host's own directory in the root (engine/store/root.py). Many hosts may share a root."""
    hosts = root + "/hosts"
    return mine if os.path.isdir(hosts) and os.path.isdir(mine := f"{hosts}/{machine_id()}") else root


def machine_id() -> str:
    """As in engine/disk/owner.py."""
    import hashlib

    text = ""
    for path in ("/etc/machine-id", "/var/lib/dbus/machine-id"):
        text = text or read_text(path).strip()
    return hashlib.sha256(b"megalfs:machine:v1\0" + (text or os.uname().nodename).encode()).hexdigest()[:32]


def read_text(path: str) -> str:
    """A small file; empty when it cannot be read."""
    try:
        with open(path, "rb") as file:
            return file.read(CONFIG_BYTES_MAX).decode("utf-8", "replace")
    except OSError:
        return ""


def running_node(root: str) -> tuple[str, int] | None:
    """The address of a root's node, if it is alive. Another process may have taken a dead node's port."""
    try:
        document = loads(read_text(host_directory(root) + "/node.json").encode())
        owner, listen, port = document["owner"], document["listen"], document["http_port"]
        if not is_alive(owner["pid"], owner["started"]):
            return None
    except (ValueError, KeyError, TypeError):
        return None
    host = listen.rpartition(":")[0].strip("[]")
    return LOCAL.get(host, host), port


def is_alive(pid: int, started: int) -> bool:
    """Whether a process still runs. The start time is compared too, since pids are reused."""
    stat = read_text(f"/proc/{pid}/stat")
    if stat:
        fields = stat.rpartition(")")[2].split()
        return fields[0] not in "ZX" and int(fields[19]) == started
    if sys.platform == "linux":
        return False
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def start_node(root: str) -> bool:
    """Starts the node of a root in a session of its own; False if another process is starting it.

    The node inherits none of our pipes, because git-lfs waits for EOF on every pipe that it made. A lock marks a start
    in progress, and the node keeps that lock's descriptor open.
    """
    os.makedirs(root, mode=0o700, exist_ok=True)
    if (lock := start_lock(root)) is None:
        return False
    try:
        if running_node(root) is not None:
            return False
        child = os.fork()
        if child == 0:
            become_node(root, lock)
        os.waitpid(child, 0)
        return True
    finally:
        os.close(lock)


def start_lock(root: str) -> int | None:
    """Takes this host's lock for starting a node, and returns its descriptor. None if another process has it."""
    import fcntl

    lock = os.open(f"{root}/.agent-start-{machine_id()}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        found = os.fstat(lock)
        os.close(lock)
        is_taken = isinstance(error, BlockingIOError)
        return None if is_taken else socket_lock(f"megalfs-start-{found.st_dev}-{found.st_ino}")
    return lock


def socket_lock(name: str) -> int | None:
    """As `start_lock`, if the file system has no locks. Only one socket can have an abstract name."""
    sock = _socket.socket(_socket.AF_UNIX)
    try:
        sock.bind(f"\0{name}")
    except OSError:
        sock.close()
        return None
    return sock.detach()


def become_node(root: str, lock: int) -> None:
    """Runs in the child and never returns."""
    try:
        os.setsid()
        if os.fork():
            os._exit(0)
        log = os.open(root + "/node.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_TRUNC, 0o600)
        null = os.open(os.devnull, os.O_RDWR)
        kept = 10  # `null` or `log` may have this number, so the lock moves last
        for number, fd in ((0, null), (1, log), (2, log), (kept, lock)):
            os.dup2(fd, number)
        os.set_inheritable(kept, True)
        os.closerange(3, kept)
        os.closerange(kept + 1, 4096)
        os.chdir(root)
        environ = {name: v for name, v in os.environ.items() if not name.startswith("GIT_") or name in KEPT}
        path = [os.path.dirname(MEGALFS_DIRECTORY), environ.get("PYTHONPATH", "")]
        environ["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        argv = [sys.executable, "-m", "megalfs", "--root", root, "lfs", "node"]
        os.execve(sys.executable, argv, environ)  # noqa: S606 - no shell, our own interpreter
    finally:
        os._exit(1)


def node_address(wire: Wire, root: str) -> tuple[str, int]:
    """Waits for the node of the root, starting it when none runs.

    Raises:
        FailedError: it does not come up.
    """
    deadline = time.monotonic() + NODE_START_S_MAX
    next_start, ended, log = 0.0, -1, ""
    while (address := running_node(root)) is None:
        now = time.monotonic()
        log = read_text(root + "/node.log")[-LOG_TAIL_BYTES:].strip() or log  # each start empties it
        if now > deadline or ended == NODE_STARTS_MAX:
            why = "; ".join(log.splitlines()[-2:]) or "it did not become ready"  # an error, and its hint
            raise FailedError(
                f"the megalfs node of {root} could not be started: {why}; try: megalfs node start"
            )
        if now >= next_start:
            ended += start_node(root)  # a start succeeds only after the previous node has ended
            next_start = now + 1.0
        wire.wait(None, NODE_POLL_S)
    return address


class Line:
    """One connection to the node for all requests of this agent: JSON lines both ways, in one HTTP request.

    A connection per object would cost the node more than the object's transfer.
    """

    def __init__(self, wire: Wire, root: str) -> None:
        self._wire = wire
        self._root = root
        self._sock: _socket.socket | None = None
        self._received = b""
        self._lines = b""
        self._is_answered = False

    def ask(self, question: dict[str, object], timeout_s: float | None = None) -> Iterator[dict[str, object]]:
        """Yields the node's replies. The caller must recognise the last one.

        Raises:
            FailedError: the node does not start, or refuses us.
            NodeLostError: the node cannot be reached, or ends without a reply.
        """
        try:
            if self._sock is None:
                self._sock = self._open()
            content = dumps(question) + b"\n"
            self._sock.sendall(b"%x\r\n%b\r\n" % (len(content), content))
            while True:
                line, separator, rest = self._lines.partition(b"\n")
                if separator:
                    self._lines = rest
                    yield loads(line)
                else:
                    self._read(self._sock, timeout_s)
        except OSError as error:
            self.close()
            raise NodeLostError(str(error)) from error

    def close(self) -> None:
        """Closes the connection."""
        if self._sock is not None:
            self._sock.close()
        self._sock, self._received, self._lines, self._is_answered = None, b"", b"", False

    def _open(self) -> _socket.socket:
        address = node_address(self._wire, self._root)
        token = read_text(host_directory(self._root) + "/token").strip()
        name = f"[{address[0]}]" if ":" in address[0] else address[0]
        head = (
            f"POST /v1/local/lfs HTTP/1.1\r\nHost: {name}:{address[1]}\r\nAuthorization: Bearer {token}\r\n"
            "Content-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        sock = _socket.socket(_socket.AF_INET6 if ":" in address[0] else _socket.AF_INET, _socket.SOCK_STREAM)
        sock.settimeout(CONNECT_S_MAX)
        sock.connect(address)
        sock.sendall(head.encode())
        return sock

    def _read(self, sock: _socket.socket, timeout_s: float | None) -> None:
        """Reads and decodes chunked data (RFC 9112 section 7.1). Without a timeout, waits while git-lfs runs."""
        if timeout_s is None:
            while not self._wire.wait(sock, 1.0):
                pass
        elif not select.select([sock], [], [], timeout_s)[0]:
            raise OSError("it timed out")
        block = sock.recv(65536)
        if not block:
            raise OSError("it stopped in the middle of its answer")
        self._received += block
        if not self._is_answered:
            header, separator, rest = self._received.partition(b"\r\n\r\n")
            if not separator:
                return
            if header.split(b" ", 2)[1] != b"200":
                raise FailedError(f"the node answered {(header[:32] + rest[:200]).decode('latin-1')!r}")
            self._is_answered, self._received = True, rest
        while b"\r\n" in self._received:
            length, _, rest = self._received.partition(b"\r\n")
            size = int(length, 16)
            if len(rest) < size + 2:
                return
            self._lines, self._received = self._lines + rest[:size], rest[size + 2 :]


# --- what git knows -------------------------------------------------------------------------------------------


def git(*argv: str, given: str = "") -> str | None:
    """The output of git; None if it fails. Importing `subprocess` would take longer than all calls of a clone."""
    (stdin, feed), (answer, stdout) = os.pipe(), os.pipe()
    with open(answer, "rb") as output:
        try:
            with open(feed, "wb", buffering=0) as source:  # the input is a few lines, which the pipe holds
                os.set_blocking(feed, False)
                source.write(given.encode())
            actions = [
                (os.POSIX_SPAWN_DUP2, stdin, 0),
                (os.POSIX_SPAWN_DUP2, stdout, 1),
                (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
            ]
            pid = os.posix_spawnp("git", ["git", *argv], os.environ, file_actions=actions)
        finally:
            os.close(stdin)
            os.close(stdout)
        text = output.read().decode("utf-8", "surrogateescape")
    return text if os.waitpid(pid, 0)[1] == 0 else None


class Repository:
    """What the node must know of the repository; found once, at the first transfer."""

    def __init__(self) -> None:
        self.context: dict[str, object] = {}

    def settings(self) -> Any:
        """The settings that git-lfs sees, as `lfs_settings.LfsSettings`."""
        found = self.look()
        return __import__("lfs_settings").LfsSettings(found["git"], found["committed"])

    def look(self) -> dict[str, object]:
        """Finds the LFS storage and the sources. `cwd` is the top of the work tree, or a bare repository."""
        if not self.context:
            found = (git("rev-parse", "--git-common-dir", "--git-dir") or ".git\n.git").splitlines()
            common, git_dir = map(os.path.abspath, found)
            finder = __import__("lfs_settings")
            settings = finder.parse_listed(git("config", "--null", "--get-regexp", finder.WANTED_KEYS) or "")
            storage = finder.storage_at(common, settings.get("lfs.storage", ()))
            mask = mask_of(settings.get("core.sharedrepository", [""])[-1])
            make_directory(storage + "/megalfs", mask)
            (text, where), (lfsconfig, _) = committed_files(is_settled="lfs.url" in settings)
            listed = git("config", "--null", "--file", "-", "--list", given=lfsconfig) if lfsconfig else ""
            self.context = {
                "storage": storage,
                "common": common,
                "git_dir": git_dir,
                "top": os.getcwd(),
                "mode": 0o666 & ~mask,
                "git": settings,
                "committed": finder.parse_listed(listed or ""),
                "environ": finder.own_environ(),
                "text": text,
                "where": where,
                "lfsconfig": lfsconfig,
                "runs_custom": True,
            }
        return self.context


def mask_of(shared: str) -> int:
    """The permissions that new files in a repository lack, as git-lfs reads `core.sharedRepository`."""
    umask = os.umask(0o077)
    os.umask(umask)
    if shared.startswith("0") and shared.isdecimal():
        return 0o666 & ~int(shared, 8)
    return SHARED.get(shared.lower(), umask)


def make_directory(path: str, mask: int) -> None:
    """Creates our directory in git-lfs's storage. The node that writes there may belong to another user."""
    if not os.path.isdir(path):
        os.makedirs(path, exist_ok=True)
        os.chmod(path, 0o777 & ~mask | os.stat(os.path.dirname(path)).st_mode & 0o2000)


def committed_files(*, is_settled: bool) -> list[tuple[str, str]]:
    """The text of each file in `COMMITTED`, and where it was found.

    During a clone there is neither a work tree nor an index, and a commit may be older than both files.

    Args:
        is_settled: the clone has used these files before. If it was made by `git init`, it has no `origin/HEAD`.
    """
    decoded, found = __import__("lfs_settings").decoded, {}
    for name in COMMITTED:
        if os.path.isfile(name) and not os.path.islink(name):
            with open(name, "rb") as file:
                found[name] = (decoded(file.read(CONFIG_BYTES_MAX)), f"{name} in the work tree")
    revisions = {"": "in the index", "HEAD": "at HEAD", "origin/HEAD": "of the remote"}
    if is_settled:
        revisions |= {"main": "at main", "master": "at master"}
    for revision, where in revisions.items():
        missing = [name for name in COMMITTED if name not in found]
        if not missing:
            break
        answer = git("cat-file", "--batch", given="".join(f"{revision}:{name}\n" for name in missing)) or ""
        for name in missing if answer else []:
            header, _, answer = answer.partition("\n")
            if not header.endswith(" missing"):
                size = int(header.split(" ")[2])
                content = answer.encode("utf-8", "surrogateescape")
                found[name] = (decoded(content[: min(size, CONFIG_BYTES_MAX)]), f"{name} {where}")
                answer = content[size + 1 :].decode("utf-8", "surrogateescape")
    return [found.get(name, ("", "")) for name in COMMITTED]


def file_name(oid: str) -> str:
    """The file name of an object. It is looked up only for error messages."""
    import subprocess

    for revision in ("HEAD", "--all"):
        command, null = ["git", "lfs", "ls-files", "--long", revision], subprocess.DEVNULL
        with subprocess.Popen(command, stdin=null, stdout=subprocess.PIPE, stderr=null) as listing:
            try:
                listed = listing.communicate(timeout=NAME_S_MAX)[0]
            except subprocess.TimeoutExpired:
                listing.terminate()  # git passes this signal on to git-lfs
                break
        for line in listed.decode("utf-8", "surrogateescape").splitlines():
            if line.startswith(oid):
                return line[len(oid) + 3 :]
    return "a file of this repository"


def prune_flags(argv: list[str]) -> list[str] | None:
    """The flags for a dry run of this command's prune; None if there is no prune to verify."""
    flags = [each for each in argv if each.startswith("-")]
    command = next((each for each in argv if each not in {*flags, "halt", "continue"}), "")
    if command == "prune":
        return [each for each in flags if not each.startswith("--when-unverified")]
    # The short flags of `git lfs fetch` may be combined, as in -rp.
    prunes = any(each.startswith("--prune") or ("p" in each and set(each) <= set("-adjpr")) for each in flags)
    if command == "fetch" and prunes:
        always = (git("config", "lfs.pruneverifyremotealways") or "false").strip().lower()
        return None if always in {"false", "f", "0", "no", "off"} else []
    return None


def pruned_by(flags: list[str]) -> list[str]:
    """The objects that `git lfs prune` wants verified.

    git-lfs does not pass them to the agent, but it lists them as missing if no agent starts.
    """
    import subprocess

    command = ["git", "lfs", "prune", *flags, "--dry-run"]
    done = subprocess.run(command, env={**os.environ, LISTS: "1"}, capture_output=True, check=False)
    said = done.stdout.decode("utf-8", "replace") + done.stderr.decode("utf-8", "replace")
    listed = [line[3:] for line in said.splitlines() if line.startswith(" * ") and len(line) == 67]
    if done.returncode and not listed:
        raise FailedError(f"nothing is pruned: {said.strip()[-300:]}")
    return listed


# --- the protocol ---------------------------------------------------------------------------------------------


class Agent:
    """One process's part of the protocol."""

    def __init__(self, wire: Wire, root: str, *, is_first: bool) -> None:
        self._wire = wire
        self._root = root
        self._is_first = is_first  # the first agent has time to spare while git-lfs starts the others
        self._line = Line(wire, root)
        self._repository = Repository()
        self._session = session_name()
        self._remote = ""
        self._has_uploaded = False
        self._mode = 0o644  # the permissions of objects in this repository
        self._ready = ""  # the directory where the node puts prefetched objects
        self._pruning: list[str] | None = None  # the flags of the prune that is being verified
        self._placeholders: Any = None  # see lfs_agent_absent.py
        self._custom: dict[str, Any] = {}  # see lfs_agent_custom.py

    def close(self) -> None:
        """Removes the placeholders, and ends the user's other agents."""
        if self._placeholders is not None:
            self._placeholders.__exit__(None, None, None)
        for agent in self._custom.values():
            agent.close()

    def run(self) -> None:
        """Handles messages until git-lfs sends `terminate` or exits."""
        while (message := self._wire.read()) is not None:
            event = message.get("event")
            if event == "init":
                self._init(message)
            elif event in ("download", "upload"):
                self._transfer(str(event), message)
            elif event == "terminate":
                break
        if self._has_uploaded:
            self._finish()

    def _init(self, message: dict[str, object]) -> None:
        if message.get("operation") not in ("download", "upload"):
            self._wire.send(
                {"error": {"code": 2, "message": f"megalfs does not support this request: {message!r}"}}
            )
            return
        self._remote = str(message.get("remote") or "")
        if not self._wire.has_answered_init:  # the starter never answers for a prune
            words = read_text(f"/proc/{GIT_LFS_PID}/cmdline").split("\0")[1:]
            if (flags := prune_flags(words)) is not None:
                self._verify(flags)
                return
            # The lock picks one agent of the run, and lasts until that agent exits.
            if (
                words[:1] in (["push"], ["pre-push"])
                and socket_lock(f"megalfs-push {self._session}") is not None
            ):
                try:
                    self._show_absent()
                except (FailedError, NodeLostError, OSError):  # the first transfer reports the error
                    pass
            self._wire.send({})
        # After the answer: a fork takes a millisecond that git-lfs need not wait for.
        try:
            has_started = running_node(self._root) is None and start_node(self._root)
            if has_started or (self._is_first and message["operation"] == "download"):
                self._repository.look()  # the node will ask for it
        except OSError:  # the first transfer reports the error
            pass

    def _show_absent(self) -> None:
        """Makes git-lfs pass on the objects that this clone lacks, unless the user has allowed it to skip them."""
        found, settings = self._repository.look(), self._repository.settings()
        if __import__("lfs_settings").is_true(settings.get("lfs.allowincompletepush") or ""):
            return
        commits = __import__("lfs_agent_push").Push.above(GIT_LFS_PID, git, self._remote).widest_range()
        question = {"event": "absent", "session": self._session, "commits": commits}
        reply = next(self._line.ask(question | {name: found[name] for name in ("git_dir", "storage")}))
        if sizes := reply.get("absent"):
            mask = mask_of(settings.get("core.sharedrepository") or "")
            shown = __import__("lfs_agent_absent").placeholders(
                sizes, GIT_LFS_PID, lambda path: make_directory(path, mask)
            )
            shown.__enter__()
            self._placeholders = shown

    def _verify(self, flags: list[str]) -> None:
        """Accepts `init` only if the objects to prune exist elsewhere. git-lfs checks only that the agent starts.

        `git lfs fetch --prune` sends the same `init` for its downloads, so they fail too.
        """
        error = "the objects were not verified"
        if LISTS not in os.environ:
            self._pruning = flags
            try:
                reply = self._ask("verify", {}, AgentProgress(self._wire, "", 0))
                error = str(reply.get("error") or "")
            except (FailedError, OSError) as failed:
                error = str(failed)
            self._pruning = None
            if error:
                tell(f"megalfs: {error}\n")
        self._wire.send({"error": {"code": 2, "message": error}} if error else {})

    def _transfer(self, event: str, message: dict[str, object]) -> None:
        oid, size = str(message.get("oid")), message.get("size")
        total = size if isinstance(size, int) else 0
        progress = AgentProgress(self._wire, oid, total)
        try:
            if (reply := self._find_ready(event, oid)) is None:
                # git-lfs gives the other seven agents no work until the first reports a byte.
                progress.reach(1)
                reply = self._ask(event, message, progress)
            if "error" in reply:
                raise FailedError(str(reply["error"]))
            self._ready = str(reply.get("ready") or self._ready)
            self._mode = int(str(reply.get("mode") or self._mode))
            if event == "download":
                self._take(str(reply["path"]))
        except (FailedError, OSError) as error:  # if the agent exited, git-lfs would report only EOF
            text = f"megalfs: {file_name(oid)} ({oid}): {error}"
            self._wire.send({"event": "complete", "oid": oid, "error": {"code": 2, "message": text}})
            return
        place = {"path": reply["path"]} if event == "download" else {}
        self._wire.send(*progress.news(total), {"event": "complete", "oid": oid, **place})

    def _take(self, path: str) -> None:
        """Gives an object the permissions that it has in this repository."""
        try:
            mode = os.stat(path).st_mode
        except OSError:
            raise FailedError(
                f"the node put the file at {path!r}, but git cannot see it: the node has different mounts, "
                "such as those of another job or container; type: megalfs node stop"
            ) from None
        if mode & 0o777 != self._mode:
            os.chmod(path, self._mode)

    def _find_ready(self, event: str, oid: str) -> dict[str, object] | None:
        """The reply for an object in the ready directory, which needs no request. An oid with a slash is invalid."""
        path = f"{self._ready}/{oid}"
        if not self._ready or "/" in oid:
            return None
        if event == "download":
            return {"path": path} if os.access(path, os.F_OK) else None
        try:
            os.unlink(path)
        except OSError:
            return None
        return {"done": True}

    def _ask(self, event: str, message: dict[str, object], progress: AgentProgress) -> dict[str, object]:
        question = {name: message.get(name) for name in ("oid", "size", "path", "action")}
        question |= {"event": event, "session": self._session}
        self._has_uploaded |= event == "upload"
        if self._repository.context:
            question["context"] = self._context()
        lost = ""
        for _ in range(TRIES_MAX):
            try:
                for reply in self._line.ask(question):
                    if reply.get("wants") == "login":
                        self._log_in(reply)
                    elif reply.get("wants") == "transfer":
                        self._run_custom(reply, progress)
                    elif "bytes" not in reply:
                        break
                    else:
                        progress.reach(int(str(reply["bytes"])))
                if "wants" not in reply:
                    return reply
                # The first agent of a run tells the node of the repository, for all of them.
                question["context"] = self._context()
            except NodeLostError as error:
                lost = str(error)
                self._wire.wait(None, NODE_POLL_S)
        raise FailedError(f"the megalfs node of {self._root} does not answer: {lost}; try: megalfs status")

    def _log_in(self, wanted: dict[str, object]) -> None:
        """Prompts the user, which the node cannot do."""
        server, operation, refused = wanted["server"], wanted["operation"], wanted.get("refused") or ()
        found = __import__("lfs_agent_login").log_in(server, operation, self._remote, refused=refused)
        self._reply({"event": "login", "server": server, "login": found})

    def _run_custom(self, wanted: dict[str, object], progress: AgentProgress) -> None:
        """Passes a transfer to the user's agent that the server chose."""
        if (name := str(wanted["agent"])) not in self._custom:
            self._custom[name] = __import__("lfs_agent_custom").CustomAgent(
                name, self._repository.settings(), self._remote
            )
        result = self._custom[name].transfer(
            wanted["request"], progress.reach, is_concurrent=wanted["concurrent"]
        )
        self._reply({"event": "transferred", "id": wanted["id"], "result": result})

    def _reply(self, message: dict[str, object]) -> None:
        """Answers the node on a new connection, since the main one is waiting."""
        line = Line(self._wire, self._root)
        next(line.ask({**message, "session": self._session}))
        line.close()

    def _context(self) -> dict[str, object]:
        pruned = {"pruned": pruned_by(self._pruning)} if self._pruning is not None else {}
        context = {"remote": self._remote, **pruned, **self._repository.look()}
        if self._has_uploaded and "locked" not in context:
            push = __import__("lfs_agent_push").Push.above(GIT_LFS_PID, git, self._remote)
            refusal = push.refusal(self._repository.settings())
            more = {"ref": push.ref, "commits": push.commits(), "locked": {"": refusal} if refusal else {}}
            self._repository.context |= more
            context |= more
        return context

    def _finish(self) -> None:
        """Prints the notes about a push, once for all its agents. The git-lfs protocol has no message for them."""
        if running_node(self._root) is None:
            return
        try:
            for reply in self._line.ask({"event": "finish", "session": self._session}, FINISH_S_MAX):
                notes = reply.get("notes")
                for line in notes if isinstance(notes, list) else []:
                    tell(f"megalfs: {line}\n")
                return
        except (NodeLostError, FailedError):
            pass


class AgentProgress:
    """Reports one file's progress to git-lfs. The count never decreases or exceeds the size."""

    def __init__(self, wire: Wire, oid: str, total: int) -> None:
        self._wire = wire
        self._oid = oid
        self._total = total
        self._bytes = 0

    def reach(self, count: int) -> None:
        """Reports that `count` bytes are done."""
        self._wire.send(*self.news(count))

    def news(self, count: int) -> list[dict[str, object]]:
        """The message that `count` bytes are done, unless git-lfs knows that. The caller must send it."""
        count = min(count, self._total)
        if count <= self._bytes:
            return []
        since, self._bytes = count - self._bytes, count
        return [{"event": "progress", "oid": self._oid, "bytesSoFar": count, "bytesSinceLast": since}]


def session_name() -> str:
    """A unique id that all agents of one git-lfs run share. It has the start time, since pids are reused."""
    return f"{GIT_LFS_PID} {read_text(f'/proc/{GIT_LFS_PID}/stat').rpartition(')')[2].split()[19:20]}"


def git_lfs_pid() -> int:
    """The pid of the git-lfs that started us, or else of our parent. Some systems have `sh` in between."""
    pid = parent = os.getppid()
    for _ in range(3):
        name, _, fields = read_text(f"/proc/{pid}/stat").partition("(")[2].rpartition(")")
        if "git-lfs" in name:
            return pid
        if not fields:
            break
        pid = int(fields.split()[1])
    return parent


GIT_LFS_PID = git_lfs_pid()  # forks inherit it


def tell(text: str) -> None:
    """Writes to the stderr of git-lfs itself. Our stderr is a pipe that git-lfs reads only for debugging."""
    pid = GIT_LFS_PID
    flags = [line[6:] for line in read_text(f"/proc/{pid}/fdinfo/2").splitlines() if line[:6] == "flags:"]
    try:
        fd = os.open(f"/proc/{pid}/fd/2", os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:
        return
    try:
        import stat

        is_file = stat.S_ISREG(os.fstat(fd).st_mode)
        if not is_file or (flags and int(flags[0], 8) & os.O_APPEND):  # else git-lfs would write over it
            os.write(fd, text.encode())
    except OSError:
        pass
    finally:
        os.close(fd)


def check_locks(remote: str) -> None:
    """Fails the pre-push hook if another user has locked a pushed file."""
    push = __import__("lfs_agent_push").Push.above(os.getppid(), git, remote)
    if refusal := push.refusal(Repository().settings()):
        os.write(2, f"megalfs: {refusal}\n".encode())
        os._exit(1)


def serve(root: str, early: bytes, *, is_first: bool = False) -> None:
    """Runs one agent on the standard streams."""
    is_unanswered = bool(os.environ.pop("MEGALFS_UNANSWERED", "")) and is_first  # forks inherit the variable
    agent = Agent(Wire(early, is_unanswered=is_unanswered), root, is_first=is_first)
    try:
        agent.run()
    except (GitLeftError, KeyboardInterrupt):  # the node notices, and keeps the partial
        pass
    finally:
        agent.close()


def main() -> None:
    """Serves one git-lfs process, or checks locks for the pre-push hook."""
    if sys.argv[1:2] == ["pre-push"]:
        check_locks(sys.argv[2])
        return
    # An older `lfs install` wrote a shell script as the starter, which passes two lines.
    lines = [os.environ.pop(name) + "\n" for name in ("MEGALFS_INIT", "MEGALFS_FIRST") if name in os.environ]
    early, root = os.fsencode(os.environ.pop("MEGALFS_EARLY", "".join(lines))), root_directory()
    if listener := os.environ.pop("MEGALFS_LISTENER", ""):
        forks = __import__("lfs_agent_forks").Forks(int(listener), lambda messages: serve(root, messages))
        serve(root, early, is_first=True)
        forks.close()
    else:
        serve(root, early)
    os._exit(0)  # nothing is left to clean up, and git-lfs waits for us
