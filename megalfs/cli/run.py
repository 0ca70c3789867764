"""`megalfs run`: starts a program with the own path of a name's newest version, which never changes.

A lease at the node pins the version. The program also inherits a lock on it, so the version outlasts a killed `run`
and a node that was down for longer than the lease.
"""

import math
import os
import select
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import add_command, seconds
from megalfs.cli.cluster_calls import check_names
from megalfs.cli.keep import LINE_INTERVAL_S, add_job, name_to_keep, progress_line, state_line
from megalfs.cli.ui import fit
from megalfs.errors import MegalfsError, TemporaryError, UsageError, error_class

if TYPE_CHECKING:
    from concurrent.futures import Future

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.training.following import Lease

ASK_S = 1.0
STOP_S = 30.0  # between SIGTERM and SIGKILL at a restart, as in Kubernetes
SI_KERNEL = 0x80  # a terminal has sent the signal, and the program has got it too
ENDING = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
PASSED = {*ENDING, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGWINCH}


def add_commands(commands: Commands) -> None:
    """Adds `run`."""
    parser = add_command(commands, "run", _run, "fetch a name's newest version, and start a program with it")
    text = "as for keep; then -- PROGRAM, which gets the version's path for {} and in $MEGALFS_MODEL"
    parser.add_argument("name", type=name_to_keep, metavar="NAME", help=text)
    parser.add_argument("--restart", action="store_true", help="start it again for each new version")
    add_job(parser)
    text = "wait this long for the first version, also for a name that is not published yet"
    parser.add_argument("--wait", type=seconds, metavar="TIME", help=text)
    parser.add_argument("--dir", type=Path, metavar="DIR", help="keep it there (keep_dir)")


def _run(context: Context) -> int:
    from megalfs.keep.core.lease import FollowRequest
    from megalfs.training.following import Lease

    args = context.args
    if not args.program:
        raise UsageError("a program is required", hint="megalfs run llama -- vllm serve {}")
    if args.job and args.restart:
        raise UsageError("--job excludes --restart, since a job stays on one version")
    check_names([args.name])
    request = FollowRequest(
        name=args.name,
        who=f"run-{os.getpid()}-{os.urandom(4).hex()}",
        directory="" if args.dir is None else str(args.dir.absolute()),
        job=args.job or "",
        follows=not args.job,
        stays=True,
    )
    signal.pthread_sigmask(signal.SIG_BLOCK, {*PASSED, signal.SIGCHLD})  # before any thread starts
    with closing(Lease(request, args.root)) as lease:
        code = _supervise(context, lease)
    if -code in ENDING:  # systemd and shells tell that from an exit code
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
    return 128 - code if code < 0 else code


def _supervise(context: Context, lease: Lease) -> int:
    """Runs the program until it ends by itself or by a passed signal. A negative result is a signal."""
    from megalfs.engine.net.threads import start_daemon

    pid, is_ending = 0, False
    coming: Future[Path | None] | None = start_daemon(lambda: _first_version(context, lease))
    while True:
        got = signal.sigtimedwait({*PASSED, signal.SIGCHLD}, 0.05 if coming else 60)
        if got is not None and got.si_signo in PASSED:
            is_ending |= got.si_signo in ENDING - {signal.SIGHUP}
            if not pid and got.si_signo in ENDING:
                return -got.si_signo
            if pid and got.si_code != SI_KERNEL:
                os.kill(pid, got.si_signo)
        if pid and (ended := os.waitpid(pid, os.WNOHANG))[0]:
            return os.waitstatus_to_exitcode(ended[1])
        if coming is None or not coming.done():
            continue
        try:
            path = coming.result()
        except MegalfsError as error:
            if not pid:
                raise
            context.ui.warn(f"the program stays on its version: {error.line}")
            path = None
        if path is not None and not is_ending:
            if pid:
                context.ui.note(f"restarting for the version {path.name}")
                _stop(pid)
                pid = 0
            if ENDING.isdisjoint(signal.sigpending()):
                pid = _start(context.args.program, path, context.environ)
        coming = start_daemon(lambda: lease.next(math.inf)) if path and context.args.restart else None
        if not context.args.restart:
            lease.stay()


def _first_version(context: Context, lease: Lease) -> Path:
    """Waits for a version, and shows the progress. Raises the node's error if none is here or will come."""
    from msgspec import to_builtins

    ui, wait_s, began = context.ui, context.args.wait, time.monotonic()
    logged_at = began
    while (path := lease.next(ASK_S, is_quiet=True)) is None:
        state, now = lease.state, time.monotonic()
        is_over = wait_s is not None and now >= began + wait_s
        if state.state == "failed" and (is_over or wait_s is None):
            raise error_class(state.code)(f"{state.name}: {state.why}")
        if is_over:
            raise TemporaryError(f"{state.name}: {state.why or 'it is still arriving'}")
        if ui.has_bars:
            ui.show_below(fit(progress_line([to_builtins(state)]), ui.columns - 1))
        elif now >= logged_at + LINE_INTERVAL_S:
            logged_at = now
            ui.note(state_line(to_builtins(state)))
    ui.show_below("")
    if lease.state.why:
        ui.warn(f"{lease.state.name}: {lease.state.why}; starting the version {path.name}, which is here")
    return path


def _start(program: Sequence[str], path: Path, environ: Mapping[str, str]) -> int:
    """Starts the program, without the limit of one thread that megalfs sets for itself."""
    from megalfs.engine.disk.os_errors import map_os_errors
    from megalfs.keep.versions import held

    if b"OPENBLAS_NUM_THREADS=" not in Path("/proc/self/environ").read_bytes():
        environ = {name: value for name, value in environ.items() if name != "OPENBLAS_NUM_THREADS"}
    argv = [each.replace("{}", str(path)) for each in program]
    with held(path), map_os_errors(f"cannot start {argv[0]!r}"):
        return os.posix_spawnp(
            argv[0],
            argv,
            {**environ, "MEGALFS_MODEL": str(path)},
            setsigmask=(),
            setsigdef=(signal.SIGPIPE, signal.SIGXFSZ),  # Python ignores them
        )


def _stop(pid: int) -> None:
    """Ends the program and its descendants, which may hold its port or its GPU."""
    from megalfs.engine.disk.libc import pidfd_open, pidfd_send_signal

    with ExitStack() as stack:
        running = select.poll()
        fds = set[int]()
        for each in _family(pid):
            with suppress(ProcessLookupError):
                fds.add(fd := pidfd_open(each))
                stack.callback(os.close, fd)
                running.register(fd, select.POLLIN)
        for number in (signal.SIGTERM, signal.SIGKILL):
            for fd in fds:
                with suppress(OSError):
                    pidfd_send_signal(fd, number)
            until = time.monotonic() + STOP_S
            while fds and (left_s := until - time.monotonic()) > 0:
                for fd, _ in running.poll(1000 * left_s):
                    running.unregister(fd)
                    fds.remove(fd)
    os.waitpid(pid, 0)


def _family(pid: int) -> Iterator[int]:
    yield pid
    with suppress(OSError):
        for children in on_disk.glob(Path(f"/proc/{pid}/task"), "*/children"):
            for child in children.read_text().split():
                yield from _family(int(child))
