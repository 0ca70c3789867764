"""Trackers that repositories name: each is told of the objects of that repository, whoever brought them here, and of
nothing else that lies here.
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

OBJECTS_MAX = 100_000  # that one tracker is told of
REPOSITORIES_MAX = 10_000
FILE = "trackers.json"


class RepositoryTrackers:
    """What the node's announcer is to tell them."""

    def __init__(self, node: PeerNode, directory: Path) -> None:
        self._node = node
        self._path = directory / FILE
        # By the last part of a repository's name, which is all that its URLs have in common.
        self._repositories: dict[str, list[str]] = {}

    def holds(self, transfer: Transfer, remotes: LfsServers, oids: Iterable[Oid] | None = None) -> None:
        """The repository's trackers may hear of the transfer's object, or of these, once the node has them."""
        trackers = [url for url in remotes.sources.trackers if url not in self._node.settings.trackers]
        self.named((transfer.server, transfer.remote_url(is_push=False)), trackers)
        self._tell([transfer.oid] if oids is None else list(oids), trackers)

    def named(self, urls: Iterable[str], trackers: list[str]) -> None:
        """The repository at these URLs names these trackers now: what others were told of it they have to know.

        A tracker that other repositories still name keeps what it knows, since nobody here knows what is of which.
        """
        for name in filter(None, map(_last_part, urls)):
            before = self._repositories.get(name, [])
            if trackers and before != trackers and len(self._repositories) < REPOSITORIES_MAX:
                self._repositories[name] = trackers
                in_use = {url for each in self._repositories.values() for url in each}
                for gone in {*before} - in_use:
                    self._tell(self._node.announcer.scoped.pop(gone, set()), trackers)

    def received(self, oid: Oid, repository: str) -> None:
        """Somebody without megalfs pushed an object to this node's LFS server."""
        self._tell([oid], self._repositories.get(_last_part(repository), []))

    def restore(self) -> None:
        """Reads what they were told before the last stop, so that they are told again."""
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
        told = {url: sorted(map(str, oids)) for url, oids in list(self._node.announcer.scoped.items())}
        with suppress(OSError):
            write_atomic(
                self._path, json.dumps({"objects": told, "repositories": self._repositories}).encode()
            )

    def _tell(self, oids: Iterable[Oid], trackers: list[str]) -> None:
        is_news = False
        for tracker in trackers:
            told = self._node.announcer.scoped.setdefault(tracker, set())
            news = [oid for oid in oids if oid not in told][: max(0, OBJECTS_MAX - len(told))]
            told.update(news)
            is_news |= bool(news)
        if is_news:
            self._node.announcer.wake()


def _last_part(url: str) -> str:
    """`model` of `https://host/team/model.git/info/lfs`, of `git@host:team/model.git` and of `team/model`."""
    path = urlsplit(url).path.rstrip("/").removesuffix("/info/lfs").rstrip("/")
    return path.rpartition("/")[2].rpartition(":")[2].removesuffix(".git")
