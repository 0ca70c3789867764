"""Commands without the second that Python needs to import megalfs and its libraries.

One process imports everything and forks for each command. The command is a process of its own, with its own pid,
environment, directory, limits and file descriptors. It differs from a cold one only in what is loaded already.
Tests of imports, and of settings of the interpreter, start cold processes. There are two ways to a warm one:

`WarmPopen` is `subprocess.Popen` for `python -m megalfs ARGUMENTS`: the command becomes a child of the test's process.
Shells and git find `megalfs` and its remote helpers on PATH, in `directory()`. These are small programs: each asks the
warm process for the command, passes signals on to it, and ends as it ends. The command runs as the same user and in
the same namespaces.
"""

import atexit
import contextlib
import ctypes
import gc
import gettext
import importlib
import io
import itertools
import json
import os
import pkgutil
import resource
import selectors
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
COLD = ("PYTHON", "LD_", "LC_", "LANG")  # what the interpreter and the linker read when they start
PATIENCE = REPOSITORY / "tests" / "patient" / "sitecustomize.py"
PATIENT = {"PYTHONPATH": f"{REPOSITORY}{os.pathsep}{PATIENCE.parent}"}  # commands with it run that file first
ENTRIES = {
    "megalfs": "megalfs.cli.main",
    "git-remote-p2p": "megalfs.remotes.remote_helper",
    "git-remote-megalfs": "megalfs.remotes.remote_helper",
    "git-remote-gittorrent": "megalfs.remotes.gittorrent_helper",
    "git-remote-mega": "megalfs.remotes.remote_helper",
    "git-remote-mango": "megalfs.remotes.mango_helper",
}
CLIENT = """\
#!{python} -IS
import _signal as signal, _socket, os, sys
fds = b"".join(each.to_bytes(4, sys.byteorder) for each in (0, 1, 2))
try:
    sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    sock.connect("{socket}")
    sock.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, fds)])
    pid = int.from_bytes(sock.recv(4), "little")
except OSError:
    pid = 0
if not pid:
    os.execv("{bin}/" + os.path.basename(sys.argv[0]), sys.argv)
with open("/proc/self/comm", "w") as name:
    name.write("warm:%d" % pid)
for each in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH):
    signal.signal(each, lambda number, _: os.kill(pid, number))
code = int.from_bytes(sock.recv(4), "little", signed=True)
if code < 0:
    signal.signal(-code, signal.SIG_DFL) if code != -9 else None
    os.kill(os.getpid(), -code)
os._exit(code)
"""
# Libraries that megalfs imports only inside functions.
LATE_IMPORTS = (
    "aioquic.asyncio.client",
    "aioquic.asyncio.server",
    "btclib_libsecp256k1",
    "concurrent.futures.thread",
    "cryptography.hazmat.primitives.ciphers.aead",
    "encodings.ascii",
    "encodings.idna",
    "ifaddr",
    "numpy.ma",
    "tomllib",
    "tqdm",
    "zeroconf.asyncio",
)
PR_SET_CHILD_SUBREAPER = 36
CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWNET = 0x20000, 0x4000000, 0x40000000

_starting = threading.Lock()


@cache
def directory() -> Path:
    """The commands' directory, for PATH. The warm process exits with this process, and removes it."""
    place = Path(tempfile.mkdtemp(prefix="megalfs-warm-"))
    place.chmod(0o755)
    until_we_end, ours = os.pipe()
    sock = socket.socket(socket.AF_UNIX)
    sock.bind(str(place / "socket"))
    (place / "socket").chmod(0o777)
    sock.listen(64)
    bin_ = Path(sys.executable).parent
    client = CLIENT.format(python=sys.executable, socket=place / "socket", bin=bin_)
    for name in ENTRIES:
        (place / name).write_text(client)
        (place / name).chmod(0o755)
    command = [sys.executable, __file__, str(sock.fileno()), str(until_we_end), str(place)]
    environ = os.environ | {"OPENBLAS_NUM_THREADS": "1"}  # as `megalfs` sets it; more would be threads
    server = subprocess.Popen(
        command,
        pass_fds=[sock.fileno(), until_we_end],
        cwd=REPOSITORY,
        env=environ,
        start_new_session=True,
    )
    sock.close()
    os.close(until_we_end)
    atexit.register(server.wait, 30)
    atexit.register(os.close, ours)
    return place


def can_be_warm(environ: Mapping[str, str]) -> bool:
    """Whether a command with these variables may be forked from the running warm process."""
    ours = {name: value for name, value in os.environ.items() if name.startswith(COLD)}
    theirs = {name: value for name, value in environ.items() if name.startswith(COLD)}
    for each in (ours, theirs):
        each.pop("PYTHONDONTWRITEBYTECODE", None)
        if each.get("PYTHONPATH", "") in ("", str(REPOSITORY), PATIENT["PYTHONPATH"]):
            each.pop("PYTHONPATH", None)
    return theirs.items() <= ours.items()


def pid_of(process: subprocess.Popen[bytes]) -> int:
    """The actual command, if `process` is only the small program that requested it."""
    with contextlib.suppress(OSError):
        name = Path(f"/proc/{process.pid}/comm").read_text()
        if name.startswith("warm:"):
            return int(name[5:])
    return process.pid


class WarmPopen(subprocess.Popen[bytes]):
    """`args` are the arguments of `megalfs`; the rest is as `Popen` has it."""

    def _execute_child(self, args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *more):  # type: ignore[no-untyped-def,override]
        pipes = more[3:9]
        fds = [own if fd == -1 else fd for own, fd in enumerate((pipes[0], pipes[3], pipes[5]))]
        self.pid = _adopt({"argv": list(map(str, args)), "cwd": os.fspath(cwd or "."), "env": dict(env)}, fds)
        self._child_created = True
        self._close_pipe_fds(*pipes)


def _adopt(job: Mapping[str, object], fds: Sequence[int]) -> int:
    """The pid of the new process, a child of this one."""
    message = json.dumps(job).encode()
    prctl = ctypes.CDLL(None).prctl
    with _starting, socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(directory() / "socket"))
        # From here on, an orphaned descendant becomes our child.
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(sock, [b"+"], fds)
            sock.sendall(len(message).to_bytes(4, "little") + message)
            return int.from_bytes(sock.recv(4), "little")
        finally:
            prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


# From here on: the process that forks.


class Server:
    """Forks for each connection; returns in the new process, with its arguments."""

    def __init__(self, sock: socket.socket, until: int, place: str) -> None:
        self._sock, self._until, self._place = sock, until, place
        self._waiting: dict[int, socket.socket] = {}  # the client that waits for each process to exit
        self._ended, self._wake = socket.socketpair()
        for each in (self._ended, self._wake):
            each.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        self._selector = selectors.DefaultSelector()
        for fd in (sock.fileno(), until, self._ended.fileno()):
            self._selector.register(fd, selectors.EVENT_READ)

    def serve(self) -> list[str]:
        """The arguments of the new process."""
        while True:
            for key, _ in self._selector.select():
                if key.fd == self._until:
                    self._end()
                elif key.fd == self._ended.fileno():
                    self._reap()
                elif key.fd == self._sock.fileno():
                    if argv := self._accept():
                        return argv
                elif key.data in self._waiting:  # the client was killed; `_reap` may have run in this batch
                    os.kill(key.data, signal.SIGKILL)
                    self._selector.unregister(key.fileobj)

    def _end(self) -> None:
        for pid in self._waiting:
            os.kill(pid, signal.SIGKILL)
        shutil.rmtree(self._place, ignore_errors=True)
        os._exit(0)

    def _reap(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._ended.recv(4096)
        for pid, conn in list(self._waiting.items()):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                del self._waiting[pid]
                with contextlib.suppress(KeyError):
                    self._selector.unregister(conn)
                with contextlib.suppress(OSError):
                    conn.sendall(os.waitstatus_to_exitcode(status).to_bytes(4, "little", signed=True))
                conn.close()

    def _accept(self) -> list[str] | None:
        conn = self._sock.accept()[0]
        server, fds, argv = os.getpid(), [], None
        try:
            kind, fds, _, _ = socket.recv_fds(conn, 1, 3)
            argv = self._fork_for_test(conn, fds) if kind == b"+" else self._fork_for_client(conn, fds)
        except OSError:  # the client was killed while it asked
            if os.getpid() != server:
                raise
            conn.close()
        if argv is None:
            for fd in fds:
                os.close(fd)
        return argv

    def _fork_for_test(self, conn: socket.socket, fds: Sequence[int]) -> list[str] | None:
        size = int.from_bytes(conn.recv(4, socket.MSG_WAITALL), "little")
        job = json.loads(conn.recv(size, socket.MSG_WAITALL))
        reading, writing = os.pipe()
        if between := os.fork():
            os.close(writing)
            os.waitpid(between, 0)  # now the new process has another parent
            conn.sendall(os.read(reading, 4))
            os.close(reading)
            conn.close()
            return None
        if child := os.fork():
            os.write(writing, child.to_bytes(4, "little"))
            os._exit(0)
        self._become(fds, job["cwd"], job["env"])
        return ["megalfs", *job["argv"]]

    def _fork_for_client(self, conn: socket.socket, fds: Sequence[int]) -> list[str] | None:
        credentials = conn.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        client, uid, gid = struct.unpack("3i", credentials)
        proc = Path(f"/proc/{client}")
        environ = dict(os.fsdecode(each).split("=", 1) for each in _strings(proc / "environ") if b"=" in each)
        if not can_be_warm(environ):
            conn.sendall(bytes(4))
            conn.close()
            return None
        if child := os.fork():
            self._waiting[child] = conn
            with contextlib.suppress(OSError):  # `serve` notices a dead client, and kills its command
                conn.sendall(child.to_bytes(4, "little"))
            self._selector.register(conn, selectors.EVENT_READ, child)
            return None
        argv = [os.fsdecode(each) for each in _strings(proc / "cmdline")[2:]]
        status = dict(line.split(":\t", 1) for line in (proc / "status").read_text().splitlines())
        for limit in range(resource.RLIMIT_CPU, 16):
            resource.setrlimit(limit, resource.prlimit(client, limit))
        os.umask(int(status["Umask"], 8))
        cwd = str((proc / "cwd").readlink())
        spaces = (("net", CLONE_NEWNET), ("uts", CLONE_NEWUTS), ("mnt", CLONE_NEWNS))
        opened = [(os.open(proc / "ns" / name, os.O_RDONLY), kind) for name, kind in spaces]
        for fd, kind in opened:
            if ctypes.CDLL(None, use_errno=True).setns(fd, kind):
                raise OSError(ctypes.get_errno(), "setns")
        os.setgroups(list(map(int, status["Groups"].split())))
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
        self._become(fds, cwd, environ)
        os.getppid = lambda: int(status["PPid"])  # remote helpers look at the git command that started them
        return [Path(argv[0]).name, *argv[1:]]

    def _become(self, fds: Sequence[int], cwd: str, environ: Mapping[str, str]) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._selector.close()
        for each in (self._sock, self._ended, self._wake, *self._waiting.values()):
            each.detach()  # else the garbage collector would close a file of the command, which has its number by then
        for own, fd in enumerate(fds):
            os.dup2(fd, own)
        os.closerange(3, 1024)
        os.chdir(cwd)
        os.environ.clear()
        os.environ.update(environ)
        time.tzset()


def _strings(path: Path) -> list[bytes]:
    return path.read_bytes().split(b"\0")[:-1]


def _import_everything() -> None:
    import megalfs

    for module in pkgutil.walk_packages(megalfs.__path__, "megalfs."):
        # These run something, or need torch.
        if not module.name.endswith(("__main__", "lfs_agent_stub", ".dcp", ".sharded")):
            with contextlib.suppress(ModuleNotFoundError):  # free-threaded Python lacks some extras
                importlib.import_module(module.name)
    for name in LATE_IMPORTS:
        importlib.import_module(name)


def _warm_libraries() -> None:
    """Builds the parsers, and fills the caches of `re` and OpenSSL. Otherwise each command does that again."""
    from megalfs.cli import main
    from megalfs.engine.net.peer.certificates import client_context
    from megalfs.engine.protocol.signing import SigningKey

    gettext.find = cache(gettext.find)
    main.make_parser().parse_args(["--root", "root", "pull", "target", "-o", "file", "--json"])
    main.make_parser = cache(main.make_parser)
    for command in itertools.chain(*main.FAMILIES.values()):
        main.make_parser(command)
    client_context(SigningKey(bytes(32)))
    with contextlib.suppress(ModuleNotFoundError):
        _warm_botocore()


def _warm_botocore() -> None:
    """Reads its descriptions of S3 and of the regions, which each new session would parse again."""
    from botocore import loaders

    loaders.JSONFileLoader.load_file = staticmethod(cache(loaders.JSONFileLoader().load_file))
    loader = loaders.Loader()
    for name in ("endpoints", "partitions", "sdk-default-configuration", "_retry"):
        loader.load_data(name)
    for name in ("service-2", "endpoint-rule-set-1", "paginators-1"):
        loader.load_service_model("s3", name)


def _open_streams() -> None:
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - for the life of the process
    for fd, name, errors in ((1, "stdout", "strict"), (2, "stderr", "backslashreplace")):
        binary = io.BufferedWriter(io.FileIO(fd, "w", closefd=False))
        stream = io.TextIOWrapper(binary, errors=errors, line_buffering=fd == 2 or os.isatty(fd))
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _main(sock: str, until: str, place: str) -> None:
    sys.path[0] = str(REPOSITORY)
    _import_everything()
    _warm_libraries()
    assert len(list(Path("/proc/self/task").iterdir())) == 1, (
        "a library started a thread, which no fork would have"
    )
    gc.collect()
    gc.freeze()
    name, *argv = Server(socket.socket(fileno=int(sock)), int(until), place).serve()
    _open_streams()
    if PATIENT.items() <= os.environ.items():
        exec(PATIENCE.read_text(), {})
    sys.argv = [str(Path(sys.executable).parent / name), *argv]
    sys.orig_argv = [sys.executable, *sys.argv]
    try:
        importlib.import_module(ENTRIES[name]).entry()
    except SystemExit as end:
        _exit(end.code)


def _exit(code: object) -> None:
    """As Python ends, without freeing each object: that takes as long as a short command."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


if __name__ == "__main__":
    _main(*sys.argv[1:])
