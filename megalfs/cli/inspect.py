"""Commands that inspect and maintain the root: `ls`, `info`, `verify`, `repair`, `gc`, `pin`, `doctor`."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import add_command, add_on
from megalfs.cli.ui import count_text, size_text
from megalfs.errors import NotFoundError, PolicyError, UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.hf_models import Selection
    from megalfs.config import Settings
    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob

TARGET_HELP = "a file or directory, a published name, a link, or the first digits of a SHA-256"
MODEL_HELP = f"{TARGET_HELP}; or a cached model as hf://org/name"


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    ls = add_command(commands, "ls", _ls, "list what was published and pulled here", aliases=["list"])
    ls.add_argument(
        "--cluster", action="store_true", help="list the names and published paths of all members instead"
    )
    info = add_command(commands, "info", _info, "show details of one file or directory")
    info.add_argument("target", metavar="TARGET", help=MODEL_HELP)
    verify = add_command(commands, "verify", _verify, "hash files again and compare; exit 4 when one differs")
    verify.add_argument(
        "targets",
        nargs="*",
        metavar="TARGET",
        help=f"{MODEL_HELP}; default: everything but the small files that Hub clients wrote",
    )
    add_command(commands, "repair", _repair, "rebuild the list of files, and hash again what changed")
    gc = add_command(
        commands,
        "gc",
        _gc,
        "forget files that are gone, remove partial pulls that were not resumed for a week",
    )
    gc.add_argument("-n", "--dry-run", action="store_true", help="only show what would be forgotten")
    text = (
        "also free the replaced versions of kept names before keep_grace is over, unless something holds them"
    )
    gc.add_argument("--replaced", action="store_true", help=text)
    add_on(gc, "as an operator, do only that, on the machines")
    rm = add_command(commands, "rm", _rm, "delete a published or pulled file or directory, or a partial pull")
    rm.add_argument("targets", nargs="+", metavar="TARGET", help=TARGET_HELP)
    rm.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="also delete changed files, every copy, and the version below an unfinished update",
    )
    text = "also delete originals: files that were published here, or that a pull has only found equal"
    rm.add_argument("--original", action="store_true", help=text)
    rm.add_argument("-n", "--dry-run", action="store_true", help="only show what would be deleted")
    for name, run, text in (
        ("pin", _pin, "store a version in the cluster for good; or remember a file that gc finds gone"),
        ("unpin", _unpin, "undo pin"),
    ):
        pin = add_command(commands, name, run, text)
        pin.add_argument("targets", nargs="+", metavar="TARGET", help=TARGET_HELP)
    doctor = add_command(commands, "doctor", _doctor, "look for what would make megalfs slow or fail here")
    doctor.add_argument(
        "--speed",
        metavar="HOST",
        help="instead, receive from another member for ten seconds, and name the limit",
    )


def _ls(context: Context) -> int:
    if context.args.cluster:
        from megalfs.cli.cluster_list import list_cluster

        return list_cluster(context)
    from megalfs.cli.ls import run_ls

    return run_ls(context)


def _info(context: Context) -> int:
    from megalfs.cli.checkpoints import checkpoint_facts
    from megalfs.cli.hf_models import Targets, optional_store

    ui = context.ui
    facts = checkpoint_facts(context, context.args.target)
    with optional_store(context) as store:
        blobs, found = ([], []) if facts else Targets(context, store).find(context.args.target)
        if found:
            facts = _model_facts(found, is_json=ui.is_json)
            if store is not None:
                facts |= _model_readers(store, context.settings(), found)
        elif blobs:
            assert store is not None
            facts = _blob_facts(store, context.settings(), blobs[0], is_json=ui.is_json)
    if ui.is_json:
        ui.record(facts)
        return 0
    for name, value in facts.items():
        for text in _texts(value):
            ui.result(f"{name.replace('_', ' '):<14} {text}")
    return 0


def _model_facts(found: list[Selection], *, is_json: bool) -> dict[str, object]:
    """A file that several commits share counts once."""
    from megalfs.hub.cache.search import hub_name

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


def _model_readers(store: Store, settings: Settings, found: list[Selection]) -> dict[str, object]:
    """The readers of a model's large files, and their reasons."""
    from megalfs.cli.readers import Readership

    readers = Readership(store, settings)
    readers.load(oids := {file.oid for each in found for file in each.files if file.oid is not None})
    who = "; ".join(sorted({readers.who(oid, is_found=True) for oid in oids}))
    why = sorted({text for oid in oids for text in readers.reasons(oid, is_found=True)})
    return {"readable_by": who, "reasons": why} if oids else {}


def _blob_facts(store: Store, settings: Settings, blob: Blob, *, is_json: bool) -> dict[str, object]:
    from datetime import UTC, datetime

    from megalfs.cli.ls import blob_row, names_by_oid
    from megalfs.cli.readers import Readership
    from megalfs.engine.pull.targets import link_of
    from megalfs.engine.store.holdings import tree_of

    readers = Readership(store, settings)
    facts = blob_row(blob, names_by_oid(store).get(str(blob.oid), []), readers)
    manifest = _manifest(store, blob)
    facts["link"] = str(link_of(store, blob))
    tree = tree_of(store, blob)
    if tree is not None:
        facts |= {
            "other_readers": readers.exceptions(blob.oid),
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
            return store.manifests.load(manifest_id, blob.oid)
    return None


def _manifest_facts(store: Store, manifest: Manifest) -> dict[str, object]:
    return {
        "manifest": str(manifest.id),
        "manifest_size": len(manifest.encode()),
        "profile": manifest.profile,
        "chunks": manifest.chunk_count,
        "states": len(manifest.states),
        "tensors": len(manifest.tensors or ()),
        "signed_by": [str(by.key) for by in store.manifests.signatures(manifest.id, manifest.oid)],
    }


def _verify(context: Context) -> int:
    from megalfs.cli.verify import run_verify

    return run_verify(context)


def _repair(context: Context) -> int:
    from megalfs.cli.progress import HashProgress
    from megalfs.cli.verify import with_names

    with context.store(create=False) as store:
        count = store.repair()
        suspects = [blob for blob in store.blobs() if any(place.is_suspect for place in blob.places)]
        with HashProgress(context.ui, "repair", total=sum(blob.size for blob in suspects)) as progress:
            store.checks.recheck_all(with_names(suspects, progress), progress=progress.add)
        restored = sum(store.holds(blob.oid) for blob in suspects)
    context.ui.answer(
        {"blobs": count, "changed": len(suspects), "restored": restored},
        f"{count_text(count, 'blob')} in the index; {restored} of {len(suspects)} changed blobs are intact",
    )
    return 0


def _rm(context: Context) -> int:
    from megalfs.cli.keep import warn_if_kept
    from megalfs.engine.pull.targets import to_remove
    from megalfs.engine.writing.removing import remove
    from megalfs.hub.cache.owner import HUB_CLIENTS

    ui, args = context.ui, context.args
    with context.store(create=False) as store:
        for target in args.targets:
            _refuse_model(context, store, target)
            _refuse_name(context, store, target)
            _refuse_others(store, target, spares_originals=not args.original)
            report = remove(
                store,
                to_remove(store, target),
                HUB_CLIENTS,
                is_forced=args.force,
                is_dry=args.dry_run,
                spares_earlier=not args.force,
            )
            for path in (*report.places, *report.partials):
                ui.answer({"path": str(path), "dry_run": args.dry_run}, str(path))
            ui.note(f"{target}: {report.text}")
            if report.spared:
                ui.note(f"only the unfinished update is removed; a second megalfs rm deletes {target} itself")
                continue
            with suppress(OSError):
                if not args.dry_run and any(Path(target).iterdir()):
                    ui.note(f"{target} stays, since it has other files")
            warn_if_kept(context, store, report.places)
    return 0


def _refuse_model(context: Context, store: Store, target: str) -> None:
    """Refuses a model's `hf://` name, and the symlink to a kept directory. Other commands remove those."""
    from megalfs.cli.keep import how_to_drop
    from megalfs.engine.protocol.link import HF_SCHEME
    from megalfs.hub.cache.found import how_to_remove
    from megalfs.hub.pull.target import HfTarget
    from megalfs.keep.core.keep import parse_kept_name
    from megalfs.keep.versions import recorded_versions, version_with

    kept = None
    if is_of_hub := target.startswith(HF_SCHEME):
        with suppress(UsageError):
            name = parse_kept_name(target.rstrip("/"))
            kept = next((each for each in recorded_versions(store.root) if each.name == name), None)
    elif os.path.isdir(target) and on_disk.is_symlink(Path(target)):  # noqa: PTH112 - never raises
        kept = version_with(store.root, [Path(target)])
    if kept is not None:
        raise PolicyError(f"{target} is kept by the node", hint=how_to_drop(context, kept.name, "removes it"))
    if is_of_hub:
        folder = Path(HfTarget.parse(target).repo.folder)
        raise PolicyError(f"{target} belongs to the Hub's clients", hint=how_to_remove(folder))


def _refuse_name(context: Context, store: Store, target: str) -> None:
    """Refuses a kept name, whose files the node would restore, and a name with stored versions."""
    from megalfs.cli.checkpoints import is_checkpoint
    from megalfs.keep.versions import recorded_versions

    if os.path.lexists(target):
        return
    if is_checkpoint(context, store, target):
        raise PolicyError(f"{target} is stored by the cluster")  # `hint_after` names the other command
    if any(each.name == target for each in recorded_versions(store.root)):
        raise PolicyError(f"{target} is kept by the node")


def _refuse_others(store: Store, target: str, *, spares_originals: bool) -> None:
    """Refuses another root's files, and originals: a user who wants to stop sharing must not lose the only copy."""
    import shlex

    from megalfs.engine.publish.unpublishing import first_original
    from megalfs.engine.pull.targets import to_remove
    from megalfs.engine.writing.removing import first_found_equal, first_of_other_root, remove
    from megalfs.hub.cache.owner import HUB_CLIENTS

    doomed = remove(store, to_remove(store, target), HUB_CLIENTS, is_forced=True, is_dry=True).places
    if (found := first_of_other_root(store, doomed)) is not None:
        raise PolicyError(
            f"{str(found[0])!r} belongs to the root {str(found[1])!r}",
            hint=f"megalfs --root {shlex.quote(str(found[1]))} rm deletes it",
        )
    if spares_originals and (original := first_original(store, doomed)) is not None:
        raise PolicyError(
            f"{str(original)!r} is your original: it was published here, not pulled",
            hint=f"megalfs unpublish {shlex.quote(target)} stops serving it; rm --original deletes it",
        )
    if spares_originals and (original := first_found_equal(store, doomed)) is not None:
        raise PolicyError(
            f"{str(original)!r} is your original: no pull has written it", hint="rm --original deletes it"
        )


def _gc(context: Context) -> int:
    if context.args.on:
        from megalfs.cli.orders import order_gc

        return order_gc(context)
    from megalfs.cli.gc import run_gc

    return run_gc(context)


def _pin(context: Context) -> int:
    return _set_pinned(context, is_pinned=True)


def _unpin(context: Context) -> int:
    return _set_pinned(context, is_pinned=False)


def _set_pinned(context: Context, *, is_pinned: bool) -> int:
    from megalfs.cli.checkpoints import pin_checkpoints
    from megalfs.cli.next_steps import remover_of
    from megalfs.engine.pull.targets import find_blob

    if not (targets := pin_checkpoints(context, context.args.targets, is_pinned=is_pinned)):
        return 0
    with context.store(create=False) as store:
        for target, blob in [(each, find_blob(store, each)) for each in targets]:
            (store.records.pin if is_pinned else store.records.unpin)(blob.oid)
            if context.ui.is_json:
                context.ui.record({"oid": str(blob.oid), "pinned": is_pinned})
            if is_pinned or blob.is_pinned:
                context.ui.note(f"{'pinned' if is_pinned else 'unpinned'} {blob.oid}")
            else:
                context.ui.note(
                    "; ".join(filter(None, [f"{target} has no pin", remover_of(context, target)]))
                )
    return 0


def _doctor(context: Context) -> int:
    from megalfs.cli.doctor import run_doctor

    return run_doctor(context)
