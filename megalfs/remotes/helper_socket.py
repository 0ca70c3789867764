"""Answers the remote helpers of the node's own user, over a Unix socket in the root.

    helper: {"url": "p2p://...", "service": "git-upload-pack", "bundles": true}
    node:   {"busy": true}                                       every few seconds, while it fetches
            {"ok": true, "notes": [...], "bundles": [PATH...]}   then git's bytes, both ways
            {"error": "...", "hint": "..."}

The helper sets `bundles` for a new repository, whose history may come from the swarm first (first_clone.py).

Other services answer `megalfs repo find` and `git-remote-gittorrent`.
"""

import asyncio
import contextlib
import errno
import json
import logging
import os
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs.engine.net import socks
from megalfs.engine.net.peer.connection import WrongPeerError
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.tasks import Finished, Tasks, repeat
from megalfs.errors import MegalfsError, NotFoundError, RemoteProtocolError, TemporaryError
from megalfs.forge.dht.core.server_urls import ServerUrl
from megalfs.forge.dht.gittorrent_peers import GittorrentPeers, LimitedPipe
from megalfs.forge.dht.repo_search import RepoSearch
from megalfs.forge.repos.core.repoid import RepoUrl
from megalfs.forge.repos.invitations import SERVICE as INVITE
from megalfs.forge.repos.invitations import invited_subject
from megalfs.forge.repos.pipes import LinkPipe, StreamPipe, say_while_busy, splice
from megalfs.forge.repos.server import GitServing
from megalfs.remotes.helper_protocol import FIND, MIRROR_USED, PEER_PACK, PEERS, SERVICES, SOCKET_NAME
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from megalfs.engine.net.peer.dial import PeerStream
    from megalfs.engine.store.root import Root
    from megalfs.forge.dht.finder import Finder
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.sync import RepoSync
    from megalfs.forge.repos.table import Repo, Repos

log = logging.getLogger(__name__)

READ_BYTES = 1 << 20
REQUEST_S_MAX = 10.0
LISTEN_AGAIN_S = 5.0  # on a full disk
FOLLOWING = Patience(3600.0, pause_s_max=900.0)


class LocalApi:
    """Listens for helpers of this user: the socket has mode 0600, in a directory of mode 0700."""

    def __init__(
        self,
        root: Root,
        repos: Repos,
        p2p: P2p,
        serving: GitServing,
        sync: RepoSync,
        *,
        finder: Finder,
        gittorrent: GittorrentPeers,
        keeps_copies: bool,
        start_links: Callable[[], Awaitable[None]],
    ) -> None:
        self._start_links = start_links
        self._finder = finder
        self._gittorrent = gittorrent
        self._keeps_copies = keeps_copies
        self._path = root.local / SOCKET_NAME
        self._repos = repos
        self._p2p = p2p
        self._serving = serving
        self._sync = sync
        self._server: asyncio.Server | None = None
        self._tasks = Tasks()

    async def start(self) -> None:
        """Listens, replacing any stale socket. While no socket can be created, helpers ask other nodes."""
        try:
            await self._listen()
        except OSError as error:
            log.warning(
                "git's helpers cannot ask this node: no socket at %r: %s", str(self._path), error.strerror
            )
            await self.close()
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                self._tasks.start(repeat(self._listen_later, LISTEN_AGAIN_S))

    async def _listen_later(self) -> None:
        """One try on a disk that was full."""
        with contextlib.suppress(OSError):
            await self._listen()
            raise Finished

    async def _listen(self) -> None:
        self._path.unlink(missing_ok=True)
        directory = os.open(self._path.parent, os.O_PATH | os.O_DIRECTORY)
        try:
            # A socket's path is limited to 107 bytes, so bind through the directory's descriptor.
            self._server = await asyncio.start_unix_server(
                self._connected,
                f"/proc/self/fd/{directory}/{self._path.name}",
                limit=READ_BYTES,
                cleanup_socket=False,  # at the close, that number may be another directory's
            )
        finally:
            os.close(directory)
        self._path.chmod(0o600)

    async def close(self) -> None:
        """Stops listening and cancels running requests."""
        if self._server is not None:
            self._server.close()
            self._server = None
        await self._tasks.close()
        self._path.unlink(missing_ok=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.start(self._converse(reader, writer))

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(REQUEST_S_MAX):
                request = json.loads(await reader.readline())
            socks.check_unchanged(str(request.get("socks", "")))
            await self._start_links()
            handlers = {
                FIND: self._find,
                PEERS: self._peers,
                PEER_PACK: self._peer_pack,
                MIRROR_USED: self._mirror_used,
            }
            service = str(request["service"])
            if service in handlers:
                await handlers[service](request, reader, writer)
            elif service in SERVICES:
                url = await self._finder.parse_url(
                    str(request["url"]), lambda note: _answer(writer, {"busy": True, "note": note})
                )
                await self._serve(url, service, reader, writer, is_new=request.get("bundles") is True)
            else:
                raise RemoteProtocolError(f"no service {service!r}")
        except MegalfsError as error:
            _answer(writer, {"error": str(error), "hint": error.hint, "code": error.exit_code})
        except (OSError, ValueError, KeyError, TypeError, AttributeError, TimeoutError) as error:
            log.debug("a remote helper was disconnected: %s", error)
        finally:
            with contextlib.suppress(OSError, RuntimeError):
                await writer.drain()
                writer.close()

    async def _serve(
        self,
        url: RepoUrl,
        service: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        is_new: bool,
    ) -> None:
        helper = StreamPipe(reader, writer)
        if url.me is not None and url.me != self._p2p.key:
            raise NotFoundError(
                f"the key {url.me.peer_id} does not belong to this root",
                hint="megalfs auth show",
            )
        if url.peer == self._p2p.key:
            repo = self._own(url)
            _answer(writer, {"ok": True})
            await self._serving.serve(repo, service, helper, peer=self._p2p.key)
            if service == "git-receive-pack":
                await self._sync.pushed(repo)
            return
        is_unknown = not (url.addresses or self._p2p.addresses_of(url.peer))
        failure = await self._locate(url, service, writer) if is_unknown else None
        if url.invite and is_new:
            own = self._p2p.key
            await (
                await self._p2p.open(
                    url.peer, INVITE.name, invited_subject(url, own), addresses=url.addresses, via=url.via
                )
            ).close()
        bundles = await self._bundles(url, writer) if is_new else []
        try:
            remote = await self._open(url, service, writer, may_have_moved=not is_unknown)
        except (TemporaryError, WrongPeerError) as unreachable:
            await self._serve_copy(url, service, helper, writer, unreachable)
            return
        except NotFoundError as unknown:
            if self._p2p.addresses_of(url.peer) or url.addresses:
                raise
            await self._serve_copy(url, service, helper, writer, failure or unknown)
            return
        try:
            if url.addresses and self._keeps_copies:
                await self._p2p.save_address(url.peer)
            notes = ["history comes from the swarm, and newer commits from the owner"] if bundles else []
            notes = [*self._card_notes(url), *notes] if is_new else notes
            _answer(writer, {"ok": True, "notes": notes, "bundles": [str(path) for path in bundles]})
            await splice(helper, LinkPipe(remote.stream))
            await remote.stream.finish()
            if is_new and self._keeps_copies:
                self._tasks.start(self._follow(url))
        except TemporaryError as error:  # not sent to the helper, whose stream now carries git's data
            log.warning("%s of %s from %s was interrupted: %s", service, url.repo, url.peer, error)
        finally:
            await remote.close()

    async def _open(
        self, url: RepoUrl, service: str, writer: asyncio.StreamWriter, *, may_have_moved: bool
    ) -> PeerStream:
        """A stream to the URL's key. If its known addresses fail, the DHT may have a newer one."""
        try:
            return await self._p2p.open(url.peer, service, url.repo, addresses=url.addresses, via=url.via)
        except (TemporaryError, WrongPeerError) as error:
            if not (may_have_moved and self._finder.is_on):
                raise
            if await self._locate(url, service, writer) is not None:
                raise TemporaryError(str(error), hint=error.hint) from error
        return await self._p2p.open(url.peer, service, url.repo, via=url.via)

    async def _locate(self, url: RepoUrl, service: str, writer: asyncio.StreamWriter) -> MegalfsError | None:
        """Looks the URL's key up, if there is a DHT. Returns why its node was not found there."""
        if not self._finder.is_on:
            return None
        work = self._finder.locate(url.peer, url.repo if service == "git-upload-pack" else None)
        try:
            if await say_while_busy(work, lambda: _say_busy(writer)):
                return None
        except TemporaryError as error:
            return error
        return NotFoundError(
            f"the DHT lists no running node of {url.peer.peer_id}",
            hint="its owner publishes a repository with: megalfs repo relay add dht",
        )

    def _card_notes(self, url: RepoUrl) -> list[str]:
        """What the owner's card says about the repository."""
        card = self._finder.card_of(url.peer)
        if card is None or not (branches := card.repos.get(url.repo)):
            return []
        identity = " ".join(filter(None, [card.name, card.email and f"<{card.email}>"]))
        tip = branches.get("main") or branches.get("master")
        at = tip[:7] if tip else ", ".join(f"{oid[:7]} ({branch[:40]})" for branch, oid in branches.items())
        return [f"{identity and f'{identity}, '}{url.peer}: {url.repo} is at {at}"]

    async def _find(
        self, request: dict[str, Any], _: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        search = RepoSearch(self._repos, self._p2p, self._finder)
        found = await say_while_busy(search.run(request["what"]), lambda: _say_busy(writer))
        _answer(writer, {"ok": True, "found": found, "notes": search.notes})

    async def _peers(
        self, request: dict[str, Any], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Names peers for a public repository. After its fetch the helper names the clone that fills the mirror."""
        url = ServerUrl.parse(request["url"])
        public = await self._gittorrent.check(url, request["refs"], request["ca_file"])
        try:
            work = self._gittorrent.find(url, public, request["commits"])
            peers, reason = await say_while_busy(work, lambda: _say_busy(writer)), "no peer has these commits"
        except TemporaryError as error:
            peers, reason = [], str(error)
        _answer(writer, {"ok": True, "peers": peers, "reason": reason})
        self._gittorrent.keep(url, public, Path(json.loads(await reader.readline())["clone"]))

    async def _peer_pack(
        self, request: dict[str, Any], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connects the helper to the upload-pack of a peer that `_peers` named."""
        key = NodeKey.parse(request["key"])
        remote = await self._p2p.open(key, "git-upload-pack", request["repo"])
        try:
            _answer(writer, {"ok": True})
            peer = LimitedPipe(LinkPipe(remote.stream), self._gittorrent.settings.sync_bytes_max)
            await splice(StreamPipe(reader, writer), peer)
        except TemporaryError as error:
            log.info("the fetch from %s ended: %s", key, error)
        finally:
            await remote.close()

    async def _mirror_used(
        self, request: dict[str, Any], _: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await asyncio.to_thread(self._gittorrent.mirrors.touch, ServerUrl.parse(request["url"]))
        _answer(writer, {"ok": True})

    def _own(self, url: RepoUrl) -> Repo:
        """The repository of this root that a URL names; raises NotFoundError."""
        try:
            return self._repos.served(url.repo)
        except NotFoundError as error:
            if not url.addresses or {*url.addresses} & {*self._p2p.own_addresses()}:
                raise
            root = self._path.parent
            raise NotFoundError(
                f"{error}, but at {url.addresses[0]}: this machine has the same key, as after its disk was copied",
                hint=f"on the copy, with its node stopped: mv {root} {root}.old && megalfs auth init",
            ) from error

    async def _follow(self, url: RepoUrl) -> None:
        """Makes this node keep and serve a repository that the user has cloned.

        The owner has no state to send until its first bundle is made, which can take minutes. So this asks again.
        """
        tries, retries = count(), Retries(FOLLOWING, is_passing=lambda _: True)
        try:
            await retries.run_async(lambda: self._sync.cloned(url.peer, url.repo, is_retry=next(tries) > 0))
        except MegalfsError as error:
            log.warning("no copy of %s is kept: %s", url.repo, error)

    async def _bundles(self, url: RepoUrl, writer: asyncio.StreamWriter) -> list[Path]:
        """Fetches the history as bundles. If that fails, git's protocol transfers all of it."""
        try:
            work = self._sync.bundles_of(url.peer, url.repo)
            return await say_while_busy(work, lambda: _say_busy(writer))
        except MegalfsError as error:
            log.warning("no bundles of %s: %s", url.repo, error)
            return []

    async def _serve_copy(
        self,
        url: RepoUrl,
        service: str,
        helper: StreamPipe,
        writer: asyncio.StreamWriter,
        reason: MegalfsError,
    ) -> None:
        """Serves a copy fetched from peers while the owner is offline.

        The copy has exactly the refs that the owner signed.

        Raises:
            MegalfsError: `reason`, if no node has a copy, or for a push.
        """
        if service != "git-upload-pack":
            raise reason
        copy = await say_while_busy(self._sync.copy_of(url.peer, url.repo), lambda: _say_busy(writer))
        if copy is None:
            raise reason
        repo, seq = copy
        note = f"{url.peer.peer_id} is away; this is its signed state {seq} from other nodes"
        cause = [str(reason)] if isinstance(reason, WrongPeerError) else []  # the owner may have a new key
        _answer(writer, {"ok": True, "notes": [*self._card_notes(url), *cause, note]})
        await self._serving.serve(repo, service, helper, peer=self._p2p.key)


async def _say_busy(writer: asyncio.StreamWriter) -> None:
    _answer(writer, {"busy": True})
    await writer.drain()


def _answer(writer: asyncio.StreamWriter, fields: dict[str, object]) -> None:
    with contextlib.suppress(OSError, RuntimeError):
        writer.write(json.dumps(fields).encode() + b"\n")
