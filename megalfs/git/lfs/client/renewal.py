"""Renews expired links. Servers sign a link for an hour or less, and a pull may take longer."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING

from megalfs.engine.net.threads import wait_for_loop
from megalfs.errors import TemporaryError
from megalfs.git.lfs.git_user import GIT_USER, git_user

if TYPE_CHECKING:
    from megalfs.git.lfs.transfer import Action

RENEW_S_MAX = 600.0


class Renewal:
    """Renews the link to one object. All threads that read the object share one request."""

    def __init__(self, action: Action, ask: Callable[[str, int], Awaitable[Action]]) -> None:
        """
        Args:
            action: the current link.
            ask: requests a new link on the running event loop. It gets the refused link and the HTTP status.
        """
        self._ask = ask
        self._last = (action.href, action.headers)
        self._lock = threading.Lock()
        self._loop = asyncio.get_running_loop()
        self._user = git_user()

    def __call__(self, expired: str, status: int) -> tuple[str, Mapping[str, str]]:
        """As `net.routes.Renew`."""
        with self._lock:
            if self._last[0] == expired:
                question = self._renewed(expired, status)
                try:  # origins are read by threads of their own
                    action = wait_for_loop(self._loop, question, timeout_s=RENEW_S_MAX, is_in_no_pool=True)
                except (TimeoutError, CancelledError, RuntimeError) as error:
                    raise TemporaryError("the server gave no new link") from error
                self._last = (action.href, action.headers)
            return self._last

    async def _renewed(self, expired: str, status: int) -> Action:
        GIT_USER.set(self._user)  # a thread has no context of its own
        return await self._ask(expired, status)
