"""Holds the answer to a URL's first request, since a link may be valid only once.

That request asks for the whole file, and its headers make the listing. The body stays unread, which costs one socket's
buffer. A small file is read from it. A large one is too, unless a second request shows that the link stays valid.
"""

from typing import TYPE_CHECKING
from weakref import WeakSet, finalize

if TYPE_CHECKING:
    from http.client import HTTPResponse

    from megalfs.engine.net.web.webseed import Origin

OPEN_MAX = 64  # of one process; further URLs are asked for one byte first


class FirstAnswer:
    """That of one pull.

    Attributes:
        is_wanted: the next request is the first, and no earlier pull has left a part of the file.
    """

    def __init__(self) -> None:
        self.is_wanted = True
        self._unread: tuple[Origin, HTTPResponse] | None = None

    @property
    def is_due(self) -> bool:
        """Whether the next request asks for the whole file."""
        return self.is_wanted and len(_open) < OPEN_MAX

    @property
    def is_open(self) -> bool:
        """Whether `take` has an answer."""
        return self._unread is not None

    def put(self, origin: Origin, answer: HTTPResponse) -> None:
        """Holds an answer, and its connection."""
        self.is_wanted, self._unread = False, (origin, answer)
        self._closing = finalize(self, origin.close)
        _open.add(self)

    def take(self) -> tuple[Origin, HTTPResponse] | None:
        """Hands the answer over, once."""
        unread, self._unread = self._unread, None
        if unread is not None:
            self._closing.detach()
            _open.discard(self)
        return unread

    def close(self) -> None:
        """Gives the answer up."""
        if (unread := self.take()) is not None:
            unread[0].close()


_open = WeakSet[FirstAnswer]()


def close_all() -> None:
    """Makes room at a server that serves only a few requests at once."""
    for each in list(_open):
        each.close()
