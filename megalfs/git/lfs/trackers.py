"""Announces objects to the trackers that repositories name.

Each tracker learns of its repository's objects, however they got here, and of no other local blob.
"""

import json
import os
import re
import threading
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import optional_file
from megalfs.engine.formats.ids import Oid
from megalfs.engine.swarm.announcer import Provider
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from megalfs.config import Settings
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.transfer import Transfer

OBJECTS_MAX = 100_000  # announced to one tracker
REPOSITORIES_MAX = 10_000
FILE = "trackers.json"
NEWS_FILE = "trackers.log"  # the changes since `save`, each a line in the format of `FILE`


class RepositoryTrackers:
    """Tells the node's announcer which objects to announce to each repository's trackers."""

    def __init__(self, settings: Callable[[], Settings], announcer: Announcer, directory: Path) -> None:
        self._settings = settings
        self._announcer = announcer
        self._scoped: dict[str, set[Oid]] = {}  # the objects that each tracker is told
        announcer.add(Provider(scoped=lambda: self._scoped))
        self._path = directory / FILE
        self._news = directory / NEWS_FILE
        self._saving = threading.Lock()
        self._noting = threading.Lock()
        self._noted = 0
        self._is_partial = False  # `restore` has failed, so `save` would lose entries
        # A key is a `_whole_name`, or a `_last_part` for clients that push to this node under another URL.
        self._repositories: dict[str, list[str]] = {}

    def holds(self, transfer: Transfer, remotes: LfsServers, oids: Iterable[Oid] | None = None) -> None:
        """Announces `oids`, or the transfer's object, to the repository's trackers once the node has them."""
        trackers = [url for url in remotes.sources.trackers if url not in self._settings().trackers]
        remote = transfer.remote_url(is_push=False)
        # Unrelated repositories may share a last part, so only the whole name shows that a tracker has moved.
        for name in (_last_part(transfer.server), _last_part(remote)):
            self._set(name, trackers)
        self._move(self._set(_whole_name(remote), trackers), trackers)
        self._tell([transfer.oid] if oids is None else list(oids), trackers)

    def named(self, urls: Iterable[str], trackers: list[str]) -> None:
        """Sets the trackers of the repository at these URLs, and moves the old trackers' announcements to them.

        A tracker that other repositories still name keeps its announcements, because the node does not record which
        object belongs to which repository.
        """
        urls = list(urls)
        alike = [old for url in urls for old in self._set(_last_part(url), trackers)]
        known = self._repositories.keys() & map(_whole_name, urls)  # older versions stored no whole names
        self._move([old for name in known for old in self._set(name, trackers)] if known else alike, trackers)

    def _set(self, name: str, trackers: list[str]) -> list[str]:
        """Returns the trackers that were replaced."""
        before = self._repositories.get(name, [])
        if not name or not trackers or before == trackers or len(self._repositories) >= REPOSITORIES_MAX:
            return []
        self._repositories[name] = trackers
        self._note({}, {name: trackers})
        return before

    def _move(self, before: list[str], trackers: list[str]) -> None:
        for old in before:
            if not any(old in each for each in self._repositories.values()):
                self._tell(self._scoped.pop(old, set()), trackers)
                self._note({old: []}, {})

    def received(self, oid: Oid, repository: str) -> None:
        """Announces an object that a client without megalfs pushed to this node's LFS server."""
        self._tell([oid], self._repositories.get(_last_part(repository), []))

    def restore(self) -> None:
        """Loads the announcements from before the last stop, so that they are repeated."""
        self._is_partial = True
        for path in (self._path, self._news):
            with optional_file(path):
                for line in path.read_bytes().splitlines():
                    self._load(line)
        self._is_partial = False
        self._announcer.wake()

    def _load(self, line: bytes) -> None:
        scoped = self._scoped
        with suppress(ValueError, UsageError, AttributeError, TypeError, KeyError):
            document = json.loads(line)
            for tracker, oids in document["objects"].items():
                scoped.setdefault(tracker, set()).update(map(Oid.parse, oids))
                if not oids:
                    del scoped[tracker]
            for name, urls in document["repositories"].items():
                self._repositories[name] = list(map(str, urls))

    def save(self) -> None:
        """Writes what `restore` reads. Blocks."""
        if self._is_partial:
            return
        with self._saving, suppress(OSError):
            noted, scoped = self._noted, list(self._scoped.items())
            write_atomic(self._path, _line({url: list(oids) for url, oids in scoped}, self._repositories))
            with self._noting:
                if noted == self._noted:
                    self._news.unlink()

    def _note(self, objects: dict[str, list[Oid]], repositories: dict[str, list[str]]) -> None:
        """Appends a change, since a killed node cannot `save`. A tracker with no objects is dropped."""
        with self._noting, suppress(OSError):
            self._noted += 1
            with os.fdopen(os.open(self._news, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab") as file:
                file.write(b"\n" + _line(objects, repositories))

    def _tell(self, oids: Iterable[Oid], trackers: list[str]) -> None:
        for tracker in trackers:
            announced = self._scoped.setdefault(tracker, set())
            news = [oid for oid in oids if oid not in announced][: max(0, OBJECTS_MAX - len(announced))]
            if news:
                announced.update(news)
                self._note({tracker: news}, {})
                self._announcer.wake()


def _line(objects: dict[str, list[Oid]], repositories: dict[str, list[str]]) -> bytes:
    announced = {url: sorted(map(str, oids)) for url, oids in objects.items()}
    return json.dumps({"objects": announced, "repositories": repositories}).encode()


def _whole_name(remote: str) -> str:
    """Returns `host/team/model/` for `https://host/team/model.git` or `git@host:team/model`."""
    name = re.sub(r"^([\w+]+://)?([^/]*@)?", "", remote).partition("?")[0].replace(":", "/")
    return name and name.rstrip("/").removesuffix(".git") + "/"


def _last_part(url: str) -> str:
    """Returns `model` for `https://host/team/model.git/info/lfs`, `git@host:team/model.git` or `team/model`."""
    path = urlsplit(url).path.rstrip("/").removesuffix("/info/lfs").rstrip("/")
    return path.rpartition("/")[2].rpartition(":")[2].removesuffix(".git")
