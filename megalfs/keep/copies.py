"""Asks machines for whole copies, and keeps a member from deleting the last one of a name's version.

A copy without a subscription tells other machines that it is leaving. Only then does its node ask for another copy. So
of two machines that drop a name at once, both may keep their files, but not both delete them.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import Meta, Struct

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.lookup import Names, WithdrawnError, resolve_revision
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.health import Trouble
from megalfs.engine.protocol.names import NameRecord, main_name
from megalfs.engine.protocol.orders import Machine
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.store.holdings import has_whole
from megalfs.engine.store.published_paths import total_size
from megalfs.engine.store.snapshots import live_directory
from megalfs.engine.swarm.announcer import PEERS_PER_ANSWER_MAX
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker, Digest32
from megalfs.errors import MegalfsError
from megalfs.keep.core.keep import ID_DIGITS, VERSIONS, Version, has_publisher, without_channel
from megalfs.keep.core.ordered import is_dropped_by_force
from megalfs.keep.ledger import Ledger
from megalfs.stored.counting import counted, look_at
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.link import Kind
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.calls import Calls
    from megalfs.syntax.hostport import HostPort


ASK_AGAIN_S = 30.0
ANSWER_LASTS_S = 10.0
TOPIC = "last copies"


class _CompleteQuery(Struct):
    """Asks whether a node has a whole blob, including all files if it is a directory."""

    oid: Digest32
    kind: Literal["blob", "tree"]


class WholeCopy(Struct):
    """Whether a copy is complete. If so: the machine, the size of all files, and whether only `keep` holds it.

    Attributes:
        is_live: it is a snapshot of `publish --live`.
        is_leaving: only `keep` holds it, and no subscription is on it any more.
    """

    name: Annotated[str, Meta(max_length=255)]
    is_whole: bool
    size: int = 0
    is_only_kept: bool = False
    is_live: bool = False
    is_leaving: bool = False


WHOLE = RemoteCall("whole", _CompleteQuery, WholeCopy, Callers.ANYONE)


class WholeCopies(Struct):
    """The copies of a version.

    Attributes:
        is_partial_list: a tracker did not answer, or named only some holders.
    """

    own: WholeCopy
    others: list[WholeCopy]
    is_partial_list: bool


async def answer_whole(node: PeerNode, asker: Asker, wanted: _CompleteQuery) -> WholeCopy:
    """Handles `whole`."""
    oid = Oid(wanted.oid)

    def look() -> WholeCopy:
        if node.may_read(asker.key, oid) and has_whole(node.store, oid, wanted.kind):
            return WholeCopy(
                host_name()[:255],
                True,
                total_size(node.store, oid, wanted.kind),
                _is_only_kept(node.store, oid, wanted.kind),
                _is_live(node.store, oid),
            )
        return WholeCopy("", False)

    copy = await for_asker(look)
    if copy.is_only_kept:
        kept = (each.have_version or each.version for each in node.keeping().kept if each.have)
        copy.is_leaving = not any(digits and str(oid).startswith(digits) for digits in kept)
    return copy


def _is_only_kept(store: Store, oid: Oid, kind: str) -> bool:
    """Whether some file of a whole copy lies only among the versions of kept names."""
    tree = Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX)) if kind == "tree" else None
    return not all(
        any(
            VERSIONS not in place.path.parts and store.holds(each, at=place.path)
            for place in store.index.each_place(each)
        )
        for each in ([oid] if tree is None else (entry.oid for entry in tree.entries))
    )


def _is_live(store: Store, oid: Oid) -> bool:
    blob, live = store.find(oid), live_directory(store.root)
    paths = [] if blob is None else [*blob.directories, *(each.path for each in blob.places)]
    return any(each.is_relative_to(live) for each in paths)


async def has_tree(calls: Calls, session: Session, oid: Oid) -> bool:
    """Asks a connected node whether it has all files of a directory."""
    return (await calls.ask_session(session, WHOLE, _CompleteQuery(oid.raw, "tree"))).is_whole


async def whole_copies(node: PeerNode, oid: Oid, kind: Kind) -> WholeCopies:
    """Asks the peers, and the machines that the trackers list."""
    wanted = _CompleteQuery(oid.raw, kind)
    endpoints: dict[HostPort, None] = dict.fromkeys(node.settings.peers)
    is_partial_list = False
    ask = partial(node.announcer.ask, oid=oid)
    for listed in (await ask_all(node.peers, node.settings.trackers, ask, is_enough=bool)).values():
        if isinstance(listed, MegalfsError):
            is_partial_list = True
        else:
            endpoints |= dict.fromkeys(listed)
            is_partial_list |= len(listed) >= PEERS_PER_ANSWER_MAX - 1  # this node is left out
    own = await answer_whole(node, Asker(node.key.public, node.peers.instance, ""), wanted)
    answers = await ask_all(node.peers, endpoints, lambda at: node.calls.ask(at, WHOLE, wanted))
    others = [each for each in answers.values() if isinstance(each, WholeCopy) and each.is_whole]
    return WholeCopies(own, others, is_partial_list)


class LastCopies:
    """Decides whether versions without a subscription may go. The questions to other machines hold up no plan."""

    def __init__(self, node: PeerNode, ledger: Ledger, tasks: Tasks, machine: Callable[[], Machine]) -> None:
        self._node = node
        self._ledger = ledger
        self._tasks = tasks
        self._machine = machine
        self._forced: set[str] = set()  # all by the paths of versions
        self._asking: set[str] = set()
        self._free_until: dict[str, float] = {}
        self._held_until: dict[str, float] = {}

    async def last_of(self, names: Collection[str]) -> Version | None:
        """A last copy that would go with the unnamed subscriptions to some names."""
        staying = {
            each.location
            for each in self._ledger.subscriptions()
            if each.who or each.follows or each.listed_in
        }
        for version in self._ledger.notes.versions:
            is_dropped = version.name in names and version.location not in staying
            if is_dropped and self._is_guarded(version) and await self._is_last(version):
                return version
        return None

    def force(self, names: Collection[str]) -> set[str]:
        """Lets the present versions of some names go. Returns the names of those that were held back."""
        versions = [each for each in self._ledger.notes.versions if each.name in names]
        self._forced.update(each.path for each in versions)
        return {each.name for each in versions if each.path in self._held_until}

    def may_go(self, version: Version) -> bool:
        """False until another machine has answered. That wakes the keeper."""
        is_replaced = any(
            each.location == version.location and not each.who for each in self._ledger.subscriptions()
        )
        if is_replaced or not self._is_guarded(version) or self._is_forced(version):
            return True
        now = asyncio.get_running_loop().time()
        if now < self._free_until.pop(version.path, now):
            return True
        if version.path not in self._asking and now >= self._held_until.get(version.path, now):
            self._asking.add(version.path)
            self._tasks.start(self._ask(version))
        return False

    def follow(self, unneeded: Sequence[Version]) -> None:
        """Forgets the versions that are gone or needed again, and shows those that are held back."""
        paths = {each.path for each in unneeded}
        self._forced &= {each.path for each in self._ledger.notes.versions}
        self._free_until = {path: until for path, until in self._free_until.items() if path in paths}
        self._held_until = {path: until for path, until in self._held_until.items() if path in paths}
        if held := sorted({each.name for each in unneeded if each.path in self._held_until}):
            names = escape_for_terminal(" ".join(held[:4]))
            text = (
                f"it has the last copy of {names}, which stays; megalfs drop {names} --force deletes it there"
            )
            self._node.troubles[TOPIC] = Trouble(text).shortened()
        else:
            self._node.troubles.pop(TOPIC, None)

    def _is_guarded(self, version: Version) -> bool:
        return version.is_whole and has_publisher(version.name) and not self._node.cluster.is_alone

    def _is_forced(self, version: Version) -> bool:
        orders = self._node.orders
        if orders is not None and is_dropped_by_force(orders.book.orders, self._machine(), version):
            return True
        return version.path in self._forced

    async def _ask(self, version: Version) -> None:
        try:
            is_last = await self._is_last(version)
        finally:
            self._asking.discard(version.path)
        now = asyncio.get_running_loop().time()
        if is_last:
            self._held_until[version.path] = now + ASK_AGAIN_S
        else:
            self._held_until.pop(version.path, None)
            self._free_until[version.path] = now + ANSWER_LASTS_S
        self._ledger.wake.set()

    async def _is_last(self, version: Version) -> bool:
        node, oid = self._node, Oid.parse(version.oid)
        copies = await whole_copies(node, oid, version.kind)
        if not (copies.own.is_whole and copies.own.is_only_kept):
            return False
        if any(not each.is_leaving for each in copies.others) or self._is_kept_otherwise(version):
            return False
        try:
            record = await self._record_of(version.name)
            if record is None or record.oid != oid:
                return False
            stored = counted(await look_at(node, main_name(version.name)))
        except MegalfsError:
            return True  # nobody says that the name has moved on, or that holders have its files
        if any(each.oid == version.oid and (each.copies or each.bucket) for each in stored):
            return False
        return not await asyncio.to_thread(has_origin, node.settings.origins, oid, record.size)

    def _is_kept_otherwise(self, version: Version) -> bool:
        """Whether a subscription to another name or directory has the same version here."""
        followed = {each.location for each in self._ledger.subscriptions()} - {version.location}
        versions = self._ledger.notes.versions
        return any(
            each.oid == version.oid and each.is_whole and each.location in followed for each in versions
        )

    async def _record_of(self, name: str) -> NameRecord | None:
        """None if the name is withdrawn. A channel that has ended stands for its main name."""
        node = self._node
        for each in dict.fromkeys((name, without_channel(name))):
            with suppress(WithdrawnError):  # nobody asks for its version any more
                return (
                    await resolve_revision(each, node.store, Names(node.naming, node.settings.sources))
                ).record
        return None


def refusal_of(version: Version) -> tuple[str, str]:
    """Why `drop` refuses, and its hint."""
    name = escape_for_terminal(version.name)
    return (
        f"no other machine answers that it has the version {version.oid[:ID_DIGITS]} of '{name}'",
        f"keep it on another machine first, type megalfs unpublish {name}, or pass --force",
    )


def has_origin(origins: Sequence[str], oid: Oid, size: int) -> bool:
    """A bucket is asked. A web server counts without that. Blocks."""
    from megalfs.engine.net.web.s3 import Bucket

    for url in origins:
        with suppress(MegalfsError):  # a bucket that does not answer is no copy
            if not url.startswith(S3_SCHEME) or Bucket(url).has(oid, size):
                return True
    return False
