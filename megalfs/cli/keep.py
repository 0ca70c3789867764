"""`megalfs keep` and `megalfs drop`: subscriptions, which the local node holds in their newest version."""

import argparse
import shlex
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

from megalfs.cli.arguments import add_command, add_on, kept_name, seconds, word
from megalfs.cli.cluster_calls import Post, check_names, find_node
from megalfs.cli.hints import fitted
from megalfs.cli.ui import fit, list_text, path_text, progress_text, rate_text, share_text, size_text
from megalfs.errors import (
    MegalfsError,
    NotFoundError,
    PartialError,
    PolicyError,
    TemporaryError,
    UsageError,
    error_class,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.engine.store.blobs import Store

ASK_S_MAX = 60.0
RETRY_S = 1.0
LINE_INTERVAL_S = 10.0  # of progress in a log, as for `pull`


def add_commands(commands: Commands) -> None:
    """Adds `keep` and `drop`."""
    keep = add_command(
        commands, "keep", _keep, "subscribe to published names, and keep their newest versions here"
    )
    keep.add_argument(
        "names",
        nargs="*",
        type=name_to_keep,
        metavar="NAME",
        help="a published name, or an address as for pull (none: list what is kept)",
    )
    keep.add_argument(
        "--as",
        dest="who",
        type=word,
        default="",
        metavar="WHO",
        help="a separate subscription, such as a job's: it stays on the version whose path is printed"
        " (without NAME: list WHO's versions, or with --wait wait for them)",
    )
    add_job(keep)
    keep.add_argument(
        "--until", type=seconds, metavar="TIME", help="how long, such as 8d (until it is dropped)"
    )
    keep.add_argument(
        "--wait", type=seconds, metavar="TIME", help="give up after this time, such as 30m; 0 only subscribes"
    )
    keep.add_argument(
        "--dir", type=Path, metavar="DIR", help="keep it there, such as /dev/shm/models (keep_dir)"
    )
    keep.add_argument(
        "--now",
        action="store_true",
        help="move the name's path to its present version even if a program may be loading from it",
    )
    add_on(keep, "as an operator, order it (without NAME: list the orders) for the machines")
    drop = add_command(
        commands, "drop", _drop, "unsubscribe from names; files are removed with their last subscription"
    )
    drop.add_argument(
        "names",
        nargs="*",
        type=name_to_keep,
        metavar="NAME",
        help="a kept name (with --as, the default is all names)",
    )
    drop.add_argument(
        "--as", "--job", dest="who", type=_job_id, metavar="WHO", help="the subscription's owner"
    )
    add_on(drop, "as an operator, end the ordered subscriptions of the machines")
    drop.add_argument("--force", action="store_true", help="also if no other machine has the name's version")


def add_job(parser: argparse.ArgumentParser) -> None:
    """Adds `--job`."""
    text = "stay on the version that the cluster first answered for this id, on all of the job's machines"
    parser.add_argument("--job", type=_job_id, metavar="ID", help=text)


def _job_id(text: str) -> str:
    """An unset variable gives an empty id, which must not count as no job."""
    if not text:
        raise argparse.ArgumentTypeError("the id is empty")
    return word(text)


def _keep(context: Context) -> int:
    check_names(context.args.names)
    context.args.who = context.args.who or context.args.job or ""
    if context.args.on:
        return _keep_on(context)
    args, post = context.args, find_node(context)
    if not args.names and not (args.who and args.wait):
        listed = _kept(_ask(post, [], again=False, who=args.who, wait=0))
        context.ui.rows(
            ("NAME", "STATE", "SIZE", "PATH"), ((each, state_line(each), _cells(each)) for each in listed)
        )
        return 0
    subscription = {
        "who": args.who,
        "job": args.job or "",
        "now": args.now,
        "until": None if args.until is None else time.time() + args.until,  # noqa: TID251 - compared by the node
        "dir": "" if args.dir is None else str(args.dir.absolute()),
    }
    found = _wait(context, post, subscription)
    if not found:
        raise NotFoundError(f"no name is kept for {args.who}")
    for kept in found:
        if kept.get("stands_for") and kept["state"] != "failed" and not str(kept["name"]).endswith("@main"):
            context.ui.warn(
                f"{kept['name']} is not published, and stands for {kept['stands_for']} until it is"
            )
        if kept["state"] == "ready":
            context.ui.answer(kept, str(kept["path"]))
            if kept["why"]:
                context.ui.warn(f"{kept['name']}: {kept['why']}; the local files stay")
    _raise_failures(context, post, [kept for kept in found if kept["state"] != "ready"], len(found))
    return 0


def _keep_on(context: Context) -> int:
    from megalfs.cli.fleet import show_fleet
    from megalfs.cli.orders import list_orders, order_keep

    args = context.args
    if args.who or args.until is not None or args.dir is not None:
        raise UsageError(
            "--on takes neither --as, --job, --until nor --dir",
            hint="each machine uses its own keep_dir",
        )
    if args.now and not args.names:
        raise UsageError("--now needs a NAME")
    if not args.names:
        return list_orders(context)
    order_keep(context, list(dict.fromkeys(args.names)))
    args.tracker = []
    return show_fleet(context, set(args.names)) if args.wait else 0


def _wait(context: Context, post: Post, subscription: dict[str, object]) -> list[dict[str, object]]:
    """Polls until every name is ready or has failed, or the time is over."""
    from megalfs.engine.net.retries import Patience, Retries

    ui, wait_s = context.ui, context.args.wait
    deadline = None if wait_s is None else time.monotonic() + wait_s
    names = list(dict.fromkeys(context.args.names))
    again, logged_at = True, time.monotonic()
    patience = Patience(wait_s or 0.0, pause_s_max=RETRY_S)

    def ask() -> dict[str, object]:
        left_s = None if deadline is None else max(0.0, deadline - time.monotonic())
        return _ask(post, names, again=again, poll=not again, wait=left_s, **subscription)

    def is_restarting(error: MegalfsError) -> bool:
        """Whether a node that has answered before is worth waiting for."""
        has_time = deadline is not None and time.monotonic() < deadline
        return has_time and not again and isinstance(error, NotFoundError | TemporaryError)

    while True:
        asked_at = time.monotonic()
        answer = Retries(patience, is_passing=is_restarting).run(ask)
        again, found, subscription["enough"] = False, _kept(answer), answer.get("enough")
        is_over = deadline is not None and time.monotonic() >= deadline
        # With `--wait`, the command also waits for a tracker that is not up yet.
        patient = TemporaryError.exit_code if deadline is not None else None
        left = [each for each in found if each["state"] == "fetching" or (each["code"] == patient)]
        # A job needs all of its names, so it does not wait for the rest once one has failed.
        is_lost = not names and any(each["code"] not in {0, patient} for each in found)
        if not left or is_over or is_lost:
            ui.show_below("")
            return found
        if ui.has_bars:
            ui.show_below(fit(progress_line(left), ui.columns - 1))
        elif time.monotonic() >= logged_at + LINE_INTERVAL_S:
            logged_at = time.monotonic()
            for each in left:
                ui.note(state_line(each))
        threading.Event().wait(asked_at + RETRY_S - time.monotonic())  # the node reports a failure at once


def _raise_failures(context: Context, post: Post, failed: Sequence[dict[str, object]], count: int) -> None:
    """Raises one error for all failures. Unsubscribes from unknown or unsigned names, which may be typos."""
    if not failed or context.args.wait == 0:
        return
    refusals = {NotFoundError.exit_code, PolicyError.exit_code}
    refused = [each for each in failed if each["code"] in refusals and not each["seq"]]
    if refused and context.args.names:
        body = {"names": [each["name"] for each in refused], "who": context.args.who}
        post("/v1/local/drop", body=body)
    texts = [f"{each['name']}: {each['why'] or 'it is still arriving'}" for each in failed]
    texts = [_with_fitting_hint(context, text) for text in texts]
    codes = {int(cast("int", each["code"])) or TemporaryError.exit_code for each in failed}
    if len(failed) < count or len(codes) > 1:
        raise PartialError("; ".join(texts))
    raise error_class(codes.pop())("; ".join(texts))


def _with_fitting_hint(context: Context, line: str) -> str:
    """The node's line ends with a hint for `pull`, whose flags this command lacks."""
    text, _, hint = line.partition("; ")
    return "; ".join(filter(None, [text, fitted(hint, context.args.parser)]))


def name_to_keep(text: str) -> str:
    """A name to keep. The browser's URL of a model means its `hf://` name."""
    from megalfs.hub.core.pages import target_of_page

    return kept_name(target_of_page(text))


def _ask(post: Post, names: Sequence[str], *, again: bool, **subscription: object) -> dict[str, object]:
    body = {"who": "", "until": None, "dir": "", **subscription, "names": names, "again": again}
    return post("/v1/local/keep", timeout_s=ASK_S_MAX, body=body)


def _kept(answer: dict[str, object]) -> list[dict[str, object]]:
    return cast("list[dict[str, object]]", answer["kept"])


def state_line(kept: dict[str, object]) -> str:
    """`llama-4-scout  43% of 202 GiB, 1.2 GiB/s`."""
    state, size, done = str(kept["state"]), int(cast("int", kept["bytes"])), int(cast("int", kept["done"]))
    if state == "ready":
        how = f"{size_text(size)}  {kept['path']}"
    elif kept.get("waited"):
        how = f"{size_text(size)} are here"
    elif state == "failed":
        how = f"{kept['why']}{'; the previous version is here' if kept['have'] else ''}"
    else:
        how = f"{share_text(done, size)} of {size_text(size)}, {rate_text(cast('int', kept['rate']), 1)}"
    why = f"; {kept['why']}" if kept["why"] and state != "failed" else ""
    return f"{kept['name']}  {how}{why}"


def progress_line(coming: Sequence[dict[str, object]]) -> str:
    """One line for a terminal about all names that a command waits for."""
    if not (arriving := [each for each in coming if _is_arriving(each)]):
        return "; ".join(f"{each['name']}  {each['why'] or 'looking for it'}" for each in coming)
    done, size, rate = (sum(cast("int", each[key]) for each in arriving) for key in ("done", "bytes", "rate"))
    return f"{progress_text(done, size, rate)}: {list_text([str(each['name']) for each in arriving])}"


def _is_arriving(kept: dict[str, object]) -> bool:
    return kept["state"] == "fetching" and bool(kept["bytes"]) and not kept.get("waited")


def _cells(kept: dict[str, object]) -> tuple[str, ...]:
    done, size, rate = (cast("int", kept[key]) for key in ("done", "bytes", "rate"))
    state = (
        progress_text(done, size, rate)
        if _is_arriving(kept)
        else "here"
        if kept.get("waited")
        else kept["state"]
    )
    path = path_text(str(kept["path"])) if kept["have"] else ""
    return str(kept["name"]), f"{state}{f': {kept["why"]}' if kept['why'] else ''}", size_text(size), path


def how_to_drop(context: Context, name: str, effect: str) -> str:
    """The command that ends the keeping of a name, and its effect."""
    from megalfs.keep.core.keep import typed_name

    return _beyond_drop(context, name) or f"megalfs drop {shlex.quote(typed_name(name))} {effect}"


def _beyond_drop(context: Context, name: str) -> str:
    """What to type if the settings or an order keep a name, which a plain `drop` does not change. Else empty."""
    from megalfs.keep.configured import configured_names
    from megalfs.keep.core.keep import typed_name
    from megalfs.keep.versions import KeepRecords

    with suppress(MegalfsError, OSError):
        if name in configured_names(context.settings().keep):
            return "megalfs node reload stops keeping it, once you take it out of the setting keep"
        if name in KeepRecords.read(context.root(create=False)).ordered:
            word = shlex.quote(typed_name(name))
            return f"megalfs drop {word} --on MACHINE, typed by an operator, ends the order that keeps it"
    return ""


def warn_if_kept(context: Context, store: Store, paths: Sequence[Path]) -> None:
    """Warns that removing or unpublishing the files of a kept version does not last."""
    from megalfs.keep.versions import version_with

    if (kept := version_with(store.root, paths)) is not None:
        remedy = how_to_drop(context, kept.name, "stops that")
        context.ui.warn(f"the node restores and serves kept files; {remedy}")


def _drop(context: Context) -> int:
    args = context.args
    if args.on:
        from megalfs.cli.orders import order_drop

        if args.who or not args.names:
            raise UsageError("--on needs a NAME, and takes no --as")
        return order_drop(context, list(dict.fromkeys(args.names)))
    if not args.names and not args.who:
        raise UsageError("give a NAME, or a subscriber with --as")
    body = {"names": args.names, "who": args.who or "", "force": args.force}
    answer = find_node(context)("/v1/local/drop", body=body)
    if "refusal" in answer:
        text, hint = cast("list[str]", answer["refusal"])
        raise PolicyError(text, hint=hint)
    dropped, still = cast("list[str]", answer["dropped"]), cast("list[str]", answer["still"])
    for name in dropped:
        others = "; other subscriptions still keep it" if name in still else ""
        context.ui.answer({"name": name, "dropped": True, "still": name in still}, f"{name}{others}")
    missing = [name for name in args.names if name not in dropped]
    if missing:
        hint = "megalfs keep lists what is kept"
        if held := [name for name in missing if name in still]:
            hint = _beyond_drop(context, held[0]) or "something else keeps it: megalfs gc says what"
        raise NotFoundError(
            f"no matching subscription was made with megalfs keep: {', '.join(missing)}", hint=hint
        )
    return 0
