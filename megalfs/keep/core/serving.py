"""Decides which version a server starts, and what its machine remembers of that.

A *server* is the program of a `megalfs run --restart`. A start *counts* once the server is ready, or has run for
`COUNTS_S`. Until then the *earlier* version stays on the disk, and the server falls back to it if it fails.
"""

from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.engine.protocol.health import SERVER_CHARS_MAX

COUNTS_S = 300.0
KILLED = "it was killed together with megalfs run"


class StartedVersion(Struct, frozen=True):
    """A version that a server has started. `has_counted` says that one of its starts has counted."""

    oid: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
    path: Annotated[str, Meta(max_length=4096)]
    has_counted: bool = False


class ServerState(Struct, frozen=True):
    """The state of one server.

    Attributes:
        counts: the present start has counted.
        is_retry: the version has failed before, and there was no other to start.
    """

    current: StartedVersion | None = None
    earlier: StartedVersion | None = None
    state: Literal["starting", "running", "ready"] = "starting"
    counts: bool = False
    is_retry: bool = False

    @property
    def versions(self) -> list[StartedVersion]:
        """The versions that must stay on the disk, the current one first."""
        return [each for each in (self.current, self.earlier) if each is not None]

    def without(self, oid: str) -> ServerState:
        """Only the versions, except one."""
        left = [each for each in self.versions if each.oid != oid]
        return ServerState(current=left[0] if left else None, earlier=left[1] if len(left) > 1 else None)

    def starting(self, new: StartedVersion, *, is_probed: bool, is_retry: bool = False) -> ServerState:
        """The state when a version starts. The earlier one is the last that has counted, or else the last that ran."""
        others = [each for each in self.versions if each.oid != new.oid]
        others.sort(key=lambda each: not each.has_counted)
        has_counted = any(each.has_counted for each in (new, *self.versions) if each.oid == new.oid)
        return ServerState(
            current=replace(new, has_counted=has_counted),
            earlier=others[0] if others else None,
            state="starting" if is_probed else "running",
            is_retry=is_retry,
        )

    def counted(self) -> ServerState:
        """The state when the present start counts. It frees the earlier version."""
        assert self.current is not None
        state = self.state if self.state == "running" else "ready"
        current = replace(self.current, has_counted=True)
        return replace(self, current=current, earlier=None, state=state, counts=True)


class ServerFailure(Struct, frozen=True):
    """A server has failed with a version.

    Attributes:
        name, seq: the record that has brought the version. The node fills them in.
    """

    oid: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
    why: Annotated[str, Meta(max_length=SERVER_CHARS_MAX)]
    name: str = ""
    seq: int = 0


class ServerMemory(Struct, frozen=True):
    """What a machine remembers of the servers of one name, for the next `run`. It expires at `until`."""

    directory: str
    name: str
    until: float = 0.0
    last: ServerState = ServerState()
    failure: ServerFailure | None = None

    @property
    def usable(self) -> ServerState:
        """The last state, without the failed version."""
        return self.last.without(self.failure.oid) if self.failure else self.last

    def has_failed(self, oid: str) -> bool:
        """Whether a server must avoid a version."""
        return self.failure is not None and self.failure.oid == oid

    def with_failure(self, failure: ServerFailure) -> ServerMemory:
        """Records a failure. That of a fallback does not replace the one which has caused the fallback."""
        if self.failure is not None and self.failure.seq > failure.seq:
            return self
        has_counted = any(each.has_counted for each in self.last.versions if each.oid == failure.oid)
        return replace(
            self, failure=failure, last=self.last if has_counted else self.last.without(failure.oid)
        )

    def with_report(self, serving: ServerState) -> ServerMemory:
        """Records a server's state. A retry that counts ends the failure. After a kill, any start is a retry."""
        if serving.current is None:
            return self
        is_retry = serving.is_retry or (self.failure is not None and self.failure.why == KILLED)
        is_mended = serving.counts and is_retry and self.has_failed(serving.current.oid)
        return replace(self, last=serving, failure=None if is_mended else self.failure)
