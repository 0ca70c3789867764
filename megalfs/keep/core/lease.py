"""What `follow` and `Publisher` ask their node. A subscription is a lease, so a killed program leaves none."""

from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.protocol.health import Kept
from megalfs.keep.core.serving import ServerFailure, ServerState

FOLLOW_PATH = "/v1/local/follow"
BEHIND_PATH = "/v1/local/behind"
LEASE_S = 120.0
LAST_RUN = "run"  # the subscriber that keeps a version for the next `run`
LAST_RUN_S = 7 * 86400
type ProcessId = tuple[str, str, int, int, int]  # the fields of an `Owner`


def is_of_run(who: str) -> bool:
    """Whether a subscriber is a `megalfs run`, or `LAST_RUN`."""
    return who.partition("-")[0] == LAST_RUN


class LastStep(Struct, frozen=True, kw_only=True):
    """Asks which followers of a name lack a version that `key` has signed."""

    name: str
    key: str
    oid: str


class FollowRequest(Struct, frozen=True, kw_only=True):
    """Follows a name for another `LEASE_S`.

    Attributes:
        pinned: the oid of the version that the program uses; "" for none.
        moves: move the pin to the name's version if that is another one. The node waits up to `wait_s` for that.
        enough: from the last answer.
        directory: instead of `keep_dir`.
        job: the pin goes to this job's version.
        follows: the node fetches newer versions meanwhile.
        stays: the version outlasts the lease, so that the next start needs no source.
        is_locked: this is the last request. The lease lasts as long as the program's lock.
        process: it also lasts while this process runs, since a program may close its lock.
        serving, failure: only from a server. It reports each failure once.
    """

    name: str
    who: Annotated[str, Meta(min_length=1, max_length=255)]
    pinned: Annotated[str, Meta(pattern="^([0-9a-f]{64})?$")] = ""
    moves: bool = False
    wait_s: float | None = None
    enough: dict[str, int] = {}
    directory: str = ""
    job: Annotated[str, Meta(max_length=255)] = ""
    follows: bool = True
    stays: bool = False
    is_locked: bool = False
    process: ProcessId | None = None
    serving: ServerState | None = None
    failure: ServerFailure | None = None


class FollowAnswer(Struct, frozen=True):
    """The pinned version, and the state of its name.

    Attributes:
        path: "" unless the pin has moved.
        sources: the node's peers, trackers and trusted keys, with its own addresses and key.
        step: of the version at `path`.
        remembered: the last state of a server of this name.
        is_retry: a server has failed with the version at `path`, but no other is here.
    """

    pinned: str
    path: str
    state: Kept
    enough: dict[str, int]
    is_withdrawn: bool
    sources: list[str]
    step: int | None = None
    remembered: ServerState = ServerState()
    is_retry: bool = False
