"""`megalfs label` and `megalfs prune`: a person's word about which versions stay."""

import shlex
from typing import TYPE_CHECKING, Any

from megalfs.cli.arguments import add_command, kept_name, message, word
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context


def add_commands(commands: Commands) -> None:
    """Adds `label` and `prune`."""
    label = add_command(commands, "label", _label, "call a version NAME@LABEL for good; moves no name")
    label.add_argument("name", type=kept_name, metavar="NAME@REV", help="a version; NAME alone is its newest")
    label.add_argument("label", type=word, metavar="LABEL", help="such as v1")
    text = "a text that megalfs versions shows for the label"
    label.add_argument("-m", "--message", type=message, default="", metavar="TEXT", help=text)
    prune = add_command(commands, "prune", _prune, "remove stored versions from all machines")
    prune.add_argument(
        "name", type=kept_name, metavar="NAME[@REV]", help="a name with --keep, or one version"
    )
    text = "keep the newest N versions, and those with a label, a channel or a pin, and a run's best"
    prune.add_argument("--keep", type=int, metavar="N", help=text)
    prune.add_argument("-n", "--dry-run", action="store_true", help="only show what would be removed")


def _label(context: Context) -> int:
    from megalfs.cli.checkpoints import after_label
    from megalfs.cli.version_lookup import version_meant
    from megalfs.engine.cluster.signers import is_member
    from megalfs.engine.protocol.revisions import label_name
    from megalfs.fleet.renaming import check_held, check_publishable, label_version

    args, settings = context.args, context.settings()
    check_publishable(args.name)
    name = label_name(args.name, args.label)
    found = check_held(version_meant(context, args.name), args.name)
    with context.store(create=is_member(settings)) as store:
        signed = label_version(store, settings, found, args.label, message=args.message)
    storage = after_label(context, name, found["storage"])
    facts = {
        "name": name,
        "oid": found["oid"],
        "seq": signed.record.seq,
        "key": str(signed.key),
        "storage": storage,
    }
    context.ui.answer(facts, f"{name} is the version {found['oid'][:12]}")
    return 0


def _prune(context: Context) -> int:
    from msgspec import to_builtins

    from megalfs.cli.checkpoints import ask_holders
    from megalfs.engine.protocol.revisions import split_revision
    from megalfs.stored.holders import NameHolders
    from megalfs.stored.pruning import PRUNE_PATH, WantedPrune, prune

    args = context.args
    name, revision = split_revision(args.name)
    if bool(revision) == (args.keep is not None):
        hint = f"megalfs prune {shlex.quote(name)} --keep 5, or megalfs prune {shlex.quote(name)}@REV"
        raise UsageError("give either a name with --keep, or one version", hint=hint)
    if args.keep is not None and args.keep < 0:
        raise UsageError(f"--keep is at least 0, not {args.keep}")
    wanted = WantedPrune(name, revision, args.keep, args.dry_run)
    _show_pruned(
        context,
        ask_holders(
            context, PRUNE_PATH, to_builtins(wanted), lambda node: prune(NameHolders(node, name), wanted)
        ),
    )
    return 0


def _show_pruned(context: Context, answer: dict[str, Any]) -> None:
    from collections import Counter

    from megalfs.cli.ui import count_text, date_text, list_text, size_text
    from megalfs.engine.protocol.pathrules import escape_for_terminal

    ui, name, is_dry = context.ui, escape_for_terminal(answer["name"]), answer["dry_run"]
    removed = [each for each in answer["versions"] if each["removed"]]
    for each in removed:
        line = f"{name}@{each['oid'][:12]}  {date_text(each['seq'])}  {size_text(each['size'])}"
        facts = {"name": answer["name"], "dry_run": is_dry} | {
            key: each[key] for key in ("oid", "seq", "size", "step")
        }
        ui.answer(facts, f"{line}  {'would be removed' if is_dry else 'removed'}")
        if each["current"]:
            ui.warn(f"{name} points to that version; megalfs publish {name}@REV --name {name} moves it")
        if each["revision"]:
            ui.warn(escape_for_terminal(f"{name}@{each['revision']} points to that version"))
    for why, count in Counter(each["why"] for each in answer["versions"] if not each["removed"]).items():
        ui.note(escape_for_terminal(f"kept {count_text(count, 'version')}: {why}"))
    freed = answer["freed"]
    text = f"{'would free' if is_dry else 'freed'} {size_text(sum(freed.values()))}"
    if freed:
        text += ": " + list_text(
            [f"{size_text(size)} on {machine}" for machine, size in sorted(freed.items())]
        )
    ui.note(text)
    if ui.is_json:
        ui.record({"name": answer["name"], "freed": freed, "dry_run": is_dry})
    if removed and answer["silent"]:
        ui.note(
            escape_for_terminal(
                f"the holders that are away follow when they return: {list_text(answer['silent'])}"
            )
        )
