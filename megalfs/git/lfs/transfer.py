"""An agent's request to download or upload one object. The node parses it once, on arrival."""

import re
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated
from urllib.parse import unquote, urlsplit

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.formats.ids import Oid
from megalfs.errors import UsageError
from megalfs.git.lfs.git_user import GitUser, git_user
from megalfs.git.lfs.lookup import LfsServers, find_sources, later_trackers
from megalfs.git.lfs.server_url import (
    as_reached,
    is_server_of,
    plain_url,
    server_beside,
    server_of,
    spelled_in,
    ssh_url,
    usual_server,
)
from megalfs.git.lfs_settings import LfsSettings
from megalfs.syntax.hostport import HostPort

# Our LFS server lists the holders of an object in this header of an action. Other servers do not send it.
PEERS_HEADER = "Megalfs-Peers"
HINTS_MAX = 16
_REMOTE_URL = re.compile(r"remote\..+\.url")


class Action(Struct, frozen=True):
    """An LFS server's download or upload link. `authenticated` means that it needs no login.

    `href` has no login. A user name that the server put there is in `user`.
    """

    href: str
    headers: Mapping[str, str] = field(default_factory=dict)
    authenticated: bool = False
    user: str = ""

    @classmethod
    def parse(cls, document: object) -> Action | None:
        """Parses an action of the Batch API; None if there is none."""
        if not isinstance(document, dict) or not isinstance(document.get("href"), str):
            return None
        headers = document.get("header")
        found = headers if isinstance(headers, dict) else {}
        return cls(document["href"], {str(name): str(value) for name, value in found.items()})

    @property
    def hints(self) -> list[HostPort]:
        """The peers that have the object, according to the server."""
        text = next((v for name, v in self.headers.items() if name.lower() == PEERS_HEADER.lower()), "")
        return [HostPort.parse(part.strip()) for part in text.split(",")[:HINTS_MAX] if part.strip()]


class _ObjectBody(Struct, kw_only=True):
    """The part of an agent's request that differs between objects."""

    oid: str
    size: Annotated[int, Meta(ge=0)]
    path: str | None = None
    action: dict[str, object] | None = None


class _TransferBody(_ObjectBody):
    """An agent's request, with the context of its run."""

    storage: Annotated[str, Meta(pattern="^/")]
    session: str
    git: dict[str, list[str]]
    text: str
    where: str
    remote: str | None = None
    common: str | None = None
    git_dir: str | None = None
    top: str | None = None
    lfsconfig: str | None = None
    committed: dict[str, list[str]] = {}
    environ: dict[str, str] = {}
    ref: str = ""
    runs_custom: bool = False
    commits: list[str] = []
    locked: dict[str, str] = {}
    mode: Annotated[int, Meta(ge=0, le=0o777)] = 0o644


class _LaterTrackers:
    """Calls `later_trackers` once for all transfers of a run."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._found: tuple[str, ...] | None = None

    def of(self, transfer: Transfer) -> tuple[str, ...]:
        """Blocks."""
        with self._lock:
            if self._found is None and transfer.common is not None:
                self._found = later_trackers(transfer.common, transfer.remote, transfer.text)
        return self._found or ()


class Transfer(Struct, frozen=True):
    """One object's transfer, with the agent's context.

    Attributes:
        storage: the git-lfs storage of this clone.
        session: identifies the git-lfs run.
        git: values of git's configuration.
        text, where: the repository's `.megalfs.toml`, and where it was found.
        remote: the name or URL of the git remote.
        common, git_dir: the git directories of the clone and of this work tree.
        top: the base of relative paths.
        server: the LFS server that the repository names, if it selects megalfs.
        mode: the permissions of objects in this clone.
        commits: the range that a push sends, as `git rev-list` takes it.
        locked: the reasons why objects may not be pushed, by oid. The empty key applies to all objects.
        user: the user whose settings apply, also to requests to servers.
    """

    oid: Oid
    size: int
    storage: Path
    path: Path | None
    action: Action | None
    session: str
    git: Mapping[str, Sequence[str]]
    text: str
    where: str
    remote: str = ""
    common: Path | None = None
    git_dir: Path | None = None
    top: Path = Path("/")
    server: str = ""
    mode: int = 0o644
    commits: Sequence[str] = ()
    locked: Mapping[str, str] = field(default_factory=dict)
    user: GitUser = field(default_factory=git_user)
    later: _LaterTrackers = field(default_factory=_LaterTrackers)

    @classmethod
    def from_peers(cls, oid: Oid, size: int, storage: Path, peers: Sequence[HostPort]) -> Transfer:
        """A transfer that the node starts itself, to pull the object from `peers`."""
        action = Action("", {PEERS_HEADER: ", ".join(map(str, peers))})
        return cls(oid, size, storage, None, action, session="", git={}, text="", where="")

    @classmethod
    def from_remote(cls, oid: Oid, size: int, storage: Path, url: str) -> Transfer:
        """A transfer that the node starts itself, to pull the object from the holders of a p2p:// repository."""
        return cls(oid, size, storage, None, None, session="", git={}, text="", where="", remote=url)

    @classmethod
    def parse(cls, body: Mapping[str, object]) -> Transfer:
        """Reads an agent's request.

        Raises:
            UsageError: the request is invalid.
        """
        try:
            found = msgspec.convert(body, _TransferBody)
        except msgspec.ValidationError as error:
            raise UsageError(f"invalid transfer request: {error}") from error
        transfer = cls(
            oid=Oid.parse(found.oid),
            size=found.size,
            storage=Path(found.storage),
            path=None,
            action=None,
            session=found.session,
            git=found.git,
            text=found.text,
            where=found.where,
            remote=found.remote or "",
            common=Path(found.common) if found.common else None,
            git_dir=Path(found.git_dir) if found.git_dir else None,
            top=Path(found.top or "/"),
            server=spelled_in(found.lfsconfig or ""),
            mode=found.mode,
            commits=found.commits,
            locked=found.locked,
            user=GitUser(
                LfsSettings(found.git, found.committed, found.environ, found.top or ""),
                found.ref,
                found.runs_custom,
            ),
        )
        return replace(
            transfer, server=as_reached(transfer.server, transfer.remote_url(is_push=False))
        ).for_object(body)

    def for_object(self, body: Mapping[str, object]) -> Transfer:
        """The transfer of another object in the same run; raises UsageError."""
        try:
            found = msgspec.convert(body, _ObjectBody)
        except msgspec.ValidationError as error:
            raise UsageError(f"invalid transfer request: {error}") from error
        path = Path(found.path) if found.path and found.path.startswith("/") else None
        return replace(
            self, oid=Oid.parse(found.oid), size=found.size, path=path, action=Action.parse(found.action)
        )

    def remote_url(self, *, is_push: bool) -> str:
        """The URL of the git remote. git-lfs passes the remote's name, or the URL if it has no name."""
        return self.user.settings.remote_url(self.remote, is_push=is_push)

    def push_servers(self) -> tuple[str, str]:
        """The LFS server of a push, and that of the upstream if the remote is a fork. Each may be empty.

        The user's choice wins. Otherwise the repository names its server. A remote is a fork if it has another server
        on that host, or if the named server is that of another remote.
        """
        settings = self.user.settings
        chosen = settings.users("lfs.pushurl") or settings.users("lfs.url") or settings.get("lfs.pushurl")
        if chosen:
            return plain_url(settings.rewritten(plain_url(chosen), is_push=True)), ""
        if not self.server:
            return self._usual_server(is_push=True), ""
        own = self._rewritten(settings.remote_server(self.remote, is_push=True))
        named, remote = self._rewritten(self.server), self.remote_url(is_push=True)
        own = own or server_beside(self.server, remote, self.top) or server_beside(named, remote, self.top)
        if own:
            return own, "" if own == named else named
        urls = (url for key, urls in self.git.items() if _REMOTE_URL.fullmatch(key) for url in urls)
        if any(is_server_of(self.server, url) for url in urls if url != self.remote_url(is_push=False)):
            return ssh_url(remote) or server_of(remote, self.top), named
        return named, ""

    def forge(self, named: LfsServers) -> Sequence[str]:
        """The LFS servers whose readers this transfer's object has."""
        is_push = self.path is not None
        if self.action is not None:  # git-lfs has asked a node itself
            return [plain_url(usual_server(self.user.settings, self.remote, self.top, is_push=is_push))]
        if not is_push:
            return named.servers
        own, upstream = self.push_servers()
        if upstream or (own and named.is_server(own)):
            return [own or self.remote_url(is_push=True)]
        return named.homes[:1]

    def _rewritten(self, server: str) -> str:
        """A server after `insteadOf`. Rules that lead to ssh are meant for git's own URLs."""
        found = self.user.settings.rewritten(plain_url(server), is_push=True)
        return plain_url(found if found.startswith("http") else server)

    def _usual_server(self, *, is_push: bool) -> str:
        """As `usual_server`, for a branch from before `init-repo`. An ssh remote keeps its ssh login."""
        settings, remote = self.user.settings, self.remote_url(is_push=is_push)
        derived = ssh_url(remote) or server_of(remote, self.top)
        if not derived or "lfs.url" not in self.git:
            return ""
        named = settings.server(is_push=is_push) or settings.remote_server(self.remote, is_push=is_push)
        return self._rewritten(named) or derived

    def directory(self, *, is_push: bool) -> Path | None:
        """The git remote, when it is a directory."""
        url = server_of(self.remote_url(is_push=is_push), self.top)
        return Path(unquote(urlsplit(url).path)) if url.startswith("file:") else None

    def remotes(self, settings: Settings, reported: Sequence[HostPort] = ()) -> LfsServers:
        """The sources of the object. `reported` are peers from a p2p:// remote. Blocks; raises UsageError."""
        hints = self.action.hints if self.action is not None else []
        remote = self.remote_url(is_push=False)
        found = self.user.settings
        configured = found.server(is_push=False) or found.remote_server(self.remote, is_push=False)
        configured = configured or self._usual_server(is_push=False)
        if self.action is not None:  # git-lfs has asked that server itself
            configured = ""
        return find_sources(
            settings,
            self.git,
            self.text,
            self.where,
            remote=remote,
            configured=configured,
            hints=hints,
            reported=reported,
            later=self.later.of(self),
        )
