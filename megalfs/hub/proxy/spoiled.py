"""Keeps wrong bytes out of clients' files.

The node cuts a connection when the SHA-256 of the bytes that it has sent is wrong. The client must then not resume its
download. It may return days later, so the file gets a mark on the disk. Some clients need more: they keep the bytes
that they have, and check no hash.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.node.http.signs_of_life import OLD_RUST_CLIENT
from megalfs.hub.proxy.snapshots import client_lock

if TYPE_CHECKING:
    from aiohttp import web

    from megalfs.engine.formats.ids import Oid
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)

KEPT_S = 30 * 86400.0
_LLAMA_CPP = "llama-cpp"  # builds since 2026 add their number
_DOWNLOADERS = ("Wget/", "aria2/")
_HUB_VERSION = re.compile(r"hf_hub/([0-9]{1,4})\.([0-9]{1,4})\.([0-9]{1,4})")
_SCRIPTS = ("python-requests/", "python-urllib3/")


def accepted_ranges(request: web.Request) -> str:
    """The `Accept-Ranges` for a client. With `none`, llama.cpp starts each try anew; the node's download goes on."""
    return "none" if request.headers.get("User-Agent", "").startswith(_LLAMA_CPP) else "bytes"


def keeps_all_bytes(request: web.Request) -> bool:
    """Whether the client never drops bytes that it has. Such a client may get only proven ones.

    llama.cpp before 2026 appends every body to its file, even that of an error. wget skips the start of a whole
    file, and aria2 asks again for the missing ranges only. Rust's `hf-hub` appends every body. Its request for
    the first byte only asks for the size, and needs no proof.
    """
    agent = request.headers.get("User-Agent", "")
    if OLD_RUST_CLIENT in agent:
        return request.headers.get("Range", "bytes=0-0") != "bytes=0-0"
    return (agent == _LLAMA_CPP or agent.startswith(_DOWNLOADERS)) and "/resolve/" in request.path


def may_append_whole_file(request: web.Request) -> bool:
    """Whether a resuming client may overlook that it gets the whole file.

    Scripts often check only for an error. `huggingface_hub` checks the status since 0.36.2 and 1.4.1.
    """
    agent = request.headers.get("User-Agent", "")
    if (found := _HUB_VERSION.search(agent)) is not None:
        version = tuple(map(int, found.groups()))
        return version < (0, 36, 2) or (1, 0, 0) <= version < (1, 4, 1)
    return agent.startswith(_SCRIPTS) and "If-Range" not in request.headers


def drop_unfinished(cache: HfCache, wanted: WantedFile) -> None:
    """Removes a client's unfinished file from the cache, unless a client is writing it. Blocks."""
    unfinished = Path(f"{cache.blob(wanted.repo, wanted.file)}.incomplete")
    with suppress(OSError), client_lock(cache, wanted, unfinished):
        unfinished.unlink()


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

    def acquit(self, oid: Oid) -> None:
        """Undoes `doubt`."""
        if not self.has(oid):
            with suppress(OSError):
                (self._directory / str(oid)).unlink()

    def has(self, oid: Oid, *, since: float = -math.inf) -> bool:
        """Whether a file is marked. With `since`, only later marks of this run count."""
        return self._noted_at.get(oid, -math.inf) > since or (
            since == -math.inf and str(oid) in self._earlier
        )
