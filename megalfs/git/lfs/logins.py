"""Logins at LFS servers: the user's, as git-lfs asks him for them, each for its server and for nobody else.

git's helpers hear which login was right. Of a wrong one they hear only when git's side of the same server says so too:
many servers answer 401 to who may not write to a repository, or when that has another name now, and git would ask for
the password again.
"""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.errors import MegalfsError, NotAuthorisedError, TemporaryError
from megalfs.git.gitcmd import git_as_user
from megalfs.git.lfs.answers import Login, is_over, read
from megalfs.git.lfs.requests import ANSWER_S_MAX, ForbiddenError
from megalfs.git.lfs.server_url import server_of
from megalfs.git.lfs_agent_login import log_in
from megalfs.net import socks
from megalfs.node.threads import in_daemon_thread

if TYPE_CHECKING:
    from megalfs.git.lfs.requests import Requests

CREDENTIAL_S_MAX = 60.0
LOGINS_MAX = 3  # as ssh asks
SSH_LOGIN_S = 60.0  # how long one is used that does not say when it ends

_LOGIN_HINT = (
    "git's credential helper has no login for it: "
    "printf 'url={}\\nusername=NAME\\npassword=TOKEN\\n' | git credential approve"
)

REFUSED: ContextVar[tuple[str, ...]] = ContextVar("refused")
"""Logins that the server has refused just now: whoever is asked may find another one."""

LogIn = Callable[[str, str], Awaitable[bytes]]
Send = Callable[[Mapping[str, str]], Awaitable[bytes]]


async def log_in_here(server: str, operation: str) -> bytes:
    """Asks the user of this process."""
    return json.dumps(await in_daemon_thread(log_in, server, operation, refused=REFUSED.get(()))).encode()


class Logins:
    """What each server accepted, and who is asked for more."""

    def __init__(self, requests: Requests, log_in: LogIn) -> None:
        self._requests = requests
        self._log_in = log_in
        # one question for all who wait
        self._asking: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._accepted: dict[str, str] = {}
        self._refusals: dict[tuple[str, str], str] = {}  # for which nobody is asked again in this run
        self._by_ssh: dict[tuple[str, str], tuple[float, Login]] = {}

    def accepted(self, server: str) -> str | None:
        """The login that a server took last."""
        return self._accepted.get(server)

    def ended(self) -> None:
        """By the next run of git-lfs its user may know his password."""
        self._refusals.clear()

    async def header(self, server: str, operation: str) -> dict[str, str]:
        """The header that shows who the user is; empty when he does not say."""
        found = read(await self._log_in(server, operation), server, Login).header or {}
        return {name: value for name, value in found.items() if name.lower() == "authorization"}

    async def use(self, server: str, operation: str, send: Send) -> bytes:
        """Sends something as nobody, or as who was accepted last; then as whom the user says.

        Raises:
            NotAuthorisedError: none of them may do that.
            MegalfsError: as `send`.
        """
        login = self._accepted.get(server)
        try:
            return await send({"Authorization": login} if login else {})
        except NotAuthorisedError as error:
            if login and isinstance(error, ForbiddenError):
                raise
            said = str(error)
        async with self._asking[server]:
            newer = self._accepted.get(server)
            if newer is not None and newer != login:
                return await send({"Authorization": newer})
            if (refusal := self._refusals.get((server, operation))) is not None:
                raise NotAuthorisedError(refusal)
            self._accepted.pop(server, None)
            try:
                return await self._as_user(server, operation, send, said)
            except NotAuthorisedError as error:
                self._refusals[server, operation] = error.line
                raise

    async def _as_user(self, server: str, operation: str, send: Send, said: str) -> bytes:
        """Asks the user who he is, again when he mistyped it; raises NotAuthorisedError."""
        refusal = NotAuthorisedError(said, hint=_LOGIN_HINT.format(server))
        refused: tuple[str, ...] = ()
        for _ in range(LOGINS_MAX):
            REFUSED.set(refused)
            found = read(await self._log_in(server, operation), server, Login)
            login = (found.header or {}).get("Authorization")
            if login is None or login in refused:
                break
            try:
                answer = await send({"Authorization": login})
            except ForbiddenError:
                raise
            except NotAuthorisedError as error:
                refusal, refused = error, (*refused, login)
                if not await self._is_wrong(server, login):
                    break
                await in_daemon_thread(_tell_git, "reject", found.credential)
            else:
                await in_daemon_thread(_tell_git, "approve", found.credential)
                self._accepted[server] = login
                return answer
        raise refusal

    async def _is_wrong(self, server: str, login: str) -> bool:
        """Whether a login that was refused is good for nothing: not for another repository there, nor for git."""
        if any(
            urlsplit(server)[:2] == urlsplit(each)[:2] and login == good
            for each, good in self._accepted.items()
        ):
            return False
        with_it = await self._status_of_git(server, {"Authorization": login})
        # Where git knows logins at all, any other answer than 401 shows that it knows this one.
        return with_it == 401 or (with_it != 200 and await self._status_of_git(server, {}) != 401)

    async def _status_of_git(self, server: str, headers: Mapping[str, str]) -> int:
        """How git's side of an LFS server answers who wants to push; 0 for anything but 200, 401 and 403."""
        url = f"{repository_of(server)}/info/refs?service=git-receive-pack"
        try:
            async with self._requests.answer("GET", url, lambda: None, headers, ANSWER_S_MAX):
                return 200
        except ForbiddenError:
            return 403
        except NotAuthorisedError:
            return 401
        except MegalfsError:
            return 0

    async def by_ssh(self, server: str, operation: str) -> tuple[str, dict[str, str]]:
        """Asks the other side of an ssh remote, as git-lfs does: where its LFS server is, and the headers for it."""
        socks.direct("ssh")
        now = asyncio.get_running_loop().time()
        async with self._asking[server]:
            until, login = self._by_ssh.get((server, operation), (0.0, Login()))
            if until <= now or is_over(None, login.expires_at):
                login = read(await self._log_in(server, operation), server, Login)
                if login.error:
                    raise TemporaryError(f"{server} did not let us in: {login.error}")
                life_s = login.expires_in / 2 if login.expires_in > 0 else SSH_LOGIN_S
                self._by_ssh[server, operation] = (now + life_s, login)
        return login.href or server_of(server, Path("/")), login.header or {}


def repository_of(server: str) -> str:
    """The URL of the git repository that an LFS server belongs to."""
    return server.rstrip("/").removesuffix("/info/lfs")


def _tell_git(verb: str, credential: str) -> None:
    """Tells git's helpers what a login was worth. Blocks."""
    if credential:
        with suppress(MegalfsError):
            git_as_user("credential", verb, stdin=credential.encode(), timeout_s=CREDENTIAL_S_MAX)
