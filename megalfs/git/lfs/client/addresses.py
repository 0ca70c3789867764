"""Finds repositories that were renamed on their server. The server redirects git, but not git-lfs."""

import logging
from collections.abc import Mapping
from urllib.parse import urljoin, urlsplit

from megalfs.errors import MegalfsError
from megalfs.git.lfs.client.logins import Logins, repository_of
from megalfs.git.lfs.client.requests import ANSWER_S_MAX, MovedError, Requests

log = logging.getLogger(__name__)

_REFS = "/info/refs"


class MovedServers:
    """The new URLs of LFS servers, learned from the redirects of their git endpoints."""

    def __init__(self, requests: Requests, logins: Logins) -> None:
        self._requests = requests
        self._logins = logins
        self._newer: dict[str, str] = {}

    def newest(self, server: str) -> str:
        """The newest known URL of a server."""
        return self._newer.get(server, server)

    async def look(self, server: str) -> bool:
        """Checks whether the server has a missing repository under a new name. Records the new URL."""
        if not server.startswith("http"):
            return False
        url = f"{repository_of(server)}{_REFS}?service=git-upload-pack"

        async def send(headers: Mapping[str, str]) -> bytes:
            async with self._requests.answer("GET", url, lambda: None, headers, ANSWER_S_MAX):
                return b""

        try:
            await self._logins.use(server, "download", send)
            return False
        except MovedError as moved:
            newer = moved_server(url, moved.location)
        except MegalfsError:
            return False
        if not newer or newer == server:
            return False
        log.info("%s has moved to %s", server, newer)
        self._newer.pop(newer, None)  # the repository may have its former name again
        self._newer |= {old: newer for old, at in self._newer.items() if at == server} | {server: newer}
        return True


def moved_server(url: str, location: str) -> str:
    """The LFS server of a redirect's target; empty if the target is another host or not a repository."""
    at = urljoin(url, location)
    repository, found, _ = at.partition(_REFS)
    if not found or urlsplit(at)[:2] != urlsplit(url)[:2]:
        return ""
    return f"{repository.removesuffix('.git')}.git/info/lfs"
