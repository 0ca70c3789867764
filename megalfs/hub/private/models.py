"""Resolves the id and the revision of a model to a version of a published name, and reads its list of files."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NoReturn

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.histories import WantedHistory
from megalfs.engine.names.lookup import Names, WithdrawnError, resolve_revision
from megalfs.engine.names.settling import FIRST_START_S
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.protocol.names import main_name, parse_name
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.protocol.revisions import chooses_version, split_revision
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.name_history import read_remarks
from megalfs.engine.store.reasons import CLUSTER, NO_SHARE, PUBLIC, Reasons
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError, UsageError
from megalfs.hub.client import SMALL_BYTES_MAX, Hub
from megalfs.hub.core.owners import is_reserved
from megalfs.hub.core.values import Commit, HfFile, HfRepo
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.names import NameRecord
    from megalfs.hub.wanted import WantedFile

MAIN = "main"
COMMIT_DIGITS = 40
THE_CLUSTER = "the cluster"  # stands for the URL in messages, and leads nowhere


class UnknownRevisionError(NotFoundError):
    """A name is published, but has no such revision."""


class Model(Struct, frozen=True):
    """One version of a name.

    Attributes:
        files: by path. Each has its oid, as the Hub's large files have.
        reasons: for new copies of the files, so that they keep the name's readers.
    """

    oid: Oid
    files: dict[str, HfFile]
    reasons: Reasons

    @property
    def commit(self) -> str:
        """The first digits of the version."""
        return str(self.oid)[:COMMIT_DIGITS]


EMPTY = Model(Oid(bytes(32)), {}, CLUSTER)  # a repository before its first commit


class ClusterHub(Hub, frozen=True):
    """Stands for the Hub of one version. It sends no request, so only nodes are sources."""

    model: Model | None = None

    def commit(self, repo: HfRepo, revision: str) -> Commit:  # noqa: ARG002
        """The version."""
        assert self.model is not None
        return Commit(self.model.commit, is_restricted=True)

    def listing(self, repo: HfRepo, commit: Commit) -> tuple[Commit, list[HfFile]]:  # noqa: ARG002
        """Its files."""
        assert self.model is not None
        return commit, list(self.model.files.values())

    def check_access(self, repo: HfRepo, commit: str, path: str) -> None:
        """The nodes that send the files check their readers."""

    def origins(self, repo: HfRepo, commit: str, path: str) -> list[str]:  # noqa: ARG002
        """None."""
        return []

    @property
    def own_reasons(self) -> Reasons | None:
        """Those of the version."""
        return CLUSTER if self.model is None else self.model.reasons

    @property
    def _client(self) -> NoReturn:
        raise TemporaryError("no machine of the cluster sends this file")


def revision_name(name: str, revision: str) -> str:
    """`NAME@REV`, or the name itself for `main`. Raises UsageError."""
    if "/" in revision or "@" in revision:
        raise UsageError(
            f"{revision[:80]!r} is not offered: a revision is main, a channel, a label or a commit"
        )
    return parse_name(name if revision == MAIN else f"{name}@{revision}")


class Models:
    """The models of one node. Owned by the event loop."""

    def __init__(self, node: PeerNode, listed: Callable[[], Awaitable[Iterable[str]]] | None = None) -> None:
        """
        Args:
            listed: asks all members for the names of their directories.
        """
        self._node = node
        self._listed = listed

    def spellings(self, repo: HfRepo) -> list[str]:
        """The names that an id may mean: its owner as `hub_owners` spells it, and as it was typed."""
        owner, _, rest = repo.name.partition("/")
        if repo.kind != "models" or not rest:
            raise NotFoundError(f"{repo.path} is no model, and the cluster offers only models as OWNER/NAME")
        owners = (each for each in self._node.hub_owners if each.lower() == owner.lower())
        return list(dict.fromkeys([*(f"{each}/{rest}" for each in owners), repo.name]))

    async def record(self, repo: HfRepo, revision: str) -> NameRecord:
        """The record of a revision.

        Raises:
            UnknownRevisionError, NotFoundError: the revision, or the name, is not published.
            MegalfsError: as `resolve_revision`.
        """
        for name in (names := self.spellings(repo)):
            with suppress(NotFoundError, WithdrawnError):
                return await self._resolve(revision_name(name, revision))
        for name in names if revision != MAIN else ():
            if chooses_version(f"{name}@{revision}"):  # it may be a version of a channel
                for channel in await self.revisions(name):
                    if str((record := await self._resolve(f"{name}@{channel}")).oid).startswith(revision):
                        return record
            with suppress(NotFoundError, WithdrawnError):
                await self._resolve(name)
                break
        else:
            hint = f"megalfs publish DIRECTORY --name {names[0]}"
            raise NotFoundError(f"the cluster has no model {repo.name}", hint=hint)
        raise UnknownRevisionError(f"{name} has no revision {revision!r}", hint=f"megalfs versions {name}")

    async def confirmed(self, name: str) -> Oid | None:
        """The version of a name or channel, for a commit to build on; None if it is absent or withdrawn.

        Raises:
            TemporaryError: no tracker has confirmed it, so another member may have a newer one.
        """
        node, answered, oid = self._node, set[object](), None

        def note(source: object, error: MegalfsError | None) -> None:
            if error is None or isinstance(error, OwnNodeError):
                answered.add(source)

        names = replace(self._names(), asked=note)
        trackers = set(map(endpoint_of, names.sources.trackers))
        if trackers and not await node.naming.settling.is_any_settled(trackers):
            await asyncio.sleep(FIRST_START_S)  # a new cluster's tracker is sure by then
        with suppress(NotFoundError, WithdrawnError):
            oid = (
                await resolve_revision(name, node.store, names, is_polling=True, has_fallback=True)
            ).record.oid
        if trackers and not await node.naming.settling.is_any_settled(trackers & answered):
            raise TemporaryError(
                f"the tracker is away or has just started, so the newest version of {name} is not certain",
                hint="upload again later",
            )
        return oid

    async def model(self, record: NameRecord) -> Model:
        """Reads the files of a version. A list that this machine lacks is fetched, and not stored."""
        if record.kind != "tree":
            hint = f"put it into a directory, and type: megalfs publish DIRECTORY --name {main_name(record.name)}"
            raise UsageError(f"{record.name} is a single file, and a model is a directory", hint=hint)
        async with self._here(record.oid, record.size, PUBLIC):  # the readers of its senders narrow that
            return await asyncio.to_thread(self.read, record.oid)

    async def content(self, wanted: WantedFile) -> bytes:
        """The bytes of a small file, such as an index."""
        return await self.small_file(wanted.oid, wanted.file.size, wanted.reasons)

    async def small_file(self, oid: Oid, size: int, reasons: Reasons) -> bytes:
        """As `content`, by the oid."""
        async with self._here(oid, size, reasons):
            return await asyncio.to_thread(self._node.store.read_bytes, oid, bytes_max=SMALL_BYTES_MAX)

    @asynccontextmanager
    async def _here(self, oid: Oid, size: int, reasons: Reasons) -> AsyncIterator[None]:
        """Has a blob in the store while the block runs."""
        store = self._node.store
        async with self._node.swarms.turn(oid):
            with TemporaryDirectory(prefix="megalfs-") as directory, ExitStack() as stack:
                if not await asyncio.to_thread(store.holds, oid):
                    path = await asyncio.to_thread(Path(directory, str(oid)).resolve)
                    stack.callback(forget_files, store, {path: oid})
                    await self.fetch(oid, size, path, reasons)
                yield

    async def fetch(self, oid: Oid, size: int, path: Path, reasons: Reasons) -> None:
        """Pulls one blob from the cluster."""
        settings = self._node.settings
        request = PullRequest(
            oid=oid, target=path, name=path.name, size=size, sources=settings.sources, reasons=reasons,
            is_secret=True, uses_lan=settings.discover,
        )  # fmt: skip
        self._node.access.scope.add([oid])
        await Pull(self._node, request).run()

    async def names(self) -> list[str]:
        """The directories of reserved owners, with their channels and labels, as far as the members answer."""
        known = await asyncio.to_thread(self._node.rulings.passed_on)
        records = (each.record for each, ruling in known if each == ruling.current)
        found = {each.name for each in records if each.kind == "tree" and not each.is_withdrawn}
        if self._listed is not None:
            with suppress(MegalfsError):
                found.update(await self._listed())
        return sorted(each for each in found if "/" in each and is_reserved(self._node.hub_owners, each))

    async def revisions(self, name: str) -> list[str]:
        """The channels and labels of a name."""
        return [rev for main, rev in map(split_revision, await self.names()) if main == name and rev]

    async def is_label(self, name: str) -> bool:
        """Whether `NAME@REV` is a label."""
        remarks = await asyncio.to_thread(read_remarks, self._node.store.root, name)
        for reply in (
            [] if self._node.cluster.is_alone else await self._names().members.histories(WantedHistory(name))
        ):
            with suppress(MegalfsError):
                remarks += map(read_remark, reply.found.remarks)
        return any(each.content.name == name and each.content.is_of_label for each in remarks)

    def _names(self) -> Names:
        node, sources = self._node, self._node.settings.sources
        neighbours = node.neighbours.heard if node.settings.discover and not sources else no_neighbours
        return Names(
            node.naming, replace(sources, strangers=frozenset(map(str, sources.peers))), neighbours=neighbours
        )

    async def _resolve(self, name: str) -> NameRecord:
        return (await resolve_revision(name, self._node.store, self._names(), is_polling=True)).record

    def read(self, oid: Oid) -> Model:
        """As `model`, for a list of files that is here. Blocks."""
        store = self._node.store
        entries = Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX)).entries
        files = {
            each.path: HfFile(each.path, each.size, str(each.oid)[:COMMIT_DIGITS], each.oid)
            for each in entries
        }
        wanted = PUBLIC if self._node.settings.share else PUBLIC | NO_SHARE
        return Model(oid, files, store.access.for_files_of(oid, wanted))
