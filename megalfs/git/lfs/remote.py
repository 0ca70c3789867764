"""The client's side of a p2p:// remote for large files: whom to ask for an object, and where a push brings it.

One stream to the remote answers for all objects of a clone, one question after another; it is opened when the
first one is wanted, and let go when none was for a while. remote_server.py is the other side.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct, field

from megalfs.core.node_key import NodeKey
from megalfs.core.refusals import shown
from megalfs.core.repos.repoid import SCHEMES, RepoId, RepoUrl
from megalfs.errors import MegalfsError, RemoteProtocolError, TemporaryError, UsageError
from megalfs.formats import strict_json
from megalfs.formats.hostport import HostPort
from megalfs.formats.strict_json import JsonFault
from megalfs.git.repos.pipes import BUSY_S
from megalfs.git.repos.transfer import read_states
from megalfs.net import reach
from megalfs.net.p2p.dial import PeerStream, open_stream
from megalfs.net.p2p.stream import FRAME_BYTES_MAX
from megalfs.net.tasks import Tasks
from megalfs.store.repos import Repos

if TYPE_CHECKING:
    from megalfs.core.signing import SigningKey
    from megalfs.formats.ids import Oid
    from megalfs.git.lfs.shared_objects import SharedLfs
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.node.node import PeerNode
    from megalfs.store.blobs import Store

log = logging.getLogger(__name__)

GET, PUT = "lfs-get", "lfs-put"
STATE = "state"
ADDRESSES_MAX = 16
IDLE_S_MAX = 20.0
SILENCE_S_MAX = 6 * BUSY_S
RETRY_S = 5.0  # a remote that could not be reached is not dialled again for each object


def encode(document: dict[str, object]) -> bytes:
    """One frame."""
    return json.dumps(document).encode()


def decode(frame: bytes) -> dict[str, object]:
    """Reads a frame; raises RemoteProtocolError."""
    try:
        document = strict_json.parse(frame)
    except JsonFault as error:
        raise RemoteProtocolError(f"a frame that is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise RemoteProtocolError("a frame that is no JSON object")
    return {**document}


class Links(Protocol):
    """How this node reaches others by key."""

    async def open(
        self,
        key: NodeKey,
        service: str,
        subject: str = "",
        *,
        addresses: Iterable[HostPort] = (),
        via: str | None = None,
    ) -> PeerStream:
        """A stream to a key."""

    def http_addresses(self) -> Sequence[HostPort]:
        """Where others find this node's swarm."""

    def holders_of(self, creator: NodeKey, repo: str) -> Sequence[HostPort]:
        """Who says that he holds a repository, as far as this node has heard: swarm addresses."""


class DirectLinks:
    """Of a node without links of its own: dials addresses that a URL names, or that were written down."""

    def __init__(self, node: PeerNode, repos: Repos) -> None:
        self._node = node
        self._repos = repos

    async def open(
        self,
        key: NodeKey,
        service: str,
        subject: str = "",
        *,
        addresses: Iterable[HostPort] = (),
        via: str | None = None,
    ) -> PeerStream:
        """As `Links.open`."""
        private = self._node.key
        return await _open_directly(private, self._repos, key, service, subject, addresses=addresses, via=via)

    def http_addresses(self) -> Sequence[HostPort]:
        """As `Links.http_addresses`."""
        return self._node.own_addresses()

    def holders_of(self, creator: NodeKey, repo: str) -> Sequence[HostPort]:  # noqa: ARG002 - nobody tells us
        """Nobody."""
        return ()


def parse_remote(repos: Repos, text: str) -> RepoUrl | None:
    """The URL of a git remote, when it is one of ours."""
    try:
        return repos.nodes.parse_url(text) if text.startswith(SCHEMES) else None
    except UsageError:
        return None


class _Asking(Struct):
    """The stream to one remote, and who waits for it."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    remote: PeerStream | None = None
    not_before: float = 0.0
    closing: asyncio.TimerHandle | None = None


class Remotes:
    """All p2p:// remotes that agents of this user name."""

    def __init__(self, node: PeerNode, repos: Repos, links: Links, shared: SharedLfs) -> None:
        self._node = node
        self._repos = repos
        self._links = links
        self._shared = shared
        self._asking: dict[RepoUrl, _Asking] = {}
        self._tasks = Tasks()
        self._private: dict[RepoUrl, RepoId | None] = {}  # as their nodes say; None: everybody may read it

    async def close(self) -> None:
        """Ends every stream."""
        for asking in list(self._asking.values()):
            if asking.closing is not None:
                asking.closing.cancel()
            if asking.remote is not None:
                await asking.remote.close()
        await self._tasks.close()

    async def holders(self, text: str, oid: Oid) -> tuple[HostPort, ...]:
        """Swarm addresses where an object of a remote's repository is; none when it is no remote of ours."""
        url = parse_remote(self._repos, text)
        if url is None:
            return ()
        if url.peer == self._node.key.public:
            await asyncio.to_thread(self._shared.take_in, url.repo, oid, is_for_us=True)
            return ()
        heard = self._links.holders_of(url.peer, url.repo)
        try:
            told = await self._ask(url, oid)
        except MegalfsError as error:
            log.info("%s does not say who has %s: %s", url.peer.peer_id, oid, error)
            told = ()
        return tuple(dict.fromkeys((*told, *heard)))

    async def expect(self, transfer: Transfer, oids: Sequence[Oid]) -> RepoId | None:
        """Before objects come here for a clone, or from it: those of a private repository are for its readers.

        Returns:
            The repository, if it is a private one of which that was not known before.
        """
        repo = await asyncio.to_thread(self._private_of, transfer)
        url = parse_remote(self._repos, transfer.remote_url(is_push=transfer.path is not None))
        if repo is None and url is not None and url.peer != self._node.key.public:
            if url not in self._private or transfer.path is not None:  # a push has asked nobody yet
                is_known = False
                with suppress(MegalfsError):
                    await self._ask(url, oids[0])
                    is_known = True
                if transfer.path is not None:
                    await asyncio.to_thread(self._doubt, url, oids, is_known=is_known)
            repo = self._private.get(url)
        if repo is None or not await asyncio.to_thread(self._shared.expect, repo, oids):
            return None
        return repo

    def _doubt(self, url: RepoUrl, oids: Sequence[Oid], *, is_known: bool) -> None:
        """While its owner does not say for whom a repository is, what is pushed to it is for him and us. Blocks."""
        subject = RepoUrl(peer=url.peer, repo=url.repo)
        if is_known:
            if self._repos.access.readers(subject):
                self._repos.access.set_readers(subject, ())
        else:
            self._repos.access.set_readers(subject, {self._node.key.public, url.peer})
            self._repos.access.restrict(subject, [oid for oid in oids if not self._node.store.holds(oid)])

    async def expect_no_more(self, repo: RepoId, oid: Oid) -> None:
        """An object did not come."""
        await asyncio.to_thread(self._shared.expect_no_more, repo, oid)

    def _private_of(self, transfer: Transfer) -> RepoId | None:
        """The private repository known here that a clone is, or leads to. Blocks."""
        is_push = transfer.path is not None
        url = parse_remote(self._repos, transfer.remote_url(is_push=is_push))
        found = [
            self._repos.at(path.resolve())
            for path in (transfer.common, transfer.directory(is_push=is_push))
            if path
        ]
        if url is not None and url.peer == self._node.key.public:
            with suppress(MegalfsError):
                found.append(self._repos.served(url.repo))
        elif url is not None:
            found.append(self._repos.copy_named(url.peer, url.repo))
        return next(
            (each.id for each in found if each is not None and self._repos.access.readers(each.id)), None
        )

    async def push(self, text: str, oid: Oid, size: int, path: Path) -> bool:
        """Brings an object to the remote's node; False when it is no remote of ours.

        Raises:
            MegalfsError: it did not take it.
        """
        url = parse_remote(self._repos, text)
        if url is None:
            return False
        if url.peer == self._node.key.public:
            repo = await asyncio.to_thread(self._shared.named, url.repo)
            if repo is not None:
                await asyncio.to_thread(self._shared.came, repo, oid)
            return True
        remote = await self._links.open(url.peer, PUT, url.repo, addresses=url.addresses, via=url.via)
        try:
            own = [str(each) for each in self._links.http_addresses()]
            await remote.stream.send(encode({"oid": str(oid), "size": size, "http": own[:ADDRESSES_MAX]}))
            if (await _answer(remote)).get("send"):
                await _send(remote, path)
                await remote.stream.finish()
                await _answer(remote)
            await remote.stream.finish()
        finally:
            await remote.close()
        return True

    async def _ask(self, url: RepoUrl, oid: Oid) -> tuple[HostPort, ...]:
        asking = self._asking.setdefault(url, _Asking())
        async with asking.lock:
            if asking.closing is not None:
                asking.closing.cancel()
            try:
                if asking.remote is not None:
                    with suppress(TemporaryError):  # the one that stood open may have been closed meanwhile
                        return await self._question(asking, url, oid)
                await self._connect(asking, url)
                return await self._question(asking, url, oid)
            finally:
                loop = asyncio.get_running_loop()
                asking.closing = loop.call_later(IDLE_S_MAX, self._close_soon, url, asking)

    async def _question(self, asking: _Asking, url: RepoUrl, oid: Oid) -> tuple[HostPort, ...]:
        """Whoever stops waiting ends the stream: what comes next on it would be another question's answer."""
        try:
            found, is_private = await _holders(asking.remote, oid)
            if not is_private:
                self._private[url] = None
            elif self._private.get(url) is None:
                remote = await self._links.open(
                    url.peer, STATE, f"{url.repo}#0", addresses=url.addresses, via=url.via
                )
                self._private[url] = await _readers_of(self._repos, self._node.key.public, remote)
            return found
        except BaseException:
            await self._let_go(asking)
            raise

    async def _connect(self, asking: _Asking, url: RepoUrl) -> None:
        now = asyncio.get_running_loop().time()
        if now < asking.not_before:
            raise TemporaryError("it could not be reached a moment ago")
        try:
            asking.remote = await self._links.open(
                url.peer, GET, url.repo, addresses=url.addresses, via=url.via
            )
        except MegalfsError:
            asking.not_before = now + RETRY_S
            raise

    def _close_soon(self, url: RepoUrl, asking: _Asking) -> None:
        async def close() -> None:
            async with asking.lock:
                await self._let_go(asking)
            self._asking.pop(url, None)

        self._tasks.start(close())

    async def _let_go(self, asking: _Asking) -> None:
        remote, asking.remote = asking.remote, None
        if remote is not None:
            await remote.close()


async def ask_holders(store: Store, text: str, oids: Iterable[Oid]) -> tuple[HostPort, ...]:
    """Swarm addresses where objects of a remote's repository are, for a command that runs no node.

    Raises:
        MegalfsError: the remote's node cannot be reached, or does not know.
    """
    private = store.root.load_or_create_key()
    found: list[HostPort] = []
    with closing(Repos(store.root)) as repos:
        url = parse_remote(repos, text)
        if url is None:
            return ()
        open_one = partial(_open_directly, private, repos, url.peer, addresses=url.addresses, via=url.via)
        remote, repo = await open_one(GET, url.repo), None
        try:
            for oid in oids:
                told, is_private = await _holders(remote, oid)
                found += told
                if is_private and not store.holds(oid):
                    if repo is None:
                        repo = await _readers_of(
                            repos, private.public, await open_one(STATE, f"{url.repo}#0")
                        )
                    repos.access.restrict_pending(repo, [oid])
            await remote.stream.finish()
        finally:
            await remote.close()
    return tuple(dict.fromkeys(found))


async def _open_directly(
    private: SigningKey,
    repos: Repos,
    key: NodeKey,
    service: str,
    subject: str,
    *,
    addresses: Iterable[HostPort],
    via: str | None,
) -> PeerStream:
    """At addresses that a URL names, then at those that were written down."""
    named, known = tuple(addresses), await asyncio.to_thread(repos.nodes.find, key)
    reach.name(named)
    tried = [*named, *(known.addresses if known else ())]
    return await open_stream(private, key, service, subject, addresses=tried, via=via)


async def _readers_of(repos: Repos, own: NodeKey, remote: PeerStream) -> RepoId:
    """The private repository that a `state` stream is about; who reads it is noted, as its owner signed it.

    A repository whose states are kept here, or of our own, needs no telling.
    """
    try:
        async with asyncio.timeout(SILENCE_S_MAX):
            state = (await read_states(remote.stream, None))[-1].state
    except TimeoutError as error:
        raise TemporaryError(f"{remote.link.peer.peer_id} took too long") from error
    finally:
        await remote.close()

    def note() -> None:
        if state.creator != own and not repos.states.newest(state.repo):
            # Its owner may have closed it a moment ago, and not signed that yet.
            repos.access.set_readers(state.repo, state.readers or (state.creator,))

    await asyncio.to_thread(note)
    return state.repo


async def _holders(remote: PeerStream | None, oid: Oid) -> tuple[tuple[HostPort, ...], bool]:
    """Where an object is, and whether it is for the readers of a private repository."""
    assert remote is not None
    await remote.stream.send(encode({"oid": str(oid)}))
    answer = await _answer(remote)
    found = answer.get("http")
    if not isinstance(found, list) or len(found) > ADDRESSES_MAX:
        raise RemoteProtocolError("an answer without addresses")
    told = tuple(HostPort.parse(str(each)) for each in found)
    # The user named this key, and it has proven to be there: what listens beside it is named as well.
    reach.name(each for each in told if each.host == remote.stream.host)
    return told, answer.get("private") is True


async def _answer(remote: PeerStream) -> dict[str, object]:
    """The next answer; the other side says every few seconds that it is still at work.

    Raises:
        TemporaryError: it says nothing, or hung up.
        MegalfsError: it failed.
    """
    while True:
        try:
            async with asyncio.timeout(SILENCE_S_MAX):
                frame = await remote.stream.receive()
        except TimeoutError as error:
            raise TemporaryError(f"{remote.link.peer.peer_id} took too long") from error
        if not frame:
            raise TemporaryError(f"{remote.link.peer.peer_id} hung up")
        answer = decode(frame)
        if "error" in answer:
            raise TemporaryError(f"{remote.link.peer.peer_id}: {shown(str(answer['error']))}")
        if not answer.get("busy"):
            return answer


async def _send(remote: PeerStream, path: Path) -> None:
    with path.open("rb") as file:
        while block := await asyncio.to_thread(file.read, FRAME_BYTES_MAX):
            await remote.stream.send(block)
