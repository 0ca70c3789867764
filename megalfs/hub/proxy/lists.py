"""Holds the lists of the commits that clients have recently asked for.

The Hub sends a list in pages of a thousand files, one after another. A client that wants one file of a large data set
should not wait for all of them. So a long list is read in the background, and a file's own URL describes it meanwhile.

A long list has 3,000 files or more. `pull` and the Python functions wait for it, even for one file.
"""

import threading
import time
from collections import OrderedDict
from contextlib import suppress

from megalfs.errors import MegalfsError
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.client import Hub, HubAbsentError
from megalfs.hub.core.values import Commit, HfFile, HfRepo, is_provisional
from megalfs.hub.proxy.unlisted import file_in
from megalfs.hub.proxy.xet import HTTP_BYTES_MAX

LISTS_MAX = 64
LONG_FILES_MIN = 3000
WAIT_S = 0.3  # enough for a long list whose pages a client has just read


class FileLists:
    """One for each node. Thread-safe; methods block."""

    def __init__(self, found: FoundModels) -> None:
        self._found = found
        self._lists: OrderedDict[tuple[HfRepo, str], dict[str, HfFile]] = OrderedDict()
        # The thread that reads each long list, and the time until which requests wait for it.
        self._reading: dict[tuple[HfRepo, str], tuple[threading.Thread, float]] = {}
        self._lock = threading.Lock()

    def available(self, hub: Hub, repo: HfRepo, commit: Commit, path: str) -> dict[str, HfFile] | None:
        """A known list by path, or its entry for `path` while it is being read. After None, call `read`."""
        if (repo, commit.id) not in self._lists and commit.is_current:
            with suppress(MegalfsError):
                hub.check_here()
                if hub.file_count(repo, commit.id) >= LONG_FILES_MIN and self._is_late(hub, repo, commit):
                    return _entry(hub, repo, commit.id, path)
        return self._lists.get((repo, commit.id))

    def read(self, hub: Hub, repo: HfRepo, commit: Commit) -> tuple[Commit, dict[str, HfFile]]:
        """As `Hub.listing`. Remembers the list, unless it is provisional or comes from a cache."""
        commit, listed = hub.listing(repo, commit)
        files = {file.path: file for file in listed}
        if commit.is_current and not is_provisional(listed):
            self._found.note_list(repo, commit.id, listed)
            self._lists[repo, commit.id] = files
            if len(self._lists) > LISTS_MAX:
                self._lists.popitem(last=False)
        return commit, files

    def _is_late(self, hub: Hub, repo: HfRepo, commit: Commit) -> bool:
        """Reads a list in the background. Returns whether that takes longer than `WAIT_S`."""

        def read() -> None:
            try:
                with suppress(MegalfsError):
                    self.read(hub, repo, commit)
            finally:
                with self._lock:
                    del self._reading[repo, commit.id]

        with self._lock:
            if (repo, commit.id) not in self._reading:
                thread = threading.Thread(target=read, name="megalfs-list", daemon=True)
                thread.start()
                self._reading[repo, commit.id] = thread, time.monotonic() + WAIT_S
            thread, until = self._reading[repo, commit.id]
        thread.join(until - time.monotonic())
        return thread.is_alive()


def _entry(hub: Hub, repo: HfRepo, commit: str, path: str) -> dict[str, HfFile] | None:
    """A list of one file, or an empty one if the commit lacks it. None if its URL does not say enough."""
    try:
        reply = hub.head(place := repo.file_path(commit, path))
    except HubAbsentError as error:
        return {} if error.reply.header("X-Error-Code") == "EntryNotFound" else None
    if not reply.header("X-Linked-ETag"):  # a mirror's own ETag may be any hash
        return None
    file = file_in(reply, hub, place, path)
    return {path: file} if file.size <= HTTP_BYTES_MAX else None  # a larger one needs its Xet hash
