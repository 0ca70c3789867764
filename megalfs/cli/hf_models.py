"""Resolves a TARGET of `info` and `verify` to the files of Hub models on this disk. The Hub is never asked.

`verify hf://org/model` covers every commit in the user's cache, in `hub_caches` and among the kept models, and
`@REVISION/PATTERN` selects cached files. Files that were never downloaded or were removed are skipped. These cannot
be checked: an unreadable file, a cached one with neither symlink nor list, and an unknown one of over 10 MB.
Without a TARGET, they only get a warning, only the large files of found models count, and unmounted disks are
skipped.
"""

import os
import re
from contextlib import nullcontext
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.paths import is_folder, one_spelling, real_path
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.pull.targets import current_blob, find_blob
from megalfs.errors import NotFoundError, UsageError
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.cache.contents import ModelFile, files_of, model_folder
from megalfs.hub.cache.search import Places, candidate_folders, models_in, repo_of
from megalfs.keep.core.keep import VERSIONS, parse_kept_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from contextlib import AbstractContextManager

    from megalfs.cli.context import Context
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob

_DIGITS = re.compile(r"(?:sha256:)?([0-9a-f]{6,64})\Z")


class Selection(Struct, frozen=True):
    """The chosen files in one model's directory."""

    folder: Path
    files: list[ModelFile]


def optional_store(context: Context) -> AbstractContextManager[Store | None]:
    """The root's store, or None if there is no root. A user without a root can still have models."""
    try:
        return context.store(create=False)
    except NotFoundError:
        return nullcontext()


class Targets:
    """The TARGETs of one command. Each model is listed once, since a shell pattern may name all its files."""

    def __init__(self, context: Context, store: Store | None) -> None:
        self._context, self._store = context, store
        self._places = cache(context.hub_caches)
        self._files = cache(partial(files_of, store=store))
        self._paths: dict[Path, dict[Path, list[ModelFile]]] = {}  # see `_at`

    def find(self, text: str) -> tuple[list[Blob], list[Selection]]:
        """The root's blobs and the files of models that a TARGET means. Only an `hf://` name can mean both.

        Raises:
            NotFoundError: there are none.
        """
        store = self._store
        if text.startswith(HF_SCHEME):
            found, kept = _distinct(self._by_name(text)), [] if store is None else _kept(store, text)
            if not (found or kept):
                raise NotFoundError(
                    f"{text!r} is neither cached nor kept here", hint="megalfs ls shows what is here"
                )
            return kept, found
        if store is not None and (blob := current_blob(store, text)) is not None:
            return [blob], []
        if found := _distinct(self._by_path(Path(text)) if os.path.lexists(text) else self._as_listed(text)):
            return [], found
        return [find_blob(store or self._context.store(create=False), text)], []

    def _by_name(self, text: str) -> Iterator[Selection]:
        """A name without a revision means every commit, since `ls` counts them all."""
        from megalfs.hub.pull.target import HfTarget  # it imports the HTTP client

        named = HfTarget.parse(text)
        targets = {each.repo.folder: each for each in (named, named.shorter()) if each is not None}
        for folder in candidate_folders(self._places()):
            if (target := targets.get(folder.name)) is not None:
                files = [file for file in self._files(folder) if target.names(file.name)]
                if f"{named.repo.name}@" in text:
                    commit = HfCache(folder.parent).commit(target.repo, target.revision)
                    files = [file for file in files if file.commit == commit]
                yield Selection(folder, files)

    def _by_path(self, path: Path) -> Iterator[Selection]:
        """A path in a model's directory, a whole cache, or a directory of `hub_caches`."""
        # The path as typed comes first, since a directory that was moved and linked back may have any name.
        typed, real = one_spelling(path) if ".." in path.parts else path.absolute(), real_path(path)
        for spelled in dict.fromkeys((typed, real)):
            if (folder := model_folder(spelled)) is not None:
                yield Selection(folder, self._at(folder, spelled))
        is_place = real in map(real_path, self._places().searched)
        for folder in candidate_folders(Places([typed])):
            if repo_of(folder.name) or (is_place and model_folder(folder) == folder):
                yield Selection(folder, self._files(folder))

    def _at(self, folder: Path, path: Path) -> list[ModelFile]:
        """The files at or below a path. A blob means the files that link to it."""
        if is_folder(path):
            top = f"{folder if path == folder / 'blobs' else path}/"
            return [file for file in self._files(folder) if f"{file.path}/".startswith(top)]
        if folder not in self._paths:
            paths = self._paths[folder] = {}
            for file in self._files(folder):
                for each in {file.path, file.real}:
                    paths.setdefault(each, []).append(file)
        return self._paths[folder].get(path) or self._paths[folder].get(real_path(path), [])

    def _as_listed(self, text: str) -> Iterator[Selection]:
        """A download directory by the name that `ls` shows, or a large file by the first digits of its SHA-256."""
        digits = _DIGITS.match(text.lower())
        for model in models_in(self._places()):
            if model.name == text:
                yield Selection(model.path, self._files(model.path))
            elif oids := {oid for oid in model.files if digits and str(oid).startswith(digits[1])}:
                yield Selection(model.path, [file for file in self._files(model.path) if file.oid in oids])


def _kept(store: Store, text: str) -> list[Blob]:
    """The versions that `keep` holds of a model, newest first. A name without a revision includes its subsets."""
    try:
        home = f"/{VERSIONS}/{parse_kept_name(text.rstrip('/'))}"
    except UsageError:
        return []
    return [
        tree
        for tree in sorted(store.blobs(store.trees()), key=lambda blob: -blob.added_s)
        if any(str(each.parent).endswith(home) or f"{home}@" in str(each) for each in tree.directories)
    ]


def _distinct(selections: Iterable[Selection]) -> list[Selection]:
    """The selections that have files. Several paths may lead to one directory."""
    found: dict[Path, Selection] = {}
    for each in selections:
        if each.files:
            found.setdefault(real_path(each.folder), each)
    return list(found.values())
