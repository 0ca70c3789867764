"""`megalfs pull`: fetch, verify, and share while fetching."""

import gc
import os
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_many, add_sharing, node_key, numbers, origin, peer, seconds
from megalfs.cli.pipes import check_one_file, for_output, with_stdin_lines, write_stdout
from megalfs.cli.ui import count_text, rate_text, share_text, size_text, time_text
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    import argparse
    import asyncio
    from collections.abc import Sequence

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.running import RunResult
    from megalfs.config import Settings
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.pull.request import PullSummary

WAIT_PEERS_S, WAIT_LOST_S = 10.0, 90.0  # as in engine/pull/request.py, whose import would slow every command


def add_commands(commands: Commands) -> None:
    """Adds `pull`."""
    parser = add_command(commands, "pull", _pull, "fetch files from every source at once, verified")
    parser.add_argument(
        "targets",
        nargs="+",
        metavar="TARGET",
        help="a published name, a link, hf://org/model, an address with s3://, gs://, az://, https://, oci:// or"
        " ollama://, a SHA-256, a git-lfs pointer file or a directory of them; - reads stdin",
    )
    dest = "a file, a directory, or - for stdout (default: this directory; for hf:// the Hub's cache)"
    parser.add_argument("-o", "--output", type=str, metavar="DEST", help=dest)
    _add_sources(parser)
    parser.add_argument(
        "--wait-peers",
        type=seconds,
        metavar="SECONDS",
        help=f"how long to wait for a source, such as 250ms, 30 or 5m ({WAIT_PEERS_S:.0f}; {WAIT_LOST_S:.0f} for"
        " one that was lost)",
    )
    parser.add_argument(
        "--linger",
        type=seconds,
        default=0.0,
        metavar="SECONDS",
        help="keep sharing afterwards, such as 30 or 10m (0)",
    )
    text = "replace files that no pull has written, also published ones"
    parser.add_argument("--force", action="store_true", help=text)
    deleting = parser.add_mutually_exclusive_group()
    text = "make the directory -o DEST equal to the source: remove its other files, once all have arrived"
    deleting.add_argument("--delete", action="store_true", default=None, help=text)
    text = "remove nothing, not even the files that only an earlier version had"
    deleting.add_argument("--no-delete", dest="delete", action="store_false", default=None, help=text)
    text = "update a directory file by file: that needs less room, but a failure leaves files of two versions"
    parser.add_argument("--in-place", action="store_true", help=text)
    text = "take a model of the Hub, a bucket or a URL even if it lacks files"
    parser.add_argument("--allow-incomplete", action="store_true", help=text)
    parser.add_argument("--no-share", action="store_true", help="do not serve what was fetched")
    parser.add_argument(
        "--link",
        choices=("auto", "hard", "sym", "copy"),
        help="how a file that is on this disk already gets to DEST (auto: reflink, else copy);"
        " hard makes the original read-only too, since both are one file",
    )
    for name, text in (
        ("include", "only these paths of a directory, a git work tree or a model"),
        ("exclude", "not these paths"),
    ):
        add_many(parser, f"--{name}", str, "PATTERN", f"{text}; patterns as in git lfs pull and hf download")
    for name, text in (("layers", "0-39"), ("experts", "0-63")):
        parser.add_argument(
            f"--{name}",
            type=numbers,
            metavar="A-B",
            help=f"fetch only these {name} of a model at hf://, such as {text}",
        )
    parser.add_argument(
        "-n",
        "--dry-run",
        action="store_true",
        help="only list the files of each TARGET, and those that would go",
    )
    add_sharing(parser, listen_help="where to listen for peers during the pull (ports 7427-7447, then any)")


def _add_sources(parser: argparse.ArgumentParser) -> None:
    add_many(parser, "--peer", peer, "HOST:PORT", "a node to ask")
    add_many(parser, "--origin", origin, "URL", "a plain HTTP server, or s3://BUCKET/PREFIX")
    text = "accept names signed by this key from any source"
    add_many(parser, "--key", node_key, "KEY", text)


def _pull(context: Context) -> int:
    context.args.targets = with_stdin_lines(context.args.targets)
    if context.args.output == "-":
        check_one_file(len(context.args.targets))
    if not context.args.dry_run:
        return _run(context, context.args.targets).exit_code
    from megalfs.cli.dry_run import dry_run

    schemes = _options(context, context.settings(), context.args.targets).schemes
    planned = dry_run(context, schemes, lambda targets: _run(context, targets).value)
    if planned is not None:
        _show_rehearsal(context, planned)
    return 0


def pull_quietly(context: Context) -> None:
    """Pulls for another command, whose stdout must not get the files."""
    _run(context, context.args.targets, lists_files=False)


def _run(context: Context, targets: Sequence[str], *, lists_files: bool = True) -> RunResult[PullSummary]:
    settings = context.settings()
    gc.disable()  # imported objects stay alive, so the collector would scan them in vain
    from megalfs.cli.progress import ProgressBar
    from megalfs.cli.running import run_until_signal
    from megalfs.engine.api import run_pull
    from megalfs.engine.store.blobs import store_for_pull
    from megalfs.engine.store.joining import with_cluster_of_node

    gc.freeze()
    gc.enable()
    args = context.args
    with (
        store_for_pull(lambda: context.root_path, context.ui.note) as store,
        for_output(
            context, store, _options(context, settings := with_cluster_of_node(store, settings), targets)
        ) as options,
        ProgressBar(context.ui, "pull") as progress,
    ):
        if args.dry_run:
            progress.close()

        def show(summary: PullSummary) -> None:
            progress.close()
            if args.dry_run:
                return
            if not lists_files:
                context.ui.note(_totals(summary))
                return
            if args.output == "-":
                write_stdout(summary)
            show_summary(context, summary)

        async def work(stop: asyncio.Event) -> PullSummary:
            return await run_pull(
                targets,
                options,
                store=store,
                settings=settings,
                cwd=Path.cwd(),
                on_progress=progress.update,
                stop=stop,
                on_done=show,
            )

        try:
            return run_until_signal(context.ui, work)
        except MegalfsError as error:
            progress.close()
            _show_removed(context, error.removed)
            if lists_files and not context.ui.is_json:
                for file in error.files:
                    context.ui.result(str(file["path"]))
            raise


def _options(context: Context, settings: Settings, targets: Sequence[str]) -> PullOptions:
    from megalfs.engine.pull.options import PullOptions
    from megalfs.integrations import for_user
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.sources import Sources

    args = context.args
    listen = args.listen
    if listen is None and args.persona and settings.listen:  # the usual ports are for the user's own node
        listen = HostPort(settings.listen.host, 0)
    options = PullOptions(
        dest=None if args.output is None else Path(args.output),
        is_dest_directory=bool(args.output) and args.output.endswith(os.sep),
        sources=Sources(
            peers=tuple(args.peer),
            trackers=tuple(args.tracker),
            origins=tuple(args.origin),
            keys=frozenset(args.key),
        ),
        force=args.force,
        delete=args.delete,
        in_place=args.in_place,
        allows_part=args.allow_incomplete,
        succeeds=getattr(args, "succeeds", None),  # from `publish ADDRESS`
        is_dry=args.dry_run,
        wait_peers_s=WAIT_PEERS_S if args.wait_peers is None else args.wait_peers,
        wait_lost_s=WAIT_LOST_S if args.wait_peers is None else args.wait_peers,
        linger_s=args.linger,
        listen=listen,
        proxies=context.proxies(),
        include=args.include,
        exclude=args.exclude,
        repeated=_repeated(args),
    )
    return for_user(targets, options, settings, context.environ, layers=args.layers, experts=args.experts)


def _repeated(args: argparse.Namespace) -> list[str]:
    """The options that decide which files are written, and where."""
    values = {
        "--root": [args.root],
        "-o": [args.output],
        "--include": args.include,
        "--exclude": args.exclude,
    }
    flags = {"--force": args.force, "--delete": args.delete, "--no-delete": args.delete is False,
             "--in-place": args.in_place, "--no-share": args.no_share, "--dry-run": args.dry_run}  # fmt: skip
    words = [word for flag, given in values.items() for each in given if each for word in (flag, str(each))]
    return words + [flag for flag, is_given in flags.items() if is_given]


def show_summary(context: Context, summary: PullSummary) -> None:
    """Prints the files of a finished pull, and its figures."""
    ui = context.ui
    for line in summary.notes:
        ui.note(line)
    _show_removed(context, summary.removed)
    for peer_name, count in summary.tally.rejected.items():
        ui.warn(f"{peer_name} sent {count} wrong pieces and was banned")
    if ui.is_json:
        ui.record(_done(summary))
        return
    if context.args.output != "-":
        ui.result(*(str(file.path) for file in summary.files))
    ui.note(_totals(summary))


def _show_removed(context: Context, paths: Sequence[Path | str]) -> None:
    from megalfs.engine.protocol.pathrules import escape_for_terminal

    for path in paths:
        context.ui.note(f"removed {escape_for_terminal(str(path))}")
    if paths:
        context.ui.note(f"removed {count_text(len(paths), 'file')} that this version does not have")


def _show_rehearsal(context: Context, summary: PullSummary) -> None:
    from megalfs.engine.protocol.pathrules import escape_for_terminal

    ui = context.ui
    if ui.is_json:
        ui.record({"event": "dry_run", **_changes(summary), "replaced": list(map(str, summary.replaced))})
        return
    lines = [f"would remove {path}" for path in summary.removed]
    lines += [f"would replace {path}" for path in summary.replaced]
    lines += [f"would set aside {old} as {new.name}" for old, new in summary.set_aside.items()]
    for line in lines:
        ui.result(escape_for_terminal(line))
    ui.note(f"would remove {count_text(len(summary.removed), 'file')}; nothing was changed")


def _changes(summary: PullSummary) -> dict[str, object]:
    return {
        "removed": list(map(str, summary.removed)),
        "set_aside": [{"path": str(old), "to": str(new)} for old, new in summary.set_aside.items()],
    }


def _done(summary: PullSummary) -> dict[str, object]:
    fetched = summary.tally.bytes_fetched
    return {
        "event": "done",
        "files": [
            {"oid": str(file.oid), "path": str(file.path), "size": file.size} for file in summary.files
        ],
        **_changes(summary),
        "bytes_fetched": fetched,
        "bytes_wire": summary.tally.bytes_wire,
        "bytes_reused": summary.tally.bytes_reused,
        "bytes_origin": summary.tally.bytes_origin,
        "bytes_by_peer": dict(summary.tally.by_peer),
        "seconds": round(summary.seconds, 6),
        "rate": round(fetched / max(summary.seconds, 1e-6)),
        "rejected": dict(summary.tally.rejected),
    }


def _totals(summary: PullSummary) -> str:
    """`pulled 1 file, 86.7 MiB in 0.31s (280 MiB/s): 4 sources, 0% origin, 12% reused, 50.8 MiB on the wire`."""
    size = sum(file.size for file in summary.files)
    # An origin has a URL for each file.
    sources = {name.split("://")[-1].partition("/")[0] for name in summary.tally.by_peer}
    parts = [
        count_text(len(sources), "source"),
        f"{share_text(summary.tally.bytes_origin, size)} origin",
        f"{share_text(summary.tally.bytes_reused, size)} reused",
    ]
    if summary.tally.bytes_saved:
        parts.append(f"{size_text(summary.tally.bytes_wire)} on the wire")
    pace = f"{size_text(size)} in {time_text(summary.seconds)} ({rate_text(size, summary.seconds)})"
    return f"pulled {count_text(len(summary.files), 'file')}, {pace}: {', '.join(parts)}"
