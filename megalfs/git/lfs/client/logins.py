"""Gets the user's logins for LFS servers as git-lfs does. Each login is sent only to its own server.

An accepted login is reported to git's credential helpers. A refused login is reported only if the server's git endpoint
refuses it too. Many servers answer 401 when the user lacks write access or the repository was renamed, and reporting
that would make git ask for the password again.
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from urllib.parse import urlsplit

from megalfs.engine.net import socks
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.errors import MegalfsError, NotAuthorisedError, TemporaryError
from megalfs.git.agent.login import log_in
from megalfs.git.gitcmd import git_as_user
from megalfs.git.lfs.client.answers import Login, is_over, read
from megalfs.git.lfs.client.requests import ANSWER_S_MAX, ForbiddenError, Requests
from megalfs.git.lfs.server_url import server_of
from megalfs.git.lfs_settings import without_login

CREDENTIAL_S_MAX = 60.0
LOGINS_MAX = 3  # as many attempts as ssh allows
SSH_LOGIN_S = 60.0  # the lifetime of an ssh login that has no expiry time

_LOGIN_HINT = (
    "git's credential helper has no login for it: "
    "printf 'url={}\\nusername=NAME\\npassword=TOKEN\\n' | git credential approve"
)

REFUSED: ContextVar[tuple[str, ...]] = ContextVar("refused")
"""The logins that the server has just refused, so that `log_in` can look for another one."""

LogIn = Callable[[str, str], Awaitable[bytes]]
Send = Callable[[Mapping[str, str]], Awaitable[bytes]]


async def log_in_here(server: str, operation: str) -> bytes:
    """Asks the user of this process."""
    return json.dumps(await in_daemon_thread(log_in, server, operation, refused=REFUSED.get(()))).encode()


class Logins:
    """Remembers the login that each server accepted, and asks the user for new ones."""

    def __init__(self, requests: Requests, log_in: LogIn) -> None:
        self._requests = requests
        self._ask_user = log_in
        self._prompts = 0
        self.no_prompt = asyncio.Event()  # clear while the user may be typing a login
        self.no_prompt.set()
        # one prompt serves all waiting requests
        self._asking: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._accepted: dict[str, str] = {}
        self._given: set[str] = set()  # the servers whose accepted login is from this run
        self._refusals: dict[tuple[str, str], str] = {}  # the user is not asked again for these in this run
        self._by_ssh: dict[tuple[str, str], tuple[float, Login]] = {}

    def accepted(self, server: str) -> str | None:
        """The login that a server accepted last."""
        return self._accepted.get(server)

    def ended(self) -> None:
        """Forgets the refusals, since the user may have the right password in the next git-lfs run."""
        self._refusals.clear()
        self._given.clear()

    async def _log_in(self, server: str, operation: str) -> Login:
        self._prompts += 1
        self.no_prompt.clear()
        try:
            return read(await self._ask_user(server, operation), server, Login)
        finally:
            self._prompts -= 1
            if not self._prompts:
                self.no_prompt.set()

    async def header(self, server: str, operation: str) -> dict[str, str]:
        """The user's Authorization header; empty if the user gives no login."""
        found = (await self._log_in(server, operation)).header or {}
        return {name: value for name, value in found.items() if name.lower() == "authorization"}

    async def use(self, server: str, operation: str, send: Send) -> bytes:
        """Sends a request with the last accepted login, if any. Asks the user for a login if it is refused.

        Raises:
            NotAuthorisedError: the server refused every attempt.
            MegalfsError: as `send`.
        """
        login = self._accepted.get(server)
        try:
            return await send({"Authorization": login} if login else {})
        except NotAuthorisedError as error:
            # A 403 is final only for a login from this run. The user may have replaced an older token since.
            is_current = server in self._given and login == self._accepted.get(server)
            if login and is_current and isinstance(error, ForbiddenError):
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
        """Sends with a login from the user, and asks again if it was wrong; raises NotAuthorisedError."""
        refusal = NotAuthorisedError(said, hint=_LOGIN_HINT.format(server))
        refused: tuple[str, ...] = ()
        for _ in range(LOGINS_MAX):
            REFUSED.set(refused)
            found = await self._log_in(server, operation)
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
                self._given.add(server)
                return answer
        raise refusal

    async def _is_wrong(self, server: str, login: str) -> bool:
        """Whether a refused login is invalid: it works neither for another repository on that host nor for git."""
        if any(
            urlsplit(server)[:2] == urlsplit(each)[:2] and login == good
            for each, good in self._accepted.items()
        ):
            return False
        with_it = await self._status_of_git(server, {"Authorization": login})
        # If the git endpoint requires logins, any status but 401 shows that this login is valid.
        return with_it == 401 or (with_it != 200 and await self._status_of_git(server, {}) != 401)

    async def _status_of_git(self, server: str, headers: Mapping[str, str]) -> int:
        """The status of a push request to the server's git endpoint; 0 for anything but 200, 401 and 403."""
        url = f"{repository_of(without_login(server))}/info/refs?service=git-receive-pack"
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
        """Asks an ssh remote for the URL of its LFS server and the headers to send, as git-lfs does."""
        socks.direct("ssh")
        now = asyncio.get_running_loop().time()
        async with self._asking[server]:
            until, login = self._by_ssh.get((server, operation), (0.0, Login()))
            if until <= now or is_over(None, login.expires_at):
                login = await self._log_in(server, operation)
                if login.error:
                    raise TemporaryError(f"{server} did not accept the ssh login: {login.error}")
                life_s = login.expires_in / 2 if login.expires_in > 0 else SSH_LOGIN_S
                self._by_ssh[server, operation] = (now + life_s, login)
        return login.href or server_of(server, Path("/")), login.header or {}


def repository_of(server: str) -> str:
    """The URL of the git repository that an LFS server belongs to."""
    return server.rstrip("/").removesuffix("/info/lfs")


def _tell_git(verb: str, credential: str) -> None:
    """Tells git's credential helpers whether a login was accepted. Blocks."""
    if credential:
        with suppress(MegalfsError):
            git_as_user("credential", verb, stdin=credential.encode(), timeout_s=CREDENTIAL_S_MAX)
