"""Reports the files of a directory that processes of this host touch, with inotify."""

import os
import struct
from pathlib import Path

_IN_ATTRIB = 0x4
_EVENT = struct.Struct("iIII")  # <sys/inotify.h>: the name follows, and the last field is its length
_READ_BYTES = 64 << 10


class Touches:
    """Watches one directory. `fd` becomes readable when a file was touched."""

    def __init__(self, directory: Path) -> None:
        """Raises OSError if the directory cannot be watched, such as when the user has too many watches."""
        import ctypes

        libc = ctypes.CDLL(None, use_errno=True)
        self.fd: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self.fd < 0 or libc.inotify_add_watch(self.fd, os.fsencode(directory), _IN_ATTRIB) < 0:
            number = ctypes.get_errno()
            self.close()
            raise OSError(number, os.strerror(number))

    def take(self) -> set[str]:
        """The names of the files that were touched since the last call."""
        try:
            events = os.read(self.fd, _READ_BYTES)
        except BlockingIOError:
            return set()
        names, at = set(), 0
        while at < len(events):
            start = at + _EVENT.size
            at = start + _EVENT.unpack_from(events, at)[3]
            names.add(os.fsdecode(events[start:at].rstrip(b"\0")))
        return names - {""}

    def close(self) -> None:
        """Ends the watch."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1
