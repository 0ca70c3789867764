"""Keeps a member from deleting the cluster's last copy of a name's version.

A copy without a subscription tells other machines that it is leaving. Only then does its node ask for another copy. So
of two machines that drop a name at once, both may keep their files, but not both delete them.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.lookup import Names, WithdrawnError, resolve_revision
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.health import Trouble
from megalfs.engine.protocol.names import NameRecord, main_name
from megalfs.engine.protocol.orders import Machine
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import MegalfsError
from megalfs.keep.copies import whole_copies
from megalfs.keep.core.keep import ID_DIGITS, Version, has_publisher, without_channel
from megalfs.keep.core.ordered import is_dropped_by_force
from megalfs.keep.ledger import Ledger
from megalfs.stored.counting import counted, look_at
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

ASK_AGAIN_S = 30.0
ANSWER_LASTS_S = 10.0
TOPIC = "last copies"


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
