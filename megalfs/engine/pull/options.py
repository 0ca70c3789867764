"""The options of a pull command. Its schemes are how an integration adds a kind of TARGET, such as `hf://`.

The entry point puts its schemes into `PullOptions.schemes`. Each may change the command before it runs. The first
`Lister` that takes a TARGET lists its files and makes their jobs. The engine then pulls those jobs as it does all
others. If a source lists no oids, a `Stage` brings its files to this disk first.
"""

from typing import TYPE_CHECKING, Protocol

from msgspec import Struct, field

from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.request import WAIT_LOST_S, WAIT_PEERS_S
from megalfs.engine.store.reasons import PUBLIC, Reasons
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.threads import StopSignal
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Snapshot
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.job import Job
    from megalfs.engine.pull.request import Located, PullSummary
    from megalfs.engine.pull.targets import Wanted
    from megalfs.engine.writing.originals import Originals
    from megalfs.syntax.hostport import HostPort


class PullOptions(Struct, frozen=True, kw_only=True):
    """The options of a pull command, apart from its targets.

    Attributes:
        force: replace originals; see `engine/writing/originals.py`.
        sets_aside: `force` sets originals aside, and replaces none.
        delete: True makes the directory of a tree equal to it. False removes no file.
        include, exclude: patterns as in `git lfs pull`. `run_pull` makes `selects` of them.
        selects: whether a path of a tree is pulled. Other paths are never removed either.
        in_place: the files of a directory are replaced one by one, so that it needs no room for two versions.
        allows_part: take a model of the Hub or of a catalog even if it is not whole.
        succeeds: the files of a name's last version, if the pull brings its next.
        is_dry: only find what would be removed, replaced or set aside. It fetches trees, but none of their files.
        unedited: a directory whose files are never edited, so identical files in it may share an inode.
        schemes: the kinds of TARGET that integrations add.
        admit: called with a tree's blobs and their sizes before any is fetched. May raise SpaceError.
        is_secret: all blobs belong to a gated or private model.
        reasons: why the files are served, unless a TARGET says otherwise. The lists of senders narrow them.
        repeated: the user's flags that a hint repeats in its command.
        contents: the proven bytes of small blobs that the caller has read already.
    """

    dest: Path | None = None
    is_dest_directory: bool = False  # DEST was typed with a trailing slash
    sources: Sources = field(default_factory=Sources)
    located: Mapping[Oid, Located] = field(default_factory=dict)
    force: bool = False
    sets_aside: bool = False
    delete: bool | None = None
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    selects: Callable[[str], bool] | None = None
    in_place: bool = False
    allows_part: bool = False
    succeeds: Mapping[str, Oid] | None = None
    is_dry: bool = False
    wait_peers_s: float = WAIT_PEERS_S
    wait_lost_s: float = WAIT_LOST_S
    linger_s: float = 0.0
    listen: HostPort | None = None
    proxies: Mapping[str, str] = field(default_factory=dict)
    unedited: Path | None = None
    admit: Callable[[Mapping[Oid, int]], Awaitable[None]] | None = None
    schemes: Sequence[Scheme] = ()
    is_secret: bool = False
    reasons: Reasons = PUBLIC
    repeated: Sequence[str] = ()
    contents: Mapping[Oid, bytes] = field(default_factory=dict)


class Command(Struct, frozen=True):
    """One pull, as its schemes see it. `stop`, `on_progress` and `on_done` are those of `run_pull`."""

    targets: Sequence[str]
    options: PullOptions
    stop: asyncio.Event
    on_progress: Callable[[Snapshot], None]
    on_done: Callable[[PullSummary], None]


class Stage(Protocol):
    """Brings the files of a TARGET to this disk under hidden names, so that their oids are known before the plan."""

    selects: Callable[[str], bool] | None
    """As in `PullOptions`, for the tree that `run` returns."""

    async def run(self, *, is_alone: bool) -> Sequence[Wanted]:
        """Returns what the engine must place. `is_alone`: the command has no other TARGET. Raises MegalfsError."""

    def tally(self) -> Tally:
        """The byte counts so far."""

    def progress(self) -> Snapshot:
        """The progress so far."""

    def clear(self) -> None:
        """Removes the hidden names, once the whole command has succeeded. Blocks."""

    async def wait_until_shared(self) -> None:
        """Returns when no other machine waits for a file that this one has read."""


class SchemePull(Protocol):
    """The pull of one TARGET. Its methods block, are called in their order, and raise MegalfsError."""

    notes: list[str]
    stop: StopSignal
    """Set when `begin` must write no further file."""
    stage: Stage | None
    """Runs between `look_up` and `check`."""

    def look_up(self) -> None:
        """Lists the files. A pull that has waited long for its lock opens the TARGET again."""

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Reports the files that are in the way, and writes none. It reserves its paths unless it `is_alone`."""

    def begin(self) -> list[Job]:
        """Makes a job for each file. It may finish some of them itself."""

    def snapshot(self) -> Snapshot | None:
        """The progress of `begin`, once it has any. Called on the event loop; does not block."""

    def judge(self) -> None:
        """Fails the jobs whose files have arrived, but must not get their names."""

    def finish(self) -> None:
        """Called after all jobs have ended, also after failures."""


class Lister(Protocol):
    """Lists the files of TARGETs that the engine cannot read. It imports its pull only in `open`."""

    def takes(self, target: str) -> bool:
        """Whether a TARGET is of this kind."""

    def describe(self, target: str) -> dict[str, object]:
        """Describes a TARGET for a dry run. Raises UsageError for a malformed one."""

    def lock_key(self, targets: Sequence[str]) -> tuple[Path | None, object]:
        """The directory that all these TARGETs go to without `-o`, if it has one; and what makes pulls equal."""

    def own_directories(self, node: PeerNode) -> Mapping[Path, str]:
        """The directories that `--delete` refuses, each with a few words that say what it is."""

    def open(
        self, node: PeerNode, options: PullOptions, target: str, cwd: Path, originals: Originals
    ) -> SchemePull:
        """Raises UsageError for a malformed TARGET. The pull asks `originals` before it replaces or removes a file."""


class Scheme(Protocol):
    """A kind of TARGET, with the options and logins of one command."""

    @property
    def lister(self) -> Lister | None:
        """None if the engine reads its TARGETs itself, as it does pointer files."""

    def around(self, node: PeerNode, command: Command) -> AbstractAsyncContextManager[Command]:
        """Surrounds the whole command, and gives the one to run. Raises UsageError if the options do not fit."""


def with_staged(placed: Tally, staged: Tally) -> Tally:
    """The figures of a stage and of the jobs that have placed its files. Those jobs count them as reused."""
    total = Tally.sum([placed, staged])
    total.bytes_reused -= min(placed.bytes_reused, staged.bytes_fetched + staged.bytes_reused)
    return total


def listers(schemes: Iterable[Scheme]) -> list[Lister]:
    """The listers of those schemes that have one."""
    return [scheme.lister for scheme in schemes if scheme.lister is not None]


def lister_of(target: str, schemes: Iterable[Scheme]) -> Lister | None:
    """The lister that takes a TARGET. None for the engine's own kinds."""
    return next((lister for lister in listers(schemes) if lister.takes(target)), None)
