"""The repository in which git runs the helper: its objects, and packs into and out of it."""

import hashlib
import os
import zlib
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from megalfs.errors import IntegrityError, StoreError, UsageError
from megalfs.forge.repos.core.pack import HEADER, PackReader, entry_header
from megalfs.forge.repos.core.refs import object_format
from megalfs.git.gitcmd import OLD_HISTORY, STRANGERS_OBJECT_BYTES_MAX, run_git

# Source code inflates to about five times its size, and a zlib bomb to a thousand times.
INFLATION_MAX = 100
_STRICT = "--strict=" + ",".join(f"{message}=ignore" for message in OLD_HISTORY)
_HASHES = {"sha1": "SHA-1", "sha256": "SHA-256"}


class LocalRepository:
    """`scratch` is on the same file system as `git_dir`, because git renames packs into it."""

    def __init__(self, git_dir: Path, scratch: Path) -> None:
        self._git_dir, self._scratch = git_dir, scratch
        (self._format,) = self.lines("rev-parse", "--show-object-format")
        self.common_dir = Path(self.lines("rev-parse", "--path-format=absolute", "--git-common-dir")[0])

    def lines(self, *argv: str | Path, stdin: Iterable[str] = ()) -> list[str]:
        """Runs git. Raises StoreError."""
        given = "".join(f"{line}\n" for line in stdin).encode()
        output = run_git(self._git_dir, *argv, stdin=given, settings=[("pack.packSizeLimit", "0")])
        return os.fsdecode(output).split("\n")[:-1]

    def succeeds(self, *argv: str, stdin: Iterable[str] = ()) -> bool:
        """Whether git exits with 0."""
        with suppress(StoreError):
            self.lines(*argv, stdin=stdin)
            return True
        return False

    def check_format(self, names: Iterable[str]) -> None:
        """Raises UsageError if the remote's object names are of another hash function."""
        for other in set(map(object_format, names)) - {self._format}:
            raise UsageError(
                f"this repository uses {_HASHES[self._format]} and the contract uses {_HASHES[other]}",
                hint="git cannot mix them; use a separate clone or contract",
            )

    def kinds(self, names: Iterable[str]) -> dict[str, str]:
        """The kind of each of these objects that is here."""
        rows = (line.split() for line in self.lines("cat-file", "--batch-check", stdin=names))
        return {row[0]: row[1] for row in rows if row[1] != "missing"}

    def content(self, kind: str, name: str) -> bytes:
        """The bytes of one object."""
        return run_git(self._git_dir, "cat-file", kind, name)

    def is_complete(self, tips: Collection[str]) -> bool:
        """Whether everything that these objects lead to is here."""
        return self.succeeds("rev-list", "--objects", "--quiet", "--stdin", "--not", "--all", stdin=tips)

    def make_pack(self, revisions: Iterable[str]) -> tuple[Path, str] | None:
        """Packs a range of history. Returns the file and its checksum, or None for an empty range.

        Raises:
            MegalfsError: readers would refuse the pack. A contract cannot take it back, so it is checked here.
        """
        base = self._scratch / "pack"
        (checksum,) = self.lines("pack-objects", "--revs", "--delta-base-offset", "-q", base, stdin=revisions)
        path = Path(f"{base}-{checksum}.pack")
        count = self._index(path, checksum, "-o", self._scratch / "checked.idx", path)
        return (path, checksum) if count else None

    def add_pack(self, path: Path, checksum: str) -> None:
        """Verifies a pack and adds it. Raises IntegrityError or PolicyError."""
        self._index(path, checksum, "--stdin", "--fix-thin")

    def add_objects(self, objects: Iterable[tuple[str, bytes]], count: int) -> None:
        """Adds single objects by way of a pack, so that git checks them in the same way."""
        path = self._scratch / "objects.pack"
        with path.open("w+b") as file:
            file.write(HEADER.pack(b"PACK", 2, count))
            for kind, content in objects:
                file.write(entry_header(kind, len(content)) + zlib.compress(content, 1))
            file.seek(0)
            checksum = hashlib.file_digest(file, self._format).digest()
            file.write(checksum)
        self.add_pack(path, checksum.hex())

    def _index(self, path: Path, checksum: str, *argv: str | Path) -> int:
        """Runs the pack reader, then `git index-pack`. Returns the number of objects."""
        size = path.stat().st_size
        with path.open("rb") as file:
            pack = PackReader(partial(os.pread, file.fileno()), size)
            if pack.checksum != checksum:
                raise IntegrityError(f"it is not the pack {checksum}")
            deque(pack.entries(bytes_max=STRANGERS_OBJECT_BYTES_MAX + INFLATION_MAX * size), maxlen=0)
            command = ("index-pack", _STRICT, *argv)
            run_git(self._git_dir, *command, stdin=file, error=IntegrityError, is_strangers=True, size=size)
        return int(pack.count)
