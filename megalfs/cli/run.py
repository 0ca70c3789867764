"""`megalfs run`: starts a program with the own path of a name's newest version, which never changes.

`run` becomes its program, as `env` does. The node keeps the lease and the version while the program has its lock.
With `--restart`, and as process 1, `run` stays the parent: see `supervisor.py`.
"""

import os
import signal
import sys
import time
from collections.abc import Set
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, http_url, seconds
from megalfs.cli.cluster_calls import check_names
from megalfs.cli.keep import LINE_INTERVAL_S, add_job, name_to_keep, progress_line, state_line
from megalfs.cli.ui import fit
from megalfs.errors import TemporaryError, UsageError, error_class

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.keep.core.lease import FollowAnswer
    from megalfs.training.following import Lease

ASK_S = 1.0
ENDING = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
PASSED = {*ENDING, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGWINCH}


def add_commands(commands: Commands) -> None:
    """Adds `run`."""
    parser = add_command(commands, "run", _run, "fetch a name's newest version, and start a program with it")
    text = "as for keep; then -- PROGRAM, which gets the version's path for {} and in $MEGALFS_MODEL"
    parser.add_argument("name", type=name_to_keep, metavar="NAME", help=text)
    parser.add_argument("--restart", action="store_true", help="start it again for each new version")
    text = (
        "with --restart: go back to the earlier version if the program fails before this URL answers with 2xx"
    )
    parser.add_argument("--ready", type=_ready_url, metavar="URL", help=text)
    text = "a version that is not ready after this time has failed (30m)"
    parser.add_argument("--ready-within", type=seconds, metavar="TIME", help=text)
    add_job(parser)
    text = "wait this long for the first version, also for a name that is not published yet"
    parser.add_argument("--wait", type=seconds, metavar="TIME", help=text)
    parser.add_argument("--dir", type=Path, metavar="DIR", help="keep it there (keep_dir)")


def _ready_url(text: str) -> str:
    """As `http_url`, but the server gets the path and the query as they were typed."""
    from urllib.parse import urlsplit

    parts = urlsplit(text if "://" in text else f"http://{text}")
    http_url(f"{parts.scheme}://{parts.netloc}")
    if not (text.isascii() and text.isprintable()) or " " in text:
        raise ValueError(text)
    return parts.geturl()


def _check_flags(context: Context) -> None:
    args = context.args
    if not args.program:
        raise UsageError("a program is required", hint="megalfs run llama -- vllm serve {}")
    if args.job and args.restart:
        raise UsageError("--job excludes --restart, since a job stays on one version")
    if args.ready and not args.restart:
        raise UsageError("--ready needs --restart")
    if args.ready_within is not None and not (args.ready and args.ready_within):
        raise UsageError("--ready-within needs --ready, and a time above 0")
    check_names([args.name])


def _run(context: Context) -> int:
    from megalfs.cli.program import ProgramLine, has_starting_node
    from megalfs.keep.core.lease import FollowRequest
    from megalfs.keep.core.serving import ServerState
    from megalfs.keep.locks import held
    from megalfs.training.following import Lease

    _check_flags(context)
    args = context.args
    request = FollowRequest(
        name=args.name,
        who=f"run-{os.getpid()}-{os.urandom(4).hex()}",
        directory="" if args.dir is None else str(args.dir.absolute()),
        job=args.job or "",
        follows=not args.job,
        stays=True,
        serving=ServerState() if args.restart else None,
    )
    is_parent = args.restart or os.getpid() == 1  # process 1 must collect orphans, and ignores most signals
    # Linux queues a blocked signal even if it is ignored. All are blocked before any thread starts.
    passed = {each for each in PASSED if signal.getsignal(each) is not signal.SIG_IGN}
    of_parent = {signal.SIGCHLD, signal.SIGTSTP, signal.SIGTTOU} if is_parent else set()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, passed | of_parent)
    command = ProgramLine(args.program, context.environ, mask)
    with closing(Lease(request, args.root)) as lease:
        lease.expects_node = has_starting_node()
        first = _await_first(context, lease, passed)
        if isinstance(first, int):
            code = -first
        elif is_parent:
            from megalfs.cli.supervisor import Supervisor

            code = Supervisor(context, lease, command, {*passed, signal.SIGTSTP}).run(first)
        else:
            with held(Path(first.path), lease.who) as has_locks:
                lease.hand_over(is_locked=has_locks)
                sys.stdout.flush()
                sys.stderr.flush()
                command.become(Path(first.path))
    if -code in ENDING:  # systemd and shells tell that from an exit code
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
    return 128 - code if code < 0 else code


def _await_first(context: Context, lease: Lease, passed: Set[signal.Signals]) -> FollowAnswer | int:
    """Returns the first version, or the signal that has ended the wait. Other signals were meant for the program."""
    from megalfs.engine.net.threads import start_daemon

    coming = start_daemon(lambda: _first_version(context, lease))
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTSTP})  # no program takes ctrl-z yet
    while True:
        is_done = coming.done()
        got = signal.sigtimedwait(passed, 0 if is_done else 0.02)
        if got is not None and got.si_signo in ENDING:
            return got.si_signo
        if is_done and got is None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return coming.result()


def _first_version(context: Context, lease: Lease) -> FollowAnswer:
    """Waits for a version, and shows the progress. Raises the node's error if none is here or will come."""
    from msgspec import to_builtins

    ui, wait_s, began = context.ui, context.args.wait, time.monotonic()
    logged_at = began
    while (answer := lease.move(ASK_S, is_quiet=True)) is None:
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
    state, version = lease.state, Path(answer.path).name
    if failed := [each for each in state.servers if each.state == "failed" and context.args.restart]:
        ui.warn(
            f"the version {failed[0].version} has failed here: {failed[0].why}; starting the version {version}"
        )
    elif state.why:
        ui.warn(f"{state.name}: {state.why}; starting the version {version}, which is here")
    return answer
