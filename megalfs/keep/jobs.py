"""Gives a job one version on all its machines. Each proposes its newest record, and a tracker answers with the first.

A machine asks the trackers in their order, and proposes each answer to the next. So a later tracker knows the job too.
The machine remembers what it has taken, and stays on that while the job runs here or no tracker answers. A machine that
has taken nothing asks the other members while the trackers are silent. It chooses alone only without a tracker.
A tracker outside the cluster records no jobs, so it counts as silent.
"""

import asyncio
import logging
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.names.members import Members
from megalfs.engine.protocol.names import NAME_RECORD_BYTES_MAX, SignedName, main_name
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.revisions import chooses_version
from megalfs.engine.swarm.calls import Asker, OwnNodeError
from megalfs.errors import MegalfsError, NotAuthorisedError, TemporaryError
from megalfs.keep.core.keep import Subscription, has_publisher, version_of
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from megalfs.engine.names.service import NameService
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.net.tasks import Tasks
    from megalfs.engine.store.root import Root
    from megalfs.keep.following import Following
    from megalfs.keep.ledger import Ledger

log = logging.getLogger(__name__)

REMEMBERED_S = 30 * 86400  # schedulers use their ids again
JOBS_MAX = 4096
ANSWER_S = 10.0
AGAIN_S = 2.0
PATIENCE_S = 30.0  # for silent trackers; a restart takes less

_turn = threading.RLock()  # of the files of answers


class JobVersion(Struct, frozen=True):
    """The version of a name for a job. `record` is signed, and `at` is when a tracker took it."""

    job: Annotated[str, Meta(min_length=1, max_length=255)]
    name: Annotated[str, Meta(max_length=255)]
    record: Annotated[bytes, Meta(max_length=NAME_RECORD_BYTES_MAX)]
    at: float = 0.0


class _Recorded(Struct):
    versions: Annotated[list[JobVersion], Meta(max_length=2)]


JOB = RemoteCall("job", JobVersion, JobVersion, Callers.MEMBERS_OR_LOCAL)
# What a member has taken or has answered for the job in the question. It records nothing.
JOB_RECORDED = RemoteCall("job-recorded", JobVersion, _Recorded, Callers.MEMBERS)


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
        # The next answer replaces a damaged file.
        with optional_file(self._path), suppress(msgspec.MsgspecError):
            known = msgspec.json.decode(self._path.read_bytes(), type=list[JobVersion])
        return [each for each in known if now < each.at + REMEMBERED_S]


class JobPins:
    """A machine's side: pins the subscriptions of jobs."""

    def __init__(
        self,
        naming: NameService,
        now: Callable[[], float],
        ledger: Ledger,
        following: Following,
        tasks: Tasks,
    ) -> None:
        self._naming = naming
        self._now = now
        self._ledger = ledger
        self._following = following
        self._tasks = tasks
        self._asking: set[tuple[str, str]] = set()
        self._silent_since: dict[tuple[str, str], float] = {}  # by subscriber and name
        self._refusing: set[str] = set()  # the trackers that take this machine for no member
        self._answers = JobAnswers(naming.store.root)
        self._taken = JobAnswers(naming.store.root, "own-jobs.json")
        naming.calls.serve(JOB_RECORDED, self._recorded)

    def pin_new(self, newest: Mapping[str, SignedName]) -> None:
        """Starts to ask for each job that has no version yet, once its name has one."""
        waiting = [each for each in self._ledger.notes.subscriptions if each.job and each.oid is None]
        for ended in self._silent_since.keys() - {(each.who, each.name) for each in waiting}:
            del self._silent_since[ended]
        for each in waiting:
            if each.name in newest and (each.job, each.name) not in self._asking:
                self._asking.add((each.job, each.name))
                self._tasks.start(self._pin(each.job, each.name, newest[each.name]))

    def silence(self, pin: Subscription) -> tuple[MegalfsError, bool] | None:
        """Why a job has no version although its name has one, and whether it has waited long enough for that."""
        if pin.oid is not None or (since := self._silent_since.get((pin.who, pin.name))) is None:
            return None
        if self._refusing.issuperset(self._naming.settings.trackers):
            text = f"no tracker is in this machine's cluster, so none records the job {pin.job}"
            return NotAuthorisedError(text, hint="megalfs cluster join; or name a version, and no job"), True
        error = TemporaryError(f"no tracker and no member tells which version the job {pin.job} has")
        return error, self._now() >= since + PATIENCE_S

    async def _pin(self, job: str, name: str, newest: SignedName) -> None:
        began = self._now()
        try:
            if (chosen := await self._choose(job, name, newest)) is not None:
                self._note(job, name, newest, chosen[0], is_alone=chosen[1])
                return
            for each in self._ledger.notes.subscriptions:
                if (each.job, each.name, each.oid) == (job, name, None):
                    self._silent_since.setdefault((each.who, name), began)
            await asyncio.sleep(AGAIN_S)
        finally:
            self._asking.discard((job, name))
            self._ledger.wake.set()

    def _note(self, job: str, name: str, newest: SignedName, signed: SignedName, *, is_alone: bool) -> None:
        notes, main = self._ledger.notes, signed.record.name
        stands_for = main if has_publisher(name) and main != name and not chooses_version(name) else ""

        def pinned(each: Subscription) -> Subscription:
            if (each.job, each.name, each.oid) != (job, name, None):
                return each
            # Each node signs the names without a publisher for itself.
            key = signed.key if has_publisher(name) else newest.key
            version = version_of(each.location, signed.record, str(key))
            if all(known.path != version.path for known in notes.versions):
                is_newest = signed.record.oid == newest.record.oid
                seq = min(version.seq, newest.record.seq if is_newest else newest.record.seq - 1)
                notes.versions = [*notes.versions, replace(version, seq=seq)]
            return replace(each, oid=version.oid, is_alone=is_alone, stands_for=stands_for)

        notes.subscriptions = list(map(pinned, notes.subscriptions))
        self._ledger.write_later()

    async def _choose(self, job: str, name: str, newest: SignedName) -> tuple[SignedName, bool] | None:
        """The job's version, and whether other machines may have another. None if nobody tells."""
        own = None
        with suppress(MegalfsError):  # the trackers still know it
            if taken := await asyncio.to_thread(self._taken.find, job, name):
                own = self._accepted(taken, name, newest)
        has_tracker = bool(self._naming.settings.trackers)
        agreed = await self._agree(job, name, own or newest, newest)
        if has_tracker and agreed is None and own is None:
            agreed = await self._ask_members(job, name, newest)
            if agreed is None:
                return None
        runs_here = any(
            (each.job, each.name) == (job, name) and each.oid for each in self._ledger.notes.subscriptions
        )
        signed = (own if runs_here else None) or agreed or own or newest
        if signed != own:
            with suppress(MegalfsError):  # a full disk
                await asyncio.to_thread(self._taken.put, JobVersion(job, name, signed.encode()))
        if agreed is None:
            return signed, not has_tracker
        return signed, agreed.record.oid != signed.record.oid

    def _accepted(self, answer: JobVersion, name: str, newest: SignedName) -> SignedName | None:
        signed = SignedName.parse(answer.record)
        is_trusted = signed.key == newest.key or self._following.of(name).trusts(name, signed.key)
        return (
            signed if is_trusted and main_name(signed.record.name) == main_name(newest.record.name) else None
        )

    async def _agree(
        self, job: str, name: str, proposed: SignedName, newest: SignedName
    ) -> SignedName | None:
        """The trackers' answer, if this machine accepts one."""
        agreed, refusing = None, set[str]()
        for tracker in self._naming.settings.trackers:
            try:
                answer = await self._ask(tracker, JobVersion(job, name, (agreed or proposed).encode()))
                agreed = agreed or self._accepted(answer, name, newest)
            except NotAuthorisedError:
                refusing.add(tracker)
            except (MegalfsError, TimeoutError) as error:
                log.debug("%s does not tell the version of the job %s: %s", tracker, job, error)
        self._refusing = refusing
        return agreed

    async def _ask_members(self, job: str, name: str, newest: SignedName) -> SignedName | None:
        """The oldest answer that the peers, the members on the LAN and the connected ones have recorded."""
        naming, wanted = self._naming, JobVersion(job, name, b"")
        endpoints = [*naming.settings.peers, *await naming.stand_ins.members(is_cut_off=True)]
        members = Members.of(naming)
        replies = await members.ask_each(endpoints, JOB_RECORDED, wanted, self._recorded, is_optional=True)
        found = [each for reply in replies for each in reply.found.versions]
        if not found:
            sessions = [each for each in naming.peers.sessions.values() if naming.cluster.has(each.key)]
            for recorded in await asyncio.gather(*(self._ask_session(each, wanted) for each in sessions)):
                found += recorded
        for answer in sorted(found, key=lambda each: each.at):
            with suppress(MegalfsError):  # another member may have a valid record
                if (signed := self._accepted(answer, name, newest)) is not None:
                    return signed
        return None

    async def _ask_session(self, session: Session, wanted: JobVersion) -> list[JobVersion]:
        try:
            async with asyncio.timeout(AGAIN_S):
                return (await self._naming.calls.ask_session(session, JOB_RECORDED, wanted)).versions
        except MegalfsError, TimeoutError:  # the next round asks again
            return []

    async def _recorded(self, _: Asker, wanted: JobVersion) -> _Recorded:
        """Handles `JOB_RECORDED`."""
        files = self._taken, self._answers
        found = await asyncio.to_thread(lambda: [each.find(wanted.job, wanted.name) for each in files])
        return _Recorded([each for each in found if each is not None])

    async def _ask(self, tracker: str, proposed: JobVersion) -> JobVersion:
        try:
            async with asyncio.timeout(ANSWER_S):
                return await self._naming.calls.ask(endpoint_of(tracker), JOB, proposed)
        except OwnNodeError:
            return await self._answers.answer(None, proposed)
