"""Reports the files of a directory that processes of this host touch, with inotify."""

from pathlib import Path


class Touches:
    """Watches one directory. `fd` becomes readable when a file was touched."""

    def __init__(self, directory: Path) -> None:
        """Raises OSError if the directory cannot be watched, such as when the user has too many watches."""
        from inotify_simple import INotify, flags  # type: ignore[import-untyped]  # only a node needs it

        self._inotify = INotify(nonblocking=True)
        self.fd: int = self._inotify.fileno()
        try:
            self._inotify.add_watch(directory, flags.ATTRIB)
        except OSError:
            self.close()
            raise

    def take(self) -> set[str]:
        """The names of the files that were touched since the last call."""
        return {event.name for event in self._inotify.read(timeout=0)} - {""}

    def close(self) -> None:
        """Ends the watch."""
        self._inotify.close()
