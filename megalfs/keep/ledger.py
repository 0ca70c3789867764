"""The subscriptions and versions of this machine, which all parts of the keeper read and change."""

import asyncio
import contextlib
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.health import Trouble
from megalfs.engine.swarm.last_answers import LastAnswers
from megalfs.engine.swarm.troubles import Troubles
from megalfs.errors import MegalfsError
from megalfs.keep.configured import configured_names
from megalfs.keep.core.keep import KeepPlan, Location, Subscription, Version, decide
from megalfs.keep.core.ordered import after_leaving, not_covered
from megalfs.keep.versions import KeepRecords

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.membership import Membership


class Ledger:
    """Holds the notes in memory, saves them, and shows the errors of that work."""

    def __init__(
        self, store: Store, settings: Settings, answers: LastAnswers, shown: dict[str, Trouble]
    ) -> None:
        """`shown` has the machine's troubles, as its status lists them."""
        self._root = store.root
        self._settings = settings
        self._shown = shown
        self.directory = settings.keep_dir or str(store.root.host / "models")
        self.notes = KeepRecords.read(store.root)
        is_new_dir = self.notes.keep_dir not in {"", self.directory}
        self.notes.set_keep_dir(store, self.directory)
        has_left = self._follow_departure(store.access.membership)
        self.troubles = Troubles(asyncio.get_running_loop().time)
        self.wake = asyncio.Event()
        """Set it to ask for a new plan."""
        self._writing = asyncio.Lock()
        self._changes, self._written = int(is_new_dir or has_left), 0  # of the notes: made, and saved
        self._answers: list[LastAnswers] = []
        self.remember(answers)

    def _follow_departure(self, membership: Membership) -> bool:
        """Ends a former cluster's orders. Returns whether the root has left one since the last run."""
        notes = self.notes
        if notes.departures == (departures := membership.departures()):
            return False
        closed = set(map(str, membership.of_former_cluster(Oid.parse(each.oid) for each in notes.versions)))
        notes.subscriptions = after_leaving(notes.subscriptions, notes.ordered, notes.versions, closed)
        notes.ordered, notes.gc_seq, notes.departures = [], 0, departures
        return True

    def remember(self, answers: LastAnswers) -> None:
        """Restores the times at which sources last answered, and saves them with the notes from now on."""
        answers.recall(self.notes.answered)
        self._answers.append(answers)

    @property
    def is_unsaved(self) -> bool:
        """Whether a write has failed, or `write_later` was called since the last one."""
        return self._written < self._changes

    def write_later(self) -> None:
        """Makes the next pass write the notes, before it switches any link."""
        self._changes += 1

    async def write(self) -> None:
        """Returns when the current notes are on disk. Concurrent callers share the next write."""
        self._changes += 1
        mine = self._changes
        async with self._writing:
            if self._written < mine:
                self.notes.answered = {
                    place: at for each in self._answers for place, at in each.noted().items()
                }
                changes, content = self._changes, self.notes.encode()
                await asyncio.to_thread(KeepRecords.write, self._root, content)
                self._written = changes

    async def try_write(self) -> None:
        """Writes the notes if the disk allows it. A full disk must not stop the removal of old versions."""
        with self.reporting("keep notes"):
            await self.write()

    def note(self, version: Version, **changes: object) -> None:
        """Changes fields of a version, in memory."""
        self.notes.versions = [
            replace(each, **changes)
            if each.oid == version.oid and each.location == version.location
            else each
            for each in self.notes.versions
        ]

    def own_subscriptions(self) -> list[Subscription]:
        """The subscriptions of the setting `keep`, and of the operator's orders."""
        return _listed(self.notes, self._settings, self.directory)

    def subscriptions(self) -> list[Subscription]:
        """The subscriptions of the settings and of commands."""
        return _subscriptions(self.notes, self._settings, self.directory)

    @contextlib.contextmanager
    def reporting(self, topic: str) -> Iterator[None]:
        """Shows an error from the `with` block in log, status, metrics and fleet, until the block succeeds."""
        try:
            yield
        except MegalfsError as error:
            self.troubles.say(error.line, topic=topic)
            self._shown[topic] = Trouble(error.line, is_bad=True)
        else:
            self.troubles.end(topic)
            self._shown.pop(topic, None)


def plan_of(
    notes: KeepRecords,
    settings: Settings,
    now: float,
    *,
    finishing: Collection[str] = (),
    withdrawn: Collection[str] = (),
    former: Collection[Location] = (),
) -> KeepPlan:
    """Applies `decide` to a root's notes. Only a running node knows the last three arguments."""
    states = [each.serving for each in notes.subscriptions if each.serving is not None]
    states += [each.last for each in notes.servers]
    return decide(
        _subscriptions(notes, settings, notes.keep_dir),
        notes.versions,
        now=now,
        grace_s=settings.keep_grace,
        freed_at=notes.freed_at,
        earlier_max=settings.keep_versions,
        finishing=finishing,
        withdrawn=withdrawn,
        former=former,
        fixed=notes.fixed,
        served={version.path for each in states for version in each.versions},
    )


def _listed(notes: KeepRecords, settings: Settings, directory: str) -> list[Subscription]:
    names = dict.fromkeys(configured_names(settings.keep))
    own = [*names, *(each.name for each in notes.subscriptions if not each.who)]
    ordered = not_covered(notes.ordered, [name for name in own if name not in notes.fixed])
    return [
        *(Subscription(name=name, directory=directory, listed_in="settings") for name in names),
        *(
            Subscription(name=name, directory=directory, listed_in="orders")
            for name in ordered
            if name not in names
        ),
    ]


def _subscriptions(notes: KeepRecords, settings: Settings, directory: str) -> list[Subscription]:
    followed = {each.location for each in notes.subscriptions if each.follows}
    unnamed = [Subscription(name=name, directory=at, follows=True) for at, name in sorted(followed)]
    return [*_listed(notes, settings, directory), *notes.subscriptions, *unnamed]
