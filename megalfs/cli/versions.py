"""Commands for the versions of a name: `versions`, `rollout`, `publish --version` and `unpublish NAME`.

`versions` asks up to 50 machines from each tracker.
"""

import re
import shlex
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from megalfs.cli.arguments import add_command, add_many, bucket, http_url, kept_name, message, seconds
from megalfs.cli.version_lookup import ask_versions, version_meant
from megalfs.errors import BusyError, MegalfsError, NotFoundError, PartialError, UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.naming import Signer
    from megalfs.fleet.core.rollout import Rollout

HEADS = ("VERSION", "DATE", "SIZE", "STATE", "BY")
ID_DIGITS = 12
SHOWN_MAX = 4
ROLLOUT_S = 3600.0
FIRST_REPORT_S = 30.0  # a running machine reports to its tracker within this time


def add_commands(commands: Commands) -> None:
    """Adds `versions` and `rollout`."""
    parser = add_command(
        commands, "versions", _versions, "the versions of a published name, and which machines have each"
    )
    parser.add_argument(
        "name",
        type=kept_name,
        metavar="NAME",
        help="a name of the cluster, or one that is published or kept here",
    )
    parser = add_command(
        commands,
        "rollout",
        _rollout,
        "release a channel's version to all once it works on the channel's machines",
    )
    parser.add_argument(
        "channel",
        type=kept_name,
        metavar="NAME@CHANNEL",
        help="such as llama@canary; published here, unless you are an operator",
    )
    parser.add_argument(
        "--wait", type=seconds, default=ROLLOUT_S, metavar="TIME", help="give up after this time (1h)"
    )
    parser.add_argument("--to", type=bucket, metavar="URL", help="update the names in s3://BUCKET/PREFIX too")
    text = "a text that megalfs versions shows"
    parser.add_argument("-m", "--message", type=message, default="", metavar="TEXT", help=text)
    add_many(parser, "--tracker", http_url, "URL", "the tracker to ask")


def _versions(context: Context) -> int:
    name = context.args.name
    answer = ask_versions(context, name)
    if waiting := answer.get("waiting"):
        context.ui.warn(f"an unfinished upload waits for its next commit: megalfs versions {waiting}")
    if not answer["versions"]:
        raise NotFoundError(
            f"no version of '{name}' is known",
            hint="megalfs ls --cluster"
            if context.settings().cluster_secret
            else "run this on a machine that publishes or keeps it",
        )
    for version in answer["versions"]:
        del version["record"]
    context.ui.rows(HEADS, (_row({"name": name, **version}) for version in answer["versions"]))
    if answer["older"]:
        context.ui.note(f"older versions that are not shown: {answer['older']}")
    if answer["withdrawn"]:
        context.ui.note(f"{name} is withdrawn; it {answer['reason']}")
    elif not any(each["is_newest"] for each in answer["versions"]):
        context.ui.note(f"{name} {answer['reason']}")
    return 0


def _row(version: dict[str, Any]) -> Row:
    """`7b2311e531ee  2026-12-24 04:11  6.7 MiB  newest, on 3 machines: gpu1, gpu2, store  by ann@store: tuned`."""
    from megalfs.cli.checkpoints import copies_text, state_words
    from megalfs.cli.ui import count_text, date_text, size_text
    from megalfs.engine.protocol.pathrules import escape_for_terminal

    machines = version["machines"]
    shown = ", ".join(machines[:SHOWN_MAX]) + (", ..." if len(machines) > SHOWN_MAX else "")
    where = f"on {count_text(len(machines), 'machine')}: {shown}"
    if version["removed"]:
        where = f"removed, but kept {where}" if machines else "removed"
    elif version["bucket"] and not machines:
        where = "freed in the cluster"
    elif not machines:
        where = (
            "on no machine that answers" if version["is_newest"] else "freed, or on no machine that answers"
        )
    elif version["copies"] is not None:
        where = f"stored, {copies_text(version['copies'])}; parts {where}"
    else:
        where = f"{version['storage']}, {where}"
    if version["is_partial_list"]:
        where += " (more machines may have it)"
    marks = [f"@{each}" for each in version["labels"]]
    marks += [] if version["step"] is None else [f"step {version['step']}"]
    marks += ["newest"] if version["is_newest"] else []
    size = size_text(version["size"]) if version["size"] else "-"
    by = ": ".join(filter(None, [f"by {version['by'] or version['key']}", version["message"]]))
    words = [
        version["oid"][:ID_DIGITS],
        date_text(version["seq"]),
        size,
        ", ".join([*marks, *state_words(version), where]),
        by,
    ]
    return version, escape_for_terminal("  ".join(words)), [*words[:-1], by.removeprefix("by ")]


def publish_version(context: Context, name: str, source: str, version: str = "") -> int:
    """Points a name to a version that is published already: its own earlier one, or that of another name.

    Raises:
        NotFoundError: there is no such version, or no machine has a complete copy any more.
    """
    from megalfs.engine.cluster.signers import is_member
    from megalfs.engine.protocol.names import SignedName
    from megalfs.fleet.renaming import check_held, check_publishable, name_version

    check_publishable(name, source)
    found = check_held(version_meant(context, source, version), source)
    digits = found["oid"][:ID_DIGITS]
    if context.args.dry_run:
        context.ui.answer({"name": name, "oid": found["oid"], "dry_run": True}, _row(found)[1])
        return 0
    with context.store(create=is_member(settings := context.settings())) as store:
        args = context.args
        signed = name_version(
            store,
            settings,
            name,
            found,
            message=args.message,
            label=args.label,
            send=_sender(context, is_checkpoint=found.get("copies") is not None),
        )
    earlier = SignedName.parse(found["record"].encode()).record.name
    _keep_named(context, name, earlier, found)
    is_own = earlier == name
    if is_own and "@" not in name and found["step"] is not None:
        from megalfs.cli.checkpoints import tell_buckets

        tell_buckets(context, name, found["step"])
    date = time.strftime("%Y-%m-%d", time.gmtime(found["seq"]))
    fields = {"name": name, "oid": str(signed.record.oid), "seq": signed.record.seq, "key": str(signed.key)}
    context.ui.answer(fields, f"{name} is the version {digits} of {date}{' again' if is_own else ''}")
    return 0


def _keep_named(context: Context, name: str, earlier: str, found: dict[str, Any]) -> None:
    """Sees to it that a version stays which has just got a name, and perhaps a label."""
    from megalfs.cli.checkpoints import after_label, bring_back, tell_holders
    from megalfs.engine.protocol.names import main_name
    from megalfs.engine.protocol.revisions import label_name

    if found["bucket"] and not found["copies"]:
        try:
            bring_back(context, main_name(earlier), found)
        except MegalfsError as error:
            context.ui.warn(f"{name} has moved, but machines need a login to get its version: {error.line}")
            return
    if found["storage"] == "stored":  # another name stores it too, or a prune of the first would end it
        tell_holders(context, name, stores=main_name(name) != main_name(earlier))
    if context.args.label and found["kind"] == "tree":
        after_label(context, label_name(name, context.args.label), found["storage"])


def withdraw_published(context: Context, store: Store, signer: Signer, name: str) -> Oid:
    """Withdraws a name, and returns its last version. Raises as `Signer.current`."""
    from megalfs.keep.core.keep import without_channel

    is_dry, main = context.args.dry_run, without_channel(name)
    stays = main == name or signer.is_label(store, name)
    record, key = signer.current(store, name), store.root.identity.public_key()
    if not is_dry:
        signed = signer.sign(store, record, is_withdrawn=True, send=_sender(context))
        record, key = signed.record, signed.key
    context.ui.answer({"name": name, "oid": str(record.oid), "seq": record.seq, "dry_run": is_dry}, name)
    effect = "machines keep the version that they have" if stays else f"its machines go back to {main}"
    context.ui.note(f"{'would withdraw' if is_dry else 'withdrew'} the name {name}; {effect}")
    is_sent = is_dry or context.args.to is not None or key == context.settings().operator_key
    if not is_sent and store.root.processes.read_node() is None:
        context.ui.warn("other machines learn of this only from a node that runs here: megalfs node start")
    return record.oid


def _sender(context: Context, *, is_checkpoint: bool = False) -> Callable[[SignedName], None] | None:
    """Sends records to the bucket of `--to`."""
    if context.args.to is None:
        return None
    from megalfs.engine.net.web.s3 import Bucket

    to, checked = Bucket(context.args.to), set["Oid"]()  # a label's record has the same version
    remedy = "" if is_checkpoint else "; megalfs publish PATH --to URL uploads it"

    def send(signed: SignedName) -> None:
        to.put_name(signed)
        record = signed.record
        if signed.key == context.settings().operator_key:
            words = ["pull", record.name, "--key", str(signed.key), "--origin", context.args.to]
            context.ui.warn(
                f"a pull from the bucket with the publisher's --key still gets that key's version of {record.name};"
                f" this one follows the operator: megalfs {shlex.join(words)}"
            )
        with suppress(MegalfsError):  # the name is published, whatever this check finds
            if not (record.is_withdrawn or record.oid in checked or to.has(record.oid, record.size)):
                checked.add(record.oid)
                context.ui.warn(
                    f"{context.args.to} lacks this version of {record.name}, so only peers have it{remedy}"
                )

    return send


def _rollout(context: Context) -> int:
    from msgspec.structs import replace

    from megalfs.cli.ui import count_text
    from megalfs.engine.cluster.signers import is_member, signer_for
    from megalfs.fleet.core.rollout import Rollout
    from megalfs.keep.core.keep import without_channel

    channel = context.args.channel
    name = without_channel(channel)
    if name == channel:
        raise UsageError(
            f"'{name}' is not a channel", hint=f"megalfs publish PATH --name {name}@canary starts one"
        )
    signer = signer_for(context.settings(), message=context.args.message)
    with context.store(create=is_member(context.settings())) as store:
        if signer.is_label(store, channel):
            raise UsageError(
                f"'{channel}' is a label", hint=f"megalfs publish {channel} --name {name} releases it"
            )
        record = signer.current(store, channel)
        rollout = Rollout(channel, str(record.oid)[:ID_DIGITS])
        _await_channel(context, rollout)
        if signer.current(store, channel).oid != record.oid:
            raise BusyError(f"{channel} was published again meanwhile", hint=f"megalfs rollout {channel}")
        records, remarks = signer.history(store, channel)
        seqs = {each.record.seq for each in records if each.record.oid == record.oid}
        remarks = sorted((each for each in remarks if each.seq in seqs), key=lambda each: -each.seq)
        text = context.args.message or next((each.message for each in remarks if each.message), "")
        label = next((each.label for each in remarks if each.label), "")
        step = next((each.step for each in remarks if each.step is not None), None)
        releaser = signer_for(context.settings(), label=label).about(step=step, message=text)
        # In this order, so that the channel's machines never fall back to the previous version.
        signed = releaser.sign(store, replace(record, name=name), send=_sender(context))
        signer.sign(store, record, is_withdrawn=True, send=_sender(context))
    context.ui.note(f"{channel} works on {count_text(len(rollout.done), 'machine')}")
    fields = {"name": name, "oid": str(record.oid), "seq": signed.record.seq, "machines": rollout.done}
    context.ui.answer(fields, f"{name} is now the version {rollout.version}")
    return 0


def _await_channel(context: Context, rollout: Rollout) -> None:
    """Returns when the version works on every machine of the channel.

    Raises:
        PartialError: it failed on a machine, or the time is over.
        NotFoundError: no machine follows the channel.
    """
    from megalfs.cli.fleet import watch_fleet
    from megalfs.engine.protocol.pathrules import escape_for_terminal

    began, said = time.monotonic(), set[str]()
    for document in watch_fleet(context):
        rollout.observe(document, now=time.monotonic())
        is_early = not rollout.done and time.monotonic() < began + FIRST_REPORT_S
        if rollout.failed or not (rollout.waiting or is_early):
            break
        if context.ui.has_bars:
            context.ui.show_below("; ".join(rollout.waiting)[: context.ui.columns - 1])
            continue
        for reason in rollout.waiting:
            if (kind := re.sub(r"\d+ (s|min)\b", "", reason)) not in said:
                said.add(kind)
                context.ui.note(f"waiting for {escape_for_terminal(reason)}")
    context.ui.show_below("")
    channel = rollout.channel
    if obstacles := rollout.failed or rollout.waiting:
        raise PartialError(
            f"the roll-out stopped at {escape_for_terminal('; '.join(obstacles))}",
            hint=f"repeat this command after a repair, or go back: megalfs unpublish {channel}",
        )
    if not rollout.done:
        raise NotFoundError(
            f"no machine follows {channel}",
            hint=f'set keep = ["{channel}"] on some machines, or use megalfs keep --on',
        )
