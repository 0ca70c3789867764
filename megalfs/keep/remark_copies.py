"""Copies the remarks of followed versions from their sources. They tell a version's step, and outlast its publisher."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.names.histories import REMARKS, WantedRemarks
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.store.name_history import read_remarks, remarks_on, remember_remarks, stored_step
from megalfs.engine.swarm.asking import ask_all
from megalfs.errors import MegalfsError
from megalfs.keep.core.keep import ID_DIGITS
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.root import Root
    from megalfs.engine.swarm.peers import Peers

# A member hands its remark to the trackers just after the record, so a question may come too early.
PAUSES_S = (0.1, 0.2, 0.4, 1.3)
STEP_S_MAX = 2.0  # a hook or a program waits this long for the step of its version
ASKED_MAX = 8
STEPS_MAX = 4096


class RemarkCopies:
    """One for each node."""

    def __init__(self, root: Root, settings: Settings, peers: Peers) -> None:
        self._root = root
        self._settings = settings
        self._peers = peers
        self._tasks = Tasks()
        self._turns = asyncio.Semaphore(ASKED_MAX)
        self._seen: dict[str, SignedName] = {}  # the last record of each kept name
        self._stepless: set[str] = set()  # the last version of these names had no step
        self._steps: dict[tuple[str, str], int] = {}  # by main name and digits, as all below
        self._labels: dict[str, bool] = {}  # whether each `NAME@REV` is one
        self._asking: dict[tuple[str, str], asyncio.Event] = {}

    def want(self, name: str, signed: SignedName) -> None:
        """Asks for the remark of a kept name's record, unless that has happened."""
        if self._seen.get(name) != signed:
            self._seen[name] = signed
            version = main_name(name), str(signed.record.oid)[:ID_DIGITS]
            self._asking[version] = answered = asyncio.Event()
            self._tasks.start(self._copy(name, signed, version, answered))

    async def is_label(self, signed: SignedName) -> bool:
        """Whether a record's name is a label. Only a remark tells, so the first call for a name waits for one."""
        if (name := signed.record.name) not in self._labels:
            with suppress(MegalfsError):  # without a remark, it counts as a channel
                pauses = (0.0,) if self._peers.cluster.is_alone else (0.0, *PAUSES_S)
                await asyncio.to_thread(self._note_label, name)
                for pause_s in pauses:
                    if name not in self._labels:
                        await asyncio.sleep(pause_s)
                        await self._look(signed, (main_name(name), str(signed.record.oid)[:ID_DIGITS]))
        return self._labels.setdefault(name, False)

    def _note_label(self, name: str) -> None:
        """Blocks."""
        if remarks := [each.content for each in read_remarks(self._root, name) if each.content.name == name]:
            self._labels[name] = any(each.is_of_label for each in remarks)

    def known_step(self, name: str, digits: str) -> int | None:
        """The step of a version, as far as it is known now."""
        return self._steps.get((main_name(name), digits[:ID_DIGITS]))

    async def step(self, name: str, digits: str) -> int | None:
        """As `known_step`, once the sources have answered. It also knows the versions of an earlier process."""
        if (answered := self._asking.get((main_name(name), digits[:ID_DIGITS]))) is not None:
            await wait_at_most(STEP_S_MAX, answered)
        if (step := self.known_step(name, digits)) is None:
            with suppress(MegalfsError):  # the version is of use without its step
                return await asyncio.to_thread(stored_step, self._root, name, digits)
        return step

    async def close(self) -> None:
        """Ends the requests."""
        await self._tasks.close()

    async def _copy(
        self, name: str, signed: SignedName, version: tuple[str, str], answered: asyncio.Event
    ) -> None:
        pauses: tuple[float, ...] = () if self._peers.cluster.is_alone else PAUSES_S
        try:
            with suppress(MegalfsError):  # only the step and `versions` miss it
                is_found, expects_step = await self._look(signed, version)
                if not (expects_step and name not in self._stepless):
                    answered.set()
                    if pauses:  # nobody waits, so one late look is enough
                        pauses = (sum(pauses),)
                for pause_s in pauses:
                    if is_found:
                        break
                    await asyncio.sleep(pause_s)
                    is_found, _ = await self._look(signed, version)
        finally:
            answered.set()
            if self._asking.get(version) is answered:
                del self._asking[version]
        if version in self._steps:
            self._stepless.discard(name)
        else:
            self._stepless.add(name)

    async def _look(self, signed: SignedName, version: tuple[str, str]) -> tuple[bool, bool]:
        """Returns whether the record's remark is here now, and whether the name's last remark has a step."""
        record, sources = signed.record, self._settings.sources
        wanted = WantedRemarks(record.name, record.oid.raw)
        async with self._turns:
            answers = await ask_all(
                self._peers,
                dict.fromkeys([*sources.peers, *map(endpoint_of, sources.trackers)]),
                lambda endpoint: self._peers.calls.ask(endpoint, REMARKS, wanted),
                is_optional=True,
            )
        lines = {
            line: None
            for each in answers.values()
            if not isinstance(each, MegalfsError)
            for line in each.lines
        }

        def keep() -> tuple[int | None, bool, bool]:
            heard = map(read_remark, lines)
            is_alone = self._peers.cluster.is_alone
            remember_remarks(
                self._root, record.name, [r for r in heard if not is_alone or r.key == signed.key]
            )
            if record.name != version[0]:
                self._note_label(record.name)
            own = remarks_on(self._root, record.name, version[1])
            return (
                stored_step(self._root, record.name, version[1]),
                any(each.content.seq == record.seq for each in own),
                all(each.content.step is not None for each in read_remarks(self._root, record.name, last=1)),
            )

        step, is_found, expects_step = await asyncio.to_thread(keep)
        if step is not None:
            self._steps[version] = step
            if len(self._steps) > STEPS_MAX:
                del self._steps[next(iter(self._steps))]
        return is_found, expects_step
