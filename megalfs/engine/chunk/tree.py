"""A tree is a blob that lists the files of a published directory, so they share one name and one link.

    megalfs tree 1
    <oid> <size> x|- <path>
    ...

The text is UTF-8, with one newline-terminated line per file, sorted by the bytes of the path. Paths obey `pathrules`,
so no line has a control character. One set of files has exactly one encoding.
"""

import re

from msgspec import Struct

from megalfs.engine.formats.ids import SIZE_MAX, Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault, paths_fault
from megalfs.errors import IntegrityError, PolicyError, UsageError

TREE_BYTES_MAX = 64 << 20
TREE_ENTRIES_MAX = 200_000  # the largest repositories on the Hub have some 100,000 files
_FIRST_LINE = b"megalfs tree 1\n"
_VERSION = re.compile(rb"megalfs tree [1-9][0-9]{0,8}\n")
_FIELDS = re.compile(rb"\n([0-9a-f]{64}) ([0-9]{1,19}) [x-] ([^\n]+)")
_LINE = re.compile(r"([0-9a-f]{64}) (0|[1-9][0-9]{0,18}) ([x-]) ([^\n]+)\Z")


class TreeEntry(Struct, frozen=True):
    """One file: its path below the directory, whether it may be executed, and its blob."""

    path: str
    is_executable: bool
    oid: Oid
    size: int


class Tree(Struct, frozen=True):
    """Files sorted by the UTF-8 bytes of their paths; checked when made.

    Raises:
        IntegrityError: a path or size that is refused, paths that clash, wrong order, or too many files.
    """

    entries: tuple[TreeEntry, ...]

    def __post_init__(self) -> None:
        _check_count(len(self.entries))
        for entry in self.entries:
            fault = path_fault(entry.path) or (
                None if 0 <= entry.size <= SIZE_MAX else "its size is out of range"
            )
            if fault is not None:
                raise IntegrityError(
                    f"the path '{escape_for_terminal(entry.path[:300])}' is refused: {fault}"
                )
        keys = [entry.path.encode("utf-8") for entry in self.entries]
        if keys != sorted(keys):
            raise IntegrityError("a tree that is not sorted")
        clash = paths_fault(entry.path for entry in self.entries)
        if clash is not None:
            raise IntegrityError(f"a tree is refused: {clash}")

    @classmethod
    def of(cls, entries: list[TreeEntry]) -> Tree:
        """Builds a tree from unsorted entries."""
        return cls(tuple(sorted(entries, key=lambda entry: entry.path.encode("utf-8", "replace"))))

    @property
    def total_size(self) -> int:
        """Bytes of all files."""
        return sum(entry.size for entry in self.entries)

    def encode(self) -> bytes:
        """The canonical bytes.

        Raises:
            UsageError: longer than 64 MiB.
        """
        lines = [f"{e.oid} {e.size} {'x' if e.is_executable else '-'} {e.path}\n" for e in self.entries]
        encoded = _FIRST_LINE + "".join(lines).encode("utf-8")
        if len(encoded) > TREE_BYTES_MAX:
            raise UsageError(f"a tree of {len(encoded)} bytes; the limit is {TREE_BYTES_MAX}")
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> Tree:
        """Reads `encode`, and nothing else.

        Raises:
            IntegrityError: malformed, unsafe, or beyond a limit.
            PolicyError: another version.
        """
        first_line = _VERSION.match(encoded)
        if len(encoded) > TREE_BYTES_MAX or first_line is None:
            raise IntegrityError(f"not a tree: {encoded[:32]!r}")
        if first_line[0] != _FIRST_LINE:
            raise PolicyError(f"unknown tree version: {encoded[:32]!r}", hint="upgrade megalfs")
        _check_count(encoded.count(b"\n") - 1)  # before the lines take memory
        _, *lines = encoded.split(b"\n")
        if lines.pop():
            raise IntegrityError("a tree that does not end with a newline")
        try:
            return cls(tuple(_entry(line.decode("utf-8")) for line in lines))
        except UnicodeDecodeError as e:
            raise IntegrityError("a tree that is not UTF-8") from e


def listed_files(encoded: bytes) -> list[tuple[bytes, bytes, bytes]]:
    """The oid, size and path of each file as written; empty for other blobs. For display: paths are unchecked."""
    return _FIELDS.findall(encoded) if encoded.startswith(_FIRST_LINE) else []


def _check_count(count: int) -> None:
    if count > TREE_ENTRIES_MAX:
        raise IntegrityError(f"a tree of {count} files; the limit is {TREE_ENTRIES_MAX}")


def _entry(line: str) -> TreeEntry:
    found = _LINE.match(line)
    if found is None:
        raise IntegrityError(f"bad line in a tree: '{escape_for_terminal(line[:300])}'")
    oid, size, mode, path = found.groups()
    return TreeEntry(path, mode == "x", Oid(bytes.fromhex(oid)), int(size))
