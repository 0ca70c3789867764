"""Finds the commit and the list of files that a client's request for a file means."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec.structs import replace

from megalfs.engine.node.http.callers import may_steer, uid_of
from megalfs.engine.pull.small.in_memory import FILES_MIN
from megalfs.hub.answers import HubAnswers, KnownHub
from megalfs.hub.client import HubFailureError
from megalfs.hub.core.values import Commit, HfFile, HfRepo, is_commit, is_provisional
from megalfs.hub.others import Others
from megalfs.hub.proxy.lists import FileLists
from megalfs.hub.proxy.unlisted import has_moved

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.core.values import Commit, HfFile
    from megalfs.hub.proxy.clients import Clients


RECALLED_S = 30.0

_Listing = tuple[Commit, Mapping[str, HfFile]]  # the files by path


class Revisions:
    """Methods block."""

    def __init__(
        self,
        now: Callable[[], float],
        clients: Clients,
        found: FoundModels,
        others: Others,
        answers: HubAnswers,
    ) -> None:
        self._now = now
        self._clients = clients
        self._others = others
        self._answers = answers
        self._outage = answers.outage
        self._lists = FileLists(found)
        self._recalled: dict[object, tuple[float, _Listing]] = {}  # by commit and client, with its expiry

    def resolve(self, request: web.Request, repo: HfRepo) -> _Listing:
        """The commit and its files. Without the Hub, that walks through caches, so a data set's result is reused."""
        hub, revision, path = (
            self._clients.hub(request),
            request.match_info["revision"],
            request.match_info["path"],
        )
        if not (self._outage.is_away or self._answers.failure) or self._others.is_closed(repo):
            return self._look_up(hub, repo, revision, path)
        key, now = (repo, revision, hub.token, uid_of(request), may_steer(request)), self._now()
        self._recalled = {other: each for other, each in self._recalled.copy().items() if now < each[0]}
        if (recent := self._recalled.get(key)) is not None and path in recent[1][1]:
            return recent[1]
        commit, files = listing = self._look_up(hub, repo, revision, path)
        is_costly = not commit.is_current and len(files) >= FILES_MIN and path in files
        if is_costly and (is_commit(revision) or not is_provisional(files.values())):
            self._recalled[key] = self._now() + RECALLED_S, listing
        return listing

    def _look_up(self, hub: KnownHub, repo: HfRepo, revision: str, path: str) -> _Listing:
        """Resolves a revision for a client that wants `path`."""
        commit = hub.commit(repo, revision)  # raises if the client may not see the repository
        self._others.note(hub, repo, commit)
        files = self._lists.available(hub, repo, commit, path)
        if files is None:
            commit, files = self._lists.read(hub, repo, commit)
            if is_provisional(files.values()):
                has_just_failed = self._outage.is_brief and isinstance(self._outage.cause, HubFailureError)
                if path not in files and has_just_failed:
                    hub.check_here()  # the Hub may have the file, and the client tries again
                may_differ = self._outage.is_away and (path not in files or revision != commit.id)
                if (
                    may_differ
                    and hub.serves_files(repo.file_path(revision, path))
                    and (path not in files or has_moved(hub, repo, revision, path, commit.id))
                ):
                    hub.check_here()  # the file's own URL knows better than a part of a list
                return commit if path in files else replace(commit, is_current=False), files
        return commit, files

    def lacks_only_api(self, request: web.Request, began: float) -> bool:
        """Whether a file's own URL is the way to it. Bytes wait for a second try of the API, to be shared."""
        hub = self._clients.hub(request)
        if not hub.serves_files(request.rel_url.raw_path):
            return False
        is_waiting = request.method == "GET" and self._outage.is_away
        return not (is_waiting and self._outage.is_back(hub, since=began))
