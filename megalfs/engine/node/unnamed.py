"""The files that arrive at this node before their oids are known. Members may read them as ranges meanwhile."""

from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

UNNAMED_PATH = "/v1/unnamed/"


class UnnamedFile(Struct, frozen=True, eq=False):
    """A file of `size` bytes, of which the first `arrived()` are written. Nothing has verified them."""

    path: Path
    size: int
    arrived: Callable[[], int]


class UnnamedFiles:
    """Owned by the event loop. A file's id is what its source knows it by."""

    def __init__(self) -> None:
        self._files: dict[bytes, UnnamedFile] = {}

    def get(self, file_id: bytes) -> UnnamedFile | None:
        """The file that is offered under an id."""
        return self._files.get(file_id)

    @contextmanager
    def offering(self, file_id: bytes, file: UnnamedFile) -> Iterator[None]:
        """Context in which members may read a file."""
        self._files[file_id] = file
        try:
            yield
        finally:
            if self._files.get(file_id) is file:
                del self._files[file_id]
