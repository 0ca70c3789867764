"""The LFS client for p2p:// remotes: finds the holders of an object, and pushes objects.

One stream to the remote carries the requests for all objects of a clone, one after another. It opens at the first
request and closes when idle. The server is in remotes/lfs_links.py.
"""

import asyncio
import json
import logging
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct, field

from megalfs.engine.formats import strict_json
from megalfs.engine.formats.strict_json import JsonFault
from megalfs.engine.net import reach
from megalfs.engine.net.peer.dial import PeerStream, open_stream
from megalfs.engine.net.peer.stream import FRAME_BYTES_MAX
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.refusals import shown
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.store.reasons import PUBLIC, Reason, Reasons
from megalfs.errors import MegalfsError, RemoteProtocolError, TemporaryError, UsageError
from megalfs.forge.for_lfs import BUSY_S, SCHEMES, RepoId, RepoUrl, SharedRepos, of_repo, read_states
from megalfs.git.lfs.forges import OF_UNKNOWN_FORGE, Forges, of_forge
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.repos.shared_objects import SharedLfs
    from megalfs.git.lfs.transfer import Transfer

log = logging.getLogger(__name__)

GET = RemoteStream("lfs-get", Callers.ANYONE)
PUT = RemoteStream("lfs-put", Callers.ANYONE)
STATE = "state"
ADDRESSES_MAX = 16
IDLE_S_MAX = 20.0
SILENCE_S_MAX = 6 * BUSY_S
RETRY_S = 5.0  # a remote that could not be reached is not dialled again for each object


def encode(document: dict[str, object]) -> bytes:
    """Encodes a document as one frame."""
    return json.dumps(document).encode()


def decode(frame: bytes) -> dict[str, object]:
    """Reads a frame; raises RemoteProtocolError."""
    try:
        document = strict_json.parse(frame)
    except JsonFault as error:
        raise RemoteProtocolError(f"the frame is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise RemoteProtocolError("the frame is not a JSON object")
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
        """This node's swarm addresses."""

    def holders_of(self, creator: NodeKey, repo: str) -> Sequence[HostPort]:
        """The swarm addresses of the known peers that say they hold a repository."""

    async def catch_up(self, repo: RepoId, peer: NodeKey, within_s: float | None) -> None:
        """Takes a peer's newer states of a repository."""


class DirectLinks:
    """`Links` for a node without p2p links. It dials addresses from the URL, or stored addresses."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        key: SigningKey,
        own_addresses: Callable[[], tuple[HostPort, ...]],
        repos: SharedRepos,
    ) -> None:
        self._settings = settings
        self._key = key
        self._own_addresses = own_addresses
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
        private, secret = self._key, self._settings().cluster_secret
        return await _open_directly(
            private, secret, self._repos, key, service, subject, addresses=addresses, via=via
        )

    def http_addresses(self) -> Sequence[HostPort]:
        """As `Links.http_addresses`."""
        return self._own_addresses()

    def holders_of(self, creator: NodeKey, repo: str) -> Sequence[HostPort]:  # noqa: ARG002 - none are known
        """Returns no holders."""
        return ()

    async def catch_up(self, repo: RepoId, peer: NodeKey, within_s: float | None) -> None:
        """Does nothing, since this node syncs no copies."""


def parse_remote(repos: SharedRepos, text: str) -> RepoUrl | None:
    """Parses the URL of a git remote; None if it is not a p2p:// remote."""
    try:
        return repos.parse_url(text) if text.startswith(SCHEMES) else None
    except UsageError:
        return None


class _Connection(Struct):
    """The stream to one remote, and the lock that serialises its requests."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    remote: PeerStream | None = None
    not_before: float = 0.0
    closing: asyncio.TimerHandle | None = None


class Remotes:
    """All p2p:// remotes that agents of this user name."""

    def __init__(
        self,
        store: Store,
        settings: Callable[[], Settings],
        key: SigningKey,
        repos: SharedRepos,
        links: Links,
        shared: SharedLfs,
        forges: Forges,
    ) -> None:
        self.forges = forges
        self._store = store
        self._settings = settings
        self._key = key
        self._repos = repos
        self._links = links
        self._shared = shared
        self._connections: dict[RepoUrl, _Connection] = {}
        self._forge_of: dict[str, Sequence[str]] = {}  # by run of git-lfs
        self._tasks = Tasks()
        self._private: dict[RepoUrl, RepoId | None] = {}  # as each remote reports; None means public

    async def close(self) -> None:
        """Ends every stream."""
        for connection in list(self._connections.values()):
            if connection.closing is not None:
                connection.closing.cancel()
            if connection.remote is not None:
                await connection.remote.close()
        await self._tasks.close()
        await self.forges.aclose()

    async def holders(self, text: str, oid: Oid) -> tuple[HostPort, ...]:
        """The swarm addresses of the holders of a remote's object; empty if it is not a p2p:// remote."""
        url = parse_remote(self._repos, text)
        if url is None:
            return ()
        if url.peer == self._key.public:
            await asyncio.to_thread(self._shared.take_in, url.repo, oid, is_for_us=True)
            return ()
        heard = self._links.holders_of(url.peer, url.repo)
        try:
            reported = await self._ask(url, oid)
        except MegalfsError as error:
            log.info("%s did not list the holders of %s: %s", url.peer.peer_id, oid, error)
            reported = ()
        return tuple(dict.fromkeys((*reported, *heard)))

    async def reasons_for(self, transfer: Transfer, oids: Sequence[Oid]) -> Reasons:
        """The reasons of objects that a clone is about to pull or push. A shared repository outranks a forge."""
        is_push, reasons = transfer.path is not None, await self._of_repository(transfer, oids)
        if reasons == PUBLIC and transfer.session:
            if (servers := self._forge_of.get(transfer.session)) is None:
                named = await asyncio.to_thread(transfer.remotes, self._settings())
                servers = self._forge_of[transfer.session] = transfer.forge(named)
            if servers:
                self.forges.begin(servers, transfer.oid, transfer.size, "upload" if is_push else "download")
            reasons = of_forge(servers)
        if is_push:
            await asyncio.to_thread(self._replace, oids, OF_UNKNOWN_FORGE, reasons)
        return reasons

    def ended(self, session: str) -> None:
        """Handles the end of a git-lfs run."""
        self._forge_of.pop(session, None)
        self.forges.ended()

    async def _of_repository(self, transfer: Transfer, oids: Sequence[Oid]) -> Reasons:
        """Those of the shared repository that the clone or its remote is; else public."""
        repo = await asyncio.to_thread(self._repo_of, transfer)
        url = parse_remote(self._repos, transfer.remote_url(is_push=transfer.path is not None))
        is_private = repo is not None and bool(await asyncio.to_thread(self._repos.readers, repo))
        if is_private or url is None or url.peer == self._key.public:
            return await asyncio.to_thread(
                self._settled, url, oids, PUBLIC if repo is None else of_repo(repo)
            )
        if url not in self._private or transfer.path is not None:  # a push has not asked the remote yet
            try:
                await self._ask(url, oids[0])
            except MegalfsError:
                if transfer.path is not None:
                    return _until_answer(url)
        repo = self._private.get(url) or repo
        return await asyncio.to_thread(self._settled, url, oids, PUBLIC if repo is None else of_repo(repo))

    def _settled(self, url: RepoUrl | None, oids: Sequence[Oid], reasons: Reasons) -> Reasons:
        """Gives `reasons` to the objects of an earlier push that did not reach the owner. Returns them. Blocks."""
        if url is not None:
            self._replace(oids, _until_answer(url), reasons)
        return reasons

    def _replace(self, oids: Sequence[Oid], before: Reasons, reasons: Reasons) -> None:
        """Gives `reasons` to the files of those objects whose readers were unknown. Blocks."""
        store = self._store
        waiting = [each for each in store.index.places_of(oids) if each[1].reasons >= before]
        store.access.rewrite(waiting, lambda _, place: place.reasons - before | reasons)

    def _repo_of(self, transfer: Transfer) -> RepoId | None:
        """The id of the clone or its remote, if either is a private repository or one of ours. Blocks."""
        is_push = transfer.path is not None
        url = parse_remote(self._repos, transfer.remote_url(is_push=is_push))
        found = [
            self._repos.at(path.resolve())
            for path in (transfer.common, transfer.directory(is_push=is_push))
            if path
        ]
        if url is not None and url.peer == self._key.public:
            with suppress(MegalfsError):
                found.append(self._repos.served(url.repo))
        elif url is not None:
            found.append(self._repos.copy_named(url.peer, url.repo))
        known = [each for each in found if each is not None]
        private = (each.id for each in known if self._repos.readers(each.id))
        return next(chain(private, (each.id for each in known if not each.is_external)), None)

    async def push(self, text: str, oid: Oid, size: int, path: Path) -> bool:
        """Sends an object to the remote's node; False if it is not a p2p:// remote.

        Raises:
            MegalfsError: the remote did not accept the object.
        """
        url = parse_remote(self._repos, text)
        if url is None:
            return False
        if url.peer == self._key.public:
            repo = await asyncio.to_thread(self._shared.named, url.repo)
            if repo is not None:
                await asyncio.to_thread(self._shared.came, repo, oid)
            return True
        remote = await self._links.open(url.peer, PUT.name, url.repo, addresses=url.addresses, via=url.via)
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
        connection = self._connections.setdefault(url, _Connection())
        async with connection.lock:
            if connection.closing is not None:
                connection.closing.cancel()
            try:
                if connection.remote is not None:
                    with suppress(TemporaryError):  # the idle stream may have been closed meanwhile
                        return await self._request(connection, url, oid)
                await self._connect(connection, url)
                return await self._request(connection, url, oid)
            finally:
                loop = asyncio.get_running_loop()
                connection.closing = loop.call_later(IDLE_S_MAX, self._close_soon, url, connection)

    async def _request(self, connection: _Connection, url: RepoUrl, oid: Oid) -> tuple[HostPort, ...]:
        """Makes one request.

        An interruption closes the stream. Otherwise the next request would read this request's reply.
        """
        try:
            found, is_private, root = await _holders(connection.remote, oid)
            if not is_private:
                self._private[url] = None
            elif root:
                self._private[url] = await asyncio.to_thread(_restrict_unsigned, self._repos, url.peer, root)
            elif not await asyncio.to_thread(self._knows_readers, url):
                await self._catch_up(url)
                remote = await self._links.open(
                    url.peer, STATE, f"{url.repo}#0", addresses=url.addresses, via=url.via
                )
                self._private[url] = await _readers_of(self._repos, self._key.public, remote)
            return found
        except BaseException:
            await self._disconnect(connection)
            raise

    async def _catch_up(self, url: RepoUrl) -> None:
        """Takes the states that a public copy has missed. If they came later, they would drop its readers."""
        copy = await asyncio.to_thread(self._repos.copy_named, url.peer, url.repo)
        known = await asyncio.to_thread(self._repos.newest_states, copy.id) if copy else []
        if known and not known[0].state.readers:
            with suppress(MegalfsError, TimeoutError):
                await self._links.catch_up(known[0].state.repo, url.peer, SILENCE_S_MAX)

    def _knows_readers(self, url: RepoUrl) -> bool:
        """Whether a remote's readers are recorded. They are dropped while its repository is public. Blocks."""
        return (repo := self._private.get(url)) is not None and bool(self._repos.readers(repo))

    async def _connect(self, connection: _Connection, url: RepoUrl) -> None:
        now = asyncio.get_running_loop().time()
        if now < connection.not_before:
            raise TemporaryError("it could not be reached a moment ago")
        try:
            connection.remote = await self._links.open(
                url.peer, GET.name, url.repo, addresses=url.addresses, via=url.via
            )
        except MegalfsError:
            connection.not_before = now + RETRY_S
            raise

    def _close_soon(self, url: RepoUrl, connection: _Connection) -> None:
        async def close() -> None:
            async with connection.lock:
                await self._disconnect(connection)
            self._connections.pop(url, None)

        self._tasks.start(close())

    async def _disconnect(self, connection: _Connection) -> None:
        remote, connection.remote = connection.remote, None
        if remote is not None:
            await remote.close()


def _until_answer(url: RepoUrl) -> Reasons:
    """The reasons of a pushed object while the owner has not reported the repository's readers."""
    return frozenset({Reason("copy", keys=(str(url.peer),))})


def known_reasons(store: Store, text: str) -> Reasons:
    """The reasons of a remote's objects, as far as this root knows without asking it. Blocks."""
    with closing(SharedRepos.open(store.root)) as repos:
        url = parse_remote(repos, text)
        copy = None if url is None else repos.copy_named(url.peer, url.repo)
        return of_repo(copy.id) if copy is not None and repos.readers(copy.id) else PUBLIC


async def ask_holders(
    store: Store, text: str, oids: Iterable[Oid], cluster_secret: str
) -> tuple[tuple[HostPort, ...], Reasons]:
    """The swarm addresses and the reasons of a remote's objects, for a command that runs no node.

    Raises:
        MegalfsError: the remote's node cannot be reached, or does not know.
    """
    private = store.root.identity.load_or_create_key()
    found: list[HostPort] = []
    with closing(SharedRepos.open(store.root)) as repos:
        url = parse_remote(repos, text)
        if url is None:
            return (), PUBLIC
        open_one = partial(
            _open_directly, private, cluster_secret, repos, url.peer, addresses=url.addresses, via=url.via
        )
        remote, repo = await open_one(GET.name, url.repo), None
        try:
            for oid in oids:
                reported, is_private, root = await _holders(remote, oid)
                found += reported
                if is_private:
                    if root:
                        repo = _restrict_unsigned(repos, url.peer, root)
                    elif repo is None:
                        repo = await _readers_of(
                            repos, private.public, await open_one(STATE, f"{url.repo}#0")
                        )
            await remote.stream.finish()
        finally:
            await remote.close()
    return tuple(dict.fromkeys(found)), PUBLIC if repo is None else of_repo(repo)


async def _open_directly(
    private: SigningKey,
    cluster_secret: str,
    repos: SharedRepos,
    key: NodeKey,
    service: str,
    subject: str,
    *,
    addresses: Iterable[HostPort],
    via: str | None,
) -> PeerStream:
    """Opens a stream, trying the addresses from the URL first and then the stored addresses."""
    named, known = tuple(addresses), await asyncio.to_thread(repos.known_node, key)
    reach.name(named)
    tried = [*named, *(known.addresses if known else ())]
    return await open_stream(
        private, key, service, subject, addresses=tried, via=via, cluster_secret=cluster_secret
    )


async def _readers_of(repos: SharedRepos, own: NodeKey, remote: PeerStream) -> RepoId:
    """Records a private repository's owner-signed access list from a `state` stream, and returns its id.

    Nothing needs recording if we own the repository. A copy takes its readers from its stored states. However, the
    owner's answer overrules a public state, since gossip does not carry private ones.
    """
    try:
        async with asyncio.timeout(SILENCE_S_MAX):
            state = (await read_states(remote.stream, None))[-1].state
    except TimeoutError as error:
        raise TemporaryError(f"{remote.link.peer.peer_id} timed out") from error
    finally:
        await remote.close()

    def note() -> None:
        is_outdated = remote.link.peer == state.creator and not repos.readers(state.repo)
        if state.creator != own and (is_outdated or not repos.newest_states(state.repo)):
            # The owner may have just made the repository private, without having signed that yet.
            repos.set_readers(state.repo, (state.creator, *state.readers))

    await asyncio.to_thread(note)
    return state.repo


def _restrict_unsigned(repos: SharedRepos, owner: NodeKey, root: str) -> RepoId:
    """Restricts a repository to its owner until a state names the readers. Returns its id. Blocks."""
    repo = RepoId.of(root, owner)
    if not repos.readers(repo):
        repos.set_readers(repo, [owner])
    return repo


async def _holders(remote: PeerStream | None, oid: Oid) -> tuple[tuple[HostPort, ...], bool, str]:
    """The holders of an object, whether its repository is private, and its root commit if it has no state yet."""
    assert remote is not None
    await remote.stream.send(encode({"oid": str(oid)}))
    answer = await _answer(remote)
    found = answer.get("http")
    if not isinstance(found, list) or len(found) > ADDRESSES_MAX:
        raise RemoteProtocolError("the answer has no addresses")
    reported = tuple(HostPort.parse(str(each)) for each in found)
    # The user named this key, and it authenticated from this host. So the host's other ports count as named too.
    reach.name(each for each in reported if each.host == remote.stream.host)
    return reported, answer.get("private") is True, str(answer.get("root", ""))


async def _answer(remote: PeerStream) -> dict[str, object]:
    """The next reply. Skips the "busy" frames that the peer sends every few seconds.

    Raises:
        TemporaryError: the peer is silent, or closed the stream.
        MegalfsError: the request failed.
    """
    while True:
        try:
            async with asyncio.timeout(SILENCE_S_MAX):
                frame = await remote.stream.receive()
        except TimeoutError as error:
            raise TemporaryError(f"{remote.link.peer.peer_id} timed out") from error
        if not frame:
            raise TemporaryError(f"{remote.link.peer.peer_id} closed the connection")
        answer = decode(frame)
        if "error" in answer:
            raise TemporaryError(f"{remote.link.peer.peer_id}: {shown(str(answer['error']))}")
        if not answer.get("busy"):
            return answer


async def _send(remote: PeerStream, path: Path) -> None:
    with path.open("rb") as file:
        while block := await asyncio.to_thread(file.read, FRAME_BYTES_MAX):
            await remote.stream.send(block)
