"""Resolves the id and the revision of a model to a version of a published name, and reads its list of files."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import dropwhile
from typing import TYPE_CHECKING, Any, NoReturn

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.histories import WantedHistory
from megalfs.engine.names.lookup import Names, WithdrawnError, resolve_revision
from megalfs.engine.names.refusal import UnsureError
from megalfs.engine.names.settling import RESTART_S
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.names import main_name, parse_name
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.protocol.revisions import MAIN, chooses_version, is_waiting, split_revision
from megalfs.engine.store.name_history import read_remarks
from megalfs.engine.store.reasons import CLUSTER, NO_SHARE, PUBLIC, Reasons
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError, UsageError
from megalfs.hub.client import SMALL_BYTES_MAX, Hub
from megalfs.hub.core.owners import is_reserved
from megalfs.hub.core.values import Commit, HfFile, HfRepo
from megalfs.stored.reading import borrowed
from megalfs.stored.saves import Saves
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.names import NameRecord
    from megalfs.hub.wanted import WantedFile

COMMIT_DIGITS = 40
THE_CLUSTER = "the cluster"  # stands for the URL in messages, and leads nowhere
OFFERED_MAX = 100_000
# A tracker that has just started is sure of all names after this time.
_SETTLING = Patience(RESTART_S + 5, pause_s_max=0.5)

type VersionsOf = Callable[
    [str, str], Awaitable[dict[str, Any]]
]  # what `megalfs versions` shows of a name and digits


class UnknownRevisionError(NotFoundError):
    """A name is published, but has no such revision."""


class RefusedRequestError(UsageError):
    """A refusal for which clients expect a certain status, and perhaps a code."""

    def __init__(self, status: int, text: str, code: str = "") -> None:
        super().__init__(text)
        self.status, self.code = status, code


class ServedModel(Struct, frozen=True):
    """One version of a name.

    Attributes:
        files: by path. Each has its oid, as the Hub's large files have.
        reasons: for new copies of the files, so that they keep the name's readers.
        seq: that of its record, in seconds since 1970.
    """

    oid: Oid
    files: dict[str, HfFile]
    reasons: Reasons
    executables: frozenset[str] = frozenset()
    seq: int = 0

    @property
    def commit(self) -> str:
        """The first digits of the version."""
        return str(self.oid)[:COMMIT_DIGITS]


EMPTY = ServedModel(Oid(bytes(32)), {}, CLUSTER)  # a repository before its first commit


class ClusterHub(Hub, frozen=True):
    """Stands for the Hub of one version. It sends no request, so only nodes are sources."""

    model: ServedModel | None = None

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
    """The models of one node. Owned by the event loop.

    Attributes:
        empty: the repositories and branches that clients have created here, and that have no commit yet.
        offered: the sizes of the blobs that clients have lately asked about. A commit may copy them.
    """

    def __init__(
        self,
        node: PeerNode,
        listed: Callable[[], Awaitable[Iterable[str]]] | None = None,
        versions: VersionsOf | None = None,
    ) -> None:
        """
        Args:
            listed: asks all members for the names of their directories.
        """
        self._node, self._listed, self._versions = node, listed, versions
        self.empty: set[tuple[HfRepo, str]] = set()
        self.offered: dict[str, int] = {}

    def offer(self, files: Iterable[HfFile]) -> None:
        """Adds to `offered`."""
        if len(self.offered) > OFFERED_MAX:
            self.offered.clear()
        self.offered |= {each.etag: each.size for each in files}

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
        names = self.spellings(repo)
        for name in names:
            with suppress(NotFoundError, WithdrawnError):  # the next spelling may be it
                return await self._resolve(revision_name(name, revision))
        if revision != MAIN:
            for name in names:
                if record := await self._version_of_a_channel(name, revision):
                    return record
                if (repo, MAIN) in self.empty or await self.published(name) is not None:
                    raise UnknownRevisionError(
                        f"{name} has no revision {revision!r}", hint=f"megalfs versions {name}"
                    )
        hint = f"megalfs publish DIRECTORY --name {names[0]}"
        raise NotFoundError(f"the cluster has no model {repo.name}", hint=hint)

    async def _version_of_a_channel(self, name: str, revision: str) -> NameRecord | None:
        if chooses_version(f"{name}@{revision}"):
            for channel in await self.revisions(name):
                record = await self.published(f"{name}@{channel}")
                if record is not None and str(record.oid).startswith(revision):
                    return record
        return None

    async def published(self, name: str) -> NameRecord | None:
        """The record of a name, channel or label; None if it is absent or withdrawn. It waits for a new tracker."""
        with suppress(NotFoundError, WithdrawnError):  # that is the answer
            return await Retries(_SETTLING, is_passing=_is_starting).run_async(lambda: self._resolve(name))
        return None

    async def is_empty(self, repo: HfRepo, revision: str) -> bool:
        """Whether a client has created a repository or a branch here, and no machine has given it a commit."""
        return (repo, revision) in self.empty and await self.published(
            await self.name_of(repo, revision)
        ) is None

    async def name_of(self, repo: HfRepo, revision: str) -> str:
        """The name of a branch or a tag, in the spelling that is published already."""
        names = self.spellings(repo)
        for name in names:
            if len(names) > 1 and await self.published(name) is not None:
                return revision_name(name, revision)
        return revision_name(names[0], revision)

    async def movable(self, repo: HfRepo, revision: str) -> str:
        """As `name_of`. Raises MegalfsError, with the remedy, unless this machine may move that name."""
        if is_waiting(revision):
            raise UsageError(f"the channel {revision!r} holds unfinished uploads", hint="choose another one")
        name = await self.name_of(repo, revision)
        await in_daemon_thread(signer_for(self._node.settings).check, self._node.store, name)
        return name

    async def confirmed(self, name: str) -> NameRecord | None:
        """As `published`, for a commit to build on.

        Raises:
            TemporaryError: no tracker has confirmed it, so another member may have a newer one.
        """
        return await Retries(_SETTLING, is_passing=_is_starting).run_async(lambda: self._confirm(name))

    async def _confirm(self, name: str) -> NameRecord | None:
        node, answered, record = self._node, set[object](), None

        def note(source: object, error: MegalfsError | None) -> None:
            if error is None or isinstance(error, OwnNodeError):
                answered.add(source)

        names = replace(self._names(), asked=note)
        trackers = set(map(endpoint_of, names.sources.trackers))
        was_settled = not trackers or await node.naming.settling.is_any_settled(trackers)
        with suppress(NotFoundError, WithdrawnError):  # the commit then begins the name
            record = (
                await resolve_revision(name, node.store, names, is_polling=True, has_fallback=True)
            ).record
        if trackers and not (was_settled and await node.naming.settling.is_any_settled(trackers & answered)):
            error = UnsureError(
                f"the tracker is away or has just started, so the newest version of {name} is not certain",
                hint="upload again later",
            )
            error.is_starting = bool(trackers & answered)
            raise error
        return record

    async def model(self, record: NameRecord) -> ServedModel:
        """Reads the files of a version. A list that this machine lacks is fetched, and not stored."""
        if record.kind != "tree":
            hint = f"put it into a directory, and type: megalfs publish DIRECTORY --name {main_name(record.name)}"
            raise UsageError(f"{record.name} is a single file, and a model is a directory", hint=hint)
        if await asyncio.to_thread(self._is_pruned, record):
            raise UnknownRevisionError(
                f"the version {str(record.oid)[:12]} of {main_name(record.name)} is removed"
            )
        async with borrowed(
            self._node, record.oid, record.size, PUBLIC
        ):  # the readers of its senders narrow that
            return replace(await asyncio.to_thread(self.read, record.oid), seq=record.seq)

    def _is_pruned(self, record: NameRecord) -> bool:
        """Whether `prune` has removed a version, and this machine has no kept copy of it. Blocks."""
        store = self._node.store
        with suppress(MegalfsError):  # keep_dir may be another user's
            book = Saves(store, self._node.settings).book(main_name(record.name))
            return book.removal_of(str(record.oid), record.seq) is not None and not store.holds(record.oid)
        return False

    async def history(self, record: NameRecord) -> list[dict[str, Any]]:
        """A version and those before it, as `megalfs versions` has them. A channel goes on with its main name."""
        found = _from(await self._versions_of(record.name), str(record.oid))
        if found and main_name(record.name) != record.name:
            found[-1:] = (
                _from(await self._versions_of(main_name(record.name)), found[-1]["oid"]) or found[-1:]
            )
        return [each for each in found if not each["removed"]]

    async def storage(self, record: NameRecord) -> str:
        """The kind of a version. Raises UnknownRevisionError if it is removed."""
        found = await self._versions_of(record.name, str(record.oid))
        if any(each["removed"] and not each["machines"] for each in found):
            raise UnknownRevisionError(
                f"the version {str(record.oid)[:12]} of {main_name(record.name)} is removed"
            )
        return next((str(each["storage"]) for each in found), "in place")

    async def _versions_of(self, name: str, digits: str = "") -> list[dict[str, Any]]:
        return [] if self._versions is None else list((await self._versions(name, digits))["versions"])

    async def content(self, wanted: WantedFile) -> bytes:
        """The bytes of a small file, such as an index."""
        return await self.small_file(wanted.oid, wanted.file.size, wanted.reasons)

    async def small_file(self, oid: Oid, size: int, reasons: Reasons) -> bytes:
        """As `content`, by the oid."""
        async with borrowed(self._node, oid, size, reasons):
            return await asyncio.to_thread(self._node.store.read_bytes, oid, bytes_max=SMALL_BYTES_MAX)

    async def names(self) -> list[str]:
        """The directories of reserved owners, with their channels and labels, as far as the members answer."""
        known = await asyncio.to_thread(self._node.rulings.passed_on)
        records = (each.record for each, ruling in known if each == ruling.current)
        found = {each.name for each in records if each.kind == "tree" and not each.is_withdrawn}
        if self._listed is not None:
            with suppress(MegalfsError):  # the names that this root knows remain
                found.update(await self._listed())
        return sorted(each for each in found if "/" in each and is_reserved(self._node.hub_owners, each))

    async def revisions(self, name: str) -> list[str]:
        """The channels and labels of a name."""
        return [rev for main, rev in map(split_revision, await self.names()) if main == name and rev]

    async def is_label(self, name: str) -> bool:
        """Whether `NAME@REV` is a label."""
        remarks = await asyncio.to_thread(read_remarks, self._node.store.root, name)
        if not self._node.cluster.is_alone:
            for reply in await self._names().members.histories(WantedHistory(name)):
                with suppress(MegalfsError):  # a forged remark counts as none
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

    def read(self, oid: Oid) -> ServedModel:
        """As `model`, for a list of files that is here. Blocks."""
        store = self._node.store
        entries = Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX)).entries
        files = {
            each.path: HfFile(each.path, each.size, str(each.oid)[:COMMIT_DIGITS], each.oid)
            for each in entries
        }
        wanted = PUBLIC if self._node.settings.share else PUBLIC | NO_SHARE
        return ServedModel(
            oid,
            files,
            store.access.for_files_of(oid, wanted),
            frozenset(each.path for each in entries if each.is_executable),
        )


def _is_starting(error: MegalfsError) -> bool:
    return isinstance(error, UnsureError) and error.is_starting


def _from(versions: list[dict[str, Any]], oid: str) -> list[dict[str, Any]]:
    """A version of a list, and those after it."""
    return list(dropwhile(lambda each: each["oid"] != oid, versions))
