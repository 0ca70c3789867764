"""Guesses which file on this disk is a file of the Hub, where neither a note nor a symlink names its SHA-256.

git, wget and huggingface_hub before 0.23 leave such files. A guess goes by name and size, and the file is hashed before
it is used. Fine-tuned models share those names and sizes, so there is only one guess, and a wrong one is remembered.

Guesses cover files of at least 1 MiB, also those of old llama.cpp and of `--local-dir` before `huggingface_hub`
0.23. Among several candidates, only a path with the model's name counts. `ls` and neighbours see a file only once
it is hashed.
"""

import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.foreign import is_in_cache, notes_of
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.paths import real_path
from megalfs.engine.store.path_marks import is_found, pulled_at, unpublished_paths
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.hub.core.values import HfFile, HfRepo


class Guesses:
    """The guesses among the files of one search. Thread-safe; methods block."""

    def __init__(self, store: Store, paths: Iterable[str] = ()) -> None:
        self._store = store
        self._wrong = key_log(store.root.host, "wrong-guesses-1.log")
        self._by_name: dict[str, list[str]] = {}
        for path in paths:
            self._by_name.setdefault(path.rpartition("/")[2], []).append(path)

    def guess(self, repo: HfRepo, file: HfFile) -> Path | None:
        """The likeliest file. Among several, its path must have the model's name."""
        of_llama_cpp = f"{repo.name}/{file.path}".replace("/", "_")  # builds that have their own cache
        alike = {
            real_path(path): path
            for end in (file.path, of_llama_cpp)
            for path in self._by_name.get(end.rpartition("/")[2], ())
            if path.endswith(f"/{end}") and self._may_be(path, file)
        }
        model = repo.name.rpartition("/")[2].lower()
        named = [real for real, path in alike.items() if model in path.lower()]
        if not named and len(alike) != 1:
            return None
        # The shortest path tells `llama` from `llama-instruct`.
        best = min(named or alike, key=lambda real: (len(alike[real]), real))
        with suppress(MegalfsError, OSError):
            return None if _key(file.oid, best) in self._wrong.read() else best
        return None

    def note_wrong(self, oid: Oid, path: Path) -> None:
        """Keeps later processes from hashing a file again for this blob, until the file changes."""
        with suppress(MegalfsError, OSError):
            self._wrong.put(_key(oid, path), "1")

    def is_unpublished(self, path: Path) -> bool:
        """Whether the user has unpublished a file or one of its directories. True if that cannot be read."""
        with suppress(MegalfsError):
            return not unpublished_paths(self._store.root).isdisjoint(map(str, (path, *path.parents)))
        return True

    def _may_be(self, path: str, file: HfFile) -> bool:
        """Whether a file has the right size, is the user's, and is not known to be another file."""
        store = self._store
        with suppress(MegalfsError, OSError):
            if hangs(path) or not os.access(path, os.R_OK):
                return False
            if (real := real_path(path)).stat().st_size != file.size:
                return False
            if is_in_cache(real):  # huggingface_hub before 0.23 linked large files to its cache
                return real.name == file.etag
            if store.index.place_at(real) is None:
                is_users = pulled_at(store.root, real) is None  # a pull records its file after writing it
            else:
                is_users = is_found(store.root, real)
            return is_users and store.oid_at(real) in {None, file.oid} and not any(notes_of(str(real)))
        return False


def _key(oid: Oid | None, path: Path) -> str:
    found = path.stat()
    return hashlib.sha256(os.fsencode(f"{oid} {found.st_ino} {found.st_mtime_ns} {path}")).hexdigest()
