"""What `ls`, `versions`, `fleet`, `pin`, `gc` and `unpublish` do and say about checkpoints."""

import os
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from megalfs.cli.ui import count_text, date_text, list_text, size_text
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import MegalfsError, NotFoundError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.gc import GcReport

CHECKPOINT_HEADS = ("CHECKPOINT", "VERSION", "STEP", "SIZE", "SAVED", "COPIES")


def cluster_checkpoints(context: Context, names: Collection[str] = ()) -> list[dict[str, Any]]:
    """The versions of some checkpoints or of all, newest first for each name. Empty without a cluster to ask."""
    from megalfs.cli.cluster_calls import ask_cluster

    async def work(node: PeerNode) -> dict[str, Any]:
        from megalfs.stored.counting import all_counted

        return await all_counted(node, names)

    with suppress(MegalfsError):
        if context.settings().cluster_secret:
            return list(
                ask_cluster(context, "/v1/local/checkpoints", {"names": list(names)}, work)["checkpoints"]
            )
    return []


def checkpoint_warnings(versions: Sequence[dict[str, Any]]) -> list[str]:
    """A line for each machine that cannot take its share of a run's next save."""
    return [
        f"{machine}  {each['name']}: its disk or keep_quota has no room for the next save; megalfs gc, there"
        for each in versions
        if each["current"]
        for machine in each["cramped"]
    ]


def is_checkpoint(context: Context, store: Store, target: str) -> bool:
    """Whether this machine holds saves of a name."""
    from megalfs.stored.saves import Saves

    with suppress(MegalfsError, UnicodeError):
        return bool(Saves(store, context.settings()).ids(target))
    return False


def checkpoint_facts(context: Context, target: str) -> dict[str, object]:
    """For `info`: the version of a checkpoint that `NAME` or `NAME@REV` means. Empty for any other TARGET."""
    from megalfs.cli.version_lookup import version_meant
    from megalfs.engine.protocol.names import main_name

    versions = [] if os.path.lexists(target) else cluster_checkpoints(context, {main_name(target)})
    if not versions:
        return {}
    oid = version_meant(context, target)["oid"]
    if (found := next((each for each in versions if each["oid"] == oid), None)) is None:
        raise NotFoundError(f"no machine that answers has the version {oid[:12]} of '{versions[0]['name']}'")
    size, is_json = found["size"], context.ui.is_json
    return {
        "oid": oid,
        "kind": "checkpoint",
        "names": [found["name"]],
        **({} if found["step"] is None else {"step": found["step"]}),
        "size": size if is_json else f"{size} ({size_text(size)})",
        "copies": found["copies"] if is_json else copies_text(found["copies"]),
        "machines": found["machines"],
        "pinned": found["pinned"],
    }


def pin_checkpoints(context: Context, targets: Sequence[str], *, is_pinned: bool) -> list[str]:
    """Pins or unpins the TARGETs that are versions of checkpoints. Returns those that mean files of this machine."""
    from megalfs.engine.protocol.revisions import split_revision

    versions, others = cluster_checkpoints(context), []
    for target in targets:
        name, revision = split_revision(target)
        if by_digits := [each for each in versions if len(target) >= 12 and each["oid"].startswith(target)]:
            name, revision = by_digits[0]["name"], target
        elif any(each["name"] == target for each in versions):
            name, revision = target, ""
        if all(each["name"] != name for each in versions) or (by_digits and os.path.lexists(target)):
            others.append(target)
            continue
        answer = _pin(context, name, revision, is_pinned=is_pinned)
        step = "" if answer["step"] is None else f", step {answer['step']},"
        if context.ui.is_json:
            context.ui.record(answer)
        shown = f"{name}@{answer['oid'][:12]}{step}"
        pins = [each["oid"] for each in versions if each["name"] == name and each["pinned"]]
        if is_pinned or _unpin_here(context, answer["oid"]) or answer["oid"] in pins:
            text = f"{'pinned' if is_pinned else 'unpinned'} {shown} on all its machines"
        else:
            pinned = list_text([f"{name}@{oid[:12]}" for oid in pins])
            text = f"{shown} has no pin{f'; pinned: {pinned}' if pins else ''}"
        context.ui.note(escape_for_terminal(text))
    return others


def _pin(context: Context, name: str, revision: str, *, is_pinned: bool) -> dict[str, Any]:
    from msgspec import to_builtins

    from megalfs.cli.cluster_calls import ask_cluster
    from megalfs.stored.counting import PIN_PATH, WantedPin, pin

    wanted = WantedPin(name, revision, is_pinned)
    return ask_cluster(context, PIN_PATH, to_builtins(wanted), lambda node: pin(node, wanted))


def _unpin_here(context: Context, oid: str) -> bool:
    """A root of 0.3.0 may have pinned the version's list of files. Returns whether it had."""
    from megalfs.engine.formats.ids import Oid

    with suppress(MegalfsError), context.store(create=False) as store:
        blob = store.find(Oid.parse(oid))
        store.records.unpin(Oid.parse(oid))
        return blob is not None and blob.is_pinned
    return False


def collect_checkpoints(context: Context, store: Store, report: GcReport) -> None:
    """For `gc`: frees this machine's killed saves and withdrawn runs. It asks the cluster for pins first."""
    from megalfs.stored.saves import Saves

    saves = Saves(store, context.settings())
    if not (context.settings().cluster_secret and (books := saves.books())):
        return
    from megalfs.engine.cluster.errands import Errands
    from megalfs.stored.holders import Holders
    from megalfs.stored.tidying import fates_here

    with Errands(store, context.settings()) as errands:
        for name in (each.name for each in books):
            try:
                fates = errands.start(fates_here(Holders(errands.node, name), saves)).result()
            except MegalfsError as error:
                context.ui.warn(f"kept the checkpoints of {escape_for_terminal(name)}: {error}")
                continue
            for save in (each for each, fate in fates.items() if not fate.stays):
                for path, _ in store.index.below(saves.folder(name, save)):
                    report.remove(path)
                if not context.args.dry_run:
                    saves.remove(name, save)
            for reason, count in Counter(each.reason for each in fates.values() if each.stays).items():
                context.ui.note(f"kept {count_text(count, 'save')} of {escape_for_terminal(name)}: {reason}")


def copies_text(copies: int) -> str:
    """Says how safe a version is, by its rarest file."""
    if copies > 1:
        return f"every file on {copies} machines"
    if copies == 1:
        return "some files on 1 machine only: one more loss would destroy it"
    return "not whole: some files are on no machine that answers"


def state_words(version: dict[str, Any]) -> list[str]:
    """Says why a version stays, beside `keep=`."""
    words = [word for word in ("pinned", "withdrawn") if version.get(word)]
    if version.get("rival"):
        words.append("saved by another job at the same time, and kept until megalfs unpin")
    return [*words, f"in {version['bucket']}"] if version.get("bucket") else words


def checkpoint_row(version: dict[str, Any]) -> Row:
    """`run7  7b2311e531ee  step 500  6.7 MiB  2026-12-24 04:11  checkpoint over 4 machines, every file on 2 ...`."""
    where = f"checkpoint over {count_text(len(version['machines']), 'machine')}"
    name, digits, size, date = (
        version["name"],
        version["oid"][:12],
        size_text(version["size"]),
        date_text(version["seq"]),
    )
    step = "" if version["step"] is None else str(version["step"])
    state = ", ".join([where, copies_text(version["copies"]), *state_words(version)])
    line = "  ".join(filter(None, [name, digits, step and f"step {step}", size, date, state]))
    short = f" of {version['wanted']}" if version["copies"] < version["wanted"] else ""
    copies = ", ".join([f"{version['copies']}{short}", *state_words(version)])
    return version, escape_for_terminal(line), (name, digits, step, size, date, copies)
