"""Answers the questions that only cluster members may ask: which members run, which have signed a name, and which
files are published under a file name.

A tracker knows that a key is a member's once that key has connected. A publisher may be offline when its tracker
restarts, so each member that knows the owner announces an id that vouches for it. Such ids, and those of file names,
travel like private blobs: only a tracker of the cluster gets them, and it shows them only to members.
"""

import asyncio
import hashlib
from collections.abc import Set
from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import Meta, Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.names import SignedName, main_name
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.store.name_owners import NameOwners
from megalfs.engine.store.published_paths import published_as, published_ids
from megalfs.engine.swarm.announcer import Provider
from megalfs.engine.swarm.calls import Asker, Calls, Digest32
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.names.answers import NameAnswers
    from megalfs.engine.names.secrecy import Secrecy
    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.announcer import Announcer

FILES_PER_ANSWER_MAX = 64
MEMBERS_MAX = 8192
ASKED_MAX = 16  # names at a time; a node allows 64 open calls per peer


class WantedOfMembers(Struct):
    """`member-names`: the members' records of a name and of its main name. `published`: the files of a file name."""

    name: Annotated[str, Meta(max_length=255)]


class MemberRecords(Struct):
    """Signed name records, and those of their keys that a member has as the name's owner."""

    records: Annotated[list[bytes], Meta(max_length=NAMES_PER_ANSWER_MAX)]
    followed: Annotated[list[Digest32], Meta(max_length=NAMES_PER_ANSWER_MAX)] = []


class MemberList(Struct):
    """The answer to `members`: the hosts and ports of those that announce themselves to a tracker."""

    endpoints: Annotated[list[tuple[str, int]], Meta(max_length=MEMBERS_MAX)]


class MemberFile(Struct):
    """A published file or directory. `size` is the total of its files."""

    oid: Digest32
    kind: Literal["blob", "tree"]
    size: Annotated[int, Meta(ge=0)]


class MemberFiles(Struct):
    """What one machine has published under a file name."""

    machine: Annotated[str, Meta(max_length=255)]
    files: Annotated[list[MemberFile], Meta(max_length=FILES_PER_ANSWER_MAX)]


MEMBER_NAMES = RemoteCall("member-names", WantedOfMembers, MemberRecords, Callers.MEMBERS)
MEMBERS = RemoteCall("members", WantedOfMembers, MemberList, Callers.MEMBERS)
PUBLISHED = RemoteCall("published", WantedOfMembers, MemberFiles, Callers.MEMBERS)


def _voucher(name: str, key: NodeKey) -> Oid:
    return Oid(hashlib.sha256(b"megalfs member's name\0" + key.raw + main_name(name).encode()).digest())


class MemberAnswers:
    """What one node tells the other members."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        announcer: Announcer,
        names: NameAnswers,
        *,
        cluster: Cluster,
        access: Secrecy,
    ) -> None:
        self._store = store
        self._settings = settings
        self._announcer = announcer
        self._names = names
        self._cluster = cluster
        self._access = access
        self._owners = NameOwners(store.root)
        self.turns = asyncio.Semaphore(ASKED_MAX)  # for this node's own questions
        if not cluster.is_alone:
            announcer.add(Provider(for_members=self._ids))

    def serve(self, calls: Calls) -> None:
        """Registers the handlers for the requests of other nodes."""
        calls.serve(MEMBER_NAMES, self.signed)
        calls.serve(PUBLISHED, self.published)
        calls.serve(MEMBERS, self.listed)

    def _ids(self) -> set[Oid]:
        """The ids to announce to the cluster's trackers. Blocks."""
        owners = self._owners.all() if self._settings.follows_members else []
        vouchers = {_voucher(each.name, each.key) for each in owners if each.is_member}
        return vouchers | published_ids(self._store.root)

    async def listed(self, asker: Asker, _: WantedOfMembers) -> MemberList:
        """The members that this node tracks."""
        found = await for_asker(self._announcer.members, asker.host)
        return MemberList([(each.host, each.port) for each in found[:MEMBERS_MAX]])

    async def signed(self, asker: Asker, wanted: WantedOfMembers) -> MemberRecords:
        """The records that members and the operator have signed."""
        found, followed = await for_asker(self.records_of, wanted.name, self._cluster.members, asker.key)
        return MemberRecords([each.encode() for each in found], [key.raw for key in followed])

    def records_of(
        self, name: str, members: Set[NodeKey], asker: NodeKey
    ) -> tuple[list[SignedName], set[NodeKey]]:
        """As `signed`, parsed. Followed keys come first, so that no member can crowd them out. Blocks."""
        owner = self._owners.of(name) if self._settings.follows_members else None
        followed = {owner.key} if owner is not None and owner.is_member else set()
        ruling = followed | ({operator} if (operator := self._settings.operator_key) else set())
        ruling |= self._cluster.shared_keys(name)
        found = [
            signed
            for each in dict.fromkeys([main_name(name), name])
            for signed in self._names.names_of(
                each, asker=asker, keys=members | ruling, is_any=True, of_members=True
            )
        ]
        followed |= {
            each.key for each in found if self._announcer.is_announced_by_member(_voucher(name, each.key))
        }
        ruling |= {each.key for each in found if each.record.is_shared and not each.record.is_echo}
        found = [each for each in found if each.key in members or each.key in ruling or each.key in followed]
        found = [each for each in found if not each.record.is_echo or each.key in self._settings.trusted_keys]
        found = sorted(found, key=lambda each: each.key not in followed | ruling)[:NAMES_PER_ANSWER_MAX]
        return found, followed & {each.key for each in found}

    async def published(self, asker: Asker, wanted: WantedOfMembers) -> MemberFiles:
        """The files that are published here under a file name."""
        return await for_asker(self._published, asker.key, wanted.name)

    def _published(self, asker: NodeKey, name: str) -> MemberFiles:
        found = [
            each for each in published_as(self._store, name) if self._access.may_describe(asker, each.oid)
        ]
        files = [MemberFile(each.oid.raw, each.kind, each.size) for each in found]
        return MemberFiles(host_name()[:255], files[:FILES_PER_ANSWER_MAX])
