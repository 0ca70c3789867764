"""Decides from the fleet's report whether a roll-out may go on from a channel to all machines."""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, field

from megalfs.errors import NotFoundError, TemporaryError
from megalfs.fleet.core.machines import SILENT_S

PATIENCE_S = 60.0  # for transient failures: a restart, a lost peer, or a report about the previous version


class Rollout(Struct):
    """The progress of one version on the machines that follow a channel.

    Attributes:
        version: the first digits of its oid, as `Kept.version`.
        done: machines on which the version is whole and `keep_hook` has succeeded.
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
        before, self._failing_since = self._failing_since, {}
        for node in fleet["nodes"]:
            for kept in node["kept"]:
                if kept["name"] != self.channel or not kept.get("follows", True):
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
        if kept["state"] == "ready" and not kept.get("version"):
            return "this machine or the tracker runs a megalfs without roll-outs", 0.0
        is_current = kept.get("version") == self.version
        if kept["state"] == "failed":
            is_final = is_current and kept["code"] not in {
                0,
                NotFoundError.exit_code,
                TemporaryError.exit_code,
            }
            return kept["why"], 0.0 if is_final else PATIENCE_S
        if not is_current or kept["state"] != "ready":
            return kept["why"] or "the version has not arrived yet", None
        if kept["hook"] == "failed":
            return kept["why"], 0.0
        return "keep_hook is running" if kept["hook"] else "", None
