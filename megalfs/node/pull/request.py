"""What a pull is asked to do, and what it did: plain values.

`PullOptions` and `PullSummary` are of a whole command, `PullRequest` is of one blob.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.core.excerpt import Share
from megalfs.core.manifest import Manifest
from megalfs.core.sources import Sources
from megalfs.core.tally import Tally
from megalfs.formats.hostport import HostPort
from megalfs.formats.ids import ManifestId, Oid
from megalfs.store.target import Directory

if TYPE_CHECKING:
    from megalfs.node.pull.hf_target import HfAccess

WAIT_PEERS_S = 10.0
"""For a first source."""
WAIT_LOST_S = 90.0
"""For one that was lost after it gave something: machines, containers and switches are back by then."""


class Located(Struct, frozen=True):
    """Where one blob is known to be: URLs with the headers that go to each and to nobody else, and manifests of it."""

    origins: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    manifests: tuple[Manifest, ...] = ()


class PullOptions(Struct, frozen=True, kw_only=True):
    """What the user asked for beside the targets.

    Attributes:
        unedited: below it nobody writes to files, so those that are the same may be one inode.
        hf: the Hub that `hf://` means, and the cache of its clients.
        share: what is needed of the models that `hf://` names.
        admit: told of the blobs of a tree, with their sizes, before the first of them is fetched; may raise SpaceError.
    """

    dest: Path | None = None
    is_dest_directory: bool = False  # the user said so with a slash at the end
    sources: Sources = field(default_factory=Sources)
    located: Mapping[Oid, Located] = field(default_factory=dict)
    force: bool = False
    wait_peers_s: float = WAIT_PEERS_S
    wait_lost_s: float = WAIT_LOST_S
    linger_s: float = 0.0
    listen: HostPort | None = None
    proxies: Mapping[str, str] = field(default_factory=dict)
    unedited: Path | None = None
    admit: Callable[[Mapping[Oid, int]], Awaitable[None]] | None = None
    hf: HfAccess | None = None
    share: Share = field(default_factory=Share)


class PulledFile(Struct, frozen=True):
    """One file, whole and proven at its place."""

    oid: Oid
    path: Path
    size: int


class PullSummary(Struct, frozen=True):
    """What a command did."""

    files: list[PulledFile]
    tally: Tally
    seconds: float
    notes: list[str] = field(default_factory=list)


class PullRequest(Struct, frozen=True, kw_only=True):
    """What to pull and where to; `may_replace` is asked at the end whether a file at the target may go."""

    oid: Oid
    target: Path
    name: str
    size: int | None = None
    manifest: ManifestId | None = None
    sources: Sources = field(default_factory=Sources)
    located: Located = field(default_factory=Located)
    below: Directory | None = None  # of the tree that the target is in
    may_replace: Callable[[], bool] = lambda: False
    is_executable: bool = False
    wait_peers_s: float = WAIT_PEERS_S
    wait_lost_s: float = WAIT_LOST_S
    is_shared: bool = True
    uses_lan: bool = False
    wait_answered_s: float = float("inf")  # replaces `wait_peers_s` once all known sources have answered
    syncs: bool = True  # before the target has its name, where the settings say `durable`
