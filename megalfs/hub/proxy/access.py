"""Asks the Hub whether a client may read a file of a gated or private repository, and remembers the answer."""

import hashlib
from collections.abc import Callable

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.errors import TemporaryError
from megalfs.hub.answers import KnownHub
from megalfs.hub.client import HubClosedError, HubLimitError, HubRefusalError
from megalfs.hub.core.values import HfRepo
from megalfs.hub.others import Others
from megalfs.hub.wanted import WantedFile

ADMITTED_S = 600.0  # before a token is shown to the Hub again


class HubAccess:
    """The tokens that the Hub has admitted."""

    def __init__(self, now: Callable[[], float], others: Others) -> None:
        self._now = now
        self._others = others
        # by token's SHA-256, repository and path
        self._admitted_at: dict[tuple[bytes, HfRepo, str], float] = {}

    async def check(self, wanted: WantedFile) -> None:
        """Asks the Hub whether the client may read a file. While the Hub is away, its last answer holds.

        Each file is checked, since a gated repository may show its model card to all. For a commit that is not current,
        the check in `clients.py` is enough if the Hub gives no answer.
        """
        if not wanted.commit.is_restricted:
            return
        access_key = hashlib.sha256(wanted.hub.token.encode()).digest(), wanted.repo, wanted.file.path
        if access_key in self._admitted_at and self._now() - self._admitted_at[access_key] < ADMITTED_S:
            return
        is_owner = isinstance(wanted.hub, KnownHub) and wanted.hub.is_owner()
        needs_hub = wanted.commit.is_current or (self._others.is_closed(wanted.repo) and not is_owner)
        try:
            if not wanted.commit.is_current:
                wanted.hub.check_here()  # a Hub that limits its API may still answer for files
            await in_daemon_thread(wanted.hub.check_access, wanted.repo, wanted.commit.id, wanted.file.path)
        except TemporaryError:
            if needs_hub and access_key not in self._admitted_at:
                raise
            return
        except HubRefusalError as error:
            self._admitted_at.pop(access_key, None)
            if isinstance(error, HubClosedError):  # its other files must not load in the next outage
                self._admitted_at = {
                    key: at for key, at in self._admitted_at.items() if key[:2] != access_key[:2]
                }
            if needs_hub or not isinstance(error, HubLimitError):
                raise
            return
        self._admitted_at[access_key] = self._now()
