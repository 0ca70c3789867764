"""`megalfs publish`: chunk, hash, index and sign files in place; print the links that pull takes."""

import os
import re
import shlex
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import add_command, add_many, bucket, chunk_size, message, reader, readers, word
from megalfs.cli.pipes import STDIN, source_path, with_stdin_saved
from megalfs.cli.ui import count_text, rate_text, size_text, time_text
from megalfs.errors import NotFoundError, UsageError

if TYPE_CHECKING:
    import argparse

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.progress import HashProgress
    from megalfs.cli.ui import Ui
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.formats.profile import Profile
    from megalfs.engine.protocol.link import Link
    from megalfs.engine.publish.omissions import Omissions
    from megalfs.engine.publish.publishing import PublishedLink, PublishedPath
    from megalfs.engine.publish.scan import Allowed
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.naming import Signer
    from megalfs.syntax.node_key import NodeKey


def add_commands(commands: Commands) -> None:
    """Adds `publish`."""
    parser = add_command(
        commands, "publish", _publish, "offer files in place; prints the link that pull takes"
    )
    add_paths(parser, nargs="*", takes_address=True)
    parser.add_argument(
        "--version",
        type=word,
        metavar="ID",
        help="instead of PATH: point NAME back to an earlier version, as megalfs versions shows it",
    )
    parser.add_argument(
        "--chunk-size",
        type=chunk_size,
        metavar="SIZE",
        help="average chunk, 64K to 4M: smaller chunks spread sooner among many peers, but enlarge the manifest (256K)",
    )
    parser.add_argument(
        "--to",
        type=bucket,
        metavar="URL",
        help="also upload to s3://BUCKET/PREFIX, so that peers can pull without this node",
    )
    parser.add_argument("-n", "--dry-run", action="store_true", help="only show what would be published")


def add_paths(parser: argparse.ArgumentParser, *, nargs: str, takes_address: bool = False) -> None:
    """The arguments of every command that publishes."""
    text = "a file, a directory, or - for stdin" + (
        "; with --name also NAME@REV, or an address as for pull" if takes_address else ""
    )
    parser.add_argument(
        "paths",
        nargs=nargs,
        type=_path_or_address if takes_address else source_path,
        metavar="PATH",
        help=text,
    )
    parser.add_argument(
        "--name", metavar="NAME", help="sign this name for it: the cluster and each --reader can pull by name"
    )
    text = "with --name: a text that megalfs versions shows"
    parser.add_argument("-m", "--message", type=message, default="", metavar="TEXT", help=text)
    text = "with --name: call this version NAME@LABEL for good"
    parser.add_argument("--label", type=word, default="", metavar="LABEL", help=text)
    text = "with --name: serve a snapshot, so that PATH may be overwritten or deleted at once"
    parser.add_argument("--live", action="store_true", help=text)
    text = "with --name: take a model that lacks files or is half rewritten; machines then switch to it"
    parser.add_argument("--allow-incomplete", action="store_true", help=text)
    add_exclude(parser)
    text = "this key and the cluster may read it from now on (all: anyone)"
    add_many(parser, "--reader", reader, "KEY", text)


def _path_or_address(text: str) -> Path | str:
    return text if re.match(r"[a-z][a-z0-9]*://", text) else source_path(text)


def signer_of(context: Context) -> Signer | None:
    """Signs the name of a command that publishes; None without `--name`."""
    if context.args.label and getattr(context.args, "watch", False):
        raise UsageError("a label names one version, so --label excludes --watch")
    if context.args.name is None:
        if context.args.message or context.args.label:
            raise UsageError(f"--{'message' if context.args.message else 'label'} needs --name")
        return None
    from megalfs.engine.cluster.signers import signer_for

    return signer_for(context.settings(), message=context.args.message, label=context.args.label)


def add_exclude(parser: argparse.ArgumentParser) -> None:
    """Adds the options that choose the files of a directory."""
    text = "leave these files of a directory out, as a .megalfsignore there does; the rules are gitignore's"
    add_many(parser, "--exclude", str, "PATTERN", text)
    text = "also take the directories outside PATH that its symlinks lead to"
    parser.add_argument("--follow-links", action="store_true", help=text)


def allowed_by(args: argparse.Namespace) -> Allowed:
    """What the options of `add_paths` or `add_exclude` allow."""
    from megalfs.engine.publish.scan import Allowed

    return Allowed(links=args.follow_links, part=getattr(args, "allow_incomplete", False))


def name_to_sign(context: Context) -> str | None:
    """The name of `--name`, which may be typed as `NAME@main`."""
    name: str | None = context.args.name
    if name is None:
        return None
    from megalfs.engine.protocol.names import parse_name
    from megalfs.engine.protocol.revisions import without_main
    from megalfs.engine.store.naming import name_meant

    if without_main(parse_name(name)) != name:
        with (
            suppress(NotFoundError),
            context.store(create=False) as store,
        ):  # without a root, no channel is open
            return name_meant(store, name)
    return without_main(name)


def check_name(name: str | None, paths: Sequence[Path], *, is_live: bool = False) -> None:
    """Raises UsageError unless `--name` is valid and has one PATH."""
    if is_live and (name is None or STDIN in paths):
        raise UsageError("--live needs --name, and a file or a directory")
    if name is not None:
        from megalfs.engine.protocol.names import parse_name

        parse_name(name)
        if len(paths) != 1:
            raise UsageError(f"--name takes one PATH, but there are {len(paths)}")


def omissions_here(context: Context) -> Omissions:
    """What the user has left out before. Creates no root."""
    from msgspec.structs import replace

    from megalfs.engine.publish.omissions import NO_OMISSIONS, Omissions
    from megalfs.engine.store.own_secrets import files_in

    found = NO_OMISSIONS
    with suppress(NotFoundError):
        found = Omissions.of(context.root(create=False))
    return replace(found, secret_files=found.secret_files | files_in(context.settings()))


def without_secrets(context: Context, paths: Sequence[Path]) -> list[Path]:
    """Leaves out the secrets that a shell's `*` has put among several PATHs. A single PATH is meant."""
    from megalfs.engine.disk.stamp import stamp_of
    from megalfs.engine.publish.logins import LOGIN, is_login
    from megalfs.engine.publish.scan import SECRET
    from megalfs.engine.store.own_secrets import OwnSecrets

    secrets, kept = OwnSecrets(omissions_here(context).secret_files), []
    for path in paths:
        stamp = stamp_of(path) if len(paths) > 1 and on_disk.is_file(path) else None
        if stamp and secrets.are_in(str(path), stamp):
            context.ui.warn(f"left out {str(path)!r} ({SECRET})")
        elif stamp and is_login(str(path.resolve()), stamp.size, path.stat().st_mode):
            context.ui.warn(f"left out {str(path)!r} ({LOGIN})")
        else:
            kept.append(path)
    if paths and not kept:
        raise UsageError("each PATH is a secret of megalfs, or a login", hint="name only one, if you mean it")
    return kept


def _publish(context: Context) -> int:
    name = context.args.name = name_to_sign(context)
    if name is not None and (source := _published_source(context.args)):
        from megalfs.cli.versions import publish_version
        from megalfs.engine.protocol.names import parse_name

        return publish_version(context, parse_name(name), parse_name(source), context.args.version or "")
    check_name(name, context.args.paths, is_live=context.args.live)
    if context.args.version is not None:
        raise UsageError("--version goes with --name, and without a PATH", hint="megalfs versions NAME")
    if not context.args.paths:
        raise UsageError("a PATH is required", hint="megalfs publish --help")
    signer = signer_of(context)
    if addresses := [each for each in context.args.paths if isinstance(each, str)]:
        context.args.paths, context.args.exclude = [_pulled(context, addresses[0], signer)], []
    context.args.paths = without_secrets(context, context.args.paths)
    if not context.args.dry_run:
        return publish_paths(
            context,
            with_stdin_saved(context, context.args.paths),
            name=name,
            profile=context.args.chunk_size,
            readers=readers(context.args.reader),
            to=context.args.to,
            is_live=context.args.live,
            signer=signer,
        )
    return _dry_run(context)


def _published_source(args: argparse.Namespace) -> str:
    """The name whose version gets `--name`, if the command has `--version` or NAME@REV in place of a PATH."""
    from megalfs.engine.publish.publishing import is_revision

    match args.paths:
        case [] if args.version is not None:
            return str(args.name)
        case [Path() as path] if args.version is None and is_revision(path):
            if args.reader or args.exclude or args.live:
                raise UsageError(
                    "NAME@REV keeps its files and readers: leave out --reader, --exclude and --live"
                )
            return str(path)
    return ""


def _pulled(context: Context, address: str, signer: Signer | None) -> Path:
    if signer is None or context.args.live or context.args.dry_run:
        raise UsageError(
            "an address needs --name, and takes neither --live nor --dry-run",
            hint="megalfs keep ADDRESS follows it without a name",
        )
    from megalfs.cli.publish_address import pulled_for

    with context.store(create=True) as store:
        signer.check(store, context.args.name)
    return pulled_for(context, address, context.args.name)


def _dry_run(context: Context) -> int:
    from megalfs.engine.publish.publishing import check_model, excluded_file_notes, left_out_note, size_of
    from megalfs.engine.publish.scan import Scan, scan

    if STDIN in context.args.paths:
        raise UsageError("--dry-run does not read stdin")
    exclude, omissions, allowed = context.args.exclude, omissions_here(context), allowed_by(context.args)
    for path, size in {
        path: size_of(path, exclude, omissions, allowed) for path in context.args.paths
    }.items():
        found = scan(path, exclude, omissions, allowed=allowed) if on_disk.is_dir(path) else Scan(path)
        needs_whole = context.args.name is not None and not allowed.part
        _, warnings = check_model(
            path, found if on_disk.is_dir(path) else None, context.args.chunk_size, needs_whole=needs_whole
        )
        if left_out := found.count_left_out():
            context.ui.note(left_out_note(found, left_out))
        for line in (
            *warnings,
            *(found.warnings() if on_disk.is_dir(path) else excluded_file_notes(path, exclude)),
        ):
            context.ui.warn(line)
        facts = {"path": str(path), "bytes": size, "left_out": left_out, "dry_run": True}
        context.ui.answer(facts, f"{path} {size_text(size)}")
    return 0


def publish_paths(
    context: Context,
    paths: Sequence[Path],
    *,
    name: str | None = None,
    profile: Profile | None = None,
    to: str | None = None,
    readers: Sequence[NodeKey] | None = None,
    is_live: bool = False,
    signer: Signer | None = None,
    before_last_link: Callable[[], None] = lambda: None,
) -> int:
    """Publishes each path, and prints how to pull it.

    Args:
        to: a bucket to which the files are also uploaded.
        before_last_link: prints notes once everything is published.
    """
    from megalfs.cli.progress import HashProgress
    from megalfs.engine.node.local_node import own_addresses
    from megalfs.engine.publish.publishing import PublishedLink, link_of, publish_path, size_of
    from megalfs.engine.store.joining import require_settings

    context.warn_of_unanswered(readers or ())
    exclude, omissions, allowed = context.args.exclude, omissions_here(context), allowed_by(context.args)
    sizes = {path: size_of(path, exclude, omissions, allowed) for path in paths}
    with (
        context.store(create=True) as store,
        HashProgress(context.ui, "publish", total=sum(sizes.values()) * (1 if to is None else 2)) as progress,
    ):
        require_settings(store, context.settings())
        if signer is not None and name is not None:
            signer.check(store, name)
        peers = own_addresses(store.root, context.settings())
        for path in sizes:
            started_s = time.monotonic()
            progress.set_name(path.absolute().name)
            entry = publish_path(
                store,
                path,
                profile=profile,
                progress=progress.add,
                exclude=exclude,
                allowed=allowed,
                readers=readers,
                name=name,
                live=name if is_live else None,
            )
            link = link_of(store, entry, name=name, peers=peers, signer=signer)
            for note in entry.notes:
                context.ui.warn(note)
            _keep_label(context, store, entry, name)
            if to is not None:
                _send(context.ui, store, entry, link, to, name=name, progress=progress)
            if path == next(reversed(sizes)):
                before_last_link()
            if context.ui.is_json:
                show_readers(context, store, [entry.oid])
                fields = record_of(PublishedLink.of(entry, link)) | {"readers": list(map(str, entry.readers))}
                fields["seconds"] = round(time.monotonic() - started_s, 6)
                context.ui.record(fields)
                continue
            context.ui.note(_summary(entry, time.monotonic() - started_s))
            show_readers(context, store, [entry.oid])
            if to is None and path == next(reversed(sizes)) and store.root.processes.read_node() is None:
                context.ui.note(
                    "no node runs here that could serve this; start one: megalfs node start --detach"
                )
            show_link(context, store, link, name=name, origin=to)
    return 0


def _keep_label(context: Context, store: Store, entry: PublishedPath, name: str | None) -> None:
    """Stores a labelled snapshot, or says that a label does not keep files in place."""
    is_live = context.args.live
    if name is None or entry.kind != "tree" or not context.args.label or getattr(context.args, "to", None):
        return
    from megalfs.cli.checkpoints import after_label
    from megalfs.engine.protocol.revisions import label_name

    if (
        not is_live or store.root.processes.read_node() is not None
    ):  # the label keeps the snapshot here anyway
        after_label(context, label_name(name, context.args.label), "live" if is_live else "in place")


def _send(
    ui: Ui,
    store: Store,
    entry: PublishedPath,
    link: Link,
    to: str,
    *,
    name: str | None,
    progress: HashProgress,
) -> None:
    """Uploads the files that the bucket lacks."""
    from megalfs.engine.publish.filling import fill

    signed = None if name is None or link.key is None else store.names.get(link.key, name)
    sent = fill(to, store, entry.oid, entry.kind, name=signed, reached=progress.add)
    if sent.files:
        ui.note(f"sent {count_text(sent.files, 'file')}, {size_text(sent.bytes)}, to {to}")
    else:
        ui.note(f"{to} had all of it already")


def show_readers(context: Context, store: Store, oids: Iterable[Oid]) -> None:
    """Says who can read some published blobs."""
    from megalfs.cli.readers import Readership

    if not context.ui.is_quiet:
        for line in dict.fromkeys(map(Readership(store, context.settings()).sentence, oids)):
            context.ui.note(line)


def show_link(
    context: Context, store: Store, link: Link, *, name: str | None = None, origin: str | None = None
) -> None:
    """Prints the one command to type on another machine. Without a terminal, stdout has only the link.

    Args:
        name: a signed name. A pull by name gets the version that is current at that time.
        origin: a bucket that serves the files even while this node is down.
    """
    ui, settings = context.ui, context.settings()
    is_member = settings.follows_members and os.access(settings.cluster_secret, os.R_OK)
    if origin is None and is_member and not context.args.reader and (short := name or link.name):
        dashes = "-- " if short.startswith("-") else ""
        ui.note(f"on a member of the cluster, type: megalfs pull {dashes}{shlex.quote(short)}")
        if ui.is_quiet or not ui.out.isatty():
            ui.result(str(link.short()))
        return
    called = None if name is None else shlex.quote(name)
    if (
        name
        and origin is None
        and not settings.cluster_secret
        and not _tells_name(context, store, name, link)
    ):
        ui.note(
            f"no other machine can pull {called} by its name: --reader KEY lets that key, --reader all anyone"
        )
        called = None
    target = str(link.short()) if called is None or not link.peers else f"{called} --peer {link.peers[-1]}"
    if origin is not None:
        target = f"{link.short() if called is None else f'{called} --key {link.key}'} --origin {origin}"
    ui.command_for_others(f"megalfs pull {target}", str(link.short()))


def _tells_name(context: Context, store: Store, name: str, link: Link) -> bool:
    from megalfs.cli.readers import Readership

    return Readership(store, context.settings()).has_name_readers(name, link.oid)


def record_of(blob: PublishedLink) -> dict[str, object]:
    """The `--json` record of a published PATH."""
    return {
        "path": str(blob.path),
        "oid": str(blob.oid),
        "size": blob.size,
        "chunks": blob.chunks,
        "manifest": str(blob.manifest_id),
        "link": str(blob.link),
        "kind": blob.link.kind,
        "files": blob.files,
        "bytes": blob.bytes_total,
        "left_out": blob.left_out,
    }


def _summary(entry: PublishedPath, seconds: float) -> str:
    what = count_text(*((entry.files, "file") if entry.kind == "tree" else (entry.blob.chunks, "chunk")))
    pace = f"{time_text(seconds)}, {rate_text(entry.bytes_total, seconds)}"
    return f"published {entry.path}: {size_text(entry.bytes_total)}, {what}, {pace}"
