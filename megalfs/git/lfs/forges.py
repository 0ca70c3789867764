"""Finds out whether a repository's LFS servers give its objects without a login.

An object of such servers has the reason `forge`, which names them. They count as closed until they have given an object
to a request without the user's logins, headers, cookies and certificate. Each run of git-lfs asks again, and a node
every ten minutes. So the readers of all their objects follow when a repository turns private or public.
Servers that do not answer change nothing.
"""

import asyncio
import logging
from collections import Counter
from enum import Enum
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.engine.net.tasks import Tasks, jittered
from megalfs.engine.store.reasons import EVERYONE, PUBLIC, Reason, Reasons
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError
from megalfs.git.lfs.client.answers import BatchAnswer, read
from megalfs.git.lfs.client.requests import ANSWER_S_MAX, Requests, merged
from megalfs.git.lfs.git_user import GIT_USER, GitUser, git_user
from megalfs.git.lfs.lookup import SSH_SCHEME
from megalfs.git.lfs.server_url import plain_url, without_ssh
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import aiohttp

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.git.lfs.client.client import LfsClient

log = logging.getLogger(__name__)

OF_UNKNOWN_FORGE = frozenset({Reason("forge")})  # see older_objects.py
RECHECK_S = 600.0
QUESTIONS_MAX = 4  # in one run of downloads, to servers that lack the objects


class Answer(Enum):
    """What servers do for a client without a login. Of several servers, the highest answer counts."""

    LACKS = 1
    AWAITS = 2  # an open node lacks the object; it can pull a push only if it may read it
    GIVES = 3
    SILENT = 4
    REFUSES = 5


def of_forge(servers: Sequence[str]) -> Reasons:
    """The reasons of the objects of some LFS servers. Objects without any server are public."""
    return frozenset({Reason("forge", _subject(servers))}) if servers else PUBLIC


def _subject(servers: Sequence[str]) -> str:
    return " ".join(sorted({plain_url(each).partition("?")[0].rstrip("/") for each in servers}))


class Forges:
    """Asks servers as a stranger, and records the answers. Use `aclose`."""

    def __init__(self, store: Store, client: LfsClient, changed: Callable[[], None] = lambda: None) -> None:
        """
        Args:
            client: the user's own client, which finds the server behind an ssh remote.
            changed: called when objects have other readers.
        """
        self._store = store
        self._client = client
        self._changed = changed
        self._requests = Requests()  # the user's client may have cookies
        self._tasks = Tasks()
        self._asked: dict[str, asyncio.Task[Answer]] = {}
        self._counts: Counter[str] = Counter()
        self._pushed: set[str] = set()  # the servers that have got an object in this run

    async def aclose(self) -> None:
        """Stops the open questions."""
        await self._tasks.close()
        await self._requests.close()

    def start(self) -> None:
        """Starts noticing the repositories that turn private while git-lfs does not run."""
        self._tasks.keep_running(self._watch)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(jittered(RECHECK_S))
            await self.close_private()

    async def close_private(self) -> None:
        """Asks the open servers for one of their objects, and closes those that want a login now."""
        for subject, (oid, size) in (await asyncio.to_thread(self._open_objects)).items():
            # ssh would need the user's login, and a forge has the same repository at https.
            urls = (
                without_ssh(each, f"https://{urlsplit(each).hostname}")
                if each.startswith(SSH_SCHEME)
                else each
                for each in subject.split()
            )
            answers = [
                await self._ask_one(each, oid, size, "download") for each in urls if each.startswith("http")
            ]
            if Answer.REFUSES in answers:
                await self._record(subject.split(), is_open=False)

    def _open_objects(self) -> dict[str, tuple[Oid, int]]:
        """One object of each open forge. Blocks."""
        lists = self._store.access.lists()

        def is_open(reason: Reason) -> bool:
            return reason.kind == "forge" and lists.of_repo(reason.name) is EVERYONE

        places = self._store.index.places_with(is_open)
        return {
            each.name: (oid, place.stamp.size)
            for oid, place in places
            for each in place.reasons
            if is_open(each)
        }

    def ended(self) -> None:
        """Forgets the answers when a run ends."""
        self._asked.clear()
        self._counts.clear()
        self._pushed.clear()

    def begin(self, servers: Sequence[str], oid: Oid, size: int, operation: str) -> asyncio.Task[Answer]:
        """Asks for an object in the background, unless this run has an answer.

        Args:
            operation: that of the run, whose ssh login is used again.
        """
        subject = _subject(servers)
        asked = self._asked.get(subject)
        is_undecided = asked is not None and asked.done() and asked.result() is Answer.LACKS
        if asked is None or (
            is_undecided and operation == "download" and self._counts[subject] < QUESTIONS_MAX
        ):
            self._counts[subject] += 1
            asked = self._asked[subject] = self._tasks.start(self._ask(servers, oid, size, operation))
        return asked

    async def is_public(self, server: str, oid: Oid, size: int, *, has_it: bool) -> bool:
        """Whether the server of a push gives objects without a login. It is asked for the first one that it has."""
        subject = _subject([server])
        asked = self.begin([server], oid, size, "upload")
        if has_it and subject not in self._pushed:
            self._pushed.add(subject)
            asked = self._asked[subject] = self._tasks.start(self._ask_again(asked, server, oid, size))
        return await asyncio.shield(asked) not in {Answer.SILENT, Answer.REFUSES}

    async def _ask_again(self, before: asyncio.Task[Answer], server: str, oid: Oid, size: int) -> Answer:
        if (answer := await before) in {Answer.GIVES, Answer.REFUSES}:
            return answer
        return await self._ask([server], oid, size, "upload", has_it=True)

    async def _ask(
        self, servers: Sequence[str], oid: Oid, size: int, operation: str, *, has_it: bool = False
    ) -> Answer:
        """Asks for an object, and records a clear answer. A bucket counts only if there is no other server.

        Args:
            has_it: a server that denies having the object hides it.
        """
        asked = [each for each in servers if not each.startswith(S3_SCHEME)]
        answers = await asyncio.gather(*(self._ask_one(each, oid, size, operation) for each in asked))
        answer = max(answers, key=lambda each: each.value, default=Answer.REFUSES)
        if has_it and answer in {Answer.LACKS, Answer.AWAITS}:
            answer = Answer.REFUSES
        if answer is Answer.AWAITS and operation != "upload":
            return Answer.LACKS
        if answer not in {Answer.LACKS, Answer.SILENT}:
            await self._record(servers, is_open=answer is not Answer.REFUSES)
        return answer

    async def _record(self, servers: Sequence[str], *, is_open: bool) -> None:
        """Opens or closes the objects of servers."""
        access, subject = self._store.access, _subject(servers)
        try:
            if await asyncio.to_thread(lambda: access.rules.set_forge(subject, is_open=is_open)):
                self._changed()
        except MegalfsError as error:
            log.warning("cannot record who may read the objects of %s: %s", subject, error)

    async def _ask_one(self, server: str, oid: Oid, size: int, operation: str) -> Answer:
        if not server.startswith(("http", SSH_SCHEME)):  # a remote without a server
            return Answer.REFUSES
        try:
            url = await self._web_url(server, operation)
        except MegalfsError:
            return Answer.SILENT
        GIT_USER.set(GitUser(git_user().settings, is_anonymous=True))  # only for this task
        try:
            return await self._fetch(url, oid, size) if url else Answer.REFUSES
        except NotAuthorisedError, NotFoundError:  # forges answer 404 for private repositories too
            return Answer.REFUSES
        except MegalfsError as error:
            log.info("%s", error)
            return Answer.SILENT

    async def _web_url(self, server: str, operation: str) -> str:
        """The URL at which a stranger would ask a server; empty if it has a query, which may be a token."""
        if server.startswith(SSH_SCHEME):
            try:
                server = await self._client.behind_ssh(server, operation)
            except MegalfsError:
                if not (server := without_ssh(server, git_user().settings.server(is_push=False))):
                    raise
        return "" if urlsplit(server).query else plain_url(server)

    async def _fetch(self, server: str, oid: Oid, size: int) -> Answer:
        """Requests the link to an object, and then its first byte. Some servers check the login only there."""
        url = f"{server.rstrip('/')}/objects/batch"
        wanted = [{"oid": str(oid), "size": size}]
        body = {"operation": "download", "transfers": ["megalfs", "basic"], "objects": wanted}
        answer = read(await self._requests.json("POST", url, body, {}), server, BatchAnswer)
        entry = next((each for each in answer.objects if each.oid == str(oid)), None)
        if entry is not None and entry.error is not None and entry.error.code in {401, 403}:
            return Answer.REFUSES
        if entry is None or (link := entry.action("download", url)) is None:
            return Answer.AWAITS if answer.transfer == "megalfs" else Answer.LACKS
        headers = merged(link.headers, {"Range": "bytes=0-0"})
        is_file = await self._requests.request(
            "GET", link.href, lambda: None, headers, ANSWER_S_MAX, _is_file
        )
        return Answer.GIVES if is_file else Answer.REFUSES


async def _is_file(response: aiohttp.ClientResponse) -> bytes:
    """Empty if the response is a web page, such as a form for a login. The body stays unread."""
    return b"" if response.content_type == "text/html" else b"file"
