"""Finds the root and its node, and starts that node if none runs."""

import _socket
import os
import sys
import time

from megalfs.engine.disk.byte_locks import is_locked
from megalfs.engine.disk.machine import machine_id, read_text, start_time
from megalfs.git.agent.repository import git
from megalfs.git.agent.wire import FailedError, Wire, loads
from megalfs.git.lfs_settings import PERSONA_COPIES, PERSONA_KEY

MEGALFS_DIRECTORY = os.path.abspath(__file__).rsplit("/", 3)[0]
NODE_START_S_MAX = 60.0
NODE_STARTS_MAX = 3  # more retries would not fix a wrong setting
NODE_POLL_S = 0.02
LOG_TAIL_BYTES = 2000
# The node inherits these git variables, since they belong to the user and not to one repository.
KEPT = {"GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM", "GIT_CONFIG_NOSYSTEM", "GIT_SSH_COMMAND"}
# The loopback address for a node that listens on every address.
LOCAL = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - compared, not bound


def root_directory() -> str:
    """The root, found as the command line finds it: `$MEGALFS_ROOT`, `$MEGAENGINE_ROOT`, `~/.megalfs`."""
    environ = os.environ
    named = environ.get("MEGALFS_ROOT") or environ.get("MEGAENGINE_ROOT") or "~/.megalfs"
    root = os.path.abspath(os.path.expanduser(named))
    if os.path.isdir(root + "/personas") or os.path.isdir(os.path.expanduser(PERSONA_COPIES)):
        return (git("config", PERSONA_KEY) or "").strip() or root  # a persona's clone uses the persona's node
    return root


def host_directory(root: str) -> str:
    """This host's own directory in the root (engine/store/root.py). Many hosts may share a root."""
    hosts = root + "/hosts"
    return mine if os.path.isdir(hosts) and os.path.isdir(mine := f"{hosts}/{machine_id()}") else root


def running_node(root: str) -> tuple[str, int] | None:
    """The address of a root's node, if it is alive. Another process may have taken a dead node's port."""
    try:
        document = loads(read_text(host_directory(root) + "/node.json").encode())
        owner, listen, port = document["owner"], document["listen"], document["http_port"]
        if lock := document.get("lock"):  # as in engine/store/processes.py
            if not is_locked(host_directory(root), lock):
                return None
        elif start_time(owner["pid"]) != owner["started"]:
            return None
    except ValueError, KeyError, TypeError:
        return None
    host = listen.rpartition(":")[0].strip("[]")
    return LOCAL.get(host, host), port


def start_node(root: str) -> bool:
    """Starts the node of a root in a session of its own; False if another process is starting it.

    The node inherits none of our pipes, because git-lfs waits for EOF on every pipe that it made. A lock marks a start
    in progress, and the node keeps that lock's descriptor open.
    """
    if os.path.basename(os.path.dirname(root)) == "personas" and not os.path.isdir(root):
        raise FileNotFoundError(
            f"this clone's persona is not at {root}; if it has moved: megalfs persona list"
        )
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
