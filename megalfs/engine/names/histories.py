"""Tells members the earlier records of a name, and their remarks. A tracker also takes those of a publisher.

So a version keeps its history when its publisher is gone, and an operator needs no node to roll a name back.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker, for_waiting_asker
from megalfs.engine.protocol.names import SignedName, parse_name
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.store.name_history import (
    read_history,
    read_remarks,
    remarks_on,
    remember_name,
    remember_remarks,
)
from megalfs.engine.store.name_owners import NameOwners
from megalfs.engine.swarm.calls import Digest32
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.calls import Asker
    from megalfs.syntax.node_key import NodeKey

LAST_REMARKS = 8
LINES_MAX = 150  # of records and of remarks; together they fit into a call
Lines = Annotated[list[bytes], Meta(max_length=LINES_MAX)]


class WantedHistory(Struct):
    """`history`: the `last` records and remarks of a name.

    Attributes:
        record, remark: a new pair, signed by the caller or the operator.
    """

    name: Annotated[str, Meta(max_length=255)]
    last: Annotated[int, Meta(ge=1, le=LINES_MAX)] = LINES_MAX
    record: bytes = b""
    remark: bytes = b""


class History(Struct):
    """What one machine has seen of a name."""

    machine: Annotated[str, Meta(max_length=255)]
    records: Lines
    remarks: Lines

    def signed(self, name: str) -> list[SignedName]:
        """The records, if all of them are valid ones of a name."""
        with suppress(MegalfsError):
            return [SignedName.parse(line, name=name) for line in self.records]
        return []


HISTORY = RemoteCall("history", WantedHistory, History, Callers.MEMBERS)


class WantedRemarks(Struct):
    """`remarks`: what is said of one version of a name."""

    name: Annotated[str, Meta(max_length=255)]
    oid: Digest32


class Remarks(Struct):
    """A member also gets the name's last remarks. Another reader of the version gets only those with a step."""

    lines: Lines


REMARKS = RemoteCall("remarks", WantedRemarks, Remarks, Callers.ANYONE)


class Histories:
    """One for each node."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        cluster: Cluster,
        on_new: Callable[[SignedName], None],
        may_read: Callable[[NodeKey, Oid], bool],
    ) -> None:
        """
        Args:
            on_new: called by a thread with each new record of the operator or of a shared name.
        """
        self._store = store
        self._settings = settings
        self._cluster = cluster
        self._on_new = on_new
        self._may_read = may_read

    async def answer(self, asker: Asker, wanted: WantedHistory) -> History:
        """Handles `history`."""
        return await for_asker(self._answer, asker.key, wanted)

    async def answer_remarks(self, asker: Asker, wanted: WantedRemarks) -> Remarks:
        """Handles `remarks`."""
        return await for_waiting_asker(self._remarks, asker.key, parse_name(wanted.name), Oid(wanted.oid))

    def _remarks(self, asker: NodeKey, name: str, oid: Oid) -> Remarks:
        root, is_member = self._store.root, self._cluster.has(asker)
        found = (
            remarks_on(root, name, str(oid))[:LAST_REMARKS] if is_member or self._may_read(asker, oid) else []
        )
        if is_member:
            return Remarks([each.line for each in (*read_remarks(root, name, last=LAST_REMARKS), *found)])
        return Remarks([each.line for each in found if each.content.step is not None])

    def _answer(self, asker: NodeKey, wanted: WantedHistory) -> History:
        root, name = self._store.root, parse_name(wanted.name)
        if wanted.record:
            self._take(asker, SignedName.parse(wanted.record, name=name), wanted.remark)
        records = dict.fromkeys([*read_history(root, name, last=wanted.last), *self._store.names.all(name)])
        former = self._store.access.membership.of_former_cluster(each.record.oid for each in records)
        hidden = {(each.key, each.record.seq) for each in records if each.record.oid in former}
        records = dict.fromkeys(each for each in records if each.record.oid not in former)
        remarks = read_remarks(root, name, last=wanted.last)
        remarks = [each for each in remarks if (each.key, each.content.seq) not in hidden]
        return History(
            host_name()[:255],
            [each.encode() for each in records][-wanted.last :],
            [each.line for each in remarks],
        )

    def _take(self, asker: NodeKey, signed: SignedName, line: bytes) -> None:
        root, name = self._store.root, signed.record.name
        if signed.key in {self._settings.operator_key, *self._cluster.shared_keys(name)}:
            with suppress(PolicyError):  # a newer one is here
                self._store.names.put(signed)
                self._on_new(signed)
        elif signed.key != asker or ((owner := NameOwners(root).of(name)) and owner.key != asker):
            raise NotAuthorisedError("only a name's owner and the operator add to its history")
        elif signed not in read_history(root, name, last=LINES_MAX):
            remember_name(root, signed)
        if line and (remark := read_remark(line)).key == signed.key:
            remember_remarks(root, name, [remark])
