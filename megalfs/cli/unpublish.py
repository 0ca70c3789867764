"""`megalfs unpublish`: stop serving files, or withdraw a name. Files stay on the disk."""

import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import add_command, bucket
from megalfs.cli.ui import count_text, list_text
from megalfs.errors import ConfigError, NotFoundError, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.engine.publish.unpublishing import Unpublished
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.naming import Signer


def add_commands(commands: Commands) -> None:
    """Adds `unpublish`."""
    parser = add_command(
        commands, "unpublish", _unpublish, "stop serving files, or withdraw a name; deletes nothing"
    )
    text = "a file or directory, a published name, a link, or the first digits of a SHA-256"
    parser.add_argument("targets", nargs="+", metavar="TARGET", help=text)
    parser.add_argument(
        "--name", action="store_true", help="each TARGET is a name: withdraw it, and keep serving its files"
    )
    parser.add_argument(
        "--to", type=bucket, metavar="URL", help="withdraw the names in s3://BUCKET/PREFIX too"
    )
    parser.add_argument("-n", "--dry-run", action="store_true", help="only show what would be unpublished")


def _unpublish(context: Context) -> int:
    from megalfs.cli.checkpoints import is_checkpoint
    from megalfs.cli.versions import withdraw_published
    from megalfs.engine.store.naming import is_published

    signer, is_member = _signer(context)
    with context.store(create=is_member) as store:
        for target in context.args.targets:
            is_run = is_checkpoint(context, store, target)
            if not (context.args.name or is_run or is_published(store, target)):
                try:
                    _unpublish_files(context, store, target)
                    continue
                except NotFoundError:
                    if not (is_member and _is_name(store, signer, target)):
                        raise
            last = withdraw_published(context, store, signer, target)
            oid = None if context.args.name else last
            if is_run:
                context.ui.note(
                    f"its stored versions stay; megalfs prune {shlex.quote(target)} --keep 0 removes them"
                )
            if oid is not None:
                _unpublish_snapshots(context, store, target)
            if oid is not None and on_disk.exists(Path(target)):  # both a name and a path
                with suppress(NotFoundError):
                    _unpublish_files(context, store, f"./{target}")
            if oid is not None and not (is_run or context.args.dry_run) and store.holds(oid):
                context.ui.warn(
                    f"its files are still served here; megalfs unpublish {str(oid)[:12]} stops that"
                )
    if not context.args.name:
        context.ui.note("copies on other machines remain, and those machines may still serve them")
    return 0


def _signer(context: Context) -> tuple[Signer, bool]:
    """The signer of withdrawals, and whether it is a member's."""
    from megalfs.engine.cluster.signers import is_member, signer_for
    from megalfs.engine.store.naming import Signer

    with suppress(ConfigError):  # a typo in the settings must not keep files served
        return signer_for(context.settings()), is_member(context.settings())
    return Signer(), False


def _is_name(store: Store, signer: Signer, target: str) -> bool:
    """Whether another member has published a name. Raises PolicyError if this machine may not withdraw it."""
    from megalfs.engine.protocol.names import parse_name

    with suppress(NotFoundError, UsageError):
        return not os.path.lexists(target) and bool(signer.current(store, parse_name(target)))
    return False


def _unpublish_snapshots(context: Context, store: Store, name: str) -> None:
    from megalfs.engine.node.control import close_unpublished
    from megalfs.engine.publish.live import unpublish_snapshots

    is_dry = context.args.dry_run
    if count := unpublish_snapshots(store, name, is_dry=is_dry):
        if not is_dry:
            close_unpublished(store.root)
        verb = "would stop" if is_dry else "stopped"
        context.ui.note(
            f"{verb} serving {count_text(count, 'snapshot')}; megalfs gc deletes snapshots that are not served"
        )


def _unpublish_files(context: Context, store: Store, target: str) -> None:
    from megalfs.cli.keep import warn_if_kept
    from megalfs.engine.node.control import close_unpublished
    from megalfs.engine.publish.unpublishing import unpublish

    is_dry = context.args.dry_run
    paths, is_name = _paths_of(store, target), _is_known_name(store, target)
    results = [unpublish(store, path, is_dry=is_dry) for path in paths]
    if not is_dry:
        close_unpublished(store.root)
    gone = {file for result in results for file in result.files}
    for result in results:
        _show(context, result, [copy for copy in result.copies if copy.resolve() not in gone])
    if is_name:
        context.ui.warn(
            f"the name {target} stays published; as a TARGET it meant every copy of its version on this machine;"
            f" its owner withdraws it with megalfs unpublish --name {shlex.quote(target)}"
        )
    warn_if_kept(context, store, list(gone))
    if any(map(store.root.has_blob_at, paths)):  # a tree that no directory holds any more
        context.ui.warn(
            "this link is an earlier version of a directory, and only its list of files is unpublished;"
            " megalfs unpublish DIRECTORY stops serving the files"
        )


def _is_known_name(store: Store, target: str) -> bool:
    """Whether a TARGET is read as a name that this machine has heard of."""
    from megalfs.engine.protocol.names import parse_name
    from megalfs.engine.pull.targets import to_remove

    with suppress(UsageError):
        is_known = any(not each.record.is_withdrawn for each in store.names.all(parse_name(target)))
        return is_known and not isinstance(to_remove(store, target), Path)
    return False


def _paths_of(store: Store, target: str) -> list[Path]:
    """A path means itself. A link or a SHA-256 means every copy on this machine."""
    from megalfs.engine.pull.targets import to_remove

    meant = to_remove(store, target)
    if isinstance(meant, Path):
        return [meant]
    blob = store.find(meant)
    if blob is None or not blob.places:
        raise NotFoundError(f"{target!r} is not published here", hint="megalfs ls")
    return list(blob.directories) or [place.path for place in blob.places]


def _is_found_again(context: Context, files: Iterable[Path]) -> bool:
    """Whether the notes of a `--local-dir` download in `hub_caches` name one of the files."""
    from megalfs.engine.disk.foreign import notes_of
    from megalfs.engine.disk.paths import real_path

    try:
        places = tuple(f"{real_path(place)}/" for place in context.settings().hub_caches)
    except ConfigError:  # a typo in the settings must not keep files served
        return False
    return any(str(file).startswith(places) and any(notes_of(str(file))) for file in files)


def _show(context: Context, result: Unpublished, copies: list[Path]) -> None:
    from megalfs.engine.disk.foreign import is_in_cache
    from megalfs.engine.store.path_marks import spellings
    from megalfs.hub.cache.found import how_to_remove

    ui, is_dry = context.ui, context.args.dry_run
    facts = {"path": str(result.path), "files": len(result.files), "copies": list(map(str, copies))}
    ui.answer({**facts, "dry_run": is_dry}, str(result.path))
    verb = "would stop" if is_dry else "stopped"
    ui.note(f"{verb} serving {count_text(len(result.files), 'file')}; nothing is deleted")
    names = {*spellings(result.path), *result.snapshots}
    if outside := [str(file) for file in result.files if not any(map(file.is_relative_to, names))]:
        ui.note(f"this includes the targets of symlinks: {list_text(outside)}")
    if copies:
        ui.warn(f"the same bytes are still served from {list_text(list(map(str, copies)))}")
    if cached := next(filter(is_in_cache, result.files), None):
        ui.warn(f"a node finds this model in the Hub's cache again; {how_to_remove(cached)}")
    elif _is_found_again(context, result.files):
        ui.warn("a node finds this download in hub_caches again; move it, or change that setting")
    for parent in result.parents:
        command = f"megalfs publish {shlex.quote(str(parent))}"
        ui.note(f"the link of {parent.name} still lists it; for a link without it, type: {command}")
