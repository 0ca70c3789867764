"""Decides where the blobs and trees of a command go: what `-o DEST` means, and which names are accepted."""

import os
from collections.abc import Sequence
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.protocol.pathrules import escape_for_terminal, name_fault
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.pull.trees import is_tree
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.path_marks import begun_versions
from megalfs.errors import (
    PolicyError,
    UsageError,
)


class Destinations:
    """DEST has one meaning for the whole command. The constructor blocks.

    Raises:
        UsageError: DEST or `--delete` does not fit the number of things to pull.
    """

    def __init__(self, store: Store, options: PullOptions, cwd: Path, wanted: Sequence[Wanted]) -> None:
        self._store = store
        self._options = options
        self._cwd = cwd
        dest = options.dest
        self._is_directory = dest is not None and (options.is_dest_directory or on_disk.is_dir(cwd / dest))
        self._is_one = len(wanted) <= 1 or self._merges_in_dest(wanted)
        if options.delete and len({each.name for each in wanted}) > 1:
            raise UsageError("--delete needs one tree, or trees of one name")
        if dest is not None and not self._is_directory and not self._is_one:
            raise UsageError(
                f"-o {str(dest)!r} is not a directory, and there are {len(wanted)} files to pull"
            )

    def of_file(self, wanted: Wanted) -> tuple[Path, Path]:
        """The target of a blob, and the same path as the user has spelled it."""
        typed = self._target(wanted, is_inside=self._is_directory)
        return one_spelling(typed) if self._is_directory else typed, typed

    def of_tree(self, wanted: Wanted) -> Path:
        """DEST is a single tree's directory whether or not it exists, so a killed run cannot change its meaning."""
        return self._target(wanted, is_inside=not self._is_one)

    def _merges_in_dest(self, wanted: Sequence[Wanted]) -> bool:
        """Whether DEST itself is the directory of several trees. Like files, they go into one that exists."""
        options = self._options
        if (
            options.dest is None
            or len({each.name for each in wanted}) > 1
            or not all(is_tree(self._store, each) for each in wanted)
        ):
            return False
        dest = real_path(self._cwd / options.dest)
        if os.path.isdir(dest / wanted[0].name):  # noqa: PTH112 - never raises
            return False
        is_ours = not os.path.lexists(dest) or bool(begun_versions(self._store.root, dest))
        return bool(options.delete) or (is_ours and not options.is_dest_directory)

    def _target(self, wanted: Wanted, *, is_inside: bool) -> Path:
        dest = self._options.dest
        if wanted.target is not None and dest is None:
            return wanted.target
        fault = name_fault(wanted.name)
        if fault is not None:
            raise PolicyError(f"the name of {wanted.oid} is refused: {fault}", hint="give one with -o")
        where = self._cwd if dest is None else one_spelling(self._cwd / dest)
        if dest is not None and not is_inside:
            return where
        if wanted.name.startswith("."):  # programs read their configuration from dot files
            shown = escape_for_terminal(wanted.name)
            raise PolicyError(
                f"'{shown}' starts with a dot, so only you may choose this name",
                hint=f"accept it with -o {shown}",
            )
        return where / wanted.name
