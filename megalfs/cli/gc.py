"""`megalfs gc`: frees what nothing holds, and says what stays, why, and what frees it."""

import shlex
import time
from collections.abc import Iterator, Sequence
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
from megalfs.keep.configured import configured_names
from megalfs.keep.core.keep import GRACE_S, Version, by_location, typed_name
from megalfs.keep.versions import KeepRecords, is_open

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.config import Settings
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
    for versions in by_location(notes.versions).values():
        for version, hold in _holds(versions, notes, context.settings(), has_node=has_node):
            held.setdefault(hold, []).append(version)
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


def _holds(
    versions: Sequence[Version], notes: KeepRecords, settings: Settings, *, has_node: bool
) -> Iterator[tuple[Version, Hold]]:
    """The first reason for each version of one name."""
    subscriptions = [each for each in notes.subscriptions if each.location == versions[0].location]
    name, earlier_left = versions[0].name, settings.keep_versions
    following = None
    if name in configured_names(settings.keep):
        following = Hold("the setting keep lists it", "take it out there, and type: megalfs node reload")
    elif name in notes.ordered:
        following = Hold("an operator's order keeps it", "megalfs drop NAME --on PATTERN frees it")
    elif any(not each.who or each.follows for each in subscriptions):
        following = Hold("it is subscribed to", "megalfs drop NAME frees it")
    for version in sorted(versions, key=lambda each: each.seq, reverse=True):
        until = (version.left_at or 0.0) + (GRACE_S if settings.keep_grace is None else settings.keep_grace)
        is_graced = time.time() < until and (version.left_at or 0.0) > notes.freed_at  # noqa: TID251
        if following and version.left_at is None:
            yield version, following
        elif who := next((each.who for each in subscriptions if each.who and each.oid == version.oid), ""):
            yield version, Hold(f"{who} has pinned it", f"megalfs drop --as {who} frees it")
        elif following and (earlier_left := earlier_left - 1) >= 0:
            yield version, Hold("keep_versions asks for it", "lower that setting to free it")
        elif not has_node:
            yield version, Hold("only the node removes versions", "start it: megalfs node start")
        elif is_graced and (following or subscriptions):
            yield (
                version,
                Hold(f"a program may load it until {date_text(until)}", "megalfs gc --replaced frees it"),
            )
        elif hangs(version.path):
            yield version, Hold("its disk does not answer", "it goes when the disk is back")
        elif is_open(version, [each for each in notes.versions if each.path != version.path]):
            yield version, Hold("a program has it open", "it goes when that program ends")
        else:
            yield version, Hold("nothing holds it", "the node removes it in a moment")
