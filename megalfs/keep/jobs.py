"""Gives a job one version on all its machines. Each proposes its newest record, and a tracker answers with the first.

A machine asks the trackers in their order, and proposes each answer to the next. So a later tracker knows the job too.
The machine remembers what it has taken, and stays on that while the job runs here or no tracker answers.
"""

import asyncio
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.protocol.names import NAME_RECORD_BYTES_MAX, SignedName, main_name
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.revisions import chooses_version
from megalfs.engine.swarm.calls import Asker, OwnNodeError
from megalfs.errors import MegalfsError
from megalfs.keep.core.keep import Subscription, has_publisher, version_of
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.engine.net.tasks import Tasks
    from megalfs.engine.store.root import Root
    from megalfs.engine.swarm.calls import Calls
    from megalfs.keep.following import Following
    from megalfs.keep.ledger import Ledger

REMEMBERED_S = 30 * 86400  # schedulers use their ids again
JOBS_MAX = 4096
ANSWER_S = 10.0

_turn = threading.RLock()  # of the files of answers


class JobVersion(Struct, frozen=True):
    """The version of a name for a job. `record` is signed, and `at` is when a tracker took it."""

    job: Annotated[str, Meta(min_length=1, max_length=255)]
    name: Annotated[str, Meta(max_length=255)]
    record: Annotated[bytes, Meta(max_length=NAME_RECORD_BYTES_MAX)]
    at: float = 0.0


JOB = RemoteCall("job", JobVersion, JobVersion, Callers.MEMBERS_OR_LOCAL)


class JobAnswers:
    """The answers that a tracker has given, or that a machine has taken. They survive a restart."""

    def __init__(self, root: Root, file: str = "jobs.json") -> None:
        self._path = root.host / file

    async def answer(self, _: Asker | None, proposed: JobVersion) -> JobVersion:
        """Handles `JOB`."""
        return await asyncio.to_thread(self._first_in_turn, proposed)

    def _first_in_turn(self, proposed: JobVersion) -> JobVersion:
        with _turn:
            return self.find(proposed.job, proposed.name) or self.put(proposed)

    def find(self, job: str, name: str) -> JobVersion | None:
        """Blocks."""
        return next((each for each in self._known() if (each.job, each.name) == (job, name)), None)

    def put(self, version: JobVersion) -> JobVersion:
        """Replaces the answer for a job and a name. Blocks."""
        with _turn:
            known = [each for each in self._known() if (each.job, each.name) != (version.job, version.name)]
            known.append(replace(version, at=time.time()))  # noqa: TID251 - outlives this process
            with map_os_errors(f"cannot write {str(self._path)!r}"):
                write_atomic(self._path, msgspec.json.encode(known[-JOBS_MAX:]), durable=True)
        return known[-1]

    def _known(self) -> list[JobVersion]:
        now, known = time.time(), list[JobVersion]()  # noqa: TID251 - outlives this process
        with optional_file(self._path), suppress(msgspec.MsgspecError):
            known = msgspec.json.decode(self._path.read_bytes(), type=list[JobVersion])
        return [each for each in known if now < each.at + REMEMBERED_S]


class Jobs:
    """A machine's side: pins the subscriptions of jobs."""

    def __init__(
        self,
        root: Root,
        settings: Callable[[], Settings],
        calls: Calls,
        ledger: Ledger,
        following: Following,
        tasks: Tasks,
    ) -> None:
        self._settings = settings
        self._calls = calls
        self._ledger = ledger
        self._following = following
        self._tasks = tasks
        self._asking: set[tuple[str, str]] = set()
        self._answers = JobAnswers(root)
        self._taken = JobAnswers(root, "own-jobs.json")

    def pin_new(self) -> None:
        """Starts to ask for each job that has no version yet, once its name has one."""
        for each in self._ledger.notes.subscriptions:
            newest = self._following.newest.get(each.name)
            if each.job and each.oid is None and newest and (each.job, each.name) not in self._asking:
                self._asking.add((each.job, each.name))
                self._tasks.start(self._pin(each.job, each.name, newest))

    async def _pin(self, job: str, name: str, newest: SignedName) -> None:
        try:
            signed, is_alone = await self._choose(job, name, newest)
        finally:
            self._asking.discard((job, name))
        notes, main = self._ledger.notes, signed.record.name
        stands_for = main if has_publisher(name) and main != name and not chooses_version(name) else ""

        def pinned(each: Subscription) -> Subscription:
            if (each.job, each.name, each.oid) != (job, name, None):
                return each
            key = (
                signed.key if has_publisher(name) else newest.key
            )  # each node signs the other names for itself
            version = version_of(each.location, signed.record, str(key))
            if all(known.path != version.path for known in notes.versions):
                seq = min(version.seq, newest.record.seq - (signed.record.oid != newest.record.oid))
                notes.versions = [*notes.versions, replace(version, seq=seq)]
            return replace(each, oid=version.oid, is_alone=is_alone, stands_for=stands_for)

        notes.subscriptions = list(map(pinned, notes.subscriptions))
        self._ledger.write_later()
        self._ledger.wake.set()

    async def _choose(self, job: str, name: str, newest: SignedName) -> tuple[SignedName, bool]:
        """The job's version, and whether other machines may have another."""
        own = None
        with suppress(MegalfsError):
            if taken := await asyncio.to_thread(self._taken.find, job, name):
                own = self._accepted(taken, name, newest)
        agreed = await self._agree(job, name, own or newest, newest)
        runs_here = any(
            (each.job, each.name) == (job, name) and each.oid for each in self._ledger.notes.subscriptions
        )
        signed = (own if runs_here else None) or agreed or own or newest
        if signed != own:
            with suppress(MegalfsError):  # a full disk
                await asyncio.to_thread(self._taken.put, JobVersion(job, name, signed.encode()))
        return signed, agreed is None or agreed.record.oid != signed.record.oid

    def _accepted(self, answer: JobVersion, name: str, newest: SignedName) -> SignedName | None:
        signed = SignedName.parse(answer.record)
        is_trusted = signed.key == newest.key or self._following.of(name).trusts(name, signed.key)
        return (
            signed if is_trusted and main_name(signed.record.name) == main_name(newest.record.name) else None
        )

    async def _agree(
        self, job: str, name: str, proposed: SignedName, newest: SignedName
    ) -> SignedName | None:
        """None if no tracker has answered with a record that this machine accepts."""
        agreed = None
        for tracker in self._settings().trackers:
            with suppress(MegalfsError, TimeoutError):
                answer = await self._ask(tracker, JobVersion(job, name, (agreed or proposed).encode()))
                agreed = agreed or self._accepted(answer, name, newest)
        return agreed

    async def _ask(self, tracker: str, proposed: JobVersion) -> JobVersion:
        try:
            async with asyncio.timeout(ANSWER_S):
                return await self._calls.ask(endpoint_of(tracker), JOB, proposed)
        except OwnNodeError:
            return await self._answers.answer(None, proposed)
