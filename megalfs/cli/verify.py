"""`megalfs verify`: hashes the root's files and the cached Hub models again."""

import glob
import os
import shlex
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from megalfs.cli.hf_models import Selection, Targets, optional_store
from megalfs.cli.progress import HashProgress
from megalfs.cli.ui import count_text
from megalfs.cpus import Progress, Work, side_by_side
from megalfs.engine.disk.mounts import waiting
from megalfs.engine.disk.os_errors import mapped_error
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import ChangedError, open_regular
from megalfs.engine.publish.moves import trees_around
from megalfs.engine.store.holdings import tree_of, without_evicted
from megalfs.errors import IntegrityError, NotFoundError
from megalfs.hub.cache.cache import SMALL_BYTES_MAX, HfCache
from megalfs.hub.cache.contents import ModelFile, actual_etag, files_of, model_folder, record_damage
from megalfs.hub.cache.found import how_to_remove
from megalfs.hub.cache.notes import is_local_download
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.hub.cache.search import candidate_folders, hub_name
from megalfs.hub.core.values import is_sha1
from megalfs.on_disk import ABSENT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from megalfs.cli.context import Context
    from megalfs.cli.ui import Ui
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob


class _Work(NamedTuple):
    blobs: list[Blob]  # checked against the index
    lost: list[tuple[Oid, Path]]  # files of directories that the index no longer has
    files: list[ModelFile]  # checked against their ETags


@waiting()
def run_verify(context: Context) -> int:
    """Checks the TARGETs, or everything.

    Raises:
        IntegrityError: a file is missing, unreadable or has other bytes.
        NotFoundError: a TARGET is unknown, or has a file that cannot be checked.
    """
    ui, targets = context.ui, context.args.targets
    with optional_store(context) as store:
        blobs, lost, files = _named(context, store) if targets else _everything(context, store)
        total = sum(blob.size * len(blob.places) for blob in blobs)
        total += sum({file.real: file.size() for file in files if file.etags}.values())
        with HashProgress(ui, "verify", total=total) as progress:
            changed = [] if store is None else _check_blobs(ui, store, blobs, lost, progress)
            damaged, unchecked = _check_models(ui, files, progress)
            if damaged and store is not None:
                record_damage(store, damaged)
    if unchecked and (changed or damaged or not targets):
        ui.warn(_unchecked_text(unchecked))
    if bad := changed + [file.path for file in damaged]:
        _check_readable(bad[0], of=len(bad))
    if changed:
        others = len(bad) - 1
        raise IntegrityError(
            f"{str(changed[0])!r} no longer holds what was published{f', nor do {others} others' if others else ''}",
            hint="megalfs pull --force restores changed files; megalfs publish offers their new bytes",
        )
    if damaged:
        fault = "differs from its stored hash" if os.path.lexists(damaged[0].real) else "is missing"
        more = f"; {len(damaged)} files are bad" if len(damaged) > 1 else ""
        raise IntegrityError(f"{str(damaged[0].path)!r} {fault}{more}", hint=_remedy(context, damaged[0]))
    if unchecked and targets:
        hint = (
            "hf cache verify asks the Hub for the hashes" if os.access(unchecked[0].path, os.R_OK) else None
        )
        raise NotFoundError(_unchecked_text(unchecked), hint=hint)
    return 0


def _check_readable(path: Path, *, of: int) -> None:
    """Raises IntegrityError if a bad file cannot be read at all. Its content may then be intact."""
    try:
        with suppress(ChangedError), os.fdopen(open_regular(real_path(path)), "rb") as opened:
            opened.read(1)
    except OSError as error:
        if error.errno not in ABSENT:
            more = f"; {of} files are bad" if of > 1 else ""
            text = f"{mapped_error(error, f'cannot read {str(path)!r}')}{more}"
            raise IntegrityError(text, hint="check its disk and its mode, then verify again") from error


def _named(context: Context, store: Store | None) -> _Work:
    """The files of the TARGETs. A path means itself, and a link or a name means every copy."""
    targets = Targets(context, store)
    found = {text: _find(targets, store, text) for text in context.args.targets}
    files = [file for _, _, selections in found.values() for each in selections for file in each.files]
    if store is None:
        return _Work([], [], files)
    wanted: dict[Oid, dict[Path, Path]] = {}  # by their real paths
    for text, (blobs, prefix, _) in found.items():
        for oid, path in (file for blob in blobs for file in _files_meant(store, blob, prefix, text)):
            wanted.setdefault(oid, {})[real_path(path)] = path
    of_models = {file.real for file in files if file.etags}
    known, work = {blob.oid: blob for blob in store.blobs(wanted)}, _Work([], [], files)
    for oid, paths in wanted.items():
        places = known[oid].places if oid in known else ()
        real = {each.path: each.path if each.path in paths else real_path(each.path) for each in places}
        if chosen := [each for each in places if (at := real[each.path]) in paths and at not in of_models]:
            work.blobs.append(replace(known[oid], places=tuple(chosen)))
        work.lost.extend((oid, paths[each]) for each in sorted(paths.keys() - real.values()))
    return work


def _files_meant(store: Store, blob: Blob, prefix: str, text: str) -> list[tuple[Oid, Path]]:
    """The paths that should hold a TARGET's blob, or the files of its tree."""
    typed = real_path(text)
    if (tree := tree_of(store, blob)) is None:
        own = [place for place in blob.places if real_path(place.path) == typed]
        return [
            (blob.oid, place.path)
            for place in own or without_evicted(store, blob, HUB_CLIENTS).places or blob.places
        ]
    entries = [entry for entry in tree.entries if entry.path.startswith(prefix)]
    directories = [each for each in blob.directories if real_path(each / prefix) == typed] or blob.directories
    if directories:
        return [(entry.oid, directory / entry.path) for entry in entries for directory in directories]
    held = (
        without_evicted(store, each, HUB_CLIENTS) for each in store.blobs({entry.oid for entry in entries})
    )
    return [(each.oid, place.path) for each in held for place in each.places]  # of an earlier version


def _find(targets: Targets, store: Store | None, text: str) -> tuple[list[Blob], str, list[Selection]]:
    """As `Targets.find`. A subdirectory of a tree gives that tree, and the prefix of its files' paths."""
    try:
        blobs, selections = targets.find(text)
    except NotFoundError:
        if store is None:
            raise
        for directory, oid in trees_around(store, Path(text)).items():
            prefix, blobs = f"{real_path(text).relative_to(directory)}/", store.blobs([oid])
            tree = tree_of(store, blobs[0]) if blobs else None
            if tree is not None and any(entry.path.startswith(prefix) for entry in tree.entries):
                return blobs, prefix, []
        raise
    return blobs, "", selections


def _everything(context: Context, store: Store | None) -> _Work:
    """The root's files, and the other large files and broken links of models. People edit small files on purpose."""
    folders = [each for each in candidate_folders(context.hub_caches()) if model_folder(each) == each]
    if store is None and not folders:
        context.root(create=False)  # raises
    blobs = [] if store is None else [without_evicted(store, blob, HUB_CLIENTS) for blob in store.blobs()]
    files = [file for folder in folders for file in files_of(folder, store) if _is_large_or_broken(file)]
    known = {real_path(place.path) for blob in blobs for place in blob.places} if files else set()
    return _Work(blobs, [], [file for file in files if file.real not in known])


def _is_large_or_broken(file: ModelFile) -> bool:
    if not os.path.lexists(file.real):
        return os.path.lexists(file.path)
    return file.oid is not None or file.size() > SMALL_BYTES_MAX


def _check_blobs(
    ui: Ui, store: Store, blobs: list[Blob], lost: list[tuple[Oid, Path]], progress: HashProgress
) -> list[Path]:
    """Reports each file, and returns the bad ones."""
    bad = []
    for oid, path, is_good in store.checks.verify_all(with_names(blobs, progress), progress=progress.add):
        _report(ui, str(oid), path, is_good=is_good)
        bad += [] if is_good else [path]
    for oid, path in lost:
        _report(ui, str(oid), path, is_good=False)
        bad.append(path)
    return bad


def _check_models(
    ui: Ui, files: list[ModelFile], progress: HashProgress
) -> tuple[list[ModelFile], list[ModelFile]]:
    """Reports each file. Returns the bad ones, and those that cannot be checked."""
    bad, unchecked = [], [file for file in files if not file.etags]
    alike: dict[tuple[Path, tuple[str, ...]], list[ModelFile]] = {}  # commits share most of their blobs
    for file in dict.fromkeys(file for file in files if file.etags):
        alike.setdefault((file.real, file.etags), []).append(file)

    def works() -> Iterator[Work[str | PermissionError | None]]:
        for file, *_ in alike.values():
            progress.set_name(file.path.name)
            yield file.size(), partial(_etag_or_refusal, file)

    with closing(side_by_side(works(), progress.add)) as etags:
        for same, etag in zip(alike.values(), etags, strict=True):
            if isinstance(etag, PermissionError):
                unchecked += same
                continue
            for file in same:
                _report(ui, etag or file.etags[0], file.path, is_good=etag is not None)
            bad += [] if etag else same
    return bad, unchecked


def _etag_or_refusal(file: ModelFile, progress: Progress) -> str | PermissionError | None:
    try:
        return actual_etag(file, progress)
    except PermissionError as error:
        return error


def _unchecked_text(files: list[ModelFile]) -> str:
    cause = (
        "this disk has no hash of it" if os.access(files[0].path, os.R_OK) else "this user may not read it"
    )
    more = f" ({count_text(len(files), 'file')} in all)" if len(files) > 1 else ""
    return f"{str(files[0].path)!r} is not checked: {cause}{more}"


def _remedy(context: Context, file: ModelFile) -> str:
    """The command that replaces a bad file."""
    folder = model_folder(file.path) or file.path.parent
    if not file.name:
        return f"no snapshot uses it; {how_to_remove(file.path)}"
    if not file.commit and not is_local_download(folder, file.name):  # that pull may have had `--layers`
        return "to replace it, repeat its pull with --force"
    name = hub_name(folder) or "hf://ORG/NAME"
    target = shlex.quote(f"{name}@{file.commit or 'REVISION'}/{glob.escape(file.name)}")
    command = f"megalfs pull --force {target}"
    if not file.commit:
        command += f" -o {shlex.quote(f'{folder}/')}"
    elif hub_name(folder) and real_path(folder.parent) != real_path(HfCache.of(context.environ).directory):
        command = f"HF_HUB_CACHE={shlex.quote(str(folder.parent))} {command}"
    return f"to replace it, type: {command}"


def with_names(blobs: Iterable[Blob], progress: HashProgress) -> Iterator[Blob]:
    """Yields the blobs, and shows the file name of each while it is hashed."""
    for blob in blobs:
        progress.set_name(next((place.path.name for place in blob.places), ""))
        yield blob


def _report(ui: Ui, etag: str, path: Path, *, is_good: bool) -> None:
    """A small file of a model has a git id in place of an oid."""
    ids = {"oid": None, "git_id": etag} if is_sha1(etag) else {"oid": etag}
    ui.answer({**ids, "path": str(path), "ok": is_good}, f"{'ok ' if is_good else 'bad'} {etag:64} {path}")
