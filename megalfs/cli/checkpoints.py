"""What `ls`, `versions`, `fleet`, `pin`, `gc` and `unpublish` do and say about stored versions."""

import os
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from megalfs.cli.ui import count_text, date_text, list_text, size_text
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import MegalfsError, NotFoundError, PartialError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.gc import GcReport

CHECKPOINT_HEADS = ("STORED", "VERSION", "STEP", "SIZE", "SAVED", "COPIES")
STORING_S_MAX = 7 * 86400.0  # the node gives up when the copies make no progress


def cluster_checkpoints(context: Context, names: Collection[str] = ()) -> list[dict[str, Any]]:
    """The stored versions of some names or of all, newest first for each name. Empty without a node to ask."""
    from megalfs.cli.cluster_calls import ask_cluster

    async def work(node: PeerNode) -> dict[str, Any]:
        from megalfs.stored.counting import all_counted

        return await all_counted(node, names)

    with suppress(MegalfsError):  # no node runs
        if context.settings().cluster_secret or _has_stored(context):
            return list(
                ask_cluster(context, "/v1/local/checkpoints", {"names": list(names)}, work)["checkpoints"]
            )
    return []


def _has_stored(context: Context) -> bool:
    from megalfs.stored.saves import Saves

    with context.store(create=False) as store:
        return bool(Saves(store, context.settings()).books())


def ask_holders(
    context: Context,
    path: str,
    body: dict[str, object],
    work: Callable[[PeerNode], Awaitable[dict[str, Any]]],
) -> dict[str, Any]:
    """As `ask_cluster`, for work that may copy a model."""
    from megalfs.cli.cluster_calls import as_member, asks_by_itself, find_node

    if asks_by_itself(context):
        return as_member(context, work)
    return find_node(context)(path, timeout_s=STORING_S_MAX, body=body)


def checkpoint_warnings(versions: Sequence[dict[str, Any]]) -> list[str]:
    """Names machines without room for a run's next save, milestones that wait, and uploads that lost a race."""
    lines = []
    for each in versions:
        name, digits = each["name"], each["oid"][:12]
        if each["current"]:
            text = "its disk or keep_quota has no room for the next save; megalfs gc, there"
            lines += [f"{machine}  {name}: {text}" for machine in each["cramped"]]
        if each["lacks_bucket"]:
            lines.append(
                f"{each['by']}  {name}: the milestone {digits} is not in its bucket, and no job uploads it;"
                f" the run's next job does, or megalfs unpin {name}@{digits} gives it up"
            )
        if each["raced"]:
            lines.append(
                f"{each['by']}  {name}: the commit {digits} raced with another, which has replaced it; both stay;"
                f" megalfs pin or prune {name}@{digits} ends this warning"
            )
    return lines


def is_checkpoint(context: Context, store: Store, target: str) -> bool:
    """Whether this machine holds saves of a name."""
    from megalfs.stored.saves import Saves

    with suppress(MegalfsError, UnicodeError):  # a TARGET may be any text
        return bool(Saves(store, context.settings()).ids(target))
    return False


def checkpoint_facts(context: Context, target: str) -> dict[str, object]:
    """For `info`: the version of a checkpoint that `NAME` or `NAME@REV` means. Empty for any other TARGET."""
    from megalfs.cli.version_lookup import version_meant
    from megalfs.engine.protocol.names import main_name

    if os.path.lexists(target) or not context.settings().cluster_secret:
        return {}
    if not (versions := cluster_checkpoints(context, {main_name(target)})):
        return {}
    oid = version_meant(context, target)["oid"]
    if (found := next((each for each in versions if each["oid"] == oid), None)) is None:
        if all(each["upload"] for each in versions):  # this version may lie in place
            return {}
        raise NotFoundError(f"no machine that answers has the version {oid[:12]} of '{versions[0]['name']}'")
    size, is_json = found["size"], context.ui.is_json
    return {
        "oid": oid,
        "kind": "stored" if found["upload"] else "checkpoint",
        "names": [found["name"]],
        **({} if found["step"] is None else {"step": found["step"]}),
        "size": size if is_json else f"{size} ({size_text(size)})",
        "copies": found["copies"] if is_json else copies_text(found["copies"]),
        "machines": found["machines"],
        "pinned": found["pinned"],
    }


def pin_checkpoints(context: Context, targets: Sequence[str], *, is_pinned: bool) -> list[str]:
    """Pins or unpins the TARGETs that are versions of names. Returns those that mean files of this machine."""
    from megalfs.engine.protocol.revisions import split_revision

    versions, others = cluster_checkpoints(context), []
    for target in targets:
        name, revision = split_revision(target)
        if by_digits := [each for each in versions if len(target) >= 12 and each["oid"].startswith(target)]:
            name, revision = by_digits[0]["name"], target
        elif any(each["name"] == target for each in versions):
            name, revision = target, ""
        is_stored = any(each["name"] == name for each in versions)
        if (by_digits or not is_stored) and os.path.lexists(target):
            others.append(target)
        elif is_stored or (is_pinned and _is_directory_version(context, target)):
            pins = [each["oid"] for each in versions if each["name"] == name and each["pinned"]]
            _pin(context, name, revision, pins, is_pinned=is_pinned)
        else:
            others.append(target)
    return others


def _is_directory_version(context: Context, target: str) -> bool:
    """Whether a TARGET is `NAME@REV` of a directory, or in a cluster its `NAME`. Warns of that of a single file."""
    from megalfs.cli.version_lookup import version_meant
    from megalfs.engine.protocol.names import main_name

    if ":" in target or target.startswith(("/", ".")):
        return False
    if main_name(target) == target and not _is_members_name(context, target):
        return False
    if version_meant(context, target)["kind"] == "tree":
        return True
    shown = escape_for_terminal(target)
    context.ui.warn(
        f"{shown} is a single file, so no other machine stores it; publish a directory that holds it"
    )
    return False


def _is_members_name(context: Context, word: str) -> bool:
    """Whether this member has a record of such a name. Another word may be the digits of a blob."""
    if not context.settings().cluster_secret:
        return False
    with context.store(create=False) as store:
        return any(not each.record.is_withdrawn for each in store.names.all(word))


def _pin(context: Context, name: str, revision: str, pins: Sequence[str], *, is_pinned: bool) -> None:
    from msgspec import to_builtins

    from megalfs.stored.pinning import PIN_PATH, WantedPin, pin

    wanted, ui = WantedPin(name, revision, is_pinned), context.ui
    answer = ask_holders(context, PIN_PATH, to_builtins(wanted), lambda node: pin(node, wanted))
    digits = f"{name}@{answer['oid'][:12]}"
    if is_pinned and answer["bucket"]:
        from megalfs.cli.version_lookup import version_meant

        bring_back(context, name, version_meant(context, digits))
    if ui.is_json:
        ui.record({key: answer[key] for key in ("name", "oid", "step", "pinned", "copies")})
    shown = digits if answer["step"] is None else f"{digits}, step {answer['step']},"
    if is_pinned:
        text = f"pinned {shown} on all its machines"
    elif _unpin_here(context, answer["oid"]) or answer["was_pinned"]:
        text = f"unpinned {shown} on all its machines"
    elif pins:
        text = f"{shown} has no pin; pinned: {list_text([f'{name}@{oid[:12]}' for oid in pins])}"
    else:
        text = f"{shown} has no pin"
    if answer["upload"]:
        text += (
            f"; {copies_text(answer['copies'])}" if is_pinned else f"; it stays until megalfs prune {digits}"
        )
    ui.note(escape_for_terminal(text))


def bring_back(context: Context, name: str, version: dict[str, Any]) -> None:
    """Stores a milestone that only its bucket has in the cluster again, with this user's login."""
    from megalfs.engine.cluster.errands import Errands
    from megalfs.stored.bucket import Milestones

    with context.store(create=True) as store:
        if store.root.processes.read_node() is None:
            raise NotFoundError(
                f"only {version['bucket']} has this version, and no node runs here that could bring it back",
                hint=f"type megalfs pin {name}@{version['oid'][:12]} on a machine with a node and a login",
            )
        with Errands(store, context.settings()) as errands:
            milestones = Milestones(version["bucket"], name)
            milestones.bring_back(errands, version["oid"], version["step"], version["record"].encode())


def tell_buckets(context: Context, name: str, step: int) -> None:
    """Writes a run's rollback to the buckets of its milestones, with this user's login. A new cluster reads those."""
    from megalfs.cli.version_lookup import ask_versions
    from megalfs.stored.bucket import Milestones

    for url in sorted({each["bucket"] for each in ask_versions(context, name)["versions"] if each["bucket"]}):
        try:
            Milestones(url, name).follow_rollback(step)
        except MegalfsError as error:
            raise PartialError(
                f"{name} is back at step {step}, but a new cluster would take a later step from {url}: {error}",
                hint=error.hint or "repeat this command with the bucket's login",
            ) from error


def after_label(context: Context, name: str, storage: str) -> str:
    """Makes a new label keep its version, or says that it cannot. Returns the version's kind after that."""
    from megalfs.engine.protocol.revisions import in_place_warning

    if storage == "in place":
        context.ui.warn(in_place_warning(name))
        return storage
    return "stored" if tell_holders(context, name, stores=True) else storage


def tell_holders(context: Context, name: str, *, stores: bool) -> bool:
    """As `keep_labelled`. Returns whether the version is stored."""
    from msgspec import to_builtins

    from megalfs.stored.pinning import LABELLED_PATH, Labelled, keep_labelled

    wanted = Labelled(name, stores)
    try:
        answer = ask_holders(
            context, LABELLED_PATH, to_builtins(wanted), lambda node: keep_labelled(node, wanted)
        )
    except MegalfsError as error:
        error.hint = f"the record is signed; megalfs pin {name} stores its version"
        raise
    return bool(answer["stored"])


def _unpin_here(context: Context, oid: str) -> bool:
    """A root of 0.3.0 may have pinned the version's list of files. Returns whether it had."""
    from megalfs.engine.formats.ids import Oid

    with suppress(MegalfsError), context.store(create=False) as store:  # this root may lack the list
        blob = store.find(Oid.parse(oid))
        store.records.unpin(Oid.parse(oid))
        return blob is not None and blob.is_pinned
    return False


def collect_checkpoints(context: Context, store: Store, report: GcReport) -> None:
    """For `gc`: frees this machine's killed saves and pruned versions. It asks the cluster for pins first."""
    from megalfs.stored.saves import Saves

    saves = Saves(store, context.settings())
    books = []
    with suppress(MegalfsError):  # keep_dir may be another user's
        books = saves.books()
    if not books:
        return
    from megalfs.engine.cluster.errands import Errands
    from megalfs.stored.holders import NameHolders
    from megalfs.stored.tidying import fates_here

    with Errands(store, context.settings()) as errands:
        for name in (each.name for each in books):
            try:
                fates = errands.start(fates_here(NameHolders(errands.node, name), saves)).result()
            except MegalfsError as error:
                context.ui.warn(f"kept the stored versions of {escape_for_terminal(name)}: {error}")
                continue
            going = [each for each, fate in fates.items() if not fate.stays]
            for save in going:
                for path, _ in store.index.below(saves.folder(name, save)):
                    report.remove(path)
            if not context.args.dry_run:
                saves.remove(name, *going)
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
    words = [word for word in ("pinned", "best", "withdrawn") if version.get(word)]
    if version.get("rival"):
        words.append("saved by another job, and kept until megalfs prune")
    if version.get("lacks_bucket"):
        words.append("waits for its bucket")
    if version.get("raced"):
        words.append("replaced by a commit that raced with it")
    return [*words, f"in {version['bucket']}"] if version.get("bucket") else words


def checkpoint_row(version: dict[str, Any]) -> Row:
    """`run7  7b2311e531ee  step 500  6.7 MiB  2026-12-24 04:11  checkpoint over 4 machines, every file on 2 ...`."""
    where = f"{'stored' if version['upload'] else 'checkpoint'} over {count_text(len(version['machines']), 'machine')}"
    name, digits = version["name"], version["oid"][:12]
    size, date = size_text(version["size"]), date_text(version["seq"])
    step = "" if version["step"] is None else str(version["step"])
    state = ", ".join([where, copies_text(version["copies"]), *state_words(version)])
    line = "  ".join(filter(None, [name, digits, step and f"step {step}", size, date, state]))
    short = f" of {version['wanted']}" if version["copies"] < version["wanted"] else ""
    copies = ", ".join([f"{version['copies']}{short}", *state_words(version)])
    return version, escape_for_terminal(line), (name, digits, step, size, date, copies)
