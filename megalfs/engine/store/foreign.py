"""What the engine needs from an integration whose programs keep files on this disk, such as the Hub's clients.

`engine/disk/foreign.py` recognises such files. A `ForeignOwner` knows their records and links, and `FoundFiles` offers
them as sources of blobs.
"""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from megalfs.engine.disk.stamp import Stamp
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blob_access import Why
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.reasons import Reasons


class Download(Protocol):
    """A directory that the pull of a scheme has filled. It has notes instead of a tree. Names are paths in it."""

    path: Path

    def names(self) -> Iterator[str]:
        """The files that pulls have written here, or were about to write."""

    def is_own(self, name: str, /) -> bool:
        """Whether a pull has written a file, and no other program has taken it over."""

    def is_unedited(self, name: str, /) -> bool:
        """Whether a file has the bytes that a pull wrote."""

    def forget(self, name: str, /) -> None:
        """Removes the notes of a removed file."""


class ForeignOwner(Protocol):
    """Answers for the files of other programs. Methods block."""

    def downloads_around(self, store: Store, path: Path) -> list[Download]:
        """The downloads that are or contain a path."""

    def is_repository(self, name: str) -> bool:
        """Whether a directory of this name holds a repository in a cache."""

    def links_to(self, blob: Path, folder: Path) -> Iterator[Path]:
        """The symlinks in a repository's directory that must be removed together with a blob."""

    def how_to_remove(self, path: Path) -> str:
        """A hint that names the owner's command which removes a path."""

    def is_updated(self, path: Path, oid: Oid) -> bool:
        """Whether the owner has replaced a blob with another version."""

    def restore_name(self, blob: Path) -> None:
        """Gives a blob in a cache its name back, if a node has freed it for a client."""

    def take_up(self, store: Store, path: Path, oid: Oid, progress: Callable[[int], None], why: Why) -> bool:
        """Hashes a file that a pull has asked for, and records it if it is the blob. It stays the owner's."""

    def mark_unsynced(self, blob: Path, fd: int) -> None:
        """Marks the download in `fd`, which gets its name in a cache before it is synced."""


class FoundFiles(Protocol):
    """Files that were on this disk before megalfs. Their names give their oids; they are hashed on first use.

    Thread-safe. Methods block unless they use the last scan.
    """

    def names(self) -> list[str]:
        """The names of the models that have these files."""

    def refresh(self) -> set[Oid]:
        """Looks for new files if a directory has changed. Returns the ids to announce."""

    def has(self, oid: Oid) -> bool:
        """Whether a file from the last scan may hold the blob."""

    def among(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs that `take_up` would look at."""

    def large_files(self, *, count_max: int) -> list[tuple[Oid, Path, Stamp]]:
        """One file for each blob that may hold weights."""

    def can_link(self, oid: Oid, directory: Path) -> bool:
        """Whether a blob needs no room in a directory, because its file can be linked there."""

    def foreign_files(self, oid: Oid) -> list[Path]:
        """The files that may hold a blob and that megalfs did not write."""

    def take_up(
        self, oid: Oid, progress: Callable[[int], None] | None = None, *, may_wait: bool = True
    ) -> bool:
        """Hashes the file of a blob and starts serving it. False if no file holds the blob."""

    def read(self, oid: Oid, *, bytes_max: int) -> bytes | None:
        """The proven bytes of a short blob."""

    def reasons(self, oids: Iterable[Oid]) -> dict[Oid, Reasons]:
        """The reasons of those ids that `refresh` has returned. They count until a blob is recorded."""

    def personal(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs that only lie in a person's cache, and so are not for the cluster."""


class Foreign:
    """The integration that one node uses. Both properties are None until a pull or a service needs the caches."""

    def __init__(self) -> None:
        self._opened: tuple[FoundFiles, ForeignOwner] | None = None

    @property
    def found(self) -> FoundFiles | None:
        """The models on this disk."""
        return self._opened[0] if self._opened else None

    @property
    def owner(self) -> ForeignOwner | None:
        """The programs that have written them."""
        return self._opened[1] if self._opened else None

    def open(self, make: Callable[[], FoundFiles], owner: ForeignOwner) -> FoundFiles:
        """Returns `found`. The first call makes it."""
        if self._opened is None:
            self._opened = make(), owner
        return self._opened[0]
