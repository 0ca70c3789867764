"""States what `keep` needs from a source of versions: publishers, the Hub, or catalogs.

Each source gives the newest version of a name as a signed record. The Hub and catalogs have no publisher, so this node
makes a tree of their files and signs it for itself. All versions are then fetched, switched and removed in one way.
"""

# ruff: noqa: ARG002, B027 - the defaults ignore their arguments, or do nothing

import hashlib
import time
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, NamedTuple

from megalfs.engine.chunk.tree import Tree
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import NameRecord, SignedName

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping, Set

    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.protocol.health import Kept
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.pull.options import PullOptions
    from megalfs.keep.core.keep import Version
    from megalfs.syntax.node_key import NodeKey

    Admit = Callable[[Mapping[Oid, int]], Awaitable[None]]

VALID_S = 365 * 86400


class Silence(NamedTuple):
    """A source has not answered since a time, so it may have a newer version."""

    since: int
    who: str  # the words before "answered"


class Follower(ABC):
    """One kind of source. Methods run on the event loop. Their defaults suit a source that needs nothing more."""

    @abstractmethod
    async def newest(self, name: str, *, asks_buckets: bool) -> SignedName:
        """The current version of a name. Raises MegalfsError.

        Args:
            asks_buckets: whether it may look for a published record in buckets, where each request costs money.
        """

    @abstractmethod
    def silence(self, version: Version) -> Silence | None:
        """None while the source of newer versions answers."""

    def is_unanswered(self, version: Version) -> bool:
        """As `silence`, but from the first request that has failed."""
        return False

    def follow_only(self, names: Collection[str]) -> None:
        """Gets all of its names before each poll, and stops the work for others."""

    async def due(self, names: Set[str], *, asks_buckets: bool) -> Set[str]:
        """Those of its names that a poll must look up."""
        return names

    def ask_again(self, name: str) -> None:
        """Makes the next call of `newest` ask the source, since a command waits for it."""

    def trusts(self, name: str, key: NodeKey) -> bool:
        """Whether the records of a key still count for a name."""
        return True

    def was_published(self, name: str) -> bool:
        """False for a channel or a label of which no record is known, not even a withdrawn one."""
        return True

    def signers(self, name: str) -> tuple[str, ...]:
        """As `Kept.signers`."""
        return ()

    def is_private(self, name: str) -> bool:
        """Whether the source wants a name kept from other machines."""
        return False

    def selects(self, name: str) -> Callable[[str], bool] | None:
        """Whether a path of a model counts for a name. None if all do."""
        return None

    def shown(self, state: Kept) -> Kept:
        """Adds the work on a version that has no record yet to a name's state."""
        return state

    def for_pull(self, version: Version, options: PullOptions) -> PullOptions:
        """Adds the origins and the readers of a version's files to the options of its pull."""
        return options

    async def prepare(self, version: Version, admit: Admit) -> dict[Oid, bytes]:
        """Stores the blobs of a version that only this node has, unless `admit` refuses its files.

        Returns:
            The contents that the pull writes itself.
        """
        return {}

    async def fetched(self, version: Version) -> None:
        """Called when a version is whole."""

    def failed(self, version: Version) -> None:
        """Called when the fetch of a version has failed."""

    async def close(self) -> None:
        """Stops all work. It resumes at the next start."""


def sign_tree(
    key: SigningKey, name: str, entries: list[TreeEntry], last: SignedName | None = None
) -> tuple[SignedName, bytes]:
    """Makes a version of a source's files. Returns its record and its tree. Equal files keep the `last` record."""
    content = Tree.of(entries).encode()
    oid = Oid(hashlib.sha256(content).digest())
    if last is not None and last.record.oid == oid:
        return last, content
    now = int(time.time())  # noqa: TID251 - a date, as every publisher signs one
    record = NameRecord(
        name=name, oid=oid, size=len(content), manifest=None, kind="tree", seq=now, expires=now + VALID_S
    )
    return SignedName.sign(key, record), content
