"""`megalfs send` and `megalfs receive`: one transfer, with a code that can be read out on the phone."""

import os
import shlex
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import add_command, add_many, host_port, http_url, rate, seconds
from megalfs.cli.pipes import STDIN, for_output, save_stdin, source_path, write_stdout
from megalfs.cli.publish import add_exclude, allowed_by
from megalfs.cli.pull import show_summary
from megalfs.cli.ui import count_text, size_text
from megalfs.errors import UsageError

if TYPE_CHECKING:
    import asyncio

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.engine.protocol.tally import Snapshot
    from megalfs.engine.publish.publishing import PublishedLink
    from megalfs.engine.pull.request import PullSummary
    from megalfs.engine.store.blobs import Store

WAIT_SENDER_S = 15.0


def add_commands(commands: Commands) -> None:
    """Adds `send` and `receive`."""
    send = add_command(commands, "send", _send, "give a file to one person; prints a short code")
    send.add_argument("path", type=source_path, metavar="PATH", help="a file, a directory, or - for stdin")
    text = "more files or directories; all then arrive in one directory"
    send.add_argument("more", nargs="*", default=[], type=source_path, metavar="MORE", help=text)
    add_exclude(send)
    text = "where to listen (ports 7428-7447, then any)"
    send.add_argument("--listen", type=host_port, metavar="HOST:PORT", help=text)
    receive = add_command(commands, "receive", _receive, "fetch a file by its code from megalfs send")
    receive.add_argument("code", nargs="+", metavar="CODE", help="with dashes or spaces")
    text = "a file, a directory, or - for stdout (default: the sender's file name, in this directory)"
    receive.add_argument("-o", "--output", type=str, metavar="DEST", help=text)
    receive.add_argument("--force", action="store_true", help="replace existing files")
    text = f"how long to look for the sender ({WAIT_SENDER_S:.0f})"
    receive.add_argument("--wait-peers", type=seconds, default=WAIT_SENDER_S, metavar="SECONDS", help=text)
    for parser, limit in ((send, "--limit-up"), (receive, "--limit-down")):
        add_many(parser, "--tracker", http_url, "URL", "a relay that both sides name; not needed on a LAN")
        parser.add_argument(limit, type=rate, metavar="RATE", help="bytes per second, such as 20M (any)")
        parser.add_argument(
            "--no-discover", action="store_true", help="do not use the local network's discovery"
        )


@contextmanager
def _temporary_store() -> Iterator[Store]:
    """The user's own root never learns of the files, so its node cannot serve them, even after a crash."""
    import tempfile

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root

    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:  # nohup ignores it
        signal.signal(signal.SIGHUP, _hang_up)
    with (
        tempfile.TemporaryDirectory(prefix="megalfs-") as name,
        Store(Root.open(Path(name), create=True)) as store,
    ):
        yield store


def _hang_up(*_: object) -> None:
    """Ends the command in order when its terminal closes. Nothing would remove the temporary files later."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # both the shell and the kernel send one
    signal.raise_signal(signal.SIGTERM)


def _send(context: Context) -> int:
    import logging

    from megalfs.cli.progress import ProgressBar
    from megalfs.cli.running import run_until_signal
    from megalfs.engine.api import unless_stopped
    from megalfs.engine.node import watch
    from megalfs.send.sender import SendingNode
    from megalfs.send.settings import check_can_meet

    ui, settings = context.ui, context.settings()
    check_can_meet(settings)
    watch.log.setLevel(logging.ERROR)  # its advice, to publish a changed file, would make that file public
    with _temporary_store() as store, ExitStack() as stack:
        sent = _hash(context, store)
        what = (
            f"{sent.link.name or sent.path} ({count_text(sent.files, 'file')}, {size_text(sent.bytes_total)})"
        )
        progress: ProgressBar | None = None

        def show(now: Snapshot) -> None:
            nonlocal progress
            progress = progress or stack.enter_context(ProgressBar(ui, "send"))
            progress.update(now)

        async def work(stop: asyncio.Event) -> None:
            node = SendingNode(store, settings, sent, show)
            try:
                await unless_stopped(stop, node.open(context.args.listen))
                ui.note(f"sending {what}; the code works once, for 10 minutes; ctrl-c stops")
                _show_code(context, str(node.code))
                await unless_stopped(stop, node.wait())
            finally:
                await node.close()

        run_until_signal(ui, work)
    if ui.is_json:
        ui.record({"event": "done", "files": sent.files, "bytes": sent.bytes_total})
    ui.note(f"sent {what}")
    return 0


def _hash(context: Context, store: Store) -> PublishedLink:
    from megalfs.cli.progress import HashProgress
    from megalfs.cli.publish import omissions_here, without_secrets
    from megalfs.engine.publish.publishing import PublishedLink, link_of, publish_path, size_of
    from megalfs.engine.publish.scan import PIPED

    path, exclude, omissions = context.args.path, context.args.exclude, omissions_here(context)
    paths, allowed = [*dict.fromkeys([path, *context.args.more])], allowed_by(context.args)
    if len(paths) > 1:
        path = _gathered(context, without_secrets(context, paths), store.root.path / PIPED)
    elif path == STDIN:
        path = save_stdin(context, store.root.path / PIPED)
    omissions.copy_to(store.root)
    with HashProgress(
        context.ui, "hash", total=size_of(path, exclude, omissions, allowed), name=path.name
    ) as progress:
        entry = publish_path(store, path, exclude=exclude, allowed=allowed, progress=progress.add)
    for note in entry.notes:
        context.ui.warn(note)
    return PublishedLink.of(entry, link_of(store, entry, name=None, peers=()))


def _gathered(context: Context, paths: Sequence[Path], parent: Path) -> Path:
    """A new directory with a symlink for each file of several PATHs."""
    from megalfs.cli.publish import omissions_here
    from megalfs.engine.publish.publishing import left_out_note, size_of
    from megalfs.engine.publish.scan import scan

    names = [Path(os.path.abspath(path)).name for path in paths]  # noqa: PTH100 - resolve() follows links
    if STDIN in paths:
        raise UsageError("- must be the only PATH")
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise UsageError(f"several PATHs are named {twice[0]!r}", hint="send the directory that has them all")
    top = parent / f"{len(paths)}-files"
    exclude, omissions, allowed = context.args.exclude, omissions_here(context), allowed_by(context.args)
    for name, path in zip(names, paths, strict=True):
        size_of(path, exclude, omissions, allowed)  # refuses what a single PATH may not be
        files = {name: path}
        if on_disk.is_dir(path):
            found = scan(path, exclude, omissions, allowed=allowed)
            files = {f"{name}/{file.name}": path / file.name for file in found.files}
            if count := found.count_left_out():
                context.ui.warn(f"{path}: {left_out_note(found, count)}")
        for shown, file in files.items():
            (top / shown).parent.mkdir(parents=True, exist_ok=True)
            (top / shown).symlink_to(file.absolute())
    return top


def _show_code(context: Context, code: str) -> None:
    """Without a terminal, stdout has the code alone."""
    ui, trackers = context.ui, context.settings().trackers
    command = f"megalfs receive {code}" + "".join(f" --tracker {shlex.quote(each)}" for each in trackers)
    if ui.is_json:
        ui.record({"event": "code", "code": code, "trackers": list(trackers)})
    else:
        ui.command_for_others(command, code)


@contextmanager
def _naming_partials(context: Context, store: Store) -> Iterator[None]:
    """Names the hidden files that a failed transfer leaves. The user's root does not know them, so `gc` misses them."""
    from megalfs.engine.writing.gc import half_done

    began_s = int(store.root.path.stat().st_mtime)
    try:
        yield
    except BaseException:
        for each in half_done(store.root):
            if not each.is_running and each.at_s >= began_s:
                context.ui.warn(
                    f"a new code for {each.target.name!r} resumes from {str(each.part)!r}; "
                    f"otherwise delete that file and {each.state.name!r}"
                )
        raise


def _receive(context: Context) -> int:
    from megalfs.cli.progress import ProgressBar
    from megalfs.cli.running import run_until_signal
    from megalfs.engine.api import unless_stopped
    from megalfs.engine.net.threads import in_daemon_thread
    from megalfs.engine.pull.options import PullOptions
    from megalfs.send.protocol import SendCode
    from megalfs.send.receiver import receive
    from megalfs.send.settings import check_can_meet

    args, settings = context.args, context.settings()
    code = SendCode.parse(" ".join(args.code))
    check_can_meet(settings)
    wanted = PullOptions(
        dest=None if args.output is None else Path(args.output),
        is_dest_directory=bool(args.output) and args.output.endswith(os.sep),
        force=args.force,
        wait_peers_s=args.wait_peers,
    )
    with (
        _temporary_store() as store,
        _naming_partials(context, store),
        for_output(context, store, wanted) as options,
        ProgressBar(context.ui, "receive") as progress,
    ):

        async def deliver(summary: PullSummary) -> None:
            progress.close()  # stdout may be the same terminal
            if args.output == "-":
                await in_daemon_thread(write_stdout, summary)

        work = receive(
            code, options, store=store, settings=settings, on_progress=progress.update, deliver=deliver
        )
        summary = run_until_signal(context.ui, lambda stop: unless_stopped(stop, work)).value
    show_summary(context, summary)
    return 0
