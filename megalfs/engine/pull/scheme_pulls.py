"""Takes the TARGETs of a command's schemes through the steps of `SchemePull`. A TARGET that fails drops out."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.pull.options import PullOptions, SchemePull, Stage, lister_of
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.writing.originals import Originals
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.outcome import Outcome

STAGES_AT_ONCE = 4  # one file is proven and synced while the next ones arrive


class SchemePulls:
    """The pulls of one command's schemes. Methods are called in their order.

    Attributes:
        listed: each TARGET that has not failed, with its pull.
        stages: the stages that have begun.
    """

    def __init__(
        self, node: PeerNode, options: PullOptions, cwd: Path, originals: Originals, outcome: Outcome
    ) -> None:
        self.listed: list[tuple[str, SchemePull]] = []
        self.stages: list[Stage] = []
        self._node = node
        self._options = options
        self._cwd = cwd
        self._originals = originals
        self._outcome = outcome
        self._beginning: SchemePull | None = None  # it reads small files, and has given no jobs yet

    @property
    def pulls(self) -> list[SchemePull]:
        """The pulls that have not failed."""
        return [pull for _, pull in self.listed]

    async def look_up(self, targets: Iterable[str]) -> None:
        """Lists the files of those TARGETs that a scheme takes. Earlier lists are dropped."""
        self.listed = []
        for text in targets:
            if (lister := lister_of(text, self._options.schemes)) is not None:
                pull = lister.open(self._node, self._options, text, self._cwd, self._originals)
                self.listed.append((text, pull))
                with self._dropping_on_error(text, pull):
                    await in_daemon_thread(pull.look_up)

    async def stage(self, *, is_alone: bool) -> list[Wanted]:
        """Runs the stages, a few at a time. Returns what the engine must place, in the order of the TARGETs."""
        slots = asyncio.Semaphore(STAGES_AT_ONCE)

        async def run(stage: Stage) -> Sequence[Wanted]:
            async with slots:
                self.stages.append(stage)
                return await stage.run(is_alone=is_alone)

        staged = [(text, pull, pull.stage) for text, pull in self.listed if pull.stage is not None]
        results = await asyncio.gather(*(run(stage) for _, _, stage in staged), return_exceptions=True)
        wanted: list[Wanted] = []
        for (text, pull, _), result in zip(staged, results, strict=True):
            with self._dropping_on_error(text, pull):
                if isinstance(result, BaseException):
                    raise result
                wanted += result
        return wanted

    async def begin(self) -> None:
        """Adds the jobs of each pull to the outcome."""
        for text, pull in self.listed.copy():
            self._beginning = pull
            try:
                with self._dropping_on_error(text, pull):
                    self._outcome.jobs.extend(await in_daemon_thread(pull.begin))
            finally:
                self._beginning = None
                pull.stop.set()

    def snapshot(self) -> Snapshot | None:
        """The progress of `begin`, while it has any."""
        return None if self._beginning is None else self._beginning.snapshot()

    @contextmanager
    def _dropping_on_error(self, text: str, pull: SchemePull) -> Iterator[None]:
        try:
            yield
        except MegalfsError as error:
            self._outcome.fail(text, error)
            self.listed.remove((text, pull))
