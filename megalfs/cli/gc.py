"""`megalfs gc`: frees what nothing holds, and says what stays, why, and what frees it."""

import shlex
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, cast

from megalfs import on_disk
from megalfs.cli.checkpoints import collect_checkpoints
from megalfs.cli.ui import count_text, date_text, list_text, size_text
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.store.path_table import PathTable
from megalfs.engine.store.published_paths import sweep_published
from megalfs.engine.store.snapshots import all_directories, live_directory, snapshots_in
from megalfs.engine.writing.gc import GcReport, collect, half_done
from megalfs.errors import MegalfsError, NotFoundError, UsageError
from megalfs.git.lfs.objects import Objects
from megalfs.hub.cache.found import left_in
from megalfs.keep.core.keep import Version, VersionFate, typed_name
from megalfs.keep.ledger import plan_of
from megalfs.keep.versions import KeepRecords, is_open

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.store.root import Root


class Hold(NamedTuple):
    """Why something stays, and what frees it."""

    why: str
    remedy: str


def run_gc(context: Context) -> int:
    """Collects the garbage of this root."""
    ui, is_dry = context.ui, bool(context.args.dry_run)
    replaced_bytes = _free_replaced(context) if context.args.replaced else 0
    try:
        store = context.store(create=False)
    except NotFoundError:
        if context.args.replaced:  # on another user's node
            return 0
        raise
    with store:
        report = collect(store, is_dry=is_dry)
        collect_checkpoints(context, store, report)
        Objects.sweep(store.root.path / "lfs", report.remove)
        if not is_dry:
            PathTable(store.root).sweep()
            sweep_published(store.root)
    for place in context.hub_caches().searched:
        for path in left_in(place):
            with suppress(OSError):  # a sticky directory protects another user's link, or the disk fails
                report.remove(path)
    for oid in report.forgotten:
        ui.answer(
            {"oid": str(oid), "dry_run": is_dry}, f"{oid} {'would be forgotten' if is_dry else 'forgotten'}"
        )
    for path in report.partials:
        ui.answer(
            {"partial": str(path), "dry_run": is_dry}, f"{path} {'would be removed' if is_dry else 'removed'}"
        )
    report.freed_bytes += replaced_bytes
    ui.note(f"{report.text}; your own files are never removed")
    with suppress(MegalfsError):
        _show_holds(context, store.root, report)
    return 0


def _free_replaced(context: Context) -> int:
    """Returns the bytes that the disks have gained."""
    from megalfs.cli.cluster_calls import ASK_S_MAX, find_node

    if context.args.dry_run:
        raise UsageError("--replaced has no dry run", hint="megalfs gc -n lists the replaced versions")
    answer = find_node(context)("/v1/local/gc", timeout_s=ASK_S_MAX, body={"replaced": True})
    for each in cast("list[dict[str, str]]", answer["removed"]):
        facts = {"name": each["name"], "oid": each["oid"], "dry_run": False}
        context.ui.answer(facts, f"{typed_name(each['name'])} {each['oid'][:12]} removed")
    return cast("int", answer["freed"])


def _show_holds(context: Context, root: Root, report: GcReport) -> None:
    notes, held = KeepRecords.read(root), dict[Hold, list[Version]]()
    has_node = root.processes.read_node() is not None
    plan = plan_of(notes, context.settings(), time.time())  # noqa: TID251 - compared with the node's notes
    for version, fate in plan.fates.items():
        held.setdefault(_hold(version, fate, notes, has_node=has_node), []).append(version)
    for hold, versions in held.items():
        names = list_text(
            list(dict.fromkeys(escape_for_terminal(typed_name(each.name)) for each in versions))
        )
        size = size_text(sum(each.size for each in versions))
        context.ui.note(
            f"kept {count_text(len(versions), 'version')} of {names}, {size}: {hold.why}; {hold.remedy}"
        )
    for each in half_done(root):
        if not each.is_running and each.part not in report.partials:
            path = shlex.quote(escape_for_terminal(str(each.target)))
            context.ui.note(
                f"kept {size_text(each.bytes_held)} of a pull that can resume; megalfs rm {path} frees it"
            )
    for directory in all_directories(root) if on_disk.exists(live_directory(root)) else ():
        if name := next((each.name for each in snapshots_in(directory) if each.name), ""):
            name = shlex.quote(escape_for_terminal(name))
            context.ui.note(f"kept the newest snapshot of {name}; megalfs unpublish {name} lets gc free it")


def _hold(version: Version, fate: VersionFate, notes: KeepRecords, *, has_node: bool) -> Hold:
    """The keeper's reason, or else what delays the removal."""
    if fate.action != "drop":
        return Hold(
            fate.why if fate.until is None else f"{fate.why} until {date_text(fate.until)}", fate.remedy
        )
    if not has_node:
        return Hold("only the node removes versions", "start it: megalfs node start")
    if hangs(version.path):
        return Hold("its disk does not answer", "it goes when the disk is back")
    if is_open(version, [each for each in notes.versions if each.path != version.path]):
        return Hold("a program has it open", "it goes when that program ends")
    return Hold(fate.why, "the node removes it in a moment")
