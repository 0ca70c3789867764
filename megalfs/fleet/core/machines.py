"""A tracker's view of a cluster: each machine's last report of the names that it keeps.

A machine that stops reporting stays listed for a day, since operators need to see dead machines.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Annotated, Literal

from msgspec import Meta, Struct, field, msgpack
from msgspec.structs import replace

from megalfs.engine.protocol.endpoints import network_of
from megalfs.engine.protocol.health import Disk, Kept, ServerReport, Trouble
from megalfs.keep.core.keep import HUB_NAMES
from megalfs.redact import PATH, without_paths
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

SILENT_S = 210.0  # a tracker forgets peers after the same time
REMEMBERED_S = 86400.0
NODES_MAX = 4096
NAMES_MAX = 4096  # of one machine
TEXT_CHARS_MAX = 64 << 20  # for all machines together: without a cluster_secret any client can report
MESSAGE_BYTES_MAX = 900_000  # a call between nodes carries 1 MiB
TROUBLES_MAX = 64
STOPPED = "its node was stopped"
# At a foreign tracker, this name stands for all gated and private models of a machine.
PRIVATE = f"{HUB_NAMES}(private)"
EVENTS_MAX = 20

Word = Annotated[str, Meta(max_length=255)]
type Cause = Literal["", "disk", "link", "sources"]


_PROBLEM = "a Hub model has a problem; run megalfs keep on that machine to see it"
_UNNAMED = Trouble(
    "this tracker learns only the names of public Hub models", "give it the machine's cluster_secret"
)


def count_fitting(items: Sequence[Struct]) -> int:
    """Returns how many leading items fit into one call between nodes, at least one if there is any."""
    sizes = accumulate(len(msgpack.encode(each)) for each in items)
    return next((max(1, count) for count, size in enumerate(sizes) if size > MESSAGE_BYTES_MAX), len(items))


class MachineState(Struct, frozen=True, kw_only=True):
    """A machine's report. Rates are in bytes per second.

    Attributes:
        left: the number of kept names that were omitted because of the tracker's limit.
        version: of megalfs.
        operator: the key whose orders it obeys.
        can_keep: False for a node that only serves, such as that of `seed`.
        waits_for: what slows its fetches, if the machine itself can tell.
    """

    name: Word
    at: Word
    rack: Word = ""
    rate_in: int = 0
    rate_out: int = 0
    kept: Annotated[tuple[Kept, ...], Meta(max_length=NAMES_MAX)] = ()
    disk: Disk
    troubles: Annotated[tuple[Trouble, ...], Meta(max_length=TROUBLES_MAX)] = ()
    left: int = 0
    version: Word = ""
    host: Word = ""
    zone: Word = ""
    operator: Word = ""
    can_keep: bool = True
    is_stopped: bool = False
    waits_for: Cause = ""

    def shortened(self) -> MachineState:
        """Cuts the report to a tracker's limit of names, preferring names that need attention."""
        if len(self.kept) <= min(NAMES_MAX, count_fitting(self.kept)):
            return self
        kept = sorted(self.kept, key=lambda each: (each.state == "ready", not each.why, not each.servers))
        count = count_fitting(kept[:NAMES_MAX])
        return replace(self, kept=tuple(kept[:count]), left=len(kept) - count)

    def without_paths(self) -> MachineState:
        """The report for a tracker outside the cluster."""
        return replace(
            self,
            kept=tuple(replace(each, path="", why=without_paths(each.why)) for each in self.kept),
            disk=replace(self.disk, path=PATH),
            operator="",
            troubles=tuple(
                replace(each, text=without_paths(each.text), hint=without_paths(each.hint)).shortened()
                for each in self.troubles
            ),
        )

    def without(self, private: Collection[str]) -> MachineState:
        """The report for a foreign tracker. One entry replaces the private names, and has the worst of their states."""
        hidden = [each for each in self.kept if each.name in private]
        if not hidden:
            return self
        worst = min(hidden, key=lambda each: (each.state != "failed", each.state == "ready", not each.why))
        why = worst.why if worst.why in {"", STOPPED} else _PROBLEM
        entry = Kept(name=PRIVATE, path="", state=worst.state, why=why, code=worst.code, hook=worst.hook)
        if any(server.state == "failed" for each in hidden for server in each.servers):
            entry = replace(entry, servers=(ServerReport("", "failed", why=_PROBLEM),))
        troubles = [
            Trouble(_PROBLEM, is_bad=each.is_bad) if any(name in each.text for name in private) else each
            for each in self.troubles
        ]
        return replace(
            self,
            kept=(*(each for each in self.kept if each.name not in private), entry),
            troubles=(*troubles, _UNNAMED)[-TROUBLES_MAX:],
        )


class SeenMachine(Struct, frozen=True):
    """A machine's last report, its age in seconds, and the machine's key."""

    state: MachineState
    seen_s: float
    key: str = ""

    @property
    def order(self) -> tuple[str, str, str]:
        """The key by which machines are listed."""
        return self.state.rack, self.state.name, self.state.at


class SavedReport(Struct, frozen=True):
    """A machine's report and its time, as a tracker stores them across restarts."""

    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    state: MachineState
    at: float
    secrets: frozenset[str] = frozenset()


class Fleet(Struct):
    """The table of one tracker. `now` is in seconds on any monotonic clock.

    Attributes:
        has_members: only a cluster's members report. So machines that keep nothing are listed too.
    """

    has_members: bool = False

    # Indexed by name too: machines cloned from one disk share a key, and each must be listed.
    _reports: dict[tuple[NodeKey, str], tuple[MachineState, float]] = field(default_factory=dict)
    _chars: dict[tuple[NodeKey, str], int] = field(default_factory=dict)
    _hosts: dict[tuple[NodeKey, str], str] = field(default_factory=dict)  # the source of each report
    _secrets: dict[NodeKey, frozenset[str]] = field(default_factory=dict)  # fingerprints that each has proven
    _senders: dict[tuple[NodeKey, str], bytes] = field(
        default_factory=dict
    )  # the instance behind each report
    _chars_sum: int = 0
    full_at: float | None = None  # when a machine was last dropped for lack of room
    # Time, machine and text of each event, newest first.
    events: list[tuple[float, str, str]] = field(default_factory=list)

    def put(
        self,
        key: NodeKey,
        state: MachineState,
        *,
        now: float,
        host: str = "",
        secrets: frozenset[str] = frozenset(),
        instance: bytes = b"",
    ) -> float:
        """Replaces a machine's report; returns the seconds until the next report is due."""
        machine = key, state.name
        before = self._drop(machine)
        if not (state.kept or (self.has_members and (state.can_keep or not state.is_stopped))):
            return 30.0
        if before is None and len(self._reports) >= NODES_MAX:
            counts = Counter(self._hosts.values())  # the oldest report of the busiest network goes
            self._drop(max(self._hosts, key=lambda each: counts[self._hosts[each]]))
            self.full_at = now
        while self._reports and self._chars_sum + _chars_of(state) > TEXT_CHARS_MAX:
            self._drop(max(self._chars, key=self._chars.__getitem__))
            self.full_at = now
        self._add(machine, state, now, host)
        self._secrets[key], self._senders[machine] = secrets, instance
        had = {each.name: each.have for each in before[0].kept} if before is not None else {}
        for each in state.kept:
            if each.state == "ready" and had.get(each.name) != each.have:
                self.events.insert(0, (now, state.name, f"{each.name} is ready"))
        del self.events[EVENTS_MAX:]
        return self._interval_s(state)

    def renew(self, key: NodeKey, state: MachineState, *, now: float, instance: bytes) -> float | None:
        """As `put`, for a report that leaves out the names of its process's last one. None if that one is not here."""
        if self._senders.get(machine := (key, state.name)) != instance:
            return None
        before, _ = self._reports[machine]
        self._reports[machine] = (state := replace(state, kept=before.kept, left=before.left)), now
        return self._interval_s(state)

    def _interval_s(self, state: MachineState) -> float:
        is_busy = any(each.state == "fetching" for each in state.kept)
        return max(5.0 if is_busy else 30.0, len(self._reports) / 50)

    def _add(self, machine: tuple[NodeKey, str], state: MachineState, at: float, host: str = "") -> None:
        self._hosts[machine] = machine[0].raw.hex() if self.has_members else network_of(host)
        self._reports[machine] = state, at
        self._chars[machine] = _chars_of(state)
        self._chars_sum += self._chars[machine]

    def _drop(self, machine: tuple[NodeKey, str]) -> tuple[MachineState, float] | None:
        self._hosts.pop(machine, None)
        self._senders.pop(machine, None)
        self._chars_sum -= self._chars.pop(machine, 0)
        return self._reports.pop(machine, None)

    def forget(self, name: str, *, now: float) -> bool | None:
        """Forgets a silent or stopped machine. Returns False if it is running, None if it is unknown."""
        found = {
            machine: now - at >= SILENT_S
            or state.is_stopped
            or {each.why for each in state.kept} == {STOPPED}
            for machine, (state, at) in self._reports.items()
            if machine[1] == name
        }
        for machine, is_gone in found.items():
            if is_gone:
                self._drop(machine)
        return any(found.values()) if found else None

    def drop_former_members(
        self, valid: frozenset[str], proven_by: Callable[[NodeKey], frozenset[str]]
    ) -> None:
        """Forgets the machines that have proven only secrets which are not `valid` any more."""
        self._secrets = {
            key: proven_by(key) or self._secrets.get(key, frozenset()) for key, _ in self._reports
        }
        for machine in list(self._reports):
            if (known := self._secrets[machine[0]]) and known.isdisjoint(valid):
                self._drop(machine)

    def saved(self, *, now: float, date: float) -> list[SavedReport]:
        """Returns all reports, with their times converted to a clock that now reads `date`."""
        return [
            SavedReport(key.raw, state, date - (now - at), self._secrets.get(key, frozenset()))
            for (key, _), (state, at) in self._reports.items()
        ]

    def recall(self, saved: Sequence[SavedReport], *, now: float, date: float) -> None:
        """Restores the result of `saved`. Call it before the first new report."""
        for each in saved:
            self._secrets[NodeKey(each.key)] = each.secrets
            self._add((NodeKey(each.key), each.state.name), each.state, now - max(0.0, date - each.at))

    def seen(self, *, now: float) -> list[SeenMachine]:
        """Returns the machines that reported within a day, sorted by name.

        A reinstalled machine has a new key or a new name. Its old entry is dropped, so it does not show as missing.
        """
        here = {
            (word, state.at)
            for machine, (state, at) in self._reports.items()
            for word in machine
            if now - at < SILENT_S
        }
        for machine, (state, at) in list(self._reports.items()):
            is_here = any((word, state.at) in here for word in machine)
            if now - at > REMEMBERED_S or (now - at >= SILENT_S and is_here):
                self._drop(machine)
        found = [SeenMachine(state, now - at, _did(key)) for (key, _), (state, at) in self._reports.items()]
        return sorted(found, key=lambda each: each.order)


@lru_cache(NODES_MAX)
def _did(key: NodeKey) -> str:
    return str(key)  # base58 is slow


def _chars_of(state: MachineState) -> int:
    kept = sum(
        len(each.name) + len(each.key) + len(each.path) + len(each.why) + len("".join(each.signers))
        for each in state.kept
    )
    servers = sum(len(server.version) + len(server.why) for each in state.kept for server in each.servers)
    return kept + servers + len(state.disk.path)
