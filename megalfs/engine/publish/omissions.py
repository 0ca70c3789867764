"""What the user has left out before, with `unpublish` or `--exclude`. It stays out of later publications.

`--exclude` outranks the ignore files. Ignored files that are not hidden are published, and so is a checkpoint's
`.metadata`. Symlinks to the directory's own subdirectories and an unreadable `lost+found` are left out; any other
unreadable directory is an error. Naming an unpublished or set-aside path itself publishes it.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Self

from msgspec import Struct, ValidationError, convert

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.json_files import read_json, write_json
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries
from megalfs.engine.store.own_secrets import files_of, note_files
from megalfs.engine.store.path_marks import mark_unpublished, unpublished_paths

if TYPE_CHECKING:
    from megalfs.engine.store.root import Root

_EXCLUDED = "excluded"  # a file for each directory: its real path and its patterns, with zero bytes between
_TRACES = "excluded-traces"  # beside it: a `Trace` for each of those directories
TRACED_MAX = 16  # files of one directory


class Trace(Struct, frozen=True):
    """Recognises a directory after a move, also to another disk.

    Attributes:
        files: the size and the time of writing of some files, by their paths in it.
    """

    directory: str
    files: dict[str, tuple[int, int]]

    def leads_to(self, directory: str) -> bool:
        """Whether a directory has one of the files."""
        return any(_size_and_time(f"{directory}/{name}") == tuple(mark) for name, mark in self.files.items())


def _size_and_time(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        return (found := os.lstat(path)).st_size, found.st_mtime_ns
    return None


class Omissions(Struct, frozen=True):
    """The omissions of one root.

    Attributes:
        paths: the absolute paths that were unpublished.
        patterns: those of `--exclude` for each real directory, the latest last.
        secret_files: a file with the content of one of them is left out.
        moved: the traces of the directories in `patterns` that are gone, by the first parts of their files' paths.
    """

    paths: Set[str] = frozenset()
    patterns: Mapping[str, Sequence[str]] = {}
    secret_files: frozenset[str] = frozenset()
    moved: Mapping[str, Sequence[Trace]] = {}

    @classmethod
    def of(cls, root: Root) -> Self:
        """An unreadable record is an error, because ignoring it would publish what it names."""
        patterns = {}
        with map_os_errors("cannot read the patterns of earlier publications"):
            for file in entries(root.host / _EXCLUDED):
                with suppress(FileNotFoundError):
                    directory, *own = os.fsdecode(file.read_bytes()).split("\0")
                    patterns[os.path.realpath(directory)] = own
            moved: dict[str, list[Trace]] = {}
            for trace in _traces_of(root, filter(is_gone, patterns)):
                for first in {name.partition("/")[0] for name in trace.files}:
                    moved.setdefault(first, []).append(trace)
        return cls(unpublished_paths(root), patterns, files_of(root), moved)

    def patterns_of(self, directory: str, names: Iterable[str]) -> Sequence[str]:
        """The patterns of a real directory that has entries of these names, or those from before its move."""
        if directory in self.patterns or not self.moved:
            return self.patterns.get(directory, ())
        traces = (trace for name in names for trace in self.moved.get(name, ()))
        return next((self.patterns[each.directory] for each in traces if each.leads_to(directory)), ())

    def copy_to(self, root: Root) -> None:
        """Gives a temporary root these omissions."""
        note_files(root, self.secret_files)
        for path in self.paths:
            mark_unpublished(root, Path(path))
        for directory, patterns in self.patterns.items():
            _write(root, directory, patterns)
        for trace in {each.directory: each for traces in self.moved.values() for each in traces}.values():
            _write_trace(root, trace)

    def add_patterns(
        self, root: Root, directory: Path, patterns: Sequence[str], files: Sequence[str] = ()
    ) -> None:
        """Remembers further patterns of a directory, and some of its `files` as its trace."""
        real = os.path.realpath(directory)
        earlier = self.patterns_of(real, self.moved)
        now = [*(each for each in earlier if each not in patterns), *patterns]
        if now != list(self.patterns.get(real, ())):
            _write(root, real, now)
        if now:
            marks = {name: mark for name in files[:TRACED_MAX] if (mark := _size_and_time(f"{real}/{name}"))}
            _write_trace(root, Trace(real, marks))


def _write_trace(root: Root, trace: Trace) -> None:
    with map_os_errors(f"cannot remember what {trace.directory!r} leaves out"):
        (root.host / _TRACES).mkdir(mode=0o700, exist_ok=True)
        write_json(
            root.host / _TRACES / _file_name(trace.directory),
            {name: list(mark) for name, mark in trace.files.items()},
        )


def _traces_of(root: Root, directories: Iterable[str]) -> Iterator[Trace]:
    for directory in directories:
        with suppress(ValidationError):  # 0.4.0 left no trace
            marks = read_json(root.host / _TRACES / _file_name(directory))
            yield Trace(directory, convert(marks, dict[str, tuple[int, int]]))


def _file_name(directory: str) -> str:
    return hashlib.sha256(os.fsencode(directory)).hexdigest()


def _write(root: Root, directory: str, patterns: Sequence[str]) -> None:
    file = root.host / _EXCLUDED / _file_name(directory)
    with map_os_errors(f"cannot remember what {directory!r} leaves out"):
        file.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(file, os.fsencode("\0".join([directory, *patterns])), durable=True)


NO_OMISSIONS = Omissions()
