"""The tokens that a node gives to Xet clients. Each is a *grant* to read the large files of one commit.

A client does not ask for a new token after a refusal, and its download may take hours. So a grant must outlast a
restart of the node. It carries the client's request and Hub token, encrypted with a key that only this node has.
"""

import math
from base64 import urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Callable

import msgspec
from aiohttp import web
from cryptography.fernet import Fernet, InvalidToken
from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.signing import SigningKey
from megalfs.hub.client import Hub, HubStatusError
from megalfs.hub.core.values import MASK, Commit, HfFile, HfRepo
from megalfs.hub.proxy.unlisted import OF_THE_DISK, describe

VALID_S = 7 * 86400  # clients keep the URLs of a file until it is whole
GRANTS_MAX = 1024  # in memory; the files of others are listed again


class Scope(Struct, frozen=True, array_like=True):
    """What a client asks for: all files of a revision, or only `path`, which its own URL describes."""

    repo: HfRepo
    revision: str
    path: str | None


class Grant(Struct, frozen=True):
    """A client's permission to read some files.

    Attributes:
        files: the large ones, by Xet hash and by SHA-256.
        is_listed: as in `WantedFile`.
        at: when it was issued. Minus infinity if the node no longer knows that.
    """

    hub: Hub
    repo: HfRepo
    commit: Commit
    files: dict[str, HfFile]
    is_listed: bool
    at: float


class Grants:
    """One for each node. Owned by the event loop."""

    def __init__(self, key: SigningKey) -> None:
        self._cipher = Fernet(urlsafe_b64encode(key.derive("xet-grant")))
        self._known: OrderedDict[str, Grant] = OrderedDict()

    def issue(self, grant: Grant, path: str | None) -> str:
        """Returns the token of a grant. `path` is that of its `Scope`."""
        content = msgspec.msgpack.encode((grant.hub.token, Scope(grant.repo, grant.commit.id, path)))
        token = self._cipher.encrypt(content).decode()
        self._remember(token, grant)
        return token

    async def find(self, token: str, hub_for: Callable[[str], Hub]) -> Grant:
        """The grant of a token. Raises 401 if it is not this node's, or has expired.

        Args:
            hub_for: returns the Hub as a client with a given Hub token sees it.
        """
        try:
            content = self._cipher.decrypt(token, VALID_S)
        except InvalidToken, ValueError:
            raise web.HTTPUnauthorized from None
        if (grant := self._known.get(token)) is None:
            login, scope = msgspec.msgpack.decode(content, type=tuple[str, Scope])
            grant = await in_daemon_thread(look_up, hub_for(login), scope, -math.inf)
        self._remember(token, grant)
        return grant

    def _remember(self, token: str, grant: Grant) -> None:
        self._known[token] = grant
        self._known.move_to_end(token)
        if len(self._known) > GRANTS_MAX:
            self._known.popitem(last=False)


def look_up(hub: Hub, scope: Scope, at: float) -> Grant:
    """Finds the files of a scope, also while the node's root fails. Blocks."""
    repo, is_listed = scope.repo, False
    if scope.path is not None:
        wanted, _ = describe(hub, repo, scope.revision, scope.path)
        commit, files = wanted.commit, [wanted.file]
    else:
        try:
            (commit, files), is_listed = hub.listing(repo, hub.commit(repo, scope.revision)), True
        except HubStatusError:
            raise
        except OF_THE_DISK:
            plain = Hub(hub.url, hub.token, hub.proxies)
            commit, files = plain.listing(repo, plain.commit(repo, scope.revision))
            commit = replace(commit, is_restricted=True)
    named = {str(file.oid): file for file in files if file.oid is not None}
    named |= {file.xet_hash: file for file in files if file.xet_hash not in {"", MASK}}
    return Grant(hub, repo, commit, named, is_listed, at)
