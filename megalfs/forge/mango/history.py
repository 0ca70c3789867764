"""Reads a contract's snapshots, and fetches the objects that they list.

Snapshots of version 1 have no refs, so `?snapshot=N` makes a branch such as `tip-4b9db82` of each commit without a
child.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.errors import IntegrityError, MegalfsError
from megalfs.forge.mango.core.snapshots import (
    SNAPSHOT_BYTES_MAX,
    MangoSnapshot,
    SnapshotEntry,
    StorageName,
    check_limits,
    decode_object,
    tips_of,
)
from megalfs.git.gitcmd import STRANGERS_OBJECT_BYTES_MAX

if TYPE_CHECKING:
    from megalfs.forge.mango.contract import MangoContract
    from megalfs.forge.mango.local_repository import LocalRepository
    from megalfs.forge.mango.storage import MangoStorage

FETCHED_FILE = "mango-packs"  # in the git directory: the checksums of packs that were fetched or pushed
UNREADABLE_SNAPSHOTS_MAX = 100
OBJECT_BYTES_MAX = STRANGERS_OBJECT_BYTES_MAX


class MangoHistory:
    """Everything that was pushed to one contract. `problems` collects what a fetch had to leave out."""

    def __init__(self, contract: MangoContract, storage: MangoStorage) -> None:
        self.contract, self.storage = contract, storage
        self.problems: list[MegalfsError] = []

    def refs_at(self, index: int) -> Mapping[str, str]:
        """The refs after an earlier push."""
        snapshot = self._snapshot(index)
        if snapshot.version != 1:
            return snapshot.refs
        singles = (entry for entry in self.entries(index + 1) if not entry.is_pack)
        return tips_of((entry.git_name, *self._object(entry)) for entry in singles)

    def entries(self, count: int, *, may_skip: bool = False) -> list[SnapshotEntry]:
        """The entries of the first `count` snapshots, the oldest first.

        A snapshot of version 2 lists everything. One of version 1 may list only the objects of its own push.

        Args:
            may_skip: an unreadable snapshot goes to `problems`, and the one before it is read.
        """
        newest_first: dict[str, SnapshotEntry] = {}
        for index in range(count - 1, -1, -1):
            try:
                snapshot = self._snapshot(index)
            except MegalfsError as error:
                if not may_skip or len(self.problems) >= UNREADABLE_SNAPSHOTS_MAX:
                    raise
                self.problems.append(error)
                continue
            for entry in reversed(snapshot.entries):
                newest_first[entry.git_name] = newest_first.pop(entry.git_name, entry)
            check_limits(entries=len(newest_first))
            if snapshot.version != 1:
                break
        return list(reversed(newest_first.values()))

    def fetch(self, local: LocalRepository, tips: Collection[str], count: int) -> None:
        """Adds what the first `count` snapshots list.

        Raises:
            MegalfsError: the first problem, if `tips` are incomplete afterwards.
        """
        local.check_format(tips)
        entries = self.entries(count, may_skip=True)
        self._fetch_objects(local, [entry for entry in entries if not entry.is_pack])
        packs, known = [entry for entry in entries if entry.is_pack], _fetched_packs(local)
        earlier = len(self.problems)
        self._fetch_packs(local, [pack for pack in packs if pack.git_name not in known])
        if local.is_complete(tips):
            return
        # `git gc` drops the objects of branches that were not fetched.
        if any(pack.git_name in known for pack in packs):
            del self.problems[earlier:]
            self._fetch_packs(local, packs)
            if local.is_complete(tips):
                return
        raise (
            self.problems.pop(0)
            if self.problems
            else IntegrityError("the snapshots lack objects of the refs")
        )

    def _fetch_packs(self, local: LocalRepository, packs: Sequence[SnapshotEntry]) -> None:
        self.storage.prefetch(pack.stored for pack in packs)
        added = []
        for pack in packs:
            with self._collecting(), _naming("the pack", pack.stored):
                local.add_pack(self.storage.get(pack.stored, bytes_max=pack.stored.size), pack.git_name)
                self.storage.keep(pack.stored)
                added.append(pack.git_name)
        remember_packs(local, added)

    def _fetch_objects(self, local: LocalRepository, entries: Sequence[SnapshotEntry]) -> None:
        here = local.kinds(entry.git_name for entry in entries)
        if missing := [entry for entry in entries if entry.git_name not in here]:
            with self._collecting():
                local.add_objects(map(self._object, missing), len(missing))

    def _object(self, entry: SnapshotEntry) -> tuple[str, bytes]:
        with _naming("the object", entry.stored):
            path = self.storage.get(entry.stored, bytes_max=OBJECT_BYTES_MAX)
            found = decode_object(path.read_bytes(), entry.git_name)
        self.storage.keep(entry.stored)
        return found

    def _snapshot(self, index: int) -> MangoSnapshot:
        stored = self.contract.snapshot(index)
        with _naming(f"snapshot {index} at", stored):
            snapshot = MangoSnapshot.decode(
                self.storage.get(stored, bytes_max=SNAPSHOT_BYTES_MAX).read_bytes()
            )
        self.storage.keep(stored)
        return snapshot

    @contextmanager
    def _collecting(self) -> Iterator[None]:
        try:
            yield
        except MegalfsError as error:
            self.problems.append(error)


@contextmanager
def _naming(what: str, stored: StorageName) -> Iterator[None]:
    """Adds the file and its network to an error."""
    try:
        yield
    except MegalfsError as error:
        raise MegalfsError(
            f"cannot use {what} {stored.name} on {stored.network}: {error}", hint=error.hint
        ) from error


def _fetched_packs(local: LocalRepository) -> set[str]:
    path = local.common_dir / FETCHED_FILE
    return set(path.read_text(encoding="ascii", errors="ignore").split()) if on_disk.exists(path) else set()


def remember_packs(local: LocalRepository, checksums: Collection[str]) -> None:
    """Lets later fetches skip these packs."""
    lines = sorted(_fetched_packs(local).union(checksums))
    write_atomic(local.common_dir / FETCHED_FILE, "\n".join(lines).encode(), mode=0o644)
