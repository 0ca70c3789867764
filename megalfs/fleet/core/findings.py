"""Compares the machines' reports with what the cluster has signed, and finds what needs attention."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats.sizes import size_text
from megalfs.engine.protocol.health import Kept
from megalfs.engine.protocol.names import SignedName, owner_command
from megalfs.engine.protocol.orders import Machine, OrderBook
from megalfs.fleet.core.machines import SILENT_S, STOPPED, MachineState, SeenMachine
from megalfs.keep.core.keep import typed_name, without_channel
from megalfs.keep.core.ordered import ordered_names

DISK_SHARE_MAX = 0.95
SLOW_SHARE = 0.25  # of the median rate of the machines that fetch the same name
SLOW_COUNT_MIN = 3
WAITED_S_MAX = 3600  # a path that has waited so long for loads may never move by itself
REJOIN = "give it the present ticket: megalfs cluster join FILE; then restart its node"

type Name = tuple[str, tuple[str, ...]]
"""A followed name, and the keys whose records count."""


class FleetFinding(Struct, frozen=True):
    """A problem that needs an operator (`bad`), or that is only worth knowing (`slow`)."""

    level: Literal["bad", "slow"]
    node: str
    name: str
    text: str
    hint: str = ""


def name_of(kept: Kept) -> Name:
    """What a machine follows. Without a key, only pinned jobs keep the name."""
    return kept.name, (kept.signers or (kept.key,)) if kept.key else ()


def brought_up(seen: list[SeenMachine], signed: Mapping[Name, int]) -> list[SeenMachine]:
    """Marks a name as not ready on machines that have not yet seen its newest version.

    Otherwise all machines would seem to have a version that was just published.

    Args:
        signed: the newest known version of some names, as `Kept.seq`.
    """
    newest = dict(signed)
    for each in seen:
        for kept in each.state.kept:
            # A channel goes back to a lower `seq` when it is withdrawn, so only its records count.
            if without_channel(kept.name) == kept.name:
                newest[name_of(kept)] = max(kept.seq, newest.get(name_of(kept), 0))

    def as_it_is(kept: Kept) -> Kept:
        seq = newest.get(name_of(kept)) or kept.seq
        is_old = kept.key and kept.state == "ready" and kept.have != seq
        # The version will not arrive if the machine has stopped following, for example with a wrong clock.
        return replace(kept, seq=seq, state="failed" if kept.why else "fetching", done=0) if is_old else kept

    return [
        replace(each, state=replace(each.state, kept=tuple(map(as_it_is, each.state.kept)))) for each in seen
    ]


def with_orders(seen: list[SeenMachine], book: OrderBook) -> list[SeenMachine]:
    """Adds the ordered names that a machine does not report yet."""

    def ordered(state: MachineState) -> MachineState:
        if not state.can_keep or state.left:
            return state
        reported = {name for each in state.kept for name in (each.name, without_channel(each.name))}
        names = ordered_names(book.orders, Machine(state.name, state.host, state.rack, state.zone))
        why = STOPPED if state.is_stopped else ""
        if state.operator != str(book.operator):
            why = f"it does not know the operator's key; {REJOIN}"
        due = [Kept(name=name, path="", state="failed" if why else "fetching", why=why) for name in names]
        return replace(state, kept=(*state.kept, *(each for each in due if each.name not in reported)))

    return [replace(each, state=ordered(each.state)) for each in seen]


def ignored(seen: Sequence[SeenMachine], records: Iterable[SignedName], operator: str) -> list[FleetFinding]:
    """Finds the versions of members that are newer than what all machines follow, or than another owner's.

    Args:
        records: valid ones of members and of the operator, for the kept names and their channels.
    """
    machines, found = {each.key: each.state.name for each in seen}, []
    followers: dict[str, list[tuple[str, Kept]]] = {}
    for each in seen:
        for kept in each.state.kept if each.seen_s < SILENT_S else ():
            if kept.key and kept.seq:
                followers.setdefault(kept.name, []).append((each.state.name, kept))
    for signed in records:
        name, key, version = signed.record.name, str(signed.key), str(signed.record.oid)
        behind = [
            (machine, kept)
            for machine, kept in followers.get(name, ())
            if key not in name_of(kept)[1]
            and kept.seq <= signed.record.seq
            and not version.startswith(kept.version)
        ]
        if key == operator:
            text = "it ignores the operator's newer version"
            found += [FleetFinding("bad", machine, name, text, REJOIN) for machine, _ in behind]
        elif len(behind) < len(followers.get(name, ())):
            # Only owners can be split. With `trusted_keys`, each machine chooses for itself.
            split = [(machine, kept) for machine, kept in behind if kept.signers]
            if any(key in kept.signers for _, kept in followers[name]):
                text = f"it follows another owner than the machines with the version {version[:12]}"
                hint = f"choose one: {owner_command(name, key)}; or the other withdraws the name"
                found += [FleetFinding("bad", machine, name, text, hint) for machine, _ in split]
        elif behind:
            owner = name_of(behind[0][1])[1][0]
            text = f"its version {version[:12]} is ignored, since the name belongs to {machines.get(owner, owner)}"
            hint = f"to accept it: {owner_command(name, key)}; otherwise publish the right version again"
            found.append(FleetFinding("bad", machines.get(key, key), name, text, hint))
    return found


def findings(seen: list[SeenMachine]) -> list[FleetFinding]:
    """Returns the problems in the machines' reports, the worst first."""
    found = []
    for each in seen:
        state, disk = each.state, each.state.disk
        if each.seen_s >= SILENT_S:
            text = f"no report for {each.seen_s / 60:.0f} min"
            hint = f"is it up? systemctl status megalfs; if it is gone for good: megalfs fleet --forget {state.name}"
            found += [FleetFinding("bad", state.name, "", text, hint)] if state.kept else []
            continue
        found += [
            FleetFinding("bad" if one.is_bad and state.kept else "slow", state.name, "", one.text, one.hint)
            for one in state.troubles
        ]
        if state.left:
            text = f"keeps {state.left} more names; this tracker lists only {len(state.kept)}"
            found.append(FleetFinding("slow", state.name, "", text))
        # A local version stays when its name cannot be followed, for example because it expired.
        found += [
            FleetFinding("bad" if _needs_operator(kept) else "slow", state.name, kept.name, kept.why)
            for kept in state.kept
            if kept.why
        ]
        found += _failed_servers(state)
        if state.kept and disk.total and disk.free < (1 - DISK_SHARE_MAX) * disk.total:
            found.append(FleetFinding("slow", state.name, "", f"the disk of {disk.path} is nearly full"))
    return sorted([*found, *_slow(seen)], key=lambda each: each.level)


def _failed_servers(state: MachineState) -> list[FleetFinding]:
    found = []
    for kept in state.kept:
        for server in kept.servers:
            if server.state == "failed":
                text = f"its server has failed with the version {server.version}: {server.why}"
                command = f"megalfs drop --as run {shlex.quote(typed_name(kept.name))}"
                hint = f"publish another one; or after a repair, type there: {command}"
                found.append(FleetFinding("bad", state.name, kept.name, text, hint))
    return found


def _needs_operator(kept: Kept) -> bool:
    return "failed" in {kept.state, kept.hook} or kept.waited >= WAITED_S_MAX


def _slow(seen: list[SeenMachine]) -> list[FleetFinding]:
    """A machine that names no cause has sources and a free disk. The others are fast, so its link is the cause."""
    from statistics import median  # every pull imports this module

    rates: dict[str, list[tuple[MachineState, int]]] = {}
    for each in seen:
        for kept in each.state.kept if each.seen_s < SILENT_S else ():
            if kept.state == "fetching" and kept.done and not kept.waited:
                rates.setdefault(kept.name, []).append((each.state, kept.rate))
    usual = {name: median(rate for _, rate in of) for name, of in rates.items() if len(of) >= SLOW_COUNT_MIN}
    return [
        FleetFinding(
            "slow",
            state.name,
            name,
            f"{size_text(rate)}/s, the others get {size_text(others)}/s; it waits for its {state.waits_for or 'link'}",
        )
        for name, others in usual.items()
        for state, rate in rates[name]
        if rate < SLOW_SHARE * others
    ]


def sentence(seen: list[SeenMachine], needing: int) -> str:
    """`46 of 64 machines have everything. 16 are fetching. 2 need you.` Machines that keep nothing do not count."""
    if not seen:
        return "No machine has reported yet."
    if not (keeping := [each for each in seen if each.state.kept]):
        return f"{len(seen)} {'member keeps' if len(seen) == 1 else 'members keep'} nothing."
    live = [{kept.state for kept in each.state.kept} for each in keeping if each.seen_s < SILENT_S]
    whole, busy = live.count({"ready"}), sum("fetching" in each for each in live)
    parts = [f"{whole} of {len(keeping)} machines {'has' if whole == 1 else 'have'} everything."]
    parts += [f"{busy} {'is' if busy == 1 else 'are'} fetching."] if busy else []
    parts += [f"{needing} {'needs' if needing == 1 else 'need'} you."] if needing else []
    return " ".join(parts)
