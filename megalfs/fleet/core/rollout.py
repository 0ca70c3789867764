"""Decides from the fleet's report whether a roll-out may go on from a channel to all machines."""

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct, field

from megalfs.errors import NotFoundError, TemporaryError
from megalfs.fleet.core.machines import SILENT_S
from megalfs.keep.core.serving import COUNTS_S

PATIENCE_S = 60.0  # for transient failures: a restart, a lost peer, or a report about the previous version


class Rollout(Struct):
    """The progress of one version on the machines that follow a channel.

    Attributes:
        version: the first digits of its oid, as `Kept.version`.
        done: machines on which the version is whole, `keep_hook` has succeeded, and every server counts.
        waiting, failed: the other machines, each as "NAME: reason".
    """

    channel: str
    version: str
    done: list[str] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    _failing_since: dict[str, float] = field(default_factory=dict)

    def observe(self, fleet: Mapping[str, Any], *, now: float) -> None:
        """Takes a document of `/v1/fleet`."""
        self.done, self.waiting, self.failed = [], [], []
        if not fleet.get("shows_servers", True):
            self.failed.append(f"{fleet['by']}: this tracker must be upgraded, since it hides failed servers")
        before, self._failing_since = self._failing_since, {}
        for node in fleet["nodes"]:
            for kept in node["kept"]:
                # A machine whose `run` has ended may follow nothing any more.
                is_involved = kept.get("follows", True) or self._failure(kept) or self._has_stopped(kept)
                if kept["name"] != self.channel or not is_involved:
                    continue
                name = node["name"]
                reason, patience_s = self._obstacle(kept, node["seen"])
                if not reason:
                    self.done.append(name)
                elif patience_s is None:
                    self.waiting.append(f"{name}: {reason}")
                else:
                    since = self._failing_since[name] = before.get(name, now)
                    (self.failed if now >= since + patience_s else self.waiting).append(f"{name}: {reason}")

    def _obstacle(self, kept: Mapping[str, Any], seen_s: float) -> tuple[str, float | None]:
        """Returns why a machine is not done, and how many seconds that may last (None: without limit)."""
        if seen_s >= SILENT_S:
            return f"no report for {seen_s / 60:.0f} min", 0.0
        if why := self._failure(kept):
            return f"its server has failed: {why}", 0.0
        is_current = kept["version"] == self.version
        if kept["state"] == "failed":
            is_final = is_current and kept["code"] not in {
                0,
                NotFoundError.exit_code,
                TemporaryError.exit_code,
            }
            return kept["why"], 0.0 if is_final else PATIENCE_S
        if not (is_current and kept["state"] == "ready") and not self._has_stopped(kept):
            return kept["why"] or "the version has not arrived yet", None
        if kept["hook"] == "failed":
            return kept["why"], 0.0
        return "keep_hook is running" if kept["hook"] else self._unfinished(kept.get("servers", ())), None

    def _failure(self, kept: Mapping[str, Any]) -> str:
        """Why a server has failed with the version. That does not count once the version is published again."""
        if kept.get("follows", True) and kept["state"] == "fetching" and not kept.get("waited"):
            return ""
        failed = (
            each
            for each in kept.get("servers", ())
            if each["state"] == "failed" and each["version"] == self.version
        )
        return next((each["why"] for each in failed), "")

    def _has_stopped(self, kept: Mapping[str, Any]) -> bool:
        """Whether a server has ended without a failure, but has not shown that the version works."""
        servers = kept.get("servers", ())
        return any((each["state"], each["version"]) == ("stopped", self.version) for each in servers)

    def _unfinished(self, servers: Iterable[Mapping[str, Any]]) -> str:
        """What a machine's servers still have to do."""
        for server in servers:
            if (server["state"], server["version"]) == ("stopped", self.version):
                return "its server has ended before the version counted"
            if server["state"] in {"failed", "stopped"}:
                continue
            if server["version"] != self.version:
                return "its server has not started the version yet"
            if server["state"] == "starting":
                return "its server is not ready yet"
            if not server["counts"]:
                return f"its server has no --ready, and has run for less than {COUNTS_S / 60:.0f} min"
        return ""
