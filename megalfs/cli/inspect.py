"""Commands that inspect and maintain the root: `ls`, `info`, `verify`, `repair`, `gc`, `pin`, `doctor`."""

from __future__ import annotations

import os
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command
from megalfs.cli.ui import age_text, count_text, share_text, size_text
from megalfs.errors import NotFoundError, PolicyError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.hf_models import Selection
    from megalfs.core.manifest import Manifest
    from megalfs.formats.ids import Oid
    from megalfs.store.blobs import Store
    from megalfs.store.gc import GcReport, HalfDone
    from megalfs.store.hf_found import Model
    from megalfs.store.holdings import Holding
    from megalfs.store.index import Blob

TARGET_HELP = "a file or directory, a published name, a link, or the first digits of a SHA-256"
MODEL_HELP = f"{TARGET_HELP}; or a cached model as hf://org/name"


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    add_command(commands, "ls", _ls, "list what was published and pulled here", aliases=["list"])
    info = add_command(commands, "info", _info, "show details of one file or directory")
    info.add_argument("target", metavar="TARGET", help=MODEL_HELP)
    verify = add_command(commands, "verify", _verify, "hash files again and compare; exit 4 when one differs")
    verify.add_argument(
        "targets",
        nargs="*",
        metavar="TARGET",
        help=f"{MODEL_HELP}; default: everything but the small files that Hub clients wrote",
    )
    repair = add_command(
        commands, "repair", _repair, "rebuild the list of files, and hash again what changed"
    )
    repair.add_argument(
        "--downgrade", action="store_true", help="also write all records in the previous release's format"
    )
    gc = add_command(
        commands,
        "gc",
        _gc,
        "forget files that are gone, remove partial pulls that were not resumed for a week",
    )
    gc.add_argument("-n", "--dry-run", action="store_true", help="only show what would be forgotten")
    rm = add_command(commands, "rm", _rm, "delete a published or pulled file or directory, or a partial pull")
    rm.add_argument("targets", nargs="+", metavar="TARGET", help=TARGET_HELP)
    rm.add_argument("-f", "--force", action="store_true", help="also delete changed files, and every copy")
    text = "also delete files that were published here, not pulled; needed only on a terminal"
    rm.add_argument("--original", action="store_true", help=text)
    rm.add_argument("-n", "--dry-run", action="store_true", help="only show what would be deleted")
    for name, run, text in (
        ("pin", _pin, "remember a file even when gc finds it gone"),
        ("unpin", _unpin, "undo pin"),
    ):
        pin = add_command(commands, name, run, text)
        pin.add_argument("targets", nargs="+", metavar="TARGET", help=TARGET_HELP)
    add_command(commands, "doctor", _doctor, "look for what would make megalfs slow or fail here")


def _ls(context: Context) -> int:
    from megalfs.store.gc import half_done
    from megalfs.store.hf_found import models_in
    from megalfs.store.holdings import holdings

    models = models_in(context.hub_caches())
    try:
        context.root(create=False)
    except NotFoundError:
        if not models or context.ui.is_json:
            raise
        for model in models:  # a user without a root can still have cached models
            context.ui.result(_model_line(model, "here"))
        return 0
    with context.store(create=False) as store, _readers(store) as readers_of:
        if context.ui.is_json:
            names = _names_by_oid(store)
            for name, oid in dict.fromkeys((model.name, oid) for model in models for oid in model.files):
                names.setdefault(str(oid), []).append(name)
            for blob in store.blobs():
                context.ui.record(_row(blob, names.get(str(blob.oid), []), readers_of(blob.oid)))
            for model in models:
                for oid in model.files:
                    if store.find(oid) is None:
                        context.ui.record(_found_row(model, oid))
        else:
            names, is_served = _names_by_oid(store), store.root.read_node() is not None
            for model in models:
                state = "changed" if _has_changed(store, model) else "served" if is_served else "here"
                context.ui.result(_model_line(model, state))
            for held in _without_model_files(store, holdings(store), models):
                tags = [f"named {name}" for name in names.get(str(held.oid), [])]
                tags += ["private"] if readers_of(held.oid) else []
                context.ui.result(_line(held, tags, is_served=is_served))
        for begun in half_done(store.root):
            _show_half_done(context, begun)
    return 0


def _without_model_files(store: Store, found: list[Holding], models: list[Model]) -> Iterator[Holding]:
    """Leaves out the files that the line of a found or kept model covers."""
    from megalfs.core.keep import VERSIONS
    from megalfs.store.hf_found import is_in_cache
    from megalfs.store.path_marks import is_found

    folders = {Path(os.path.realpath(model.path)) for model in models}
    kept = {path for held in found if held.is_directory for path in held.paths if VERSIONS in path.parts}

    def is_covered(path: Path) -> bool:
        if is_in_cache(path) or (kept and not kept.isdisjoint(path.parents)):
            return True
        return is_found(store.root, path) and not folders.isdisjoint(Path(os.path.realpath(path)).parents)

    for held in found:
        paths = [path for path in held.paths if path != store.root.blob_path(held.oid)]
        if not paths or not all(map(is_covered, paths)):
            yield held


def _show_half_done(context: Context, begun: HalfDone) -> None:
    word = "pulling" if begun.is_running else "stopped"
    context.ui.answer(
        {
            "oid": str(begun.oid),
            "size": begun.size,
            "held": False,
            "state": word,
            "bytes_held": begun.bytes_held,
            "paths": [{"path": str(begun.target), "changed": False}],
        },
        _columns(begun.oid, begun.size, begun.at_s, f"{word} at {share_text(begun.bytes_held, begun.size)}",
                 str(begun.target)),
    )  # fmt: skip


@contextmanager
def _readers(store: Store) -> Iterator[Callable[[Oid], list[str]]]:
    """Yields a function that returns a blob's access list. The list is empty for a public blob."""
    from megalfs.store.files import exists
    from megalfs.store.repos import Repos
    from megalfs.store.root import REPOS_NAME

    if not exists(store.root.host / REPOS_NAME):
        yield lambda _: []
        return
    with closing(Repos(store.root)) as repos:
        yield lambda oid: sorted(map(str, repos.access.readers_of([oid]) or ()))


def _names_by_oid(store: Store) -> dict[str, list[str]]:
    names: dict[str, list[str]] = {}
    for signed in store.names():
        if signed.record.is_withdrawn:
            continue
        names.setdefault(str(signed.record.oid), []).append(signed.record.name)
    return names


def _row(blob: Blob, names: list[str], readers: list[str]) -> dict[str, object]:
    return {
        "oid": str(blob.oid),
        "size": blob.size,
        "held": blob.is_held,
        "pinned": blob.is_pinned,
        "added": blob.added_s,
        "names": names,
        "readers": readers,
        "manifests": [str(manifest) for manifest in blob.manifests],
        "paths": [{"path": str(place.path), "changed": place.is_suspect} for place in blob.places],
    }


def _has_changed(store: Store, model: Model) -> bool:
    """Whether the index knows that a large file of a model has other bytes now."""
    from megalfs.store.files import real_path
    from megalfs.store.state import FileState, place_state

    return any(
        place_state(place, blob.size) is FileState.CHANGED
        and real_path(place.path) == real_path(model.files[blob.oid])
        for blob in store.blobs(model.files)
        for place in blob.places
    )


def _model_line(model: Model, state: str) -> str:
    from megalfs.store.state import FileState

    if any(map(_is_closed, model.files.values())):
        state = FileState.UNREADABLE.value
    return _columns("-", model.size, model.at_s, state, f"{model.name} ({model.path})")


def _is_closed(path: Path) -> bool:
    """Whether the mode of a file or of a directory above it keeps this user out."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, PermissionError)
    return not os.access(path, os.R_OK)


def _found_row(model: Model, oid: Oid) -> dict[str, object]:
    """As `_row`, for a model's file that is not hashed yet. It is hashed on the first request."""
    path, size = model.files[oid], 0
    with suppress(OSError):
        size = path.stat().st_size
    return {
        "oid": str(oid),
        "size": size,
        "held": os.access(path, os.R_OK),
        "pinned": False,
        "added": model.at_s,
        "names": [model.name],
        "readers": [],
        "manifests": [],
        "paths": [{"path": str(path), "changed": False}],
    }


def _line(held: Holding, tags: list[str], *, is_served: bool) -> str:
    from megalfs.store.state import FileState

    state = held.state.value
    if held.state is FileState.WHOLE:
        state = "served" if is_served else "here"
    if held.is_directory and held.files_held < held.files:
        state = f"{held.files_held} of {held.files} files, {state}"
    # The state is that of the best path, so a removed path is shown only if all are gone.
    paths = tuple(filter(os.path.lexists, held.paths)) or held.paths
    where = f"{paths[0]}{'/' if held.is_directory else ''}" if paths else ""
    more = [f"and {count_text(len(paths) - 1, 'other place')}"] if len(paths) > 1 else []
    tags += ["pinned"] if held.is_pinned else []
    where += f" ({', '.join([*more, *tags])})" if more or tags else ""
    return _columns(held.oid, held.size, held.added_s, state, where)


def _columns(oid: Oid | str, size: int, at_s: int, state: str, where: str) -> str:
    age = age_text(time.time() - at_s)  # noqa: TID251 - compared with a date that was written down
    return f"{str(oid)[:12]:12} {size_text(size):>9} {age:>4}  {state:<14} {where}".rstrip()


def _info(context: Context) -> int:
    from megalfs.cli.hf_models import Targets, optional_store

    ui = context.ui
    with optional_store(context) as store:
        blobs, found = Targets(context, store).find(context.args.target)
        if found:
            facts = _model_facts(found, is_json=ui.is_json)
        else:
            assert store is not None
            facts = _blob_facts(store, blobs[0], is_json=ui.is_json)
    if ui.is_json:
        ui.record(facts)
        return 0
    for name, value in facts.items():
        for text in _texts(value):
            ui.result(f"{name.replace('_', ' '):<14} {text}")
    return 0


def _model_facts(found: list[Selection], *, is_json: bool) -> dict[str, object]:
    """A file that several commits share counts once."""
    from megalfs.store.hf_found import hub_name

    every = [file for each in found for file in each.files]
    files = {file.real: file for file in every}.values()
    size, oids = sum(file.size() for file in files), {file.oid for file in files}
    return {
        **({"oid": str(*oids)} if len(oids) == 1 and None not in oids else {}),
        "names": sorted({name for each in found if (name := hub_name(each.folder))}),
        "size": size if is_json else f"{size} ({size_text(size)})",
        "files": len(files),
        "commits": sorted({file.commit for file in every} - {""}),
        "directories": [str(each.folder) for each in found],
    }


def _blob_facts(store: Store, blob: Blob, *, is_json: bool) -> dict[str, object]:
    from datetime import UTC, datetime

    from megalfs.node.pull.targets import link_of
    from megalfs.store.holdings import tree_of

    with _readers(store) as readers_of:
        facts = _row(blob, _names_by_oid(store).get(str(blob.oid), []), readers_of(blob.oid))
    manifest = _manifest(store, blob)
    facts["link"] = str(link_of(store, blob))
    tree = tree_of(store, blob)
    if tree is not None:
        facts |= {
            "files": len(tree.entries),
            "bytes": tree.total_size,
            "directories": list(map(str, blob.directories)),
        }
    if manifest is not None:
        facts |= _manifest_facts(store, manifest)
    if is_json:
        return facts
    size = tree.total_size if tree is not None else blob.size
    facts["size"] = f"{size} ({size_text(size)})"
    if tree is not None:  # the path of the tree blob is internal
        facts["paths"] = [f"{path}/" for path in blob.directories]
        del facts["directories"], facts["bytes"]
    facts["added"] = datetime.fromtimestamp(blob.added_s, UTC).isoformat(sep=" ", timespec="seconds")
    return facts


def _texts(value: object) -> list[str]:
    """Formats a value as lines: one for each list entry, and "yes" or "no" for a boolean."""
    match value:
        case bool():
            return ["yes" if value else "no"]
        case list():
            return [text for each in value for text in _texts(each)]
        case {"path": path, "changed": is_changed}:
            return [f"{path} (changed since it was hashed)" if is_changed else str(path)]
        case _:
            return [str(value)]


def _manifest(store: Store, blob: Blob) -> Manifest | None:
    for manifest_id in blob.manifests:
        with suppress(NotFoundError):
            return store.load_manifest(manifest_id, blob.oid)
    return None


def _manifest_facts(store: Store, manifest: Manifest) -> dict[str, object]:
    return {
        "manifest": str(manifest.id),
        "manifest_size": len(manifest.encode()),
        "profile": manifest.profile,
        "chunks": manifest.chunk_count,
        "states": len(manifest.states),
        "tensors": len(manifest.tensors or ()),
        "signed_by": [str(by.key) for by in store.signatures(manifest.id, manifest.oid)],
    }


def _verify(context: Context) -> int:
    from megalfs.cli.verify import run_verify

    return run_verify(context)


def _repair(context: Context) -> int:
    from megalfs.cli.progress import HashProgress
    from megalfs.cli.verify import with_names
    from megalfs.store.path_marks import unpack_found_log

    with context.store(create=False) as store:
        count = store.repair()
        suspects = [blob for blob in store.blobs() if any(place.is_suspect for place in blob.places)]
        with HashProgress(context.ui, "repair", total=sum(blob.size for blob in suspects)) as progress:
            store.recheck_all(with_names(suspects, progress), progress=progress.add)
        restored = sum(store.holds(blob.oid) for blob in suspects)
        if context.args.downgrade:
            store.write_all_sidecars()
            unpack_found_log(store.root)
    context.ui.answer(
        {"blobs": count, "changed": len(suspects), "restored": restored},
        f"{count_text(count, 'blob')} in the index; {restored} of {len(suspects)} changed blobs are intact",
    )
    return 0


def _rm(context: Context) -> int:
    from megalfs.node.pull.hf_target import HF_SCHEME, HfTarget
    from megalfs.node.pull.targets import to_remove
    from megalfs.store.hf_found import how_to_remove
    from megalfs.store.holdings import remove

    ui, args = context.ui, context.args
    with context.store(create=False) as store:
        for target in args.targets:
            if target.startswith(HF_SCHEME):
                repo = HfTarget.parse(target).repo
                raise PolicyError(
                    f"{target} belongs to the Hub's clients", hint=how_to_remove(Path(repo.folder))
                )
            if ui.is_interactive and not args.original:
                _refuse_original(store, target, is_forced=args.force)
            report = remove(store, to_remove(store, target), is_forced=args.force, is_dry=args.dry_run)
            for path in (*report.places, *report.partials):
                ui.answer({"path": str(path), "dry_run": args.dry_run}, str(path))
            ui.note(f"{target}: {_freed(report)}")
    return 0


def _refuse_original(store: Store, target: str, *, is_forced: bool) -> None:
    """A user who only wants to stop sharing must not lose the only copy."""
    import shlex

    from megalfs.node.pull.targets import to_remove
    from megalfs.store.holdings import remove
    from megalfs.store.unpublishing import first_original

    doomed = remove(store, to_remove(store, target), is_forced=is_forced, is_dry=True).places
    if (original := first_original(store, doomed)) is not None:
        raise PolicyError(
            f"{str(original)!r} is your original: it was published here, not pulled",
            hint=f"megalfs unpublish {shlex.quote(target)} stops serving it; rm --original deletes it",
        )


def _freed(report: GcReport) -> str:
    freed = f"{'would free' if report.is_dry else 'freed'} {size_text(report.freed_bytes)}"
    linked = report.still_linked_bytes
    return f"{freed}{f', {size_text(linked)} more has other links' if linked else ''}"


def _gc(context: Context) -> int:
    from megalfs.store.gc import collect
    from megalfs.store.hf_found import left_in
    from megalfs.store.path_marks import sweep_pulled

    ui, is_dry = context.ui, bool(context.args.dry_run)
    with context.store(create=False) as store:
        report = collect(store, is_dry=is_dry)
        if not is_dry:
            sweep_pulled(store.root)
    for place in context.hub_caches():
        for path in left_in(place):
            with suppress(PermissionError):  # a sticky directory protects another user's link
                report.remove(path)
    for oid in report.forgotten:
        ui.answer(
            {"oid": str(oid), "dry_run": is_dry}, f"{oid} {'would be forgotten' if is_dry else 'forgotten'}"
        )
    for path in report.partials:
        ui.answer(
            {"partial": str(path), "dry_run": is_dry}, f"{path} {'would be removed' if is_dry else 'removed'}"
        )
    ui.note(f"{_freed(report)}; your own files are never removed")
    return 0


def _pin(context: Context) -> int:
    return _set_pinned(context, is_pinned=True)


def _unpin(context: Context) -> int:
    return _set_pinned(context, is_pinned=False)


def _set_pinned(context: Context, *, is_pinned: bool) -> int:
    from megalfs.node.pull.targets import find_blob

    with context.store(create=False) as store:
        for blob in [find_blob(store, target) for target in context.args.targets]:
            (store.pin if is_pinned else store.unpin)(blob.oid)
            if context.ui.is_json:
                context.ui.record({"oid": str(blob.oid), "pinned": is_pinned})
            context.ui.note(f"{'pinned' if is_pinned else 'unpinned'} {blob.oid}")
    return 0


def _doctor(context: Context) -> int:
    from megalfs.cli.doctor import run_doctor

    return run_doctor(context)
