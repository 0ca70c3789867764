"""Reports the files of a directory that processes of this host touch, with inotify."""

from pathlib import Path
from typing import Any

from megalfs.engine.disk.libc import libc


def open_inotify() -> Any:
    """A new `inotify_simple.INotify`, without the `ldconfig` that it would start to find the C library.

    A program that forks while a process is being started holds that start up, for as long as its child lives.
    """
    import inotify_simple  # type: ignore[import-untyped]  # only a node needs it

    inotify_simple._libc = libc()  # noqa: SLF001 - it has no option for this
    return inotify_simple.INotify(nonblocking=True)


class Touches:
    """Watches one directory. `fd` becomes readable when a file was touched."""

    def __init__(self) -> None:
        """Raises OSError if the user has too many instances of inotify."""
        self._inotify = open_inotify()
        self.fd: int = self._inotify.fileno()

    def watch(self, directory: Path) -> None:
        """Blocks. Raises OSError, such as when the user has too many watches."""
        from inotify_simple import flags

        self._inotify.add_watch(directory, flags.ATTRIB)

    def take(self) -> set[str]:
        """The names of the files that were touched since the last call."""
        return {event.name for event in self._inotify.read(timeout=0)} - {""}

    def close(self) -> None:
        """Ends the watch."""
        self._inotify.close()
