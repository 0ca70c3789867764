"""Asks machines whether they have a whole copy of a version now. A tracker's list only says whom to ask."""

from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import Meta, Struct

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.store.holdings import has_whole
from megalfs.engine.store.published_paths import total_size
from megalfs.engine.store.snapshots import live_directory
from megalfs.engine.swarm.announcer import PEERS_PER_ANSWER_MAX
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker, Digest32
from megalfs.errors import MegalfsError
from megalfs.keep.core.keep import VERSIONS

if TYPE_CHECKING:
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.link import Kind
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.calls import Calls
    from megalfs.syntax.hostport import HostPort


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
