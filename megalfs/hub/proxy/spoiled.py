"""Keeps wrong bytes out of clients' files.

Only the current huggingface_hub and llama.cpp get bytes before the SHA-256 of their file is known. If it is wrong, the
node cuts the connection, and those clients start the file anew. They may return days later, so the file gets a mark on
the disk. Other clients may keep the bytes that they have, so they wait until the file is proven.
"""

import logging
import math
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from aiohttp import web

    from megalfs.engine.formats.ids import Oid

log = logging.getLogger(__name__)

KEPT_S = 30 * 86400.0
_LLAMA_CPP = "llama-cpp"  # builds since 2026 add a slash and their number
_HUB_VERSION = re.compile(r"hf_hub/([0-9]{1,4})\.([0-9]{1,4})\.([0-9]{1,4})")


def starts_anew(request: web.Request) -> bool:
    """Whether a client is known to drop its bytes when it has to.

    huggingface_hub does so if a range gets status 200, since 0.36.2 and 1.4.1. For llama.cpp, see `accepted_ranges`.
    """
    agent = request.headers.get("User-Agent", "")
    if (found := _HUB_VERSION.search(agent)) is None:
        return agent.startswith(f"{_LLAMA_CPP}/")
    version = tuple(map(int, found.groups()))
    return (0, 36, 2) <= version < (1, 0, 0) or version >= (1, 4, 1)


def accepted_ranges(request: web.Request) -> str:
    """The `Accept-Ranges` for a client. With `none`, llama.cpp starts each try anew; the node's download goes on."""
    return "none" if request.headers.get("User-Agent", "").startswith(_LLAMA_CPP) else "bytes"


def may_keep_error(request: web.Request) -> bool:
    """Whether a client may append the body of an error to its file. llama.cpp before 2026 needs no range for that."""
    may_append = "Range" in request.headers or request.headers.get("User-Agent") == _LLAMA_CPP
    return may_append and "/resolve/" in request.path and not starts_anew(request)


class SpoiledFiles:
    """The files of which a client may have got wrong bytes. Owned by the event loop."""

    def __init__(self, directory: Path, now: Callable[[], float]) -> None:
        self._directory = directory
        self._now = now
        self._noted_at: dict[Oid, float] = {}
        self._earlier: set[str] = set()  # the marks of earlier runs
        self._restore()  # before the node listens, since a client may be waiting to resume

    def _restore(self) -> None:
        """Reads the marks of earlier runs, and removes old ones."""
        with suppress(OSError):
            for mark in self._directory.iterdir():
                with suppress(OSError):
                    if time.time() - mark.stat().st_mtime < KEPT_S:  # noqa: TID251 - the age of a file
                        self._earlier.add(mark.name)
                    else:
                        mark.unlink()

    def note(self, oid: Oid) -> None:
        """Marks a file. This is rare, so it writes at once: the mark must exist before a client learns of the fault."""
        self._noted_at[oid] = self._now()
        self.doubt(oid)

    def doubt(self, oid: Oid) -> None:
        """Marks a file for later runs only, in case this one ends before it has checked the sent bytes."""
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._directory / str(oid)).touch()
        except OSError as error:
            log.warning("cannot record that a client may have wrong bytes of %s: %s", oid, error)

    def end_doubt(self, oid: Oid) -> None:
        """Undoes `doubt`."""
        if not self.has(oid):
            with suppress(OSError):
                (self._directory / str(oid)).unlink()

    def has(self, oid: Oid, *, since: float = -math.inf) -> bool:
        """Whether a file is marked. With `since`, only later marks of this run count."""
        return self._noted_at.get(oid, -math.inf) > since or (
            since == -math.inf and str(oid) in self._earlier
        )
