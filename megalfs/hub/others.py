"""What nodes tell each other about the Hub's repositories. It saves requests, and replaces the Hub while it is away.

| | given to | accepted from |
|---|---|---|
| the Hub's answers about a public repository | all nodes | the cluster and trusted keys |
| the list of a commit, from a cache | the cluster, unless the model is personal | the cluster |
| small files | the cluster; all nodes if a public list names them | any node, since the git id proves them |

Nodes find each other through trackers, under ids made from the repository's name. Only the cluster's trackers are asked
about a repository that may be private.

A cache in `hub_caches` serves the node's user and root. A neighbour's cache also serves the group `megalfs`. While
the Hub answers 429, a cache counts only with a complete list, and not for that group.

A node joins caches that have no stored list. It lists a data set's folder only if names like
`train-00002-of-00003.parquet` show every shard, but the whole repository without that check. A `--local-dir`
download supplies files, but no list.

The last commit of the node's user and root is the one in their cache. For other users it is the one that the node
last named to them, and for `pull -o DIR` the one in DIR, unless `--force` is given. Programs in `hub_clients` get
the newest one that the node knows. Without such a commit, the first in `hub_caches` with all files loads, or the
neighbours' one with the most bytes. If no cache has the commit of a public model, `pull`, the node's user and root
take a newer one that a neighbour has loaded or pulled. A node that has not stored the branches names only `main`.
"""

import asyncio
import hashlib
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.stamp import Stamp, settle
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.tally import Fetched
from megalfs.engine.store.reasons import HUB, gated
from megalfs.engine.swarm.announcer import Provider
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError, RemoteProtocolError, TemporaryError
from megalfs.hub.cache.found import FoundModels, cached_id
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.hub.cache.search import Places, repo_of
from megalfs.hub.client import Hub, HubLimitError
from megalfs.hub.core.values import GIT_ID, CachedCommit, best_of, is_commit, is_sha1, xet_only_error
from megalfs.hub.readers import HubReaders
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.core.values import Commit, HfRepo
    from megalfs.hub.wanted import WantedFile
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

ALONE = "a machine with the same cluster_secret can stand in for the Hub, if it has this model"
PART_BYTES = 128 << 10
FILE_BYTES_MAX = 64 << 20
ASKED_MAX = 32  # nodes, for one file
DIAL_S = 2.5
ANSWER_S = 8.0  # for a call, which may queue on a slow link; less than the limit of all calls
SOON_S = 3.0  # for a file that the Hub could send instead
ENDPOINTS_S = 10.0  # how long a list of nodes is reused
LISTED_S = 10.0  # how long the list of a commit is reused; each request for a file needs it
SILENT_S = 10.0  # how long a silent node is skipped
MISSES_MAX = 32  # small files in a row that no node had; then only one of this many is tried before the Hub
_OIDS_LOG = "oids-1.log"  # beside the kept answers: the oid for the git id of each pulled or kept small file
# Empty files beside the kept answers. They record whether the Hub shows the repository without a token.
_OPEN, _CLOSED = "open", "closed"
UNCONFIRMED = "unconfirmed"  # a folder beside those of the repositories
_NO_NAME = "0" * 64


class _HubQuery(Struct, frozen=True, omit_defaults=True):
    """The call `hub`. `name` is the git id of a small file, or the SHA-256 of an answer's path.

    With `revision`, the call asks for a `CachedCommit` instead.
    """

    folder: Annotated[str, Meta(pattern=r"^(models|datasets|spaces|kernels)--[A-Za-z0-9_.-]{1,200}$")]
    name: Annotated[str, Meta(pattern="^([0-9a-f]{40}|[0-9a-f]{64})$")]
    offset: Annotated[int, Meta(ge=0)]
    revision: Annotated[str, Meta(max_length=255)] = ""
    is_git_id: bool = False  # needed if the git id has 64 digits, as an answer's name does


class _Part(Struct):
    """The bytes at the offset, and the total size."""

    octets: bytes
    size: int


HUB_FILES = RemoteCall("hub", _HubQuery, _Part, Callers.ANYONE)


class Others:
    """One for each node. Public methods block, and must not run in a pool.

    Attributes:
        directory: holds the kept answers, in a folder for each repository.
    """

    def __init__(self, node: PeerNode, found: FoundModels, *, more: Sequence[HostPort] = ()) -> None:
        """
        Args:
            more: nodes to ask beside those of the settings.
        """
        self.directory = node.store.root.host / "hub"
        self._more = more
        self._node = node
        self._found = found
        self.readers = HubReaders(node.access, found, node.announcer)
        self._endpoints: dict[Oid, tuple[float, list[HostPort]]] = {}
        self._listed: dict[tuple[HfRepo, str], tuple[float, CachedCommit]] = {}  # by revision
        self._silent_until: dict[HostPort, float] = {}
        self._holders: dict[str, tuple[HostPort, NodeKey]] = {}  # by folder: it sent the last small file
        self._misses: Counter[tuple[HfRepo, str]] = Counter()  # by commit
        # Saves reading a file again for each part. The flag keeps the cluster's answers from strangers.
        self._last: tuple[tuple[_HubQuery, bool], bytes] | None = None

    def serve(self) -> None:
        """Starts answering other nodes. Does not block."""
        self._node.calls.serve(HUB_FILES, self._tell)

    @property
    def are_there(self) -> bool:
        """Whether the settings or the LAN name another node. At the start, nodes of the LAN may yet appear."""
        neighbours = self._node.neighbours
        return bool(self._node.settings.sources.endpoints or neighbours.endpoints() or neighbours.may_grow)

    def restore(self) -> None:
        """Announces the repositories that are marked as public."""
        with suppress(OSError):
            for path in on_disk.glob(self.directory, f"*/{_OPEN}"):
                self._announce(path.parent.name)

    def note(self, hub: Hub, repo: HfRepo, commit: Commit) -> None:
        """As `mark`, for an answer that may be a kept one. Only a new answer makes a closed repository public again."""
        if not commit.is_current or (
            commit.is_restricted and on_disk.exists(self.unconfirmed_mark(repo, commit.id))
        ):
            return
        with suppress(MegalfsError):
            if not commit.is_restricted and self.is_closed(repo):
                hub.check_here()
                commit = Hub(hub.url, proxies=hub.proxies).commit(repo, commit.id)
                commit, files = (commit, []) if commit.is_restricted else hub.listing(repo, commit)
                if not commit.is_restricted:
                    self.readers.follow((file.oid for file in files), HUB)
            self.mark(repo, is_restricted=commit.is_restricted)

    def unconfirmed_mark(self, repo: HfRepo, commit: str) -> Path:
        """The file that marks a commit which counts as private only because the Hub has not answered."""
        return self.directory / UNCONFIRMED / f"{repo.folder}@{commit}"

    def close(self, repo: HfRepo, oids: Iterable[Oid]) -> None:
        """Stops sharing a repository that was public, and these large files of it, with other nodes than our own."""
        self.readers.follow(oids, gated())
        self.mark(repo, is_restricted=True)
        self._node.announcer.wake()

    def mark(self, repo: HfRepo, *, is_restricted: bool) -> None:
        """Records whether the Hub says that a repository is public."""
        folder = self.directory / repo.folder
        right, wrong = (_CLOSED, _OPEN) if is_restricted else (_OPEN, _CLOSED)
        with suppress(OSError):
            if not on_disk.exists(folder / right):
                (folder / wrong).unlink(missing_ok=True)
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                (folder / right).touch()
        if is_restricted:
            self._found.announced.remove_marker(_id_of(repo.folder))
        else:
            self._announce(repo.folder)

    def _announce(self, folder: str) -> None:
        if self._found.announced.add_marker(_id_of(folder)):
            self._node.announcer.wake()

    def is_closed(self, repo: HfRepo) -> bool:
        """Whether the Hub has told this machine that a repository is gated or private."""
        return on_disk.exists(self.directory / repo.folder / _CLOSED)

    def answer(self, folder: str, name: str, revision: str = "main") -> bytes | None:
        """An answer of the Hub that a trusted node has kept."""
        trusted, cluster = self._node.settings.trusted_keys, self._node.cluster
        if cluster.is_alone and not trusted:
            return None
        fetched = self._fetch(
            _HubQuery(folder, name, 0),
            asks=lambda key: key in trusted or cluster.has(key),
            is_secret=bool(self._node.settings.trackers) and self._is_secret(folder, revision),
        )
        return None if fetched is None else fetched.content

    def _is_secret(self, folder: str, revision: str) -> bool:
        """Whether a repository is closed, or is known only from a cache here or in the cluster."""
        if (repo := repo_of(folder)) is None or self.is_closed(repo):
            return True
        if on_disk.exists(self.directory / folder / _OPEN) or on_disk.glob(self.directory / folder, "?" * 64):
            return False
        return self._found.has_model(repo) or self.cached(repo, revision, SOON_S) is not None

    def cached(self, repo: HfRepo, revision: str, within_s: float | None = None) -> CachedCommit | None:
        """A revision, as the caches in the cluster list it. All nodes are asked: any may know that it is gated.

        Args:
            within_s: later answers are left out. Such a result must not decide on access.
        """
        if self._node.cluster.is_alone:
            return None
        now = self._node.now()
        self._listed = {key: each for key, each in self._listed.copy().items() if now - each[0] < LISTED_S}
        if (recent := self._listed.get((repo, revision))) is not None:
            return recent[1]
        listings: list[CachedCommit] = []

        def collect(content: bytes) -> bool:
            with suppress(msgspec.MsgspecError, MegalfsError):
                if is_commit((found := msgspec.msgpack.decode(content, type=CachedCommit)).id):
                    listings.append(found)
            return False  # `_fetch` goes on to the next node

        wanted = _HubQuery(repo.folder, _NO_NAME, 0, revision)
        with suppress(MegalfsError):
            self._fetch(
                wanted, asks=self._node.cluster.has, is_private=True, is_right=collect, within_s=within_s
            )
        if (best := best_of(listings)) is not None and within_s is None:
            self._listed[repo, revision] = self._node.now(), best
        return best

    def read_small(self, wanted: WantedFile, *, prefers_nodes: bool = False) -> Fetched:
        """A small file: from a cache, else from the Hub, else from another node.

        Args:
            prefers_nodes: other nodes get a short try before the Hub.
        """
        repo, commit, file = wanted.repo, wanted.commit, wanted.file
        if file.is_xet_only:
            raise xet_only_error(repo, file)
        if file.has_content(b""):
            return Fetched(b"")  # clients do not request an empty file, so nodes often lack it

        def from_nodes(within_s: float | None) -> Fetched | None:
            return self._fetch(
                _HubQuery(repo.folder, file.etag, 0, is_git_id=True),
                asks=self._node.cluster.has if commit.is_restricted else lambda _: True,
                is_private=commit.is_restricted,
                is_right=file.has_content,
                within_s=within_s,
            )

        def from_hub() -> Fetched:
            return Fetched(wanted.hub.read_small(repo, commit.id, file), wanted.hub.url, is_origin=True)

        content = self._found.read_small(repo, commit.id, file)
        if content is None and is_commit(file.etag) and (kept := self._kept(repo.folder, file.etag)):
            content = kept if file.has_content(kept) else None
        if content is not None:
            return Fetched(content)
        has_nodes = not commit.is_restricted and (self.are_there or self._more)
        if has_nodes and (prefers_nodes or wanted.is_of_many):
            misses = self._misses[repo, commit.id]
            if (misses < MISSES_MAX or not misses % MISSES_MAX) and (fetched := from_nodes(SOON_S)):
                self._misses.pop((repo, commit.id), None)
                return fetched
            self._misses[repo, commit.id] += 1
        is_asked = False
        try:
            wanted.hub.check_here()
            is_asked = True
            return from_hub()
        except TemporaryError, HubLimitError:
            local = self._found.read_local(file.etag, bytes_max=file.size)
            if (fetched := from_nodes(None) if local is None else Fetched(local)) is not None:
                return fetched
            if is_asked or not wanted.hub.serves_files(repo.file_path(commit.id, file.path)):
                raise
        return from_hub()  # only the API is away

    def _fetch(
        self,
        wanted: _HubQuery,
        *,
        asks: Callable[[NodeKey], bool],
        is_private: bool = False,
        is_secret: bool = False,
        is_right: Callable[[bytes], bool] = lambda _: True,
        within_s: float | None = None,
    ) -> Fetched | None:
        """Dials all candidates at once, and asks those with a suitable key in the order in which they answer.

        Args:
            is_private: the candidates are nodes with the repository in a cache. It implies `is_secret`.
            is_secret: only the cluster's trackers are asked.
            within_s: a time limit, if the caller can do without an answer. Overdue nodes are then skipped.
        """
        is_optional = within_s is not None

        async def ask(holder: tuple[HostPort, NodeKey]) -> Fetched | None:
            with suppress(MegalfsError):
                if is_right(content := await self._read(*holder, wanted)):
                    self._holders[wanted.folder] = holder
                    return Fetched(content, str(holder[0]))
                if not wanted.revision:
                    log.warning("%s sent a small file that does not match its git id", holder[0])
            return None

        async def ask_all() -> Fetched | None:
            # A node that hangs would delay the others, so this shortcut needs the Hub to fall back on.
            if is_optional and not is_private and (last := self._holders.get(wanted.folder)) is not None:
                if (fetched := await ask(last)) is not None:
                    return fetched
                self._holders.pop(wanted.folder, None)
            marker = (cached_id if is_private else _id_of)(wanted.folder)
            endpoints = await self._candidates(
                marker, is_secret=is_private or is_secret, is_optional=is_optional
            )
            dials = [
                asyncio.create_task(self._reach(endpoint, asks, wanted.folder, is_optional=is_optional))
                for endpoint in endpoints
            ]
            try:
                async for dial in asyncio.as_completed(dials):
                    if (reached := await dial) and (fetched := await ask(reached)):
                        return fetched
            finally:
                for dial in dials:
                    dial.cancel()
            return None

        async def in_time() -> Fetched | None:
            with suppress(TimeoutError):
                async with asyncio.timeout(within_s):
                    return await ask_all()
            self._holders.pop(wanted.folder, None)
            return None

        return self._node.calls.from_thread(in_time())

    async def _reach(
        self, endpoint: HostPort, asks: Callable[[NodeKey], bool], folder: str, *, is_optional: bool
    ) -> tuple[HostPort, NodeKey] | None:
        """Returns when a suitable node has answered a call. An open session proves nothing: its node may hang."""
        hub = self._node.peers

        async def reach() -> tuple[HostPort, NodeKey] | None:
            async with asyncio.timeout(DIAL_S):
                key = (await hub.connect(endpoint.host, endpoint.port)).key
            if not asks(key):
                return None
            async with asyncio.timeout(ANSWER_S):
                with suppress(NotFoundError):
                    await hub.calls.ask(endpoint, HUB_FILES, _HubQuery(folder, _NO_NAME, 0))
            return endpoint, key

        if self._node.now() < self._silent_until.get(endpoint, 0.0):
            return None
        try:
            return await (hub.dialler.unless_overdue(endpoint, reach()) if is_optional else reach())
        except TimeoutError:
            self._silent_until[endpoint] = self._node.now() + SILENT_S
        except MegalfsError as error:
            log.info("peer %s: %s", endpoint, error)
        return None

    async def _read(self, endpoint: HostPort, key: NodeKey, wanted: _HubQuery) -> bytes:
        content, size = bytearray(), 1
        while len(content) < size:
            rest = replace(wanted, offset=len(content))
            sender, part = await self._node.calls.ask_with_key(endpoint, HUB_FILES, rest)
            if sender != key:
                raise RemoteProtocolError(f"another node answers at {endpoint} now")
            if part.size > FILE_BYTES_MAX or len(part.octets) < min(PART_BYTES, part.size - len(content)):
                raise RemoteProtocolError(f"{endpoint} announced {part.size} bytes, but did not send them")
            content += part.octets
            size = part.size
        return bytes(content)

    async def _candidates(self, marker: Oid, *, is_secret: bool, is_optional: bool) -> list[HostPort]:
        """The nodes that may know a repository: from trackers, the settings and the LAN."""
        node = self._node

        async def listed(tracker: str) -> list[HostPort]:
            with suppress(TimeoutError):
                async with asyncio.timeout(DIAL_S):
                    if not is_secret or await self._is_ours(tracker):
                        return await node.announcer.ask(tracker, marker)
            return []

        at, from_trackers = self._endpoints.get(marker, (0.0, []))
        if not from_trackers or node.now() - at > ENDPOINTS_S:
            answers = await ask_all(
                node.peers, node.settings.trackers, listed, is_enough=bool, is_optional=is_optional
            )
            from_trackers = [
                endpoint for each in answers.values() if isinstance(each, list) for endpoint in each
            ]
            self._endpoints[marker] = node.now(), from_trackers
        named = [*self._more, *node.settings.peers, *from_trackers]
        neighbours = await node.neighbours.wait(is_optional=is_optional or bool(named))
        return list(dict.fromkeys([*named, *neighbours]))[:ASKED_MAX]

    async def _is_ours(self, tracker: str) -> bool:
        """Whether a tracker is this node or a member of its cluster."""
        endpoint = endpoint_of(tracker)
        try:
            return self._node.cluster.has((await self._node.peers.connect(endpoint.host, endpoint.port)).key)
        except OwnNodeError:
            return True

    async def _tell(self, asker: Asker, wanted: _HubQuery) -> _Part:
        return await for_asker(self._part, wanted, is_ours=self._node.cluster.has(asker.key))

    def _part(self, wanted: _HubQuery, *, is_ours: bool) -> _Part:
        repo, is_open = repo_of(wanted.folder), on_disk.exists(self.directory / wanted.folder / _OPEN)
        is_personal = not is_open and repo is not None and self._is_personal(repo)
        is_open &= self._node.access.scope.has_root
        is_answer = not is_sha1(wanted.name) and on_disk.exists(self.directory / wanted.folder / wanted.name)
        is_file = not is_answer and (wanted.is_git_id or is_sha1(wanted.name))
        if wanted.revision:
            may_read = is_ours and not is_personal
        elif is_file:
            may_read = (is_ours and not is_personal) or (is_open and self._is_listed(wanted))
        else:
            may_read = is_answer and is_open
        whole, last, content = (replace(wanted, offset=0), is_ours), self._last, None
        if repo is not None and may_read and not self._found.would_wait(repo):
            content = last[1] if wanted.offset and last and last[0] == whole else self._content(repo, wanted)
        if content is None and is_ours and is_file:
            content = self._found.read_local(wanted.name, bytes_max=FILE_BYTES_MAX)
        if content is None:
            raise NotFoundError(f"no {wanted.name} of {wanted.folder} here")
        stop = wanted.offset + PART_BYTES
        if stop < len(content):
            self._last = whole, content
        return _Part(content[wanted.offset : stop], len(content))

    def _is_personal(self, repo: HfRepo) -> bool:
        return (
            not self._found.would_wait(repo) and self._found.has_model(repo) and not self._found.offers(repo)
        )

    def _is_listed(self, wanted: _HubQuery) -> bool:
        """Whether a stored Hub response lists this small file. A cache may also hold files of another endpoint."""
        with suppress(OSError):
            settle(found := (folder := self.directory / wanted.folder).stat())
            return wanted.name.encode() in _listed_ids(folder, Stamp.of(found))
        return False

    def _kept(self, folder: str, name: str) -> bytes | None:
        """An answer of the Hub, or a file of `keep_small` or `note_small`."""
        with suppress(OSError):
            return (self.directory / folder / name).read_bytes()
        with suppress(KeyError, MegalfsError):
            oid = Oid.parse(key_log(self.directory / folder, _OIDS_LOG).read()[name])
            return self._node.store.read_bytes(oid, bytes_max=FILE_BYTES_MAX, may_wait=False)
        return None

    def _content(self, repo: HfRepo, wanted: _HubQuery) -> bytes | None:
        if wanted.revision:
            if (found := self._found.best_listing(repo, wanted.revision)) is None:
                return None
            found = self._found.counted(repo, found)
            self._announce_files(found)
            return msgspec.msgpack.encode(replace(found, is_closed=self.is_closed(repo)))
        kept = self._kept(wanted.folder, wanted.name)
        if kept is None:
            return self._found.read_blob(repo, wanted.name, bytes_max=FILE_BYTES_MAX)
        return kept

    def _announce_files(self, commit: CachedCommit) -> None:
        """Announces the files that no scan has found. The asking node is about to look for them."""
        announced = self._found.announced
        missed = {file.oid for file in commit.files if file.oid is not None} - announced.files()
        if fresh := set(filter(self._found.has, missed)):
            announced.set_files(fresh | announced.files())
            self._node.announcer.wake()

    def keep_small(self, wanted: WantedFile, content: bytes) -> None:
        """Stores a public model's small file for other nodes, if no cache has it. Data sets have too many."""
        if wanted.commit.is_restricted or wanted.is_of_many:
            return
        if not is_sha1(wanted.file.etag):
            return  # it would pass for an answer; `note_small` makes it available
        if self._found.read_blob(wanted.repo, wanted.file.etag, bytes_max=FILE_BYTES_MAX) is None:
            with suppress(OSError, MegalfsError):
                write_atomic(self.directory / wanted.repo.folder / wanted.file.etag, content)

    def note_small(self, repo: HfRepo, git_id: str, oid: Oid) -> None:
        """Records the oid of a small file outside the caches. The pulled or kept file then supplies its bytes."""
        if is_commit(git_id):
            with suppress(OSError, MegalfsError):
                key_log(self.directory / repo.folder, _OIDS_LOG).put(git_id, str(oid))


@lru_cache(maxsize=8)
def _listed_ids(folder: Path, _stamp: Stamp) -> set[bytes]:
    """The git ids in the kept answers. Storing an answer changes the stamp of the folder."""
    ids: set[bytes] = set()
    for path in on_disk.glob(folder, "?" * 64):
        with suppress(FileNotFoundError):
            ids.update(re.findall(f'"({GIT_ID})"'.encode(), path.read_bytes()))
    return ids


def found_models(node: PeerNode, cache: HfCache) -> FoundModels:
    """The node's `found`; the first service that needs it creates it."""

    def make() -> FoundModels:
        made = FoundModels(node.store, Places.of(cache, node.settings.hub_caches), lambda: node.hub_owners)
        node.announcer.add(Provider(services=made.announced.markers, found=made.announced.files))
        return made

    found = node.foreign.open(make, HUB_CLIENTS)
    assert isinstance(found, FoundModels)
    return found


def _id_of(folder: str) -> Oid:
    """The id under which a node tells trackers that it knows a public repository."""
    return Oid(hashlib.sha256(b"megalfs:hub:v1\0" + folder.encode()).digest())
