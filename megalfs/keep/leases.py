"""The leases of `follow` and `megalfs run`, and what this machine remembers of its servers."""

import asyncio
import time
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import replace

from megalfs.engine.disk.owner import Owner
from megalfs.engine.protocol.health import ServerReport
from megalfs.keep.core.keep import (
    ID_DIGITS,
    VERSIONS,
    Location,
    Subscription,
    Version,
    has_publisher,
    without_channel,
)
from megalfs.keep.core.lease import LAST_RUN, LAST_RUN_S, LEASE_S, FollowRequest, is_of_run
from megalfs.keep.core.serving import KILLED, ServerFailure, ServerMemory, ServerState
from megalfs.keep.following import Following
from megalfs.keep.ledger import Ledger
from megalfs.keep.locks import has_locked

RENEWED_S = 10.0


class Leases:
    """Changes the ledger. `main` is the location that a program has asked for; `location` may be a channel of it."""

    def __init__(self, ledger: Ledger, following: Following) -> None:
        self._ledger = ledger
        self._following = following
        self._heard: set[str] = set()  # the servers that have reported since this node has started

    def renew(self, main: Location, location: Location, asked: FollowRequest, oid: str) -> None:
        """Subscribes for `LEASE_S`, pins a version, and records what a server reports."""
        now, known = time.time(), self._ledger.notes.subscriptions  # noqa: TID251 - outlives this process
        new = Subscription(name=location[1], directory=location[0], who=asked.who, job=asked.job)
        before = next((each for each in known if each.who == asked.who), None)
        if asked.serving is not None:
            self._heard.add(asked.who)
        lease = before if before is not None and before.job else new
        lease = replace(
            lease,
            until=now if asked.is_locked else now + LEASE_S,
            oid=oid or (lease.oid if asked.job else ""),
            follows=asked.follows,
            serving=asked.serving,
            process=asked.process,
        )
        if before is not None and not (asked.is_locked or asked.failure):
            is_fresh = now < (before.until or 0.0) - LEASE_S + RENEWED_S
            if (
                is_fresh
                and replace(lease, until=before.until) == before
                and (oid == asked.pinned or not asked.stays)
            ):
                return  # a waiting program asks every second, and each change is synced to the disk
        leases, others = [lease], [each for each in known if each.who != asked.who]
        if asked.stays and oid:
            others = [each for each in others if (each.who, each.location) != (LAST_RUN, location)]
            leases.append(replace(new, who=LAST_RUN, job="", until=now + LAST_RUN_S, oid=oid))
        self._ledger.notes.subscriptions = [*others, *leases]
        if asked.serving or asked.failure:
            self._remember(main, location, asked, now)
        self._ledger.write_later()
        self._ledger.wake.set()

    def memory(self, main: Location) -> ServerMemory:
        """What is remembered of the servers of a name."""
        known = (each for each in self._ledger.notes.servers if (each.directory, each.name) == main)
        return next(known, ServerMemory(*main))

    def for_server(self, main: Location, present: Version, serving: ServerState) -> Version | None:
        """The version that a server takes when a name has `present`. None if it stays on its own."""
        memory = self.memory(main)
        if not memory.has_failed(present.oid):
            return present
        if serving.current is not None:
            return None
        whole = {each.path: each for each in self._ledger.notes.versions if each.is_whole}
        others = (whole.get(each.path) for each in memory.usable.versions)
        return next(filter(None, others), present)

    def servers(self) -> dict[Location, list[ServerReport]]:
        """The servers and the failures, as the fleet shows them."""
        found: dict[Location, list[ServerReport]] = {}
        for lease in self._ledger.notes.subscriptions:
            if (serving := lease.serving) is not None:
                version = serving.current.oid[:ID_DIGITS] if serving.current else ""
                found.setdefault(lease.location, []).append(
                    ServerReport(version, serving.state, serving.counts)
                )
        for memory in self._ledger.notes.servers:
            if (failure := memory.failure) is not None:
                failed = ServerReport(failure.oid[:ID_DIGITS], "failed", why=failure.why)
                found.setdefault((memory.directory, failure.name), []).append(failed)
            if (stopped := self._stopped_canary(memory)) is not None:
                found.setdefault(stopped.location, []).append(
                    ServerReport(stopped.oid[:ID_DIGITS], "stopped")
                )
        return found

    def _stopped_canary(self, memory: ServerMemory) -> Version | None:
        """The version of a channel whose server has ended without a failure, but before it counted."""
        notes, last = self._ledger.notes, memory.last.current
        if last is None or last.has_counted or memory.has_failed(last.oid):
            return None
        version = next((each for each in notes.versions if each.path == last.path), None)
        if version is None or version.name == without_channel(version.name) or version.name in notes.fixed:
            return None
        has_server = any(each.serving and each.location == version.location for each in notes.subscriptions)
        return None if has_server else version

    async def locked(self, now: float) -> set[str]:
        """The runs whose leases have expired, but whose programs still run."""
        subscriptions = self._ledger.notes.subscriptions
        expired = [each for each in subscriptions if is_of_run(each.who) and each.has_expired(now)]
        if not expired:
            return set()
        return await asyncio.to_thread(lambda: {each.who for each in expired if _is_running(each)})

    def note_killed(self, now: float, locked: Collection[str]) -> None:
        """Records a failure for a server that has vanished with its `run` before it counted, as for lack of memory."""
        servers = [each for each in self._ledger.notes.subscriptions if each.serving is not None]
        self._heard &= {each.who for each in servers}
        for lease in servers:
            if not lease.has_expired(now) or lease.who in locked:
                continue
            serving = lease.serving
            assert serving is not None
            if serving.counts or serving.current is None or lease.who not in self._heard:
                continue  # it may have been stopped while no node ran
            # A later start proves nothing until it counts: a service manager starts `run` again after each kill.
            for memory in self._ledger.notes.servers:
                is_unproven = memory.last.current == serving.current and not memory.last.counts
                if is_unproven and memory.failure is None:
                    failure = ServerFailure(serving.current.oid, KILLED)
                    self._store(memory.with_failure(self._dated(failure, lease.location)))

    def forget(self, names: Collection[str]) -> None:
        """Forgets the earlier versions and the failures of some names' servers, or of all."""
        notes = self._ledger.notes
        mains = set(map(without_channel, names))
        notes.servers = [each for each in notes.servers if names and without_channel(each.name) not in mains]

    def forget_old(self, now: float) -> None:
        """Forgets the servers that have ended long ago, and the failures whose names have moved."""
        notes = self._ledger.notes
        left = [self._unless_moved(each) for each in notes.servers if now < each.until]
        if left != notes.servers:
            notes.servers = left
            self._ledger.write_later()

    def _unless_moved(self, memory: ServerMemory) -> ServerMemory:
        """A name has moved once a later record's version is here. Until then, a server would get the failed one."""
        if (failure := memory.failure) is None or (
            newest := self._following.newest.get(failure.name)
        ) is None:
            return memory
        moved = (memory.directory, failure.name), str(newest.record.oid)
        is_here = any(
            each.is_whole and (each.location, each.oid) == moved for each in self._ledger.notes.versions
        )
        is_signed_again = has_publisher(failure.name) and newest.record.seq != failure.seq
        has_moved = moved[1] != failure.oid or is_signed_again
        return replace(memory, failure=None) if is_here and has_moved else memory

    def _remember(self, main: Location, location: Location, asked: FollowRequest, now: float) -> None:
        memory = replace(self.memory(main), until=now + LAST_RUN_S)
        # A machine that joins or leaves a channel follows other records.
        if memory.failure is not None and memory.failure.name != location[1]:
            memory = replace(memory, failure=None)
        if asked.serving is not None:
            memory = memory.with_report(asked.serving)
        if asked.failure is not None:
            memory = memory.with_failure(self._dated(asked.failure, location))
        self._store(memory)

    def _dated(self, failure: ServerFailure, location: Location) -> ServerFailure:
        here = (each for each in self._ledger.notes.versions if each.location == location)
        seq = next((each.seq for each in here if each.oid == failure.oid), 0)
        return replace(failure, name=location[1], seq=seq)

    def _store(self, memory: ServerMemory) -> None:
        notes, main = self._ledger.notes, (memory.directory, memory.name)
        notes.servers = [*(each for each in notes.servers if (each.directory, each.name) != main), memory]
        self._ledger.write_later()


def _is_running(lease: Subscription) -> bool:
    """Only the lock tells of descendants, and of a program in another pid namespace."""
    if lease.process is not None and Owner(*lease.process).is_alive(Owner.here(lease.process[0])):
        return True
    return has_locked(_folder(lease), lease.who)


def _folder(lease: Subscription) -> Path:
    """The directory of a lease's version. A server keeps its path when its machine joins a channel."""
    if lease.serving is not None and lease.serving.current is not None:
        return Path(lease.serving.current.path).parent
    return Path(lease.directory, VERSIONS, lease.name)
