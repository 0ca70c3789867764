"""Sums up what a node has of each name. A follower looks a name up only when that *state* changes.

A state depends only on the records. So it is the same after a restart, and a lost message hides no change.
"""

import asyncio
import time
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from megalfs.engine.protocol.names import mark_of_name

if TYPE_CHECKING:
    from megalfs.engine.names.secrecy import Secrecy
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.syntax.node_key import NodeKey

STATE_BYTES = 8
NO_STATE = bytes(STATE_BYTES)  # of a name without a record
CACHED_S = 30.0  # an announced record expires without notice


def _state_of(records: Iterable[SignedName]) -> bytes:
    total = sum(int.from_bytes(each[:STATE_BYTES]) for each in {signed.signature for signed in records})
    return (total % (1 << 8 * STATE_BYTES)).to_bytes(STATE_BYTES)


class NameStates:
    """The states of one node's names, by their marks. Use it on the event loop.

    A stranger's announcement counts only for those who follow its key. Else anyone could make all members look.
    """

    def __init__(self, store: Store, announcer: Announcer, access: Secrecy) -> None:
        self.read_s = 0.0  # the CPU time of the last reading
        self._store = store
        self._announcer = announcer
        self._access = access
        self._now = asyncio.get_running_loop().time
        self._version: object = None
        self._stored: dict[bytes, set[SignedName]] = {}
        self._of_members: dict[bytes, bytes] = {}  # the states that are the same for all members
        self._cached_at = self._now()

    def forget(self, mark: bytes) -> None:
        """Call it when a record was announced."""
        self._of_members.pop(mark, None)

    async def refresh(self) -> set[bytes] | None:
        """Reads the stored records. Returns the marks that have changed, or None if the root is as it was."""
        if (found := await asyncio.to_thread(self._read)) is None:
            return None
        before, (self._version, self._stored) = self._stored, found
        marks = {each for each in before | self._stored if before.get(each) != self._stored.get(each)}
        for mark in marks:
            self.forget(mark)
        return marks

    def _read(self) -> tuple[object, dict[bytes, set[SignedName]]] | None:
        store, stored = self._store, dict[bytes, set["SignedName"]]()
        if (version := (store.version(), store.access.lists())) == self._version:
            return None
        began, records = time.thread_time(), store.names.all()
        former = store.access.membership.of_former_cluster(each.record.oid for each in records)
        for signed in (each for each in records if each.record.oid not in former):
            stored.setdefault(mark_of_name(signed.record.name), set()).add(signed)
        self.read_s = time.thread_time() - began
        return version, stored

    def for_member(self, marks: Sequence[bytes], keys: Collection[bytes]) -> bytes:
        """The states of some names, one after the other."""
        if self._now() > self._cached_at + CACHED_S:
            self._of_members, self._cached_at = {}, self._now()
        return b"".join([self._of_members.get(mark) or self._for_member(mark, keys) for mark in marks])

    def _for_member(self, mark: bytes, keys: Collection[bytes]) -> bytes:
        ours = {*self._stored.get(mark, ()), *self._announcer.names_at(mark, is_private=True)}
        others = [each for each in self._announcer.names_at(mark, is_private=False) if each not in ours]
        state = _state_of([*ours, *(each for each in others if each.key.raw in keys)])
        if ours and not others:
            self._of_members[mark] = state
        return state

    def for_stranger(self, marks: Sequence[bytes], keys: Collection[bytes], asker: NodeKey) -> bytes:
        """As `for_member`, from the records that a stranger would get. Blocks."""
        stored = self._announcer.shareable([each for mark in marks for each in self._stored.get(mark, ())])
        public = (each for mark in marks for each in self._announcer.names_at(mark, is_private=False))
        announced = [each for each in public if each.key.raw in keys]
        found = {*announced, *self._access.names_for(asker, stored)}
        known = set(self._access.knowable(asker, {each.record.oid for each in found}))
        by_mark: dict[bytes, list[SignedName]] = {}
        for signed in (each for each in found if each.record.oid in known):
            by_mark.setdefault(mark_of_name(signed.record.name), []).append(signed)
        return b"".join(_state_of(by_mark.get(mark, ())) for mark in marks)
