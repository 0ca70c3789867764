"""What the user has left out before, with `unpublish` or `--exclude`. It stays out of later publications.

`--exclude` outranks the ignore files. Ignored files that are not hidden are published, and so is a checkpoint's
`.metadata`. Symlinks to the directory's own subdirectories and an unreadable `lost+found` are left out; any other
unreadable directory is an error. Naming an unpublished or set-aside path itself publishes it.
"""

import hashlib
import os
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Self

from msgspec import Struct

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries
from megalfs.engine.store.own_secrets import files_of, note_files
from megalfs.engine.store.path_marks import mark_unpublished, unpublished_paths

if TYPE_CHECKING:
    from megalfs.engine.store.root import Root

_EXCLUDED = "excluded"  # a file for each directory: its real path and its patterns, with zero bytes between


class Omissions(Struct, frozen=True):
    """The omissions of one root.

    Attributes:
        paths: the absolute paths that were unpublished.
        patterns: those of `--exclude` for each real directory, the latest last.
        secret_files: a file with the content of one of them is left out.
    """

    paths: Set[str] = frozenset()
    patterns: Mapping[str, Sequence[str]] = {}
    secret_files: frozenset[str] = frozenset()

    @classmethod
    def of(cls, root: Root) -> Self:
        """An unreadable record is an error, because ignoring it would publish what it names."""
        patterns = {}
        with map_os_errors("cannot read the patterns of earlier publications"):
            for file in entries(root.host / _EXCLUDED):
                with suppress(FileNotFoundError):
                    directory, *own = os.fsdecode(file.read_bytes()).split("\0")
                    patterns[os.path.realpath(directory)] = own
        return cls(unpublished_paths(root), patterns, files_of(root))

    def copy_to(self, root: Root) -> None:
        """Gives a temporary root these omissions."""
        note_files(root, self.secret_files)
        for path in self.paths:
            mark_unpublished(root, Path(path))
        for directory, patterns in self.patterns.items():
            _write(root, directory, patterns)

    def add_patterns(self, root: Root, directory: Path, patterns: Sequence[str]) -> None:
        """Remembers further patterns of a directory."""
        earlier = list(self.patterns.get(real := os.path.realpath(directory), ()))
        if (now := [*(each for each in earlier if each not in patterns), *patterns]) != earlier:
            _write(root, real, now)


def _write(root: Root, directory: str, patterns: Sequence[str]) -> None:
    file = root.host / _EXCLUDED / hashlib.sha256(os.fsencode(directory)).hexdigest()
    with map_os_errors(f"cannot remember what {directory!r} leaves out"):
        file.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(file, os.fsencode("\0".join([directory, *patterns])), durable=True)


NO_OMISSIONS = Omissions()
