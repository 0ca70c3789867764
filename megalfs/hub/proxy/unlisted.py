"""Describes a file by the answer of its own URL, while the Hub's API or the node's root fails.

Such an answer does not say whether the repository is public. So the file is passed to the asking client only.

If the ETag is a SHA-256, the node verifies it. A single file that `pull` stores in this way stays private until it
is pulled with the API.
"""

import re
from contextlib import closing, suppress

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.web.http import Reply
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError, SpaceError, StoreError
from megalfs.hub.client import SMALL_BYTES_MAX, Hub, HubRefusalError
from megalfs.hub.core.values import Commit, HfFile, HfRepo, may_be_git_sha256
from megalfs.hub.wanted import WantedFile

# The Hub's refusal of a token is a NotAuthorisedError too, so catch HubStatusError first.
OF_THE_DISK = (OSError, StoreError, SpaceError, BusyError, NotAuthorisedError)
_SHA256 = re.compile(r"[0-9a-f]{64}\Z")
_VERDICTS = frozenset({"RepoNotFound", "RevisionNotFound", "GatedRepo"})


def is_verdict(error: MegalfsError) -> bool:
    """Whether the API has refused a repository or revision, so that the URLs of its files refuse too."""
    return isinstance(error, HubRefusalError) and error.reply.header("X-Error-Code") in _VERDICTS


def describe(hub: Hub, repo: HfRepo, revision: str, path: str) -> tuple[WantedFile, str]:
    """A file, and the commit that the Hub names for it, if any. Blocks.

    The file's `commit` is the revision as it was given, since a mirror may know no other.

    Raises:
        MegalfsError: the Hub refuses or is unavailable.
    """
    reply = hub.head(place := repo.file_path(revision, path))
    file = file_in(reply, hub, place, path)
    wanted = WantedFile(hub, repo, Commit(revision, is_restricted=True), file, is_listed=False)
    return wanted, reply.header("X-Repo-Commit")


def file_in(reply: Reply, hub: Hub, place: str, path: str) -> HfFile:
    """The file that the headers of the URL `place` describe. Blocks."""
    etag = (reply.header("X-Linked-ETag") or reply.header("ETag")).removeprefix("W/").strip('"')
    file = HfFile(path, _size(hub, place, reply), etag)
    if etag == (xet_hash := reply.header("X-Xet-Hash")):
        return HfFile(path, file.size, etag, xet_hash=etag)
    if not _SHA256.match(etag):
        return file
    is_unclear = may_be_git_sha256(reply.header("X-Repo-Commit"), file.size)
    if is_unclear and file.has_content(hub.ask(place, bytes_max=SMALL_BYTES_MAX).body):
        return file
    return HfFile(path, file.size, etag, Oid.parse(etag), xet_hash if _SHA256.match(xet_hash) else "")


def has_moved(hub: Hub, repo: HfRepo, revision: str, path: str, commit: str) -> bool:
    """Whether a file's URL names another commit for a revision. Blocks."""
    with suppress(MegalfsError):
        try:
            reply = hub.head(repo.file_path(revision, path))
        except HubRefusalError as error:
            reply = error.reply
        return reply.header("X-Repo-Commit") not in {"", commit}
    return False


def _size(hub: Hub, place: str, reply: Reply) -> int:
    told = reply.header("X-Linked-Size") or (reply.header("Content-Length") if reply.status < 300 else "")
    if told.isascii() and told.isdecimal():
        return int(told)
    with closing(Origin(hub.url + place, proxies=hub.proxies, headers=hub.headers)) as origin:
        size = origin.size()
    return len(hub.ask(place, bytes_max=SMALL_BYTES_MAX).body) if size is None else size
