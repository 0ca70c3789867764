"""Announces objects to the trackers that repositories name.

Each tracker learns of its repository's objects, however they got here, and of no other local blob.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.errors import UsageError
from megalfs.formats.ids import Oid
from megalfs.store.files import write_atomic

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.node.node import PeerNode

OBJECTS_MAX = 100_000  # announced to one tracker
REPOSITORIES_MAX = 10_000
FILE = "trackers.json"


class RepositoryTrackers:
    """Tells the node's announcer which objects to announce to each repository's trackers."""

    def __init__(self, node: PeerNode, directory: Path) -> None:
        self._node = node
        self._path = directory / FILE
        # The key is the last part of a repository's name, since its URLs have nothing else in common.
        self._repositories: dict[str, list[str]] = {}

    def holds(self, transfer: Transfer, remotes: LfsServers, oids: Iterable[Oid] | None = None) -> None:
        """Announces `oids`, or the transfer's object, to the repository's trackers once the node has them."""
        trackers = [url for url in remotes.sources.trackers if url not in self._node.settings.trackers]
        self.named((transfer.server, transfer.remote_url(is_push=False)), trackers)
        self._tell([transfer.oid] if oids is None else list(oids), trackers)

    def named(self, urls: Iterable[str], trackers: list[str]) -> None:
        """Sets the trackers of the repository at these URLs, and moves the old trackers' announcements to them.

        A tracker that other repositories still name keeps its announcements, because the node does not record which
        object belongs to which repository.
        """
        for name in filter(None, map(_last_part, urls)):
            before = self._repositories.get(name, [])
            if trackers and before != trackers and len(self._repositories) < REPOSITORIES_MAX:
                self._repositories[name] = trackers
                in_use = {url for each in self._repositories.values() for url in each}
                for gone in {*before} - in_use:
                    self._tell(self._node.announcer.scoped.pop(gone, set()), trackers)

    def received(self, oid: Oid, repository: str) -> None:
        """Announces an object that a client without megalfs pushed to this node's LFS server."""
        self._tell([oid], self._repositories.get(_last_part(repository), []))

    def restore(self) -> None:
        """Loads the announcements from before the last stop, so that they are repeated."""
        with suppress(OSError, ValueError, UsageError, AttributeError, TypeError):
            document = json.loads(self._path.read_bytes())
            for tracker, oids in document["objects"].items():
                self._node.announcer.scoped[tracker] = {Oid.parse(oid) for oid in oids}
            self._repositories = {
                name: list(map(str, urls)) for name, urls in document["repositories"].items()
            }
        self._node.announcer.wake()

    def save(self) -> None:
        """Writes what `restore` reads."""
        announced = {url: sorted(map(str, oids)) for url, oids in list(self._node.announcer.scoped.items())}
        with suppress(OSError):
            write_atomic(
                self._path, json.dumps({"objects": announced, "repositories": self._repositories}).encode()
            )

    def _tell(self, oids: Iterable[Oid], trackers: list[str]) -> None:
        is_news = False
        for tracker in trackers:
            announced = self._node.announcer.scoped.setdefault(tracker, set())
            news = [oid for oid in oids if oid not in announced][: max(0, OBJECTS_MAX - len(announced))]
            announced.update(news)
            is_news |= bool(news)
        if is_news:
            self._node.announcer.wake()


def _last_part(url: str) -> str:
    """Returns `model` for `https://host/team/model.git/info/lfs`, `git@host:team/model.git` or `team/model`."""
    path = urlsplit(url).path.rstrip("/").removesuffix("/info/lfs").rstrip("/")
    return path.rpartition("/")[2].rpartition(":")[2].removesuffix(".git")
