"""`megalfs ls`: lists the root's files and directories, and the cached Hub models."""

import os
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.cli.checkpoints import CHECKPOINT_HEADS, checkpoint_row, cluster_checkpoints
from megalfs.cli.readers import Readership
from megalfs.cli.ui import age_text, count_text, path_text, share_text, size_text
from megalfs.engine.disk.foreign import is_in_cache
from megalfs.engine.disk.mounts import hangs, is_gone, real_unless_hanging
from megalfs.engine.disk.paths import real_path
from megalfs.engine.protocol.names import main_name
from megalfs.engine.store.damage import CHECKPOINTS
from megalfs.engine.store.holdings import holdings, is_published_here, without_evicted
from megalfs.engine.store.name_history import stored_step
from megalfs.engine.store.path_marks import is_found
from megalfs.engine.store.snapshots import all_directories, snapshots_in
from megalfs.engine.store.state import FileState, place_state
from megalfs.engine.writing.gc import half_done
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.hub.cache.directory import noted_directories, pulled_together
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.hub.cache.search import models_in
from megalfs.keep.core.keep import VERSIONS, typed_name
from megalfs.keep.versions import recorded_versions
from megalfs.stored.saves import Saves

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.holdings import Holding
    from megalfs.engine.store.index import Blob
    from megalfs.engine.writing.gc import HalfDone
    from megalfs.hub.cache.search import Model

HEADS = ("SHA-256", "SIZE", "AGE", "STATE", "PATH")


def run_ls(context: Context) -> int:
    """Prints one line for each model, directory and file, or with `--json` one record for each blob."""
    models = models_in(context.hub_caches())
    try:
        context.root(create=False)
    except NotFoundError:
        if not models or context.ui.is_json:
            raise
        context.ui.rows(HEADS, (_model_row(model, "here") for model in models))  # they need no root
        return 0
    with context.store(create=False) as store:
        readers, rows = Readership(store, context.settings()), []
        if context.ui.is_json:
            names = names_by_oid(store)
            for name, oid in dict.fromkeys((model.name, oid) for model in models for oid in model.files):
                names.setdefault(str(oid), []).append(name)
            blobs = store.blobs()
            readers.load(blob.oid for blob in blobs)
            for blob in blobs:
                own = names.get(str(blob.oid), [])
                steps = (stored_step(store.root, name, str(blob.oid)) for name in own)
                step = next(({"step": each} for each in steps if each is not None), {})
                context.ui.record(blob_row(blob, own, readers) | step)
            for model in models:
                for oid in model.files:
                    if store.find(oid) is None:
                        context.ui.record(_found_row(model, oid) | readers.facts(oid, is_found=True))
        else:
            caches = FoundModels(store, context.hub_caches())
            rows = list(_rows(store, caches, models, readers, is_brief=context.ui.has_tables))
        saved = _checkpoint_rows(context, store)
        begun = list(map(_half_done_row, half_done(store.root)))
    if context.ui.has_tables:
        context.ui.rows(HEADS, [*rows, *begun])
        context.ui.result(*([""] if saved and (rows or begun) else []))
        context.ui.rows(CHECKPOINT_HEADS, saved)
    else:
        context.ui.rows(HEADS, [*rows, *saved, *begun])
    return 0


def _checkpoint_rows(context: Context, store: Store) -> list[Row]:
    """One line for each version that has files here. Their copies are counted on all members."""
    here, saves = set(), Saves(store, context.settings())
    with suppress(MegalfsError):  # keep_dir may be another user's
        here = {save for book in saves.books() for save in saves.ids(book.name)}
    return [
        checkpoint_row(each)
        for each in (cluster_checkpoints(context) if here else ())
        if each["save"] in here
    ]


def _rows(
    store: Store, caches: FoundModels, models: list[Model], readers: Readership, *, is_brief: bool
) -> Iterator[Row]:
    """With `is_brief`, the readers are one word, and `info` has the reasons."""
    names, is_served = names_by_oid(store), store.root.processes.read_node() is not None
    for model in models:
        is_offered = is_served and caches.is_offered(model)
        state = "changed" if _has_changed(store, model) else "served" if is_offered else "here"
        yield _model_row(model, state, readers.tags(model.files, is_found=True, is_brief=is_brief))
    found = holdings(store)
    # A file with a name or a pin keeps its own line.
    downloads = _downloads([held for held in found if not (held.is_pinned or str(held.oid) in names)])
    for directory, files in downloads.items():
        tags = readers.tags([held.oid for held in files.values()], is_brief=is_brief)
        yield _held_row(_as_directory(store, directory, files), tags, is_served=is_served, has_oid=False)
    versions, earlier = recorded_versions(store.root), _names_of_versions(store, found, names)
    for held in _without_model_files(store, found, models, set[Path]().union(*downloads.values()), names):
        kept = {typed_name(each.name) for each in versions if each.oid == str(held.oid)}
        tags = [f"named {name}" for name in names.get(str(held.oid), []) if not (is_brief and name in kept)]
        tags += [f"kept as {name}" for name in sorted(kept)]
        steps = {stored_step(store.root, name, str(held.oid)) for name in earlier.get(held.oid, ())}
        tags += [f"step {step}" for step in sorted(each for each in steps if each is not None)]
        oids = readers.deciding(held.oid) if held.is_directory else [held.oid]
        tags += readers.tags(oids, is_brief=is_brief)
        yield _held_row(held, tags, is_served=is_served)


def _names_of_versions(
    store: Store, found: list[Holding], names: dict[str, list[str]]
) -> dict[Oid, set[str]]:
    """The names of which each holding is a version: the present one, a kept one, or a trainer's snapshot."""
    kept = recorded_versions(store.root)
    live = {each.path: each.name for folder in all_directories(store.root) for each in snapshots_in(folder)}
    return {
        held.oid: {
            *names.get(str(held.oid), ()),
            *(main_name(each.name) for each in kept if each.oid == str(held.oid)),
            *(live[path] for path in held.paths if path in live),
        }
        for held in found
    }


def _downloads(found: list[Holding]) -> dict[Path, dict[Path, Holding]]:
    """The directories that `pull hf:// -o DIR` filled, with their files."""
    files = {path: held for held in found if not held.is_directory for path in held.paths}
    trees = {real_unless_hanging(path) for held in found if held.is_directory for path in held.paths}
    folders = {path.parent for path in files if not hangs(path)}
    downloads = {}
    for directory in sorted({each for folder in folders for each in noted_directories(folder)} - trees):
        paths = (directory / name for name in pulled_together(directory))
        if own := {path: files[path] for path in paths if path in files}:
            downloads[directory] = own
    return downloads


def _as_directory(store: Store, directory: Path, files: dict[Path, Holding]) -> Holding:
    """Sums up files. A whole copy elsewhere does not count for their state."""
    places = filter(None, (store.index.place_at(path) for path in files))
    states = Counter(place_state(place, files[place.path].size, may_wait=False) for _, place in places)
    return replace(
        max(files.values(), key=lambda held: held.added_s),
        is_directory=True,
        size=sum(held.size for held in files.values()),
        files=len(files),
        files_held=states[FileState.WHOLE],
        state=max(states, key=list(FileState).index, default=FileState.MISSING),
        paths=(directory,),
    )


def _without_model_files(
    store: Store, found: list[Holding], models: list[Model], downloaded: set[Path], names: Container[str]
) -> Iterator[Holding]:
    """Leaves out the files that the line of a found, downloaded or kept model, or of a checkpoint, covers."""
    folders = {real_path(model.path) for model in models}
    kept = {path for held in found if held.is_directory for path in held.paths if VERSIONS in path.parts}

    def is_covered(path: Path) -> bool:
        if hangs(path):
            return False
        if (
            CHECKPOINTS in path.parts
            or path in downloaded
            or is_in_cache(path)
            or (kept and not kept.isdisjoint(path.parents))
        ):
            return True
        is_of_model = "snapshots" in path.parts or is_found(store.root, path)
        return is_of_model and not folders.isdisjoint(real_path(path).parents)

    for held in found:
        paths = [path for path in held.paths if not store.root.has_blob_at(path)]
        if not (paths and all(map(is_covered, paths))) and not _is_outdated(store, held, names):
            yield replace(held, paths=tuple(sorted(held.paths, key=downloaded.__contains__)))


def _is_outdated(store: Store, held: Holding, names: Container[str]) -> bool:
    """Whether all files of a blob were evicted, or replaced by a pull. A name or a pin keeps its line."""
    if held.state is FileState.WHOLE or held.is_directory or held.is_pinned or str(held.oid) in names:
        return False
    has_files = any(without_evicted(store, blob, HUB_CLIENTS).places for blob in store.blobs([held.oid]))
    return not (has_files or is_published_here(store, held.oid))


def _half_done_row(begun: HalfDone) -> Row:
    word = "pulling" if begun.is_running else "stopped"
    record = {
        "oid": str(begun.oid),
        "size": begun.size,
        "held": False,
        "state": word,
        "bytes_held": begun.bytes_held,
        "paths": [{"path": str(begun.target), "changed": False}],
    }
    state = f"{word} at {share_text(begun.bytes_held, begun.size)}"
    return record, *_row(begun.oid, begun.size, begun.at_s, state, [str(begun.target)])[1:]


def names_by_oid(store: Store) -> dict[str, list[str]]:
    """The published names of each blob."""
    names: dict[str, list[str]] = {}
    for signed in store.names.all():
        if signed.record.is_withdrawn:
            continue
        names.setdefault(str(signed.record.oid), []).append(signed.record.name)
    return names


def blob_row(blob: Blob, names: list[str], readers: Readership) -> dict[str, object]:
    """A blob's JSON record."""
    return {
        "oid": str(blob.oid),
        "size": blob.size,
        "held": blob.is_held,
        "pinned": blob.is_pinned,
        "added": blob.added_s,
        "names": names,
        **readers.facts(blob.oid),
        "manifests": [str(manifest) for manifest in blob.manifests],
        "paths": [{"path": str(place.path), "changed": place.is_suspect} for place in blob.places],
    }


def _has_changed(store: Store, model: Model) -> bool:
    """Whether the index knows that a large file of a model has other bytes now."""
    return any(
        place_state(place, blob.size, may_wait=False) is FileState.CHANGED
        and real_path(place.path) == real_unless_hanging(model.files[blob.oid])
        for blob in store.blobs(model.files)
        for place in blob.places
    )


def _model_row(model: Model, state: str, tags: Sequence[str] = ()) -> Row:
    if any(map(_is_closed, model.files.values())):
        state = FileState.UNREADABLE.value
    return _row("-", model.size, model.at_s, state, [model.name, str(model.path), *tags])


def _is_closed(path: Path) -> bool:
    """Whether the mode of a file or of a directory above it keeps this user out, or its mount hangs."""
    if hangs(path):
        return True
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, PermissionError)
    return not os.access(path, os.R_OK)


def _found_row(model: Model, oid: Oid) -> dict[str, object]:
    """As `blob_row`, for a model's file that is not hashed yet. It is hashed on the first request."""
    path, size = model.files[oid], 0
    is_held = not hangs(path) and os.access(path, os.R_OK)
    with suppress(OSError):
        size = 0 if hangs(path) else path.stat().st_size
    return {
        "oid": str(oid),
        "size": size,
        "held": is_held,
        "pinned": False,
        "added": model.at_s,
        "names": [model.name],
        "manifests": [],
        "paths": [{"path": str(path), "changed": False}],
    }


def _held_row(held: Holding, tags: list[str], *, is_served: bool, has_oid: bool = True) -> Row:
    state = held.state.value
    if held.state is FileState.WHOLE:
        state = "served" if is_served else "here"
    if held.is_directory and held.files_held < held.files:
        state = f"{held.files_held} of {held.files} files, {state}"
    # The state is that of the best path, so a removed path is shown only if all are gone.
    paths = tuple(path for path in held.paths if not (hangs(path) or is_gone(path))) or held.paths
    where = f"{paths[0]}{'/' if held.is_directory else ''}" if paths else ""
    more = [f"and {count_text(len(paths) - 1, 'other place')}"] if len(paths) > 1 else []
    tags += ["pinned"] if held.is_pinned else []
    return _row(held.oid if has_oid else "-", held.size, held.added_s, state, [where, *more, *tags])


def _row(oid: Oid | str, size: int, at_s: int, state: str, words: Sequence[str]) -> Row:
    """`words` are a path or a name, and the remarks about it."""

    def where(words: Sequence[str]) -> str:
        return f"{words[0]} ({', '.join(words[1:])})" if words[1:] else words[0]

    age = age_text(time.time() - at_s)  # noqa: TID251 - compared with a date that was written down
    line = f"{str(oid)[:12]:12} {size_text(size):>9} {age:>4}  {state:<14} {where(words)}".rstrip()
    return {}, line, (str(oid)[:12], size_text(size), age, state, where(list(map(path_text, words))))
