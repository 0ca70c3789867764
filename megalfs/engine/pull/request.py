"""The inputs and results of a pull, as plain values.

`PullSummary` describes a whole command. `PullRequest` describes one blob.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.engine.disk.target import Directory
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.store.reasons import PUBLIC, Reasons
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from asyncio import Task

    from megalfs.engine.chunk.manifest import Manifest

WAIT_PEERS_S = 10.0
"""How long to wait for a first source."""
WAIT_LOST_S = 90.0
"""How long to wait for a lost source that had sent data. Machines, containers and switches restart in this time."""


class Located(Struct, frozen=True):
    """The known URLs and manifests of one blob. Each URL has headers that are sent only to that URL.

    Attributes:
        late: the answers of overdue servers. They are empty if a server fails.
        is_absent: a server has answered that it lacks the blob.
    """

    origins: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    manifests: tuple[Manifest, ...] = ()
    late: tuple[Task[Located], ...] = ()
    is_absent: bool = False

    def __or__(self, other: Located) -> Located:
        origins = {**self.origins, **other.origins}
        is_absent = self.is_absent or other.is_absent
        return Located(origins, self.manifests + other.manifests, self.late + other.late, is_absent)


class PulledFile(Struct, frozen=True):
    """One file, whole and proven at its place."""

    oid: Oid
    path: Path
    size: int


class PullSummary(Struct, frozen=True):
    """What a command did, or what a dry run would do.

    Attributes:
        removed: the files that are gone now.
        set_aside: the new path of each original that was in the way, by its old one.
        replaced: in a dry run, the originals that `force` or `delete` would overwrite.
    """

    files: list[PulledFile]
    tally: Tally
    seconds: float
    notes: list[str] = field(default_factory=list)
    removed: list[Path] = field(default_factory=list)
    set_aside: dict[Path, Path] = field(default_factory=dict)
    replaced: list[Path] = field(default_factory=list)


class PullRequest(Struct, frozen=True, kw_only=True):
    """One blob and its target. At the end, `may_replace` decides about an existing file, and may move it."""

    oid: Oid
    target: Path
    name: str
    in_tree: str = ""  # the file's path in its tree
    size: int | None = None
    manifest: ManifestId | None = None
    sources: Sources = field(default_factory=Sources)
    located: Located = field(default_factory=Located)
    below: Directory | None = None  # the directory of the target's tree
    may_replace: Callable[[], bool] = lambda: False
    is_executable: bool = False
    wait_peers_s: float = WAIT_PEERS_S
    wait_lost_s: float = WAIT_LOST_S
    is_shared: bool = True
    reasons: Reasons = PUBLIC  # if the blob is new here, and its senders give no access list
    is_secret: bool = False  # of a gated or private model, so foreign trackers are not asked
    uses_lan: bool = False
    wait_answered_s: float = float("inf")  # replaces `wait_peers_s` once all known sources have answered
    waits: bool = True  # False: fail as soon as all known sources have answered without an offer
    begun: Path | None = None  # a file beside the target with unverified first bytes, for the partial
    syncs: bool = True  # sync before the rename, if the `durable` setting is on
