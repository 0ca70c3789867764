"""`megalfs fleet`: shows which machines have their subscribed names, and which need attention."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from megalfs.cli.arguments import add_command, add_many, http_url, kept_name, seconds
from megalfs.cli.ui import date_text, fit, list_text, progress_text, size_text
from megalfs.errors import (
    BusyError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    PartialError,
    TemporaryError,
)

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row, Ui
    from megalfs.engine.store.processes import RunningNode
    from megalfs.engine.store.root import Root

IGNORED_S = 10.0  # for so long, the reports may still show the owner that a name has had
LOOK_S = 2.0
NAMED_MAX = 8  # machines that are listed for the most common version


def add_commands(commands: Commands) -> None:
    """Adds `fleet`."""
    parser = add_command(
        commands, "fleet", _fleet, "show which machines have the names they keep; exit 9 if one does not"
    )
    parser.add_argument("names", nargs="*", type=kept_name, metavar="NAME", help="only these names (all)")
    parser.add_argument(
        "--wait", type=seconds, metavar="TIME", help="wait up to this long until all machines are ready"
    )
    parser.add_argument("--forget", metavar="NODE", help="remove a retired machine from the list")
    add_many(parser, "--tracker", http_url, "URL", "the tracker to ask")


def _lone_tracker(context: Context) -> tuple[Root, RunningNode] | None:
    """The tracker of this root, unless a node runs beside it and has trackers to ask."""
    with suppress(NotFoundError):
        root = context.root(create=False)
        if (trackers := root.processes.read_trackers()) and not (
            root.processes.read_node() and context.settings().trackers
        ):
            return root, trackers[0]
    return None


def _ask_to_forget(context: Context, name: str) -> dict[str, object]:
    """Asks through this machine's node or tracker, or else directly."""
    from megalfs.cli.cluster_calls import find_node
    from megalfs.engine.node.local_node import post_node

    if not context.args.tracker:
        try:
            lone = _lone_tracker(context)
            post = find_node(context) if lone is None else partial(post_node, *lone)
            return post("/v1/local/fleet/forget", body={"name": name})
        except NotFoundError:  # no node runs here
            if not context.settings().trackers:
                raise
    return _forget_directly(context, name)


def _forget_directly(context: Context, name: str) -> dict[str, object]:
    """Calls the trackers from a node that does not listen, since `read_token` grants no write access."""
    from megalfs.engine.cluster.errands import run_errand
    from megalfs.engine.store.blobs import store_for_pull
    from megalfs.fleet.service import forget_at_trackers

    with store_for_pull(lambda: context.root_path, lambda _: None) as store:
        return run_errand(store, context.settings(), partial(forget_at_trackers, name=name))


def _forget(context: Context) -> int:
    name = context.args.forget
    answer = _ask_to_forget(context, name)
    if not answer["known"]:
        raise NotFoundError(f"no tracker knows a machine called '{name}'", hint="megalfs fleet shows all")
    if not answer["forgotten"]:
        raise BusyError(
            f"{name} reported a moment ago",
            hint="stop its node first; if the machine crashed, try again in 4 minutes",
        )
    context.ui.answer(answer, f"{name} is removed from the list")
    return 0


def _fleet(context: Context) -> int:
    return (
        show_fleet(context, *_versions_meant(context, set(context.args.names)))
        if context.args.forget is None
        else _forget(context)
    )


def show_fleet(context: Context, names: set[str], versions: dict[str, str] | None = None) -> int:
    """Prints the fleet, after `--wait`. Raises PartialError if a machine lacks one of the names, or of all."""
    from megalfs.cli.checkpoints import checkpoint_warnings
    from megalfs.engine.protocol.pathrules import escape_for_terminal

    ui = context.ui
    document, lacking, checkpoints = _wait(context, names, versions or {})
    unkept = [name for name in _unkept(document, names) if name in lacking]
    ui.show_below("")
    if ui.is_json:
        ui.record(document | {"checkpoints": checkpoints})
    else:
        if not unkept:  # the sentence counts only what is kept
            ui.prose(document["say"])
        _show_lists(ui, document, checkpoints, names)
        lines = [*_version_lines(document["nodes"]), *checkpoint_warnings(checkpoints)]
        for each in document["findings"]:
            what = f"{each['name']}: " if each["name"] else ""
            hint = f"; {each['hint']}" if each["hint"] else ""
            lines.append(f"{each['node']}  {what}{each['text']}{hint}")
        ui.prose(*map(escape_for_terminal, lines))
    if short := _short(checkpoints):
        raise PartialError(f"a stored version of {', '.join(short[:8])} lacks copies")
    if waiting := _without_bucket(checkpoints):
        raise PartialError(f"a milestone of {list_text(waiting, 8)} waits for its bucket")
    if not (document["models"] or names or checkpoints):
        hint = (
            "megalfs keep NAME --on '*'"
            if context.settings().operator_key
            else 'keep = ["NAME"] in its settings'
        )
        raise PartialError("no machine keeps anything", hint=hint)
    if ignored := _ignored(document, names):
        raise PartialError(f"the cluster ignores a newer version of {', '.join(ignored[:8])}")
    if failed := _with_failed_servers(document, names):
        raise PartialError(f"a server has failed on {list_text(failed, 8)}")
    if lacking:
        machines = [each for each in lacking if each not in unkept]
        texts = [f"not everything is on {list_text(machines, 8)}"] if machines else []
        texts += [f"no machine reports that it keeps {list_text(unkept, 8)}"] if unkept else []
        raise PartialError("; ".join(texts))
    return 0


def _with_failed_servers(document: dict[str, Any], names: set[str]) -> list[str]:
    return [
        node["name"]
        for node in document["nodes"]
        if any(
            server["state"] == "failed"
            for kept in node["kept"]
            if _is_wanted(names, kept["name"])
            for server in kept.get("servers", ())
        )
    ]


def _show_lists(ui: Ui, document: dict[str, Any], checkpoints: list[dict[str, Any]], names: set[str]) -> None:
    """Prints the models, the checkpoints and the machines. A terminal has an empty line around each table."""
    from megalfs.cli.checkpoints import CHECKPOINT_HEADS, checkpoint_row
    from megalfs.fleet.core.machines import SILENT_S

    nodes, states = document["nodes"], dict[str, list[str]]()
    for node in nodes:
        for kept in node["kept"]:
            states.setdefault(kept["name"], []).append(kept["state"] if node["seen"] < SILENT_S else "silent")
    models = [
        _model_row(each, states[each["name"]])
        for each in document["models"]
        if _is_wanted(names, each["name"])
    ]
    machines = [row for each in nodes for row in _machine_rows(each, names, one_each=ui.has_tables)]
    gap = [""] if ui.has_tables else []
    for heads, rows in (
        (("NAME", "READY", "SIZE", "PUBLISHED", "CAME FROM"), models),
        (CHECKPOINT_HEADS, list(map(checkpoint_row, checkpoints))),
        (("MACHINE", "NAME", "VERSION", "STATE"), machines),
    ):
        if rows:
            ui.result(*gap)
            ui.rows(heads, rows)
    ui.result(*gap)


def _progress_line(document: dict[str, Any], names: set[str]) -> str:
    """`71% of 60.0 GiB, 1.2 GiB/s, 14s left; 1 of 3 machines have everything.` The bytes are those of all machines."""
    sizes = {each["name"]: each["size"] for each in document["models"]}
    wanted = [kept for node in document["nodes"] for kept in node["kept"] if _is_wanted(names, kept["name"])]
    lacking = [each for each in wanted if each["state"] != "ready" and not each.get("waited")]
    if not (size := sum(sizes[each["name"]] for each in wanted)) or not lacking:
        return str(document["say"])
    done = size - sum(max(0, sizes[each["name"]] - each["bytes"]) for each in lacking)
    return f"{progress_text(done, size, sum(each['rate'] for each in lacking))}; {document['say']}"


def _versions_meant(context: Context, names: set[str]) -> tuple[set[str], dict[str, str]]:
    """Reads `NAME@REV` as NAME and the oid that its machines must have, unless REV is a channel."""
    from megalfs.cli.version_lookup import fixed_version
    from megalfs.engine.protocol.revisions import without_main
    from megalfs.keep.core.keep import has_publisher, without_channel

    names = {without_main(name) if has_publisher(name) else name for name in names}
    oids = {
        name: oid for name in names if without_channel(name) != name and (oid := fixed_version(context, name))
    }
    versions = {without_channel(name): oid for name, oid in oids.items()}
    return (names - oids.keys()) | versions.keys(), versions


def _wait(
    context: Context, names: set[str], versions: dict[str, str]
) -> tuple[dict[str, Any], list[str], list[dict[str, Any]]]:
    """Waits until nothing is missing or the time is over.

    Returns the fleet's document, the machines and names that `_lacking` finds in it, and the checkpoints.
    """
    from megalfs.cli.checkpoints import cluster_checkpoints
    from megalfs.fleet.runs import worth_showing

    lacking, checkpoints = list[str](), list[dict[str, Any]]()
    unignored_at = time.monotonic()
    for document in watch_fleet(context):
        lacking = _lacking(document, names, needs_paths=bool(context.args.wait))
        lacking += [
            node["name"]
            for node in document["nodes"]
            for kept in node["kept"]
            if kept["name"] in versions and kept["follows"] and node["name"] not in lacking
            if not versions[kept["name"]].startswith(kept["have_version"] or "none")
        ]
        checkpoints = worth_showing(_with_silent(cluster_checkpoints(context, names), document))
        lacking = [name for name in lacking if all(name != each["name"] for each in checkpoints)]
        if not _ignored(document, names):
            unignored_at = time.monotonic()
        is_stored = not (_short(checkpoints) or _without_bucket(checkpoints))
        is_ready = (document["models"] or checkpoints) and is_stored and not lacking
        if (is_ready and not _ignored(document, names)) or time.monotonic() > unignored_at + IGNORED_S:
            break
        if context.ui.has_bars:
            context.ui.show_below(fit(_progress_line(document, names), context.ui.columns - 1))
    return document, lacking, checkpoints


def _with_silent(versions: list[dict[str, Any]], document: dict[str, Any]) -> list[dict[str, Any]]:
    """One copy is enough only if the fleet has one machine. The holders do not know the members that are away."""
    if len({node["host"] or node["name"] for node in document["nodes"] if node["can_keep"]}) <= 1:
        return versions
    return [each | {"wanted": each["asked"]} for each in versions]


def _short(checkpoints: list[dict[str, Any]]) -> list[str]:
    return sorted({each["name"] for each in checkpoints if each["copies"] < each["wanted"]})


def _without_bucket(checkpoints: list[dict[str, Any]]) -> list[str]:
    return sorted({each["name"] for each in checkpoints if each["lacks_bucket"]})


def watch_fleet(context: Context) -> Iterator[dict[str, Any]]:
    """Yields the fleet's document at least once, and then repeatedly until `--wait` is over."""
    deadline, is_over = time.monotonic() + (context.args.wait or 0.0), False
    while not is_over:
        is_over = time.monotonic() >= deadline
        try:
            yield _ask(context)
        except TemporaryError as error:  # a tracker restarts, as in an upgrade
            if is_over:
                raise
            if context.ui.has_bars:
                context.ui.show_below(str(error)[: context.ui.columns - 1])
        threading.Event().wait(min(LOOK_S, deadline - time.monotonic()))


def _ignored(document: dict[str, Any], names: set[str]) -> list[str]:
    """The names whose newest version machines do not follow. Waiting does not help."""
    return sorted({name for name in document.get("ignored", ()) if _is_wanted(names, name)})


def _lacking(document: dict[str, Any], names: set[str], *, needs_paths: bool) -> list[str]:
    """The machines that lack something, followed by the requested names that no machine keeps yet.

    Args:
        needs_paths: a version is also lacking while its path waits for loads.
    """
    bad = {
        each["node"]
        for each in document["findings"]
        if each["level"] == "bad" and (not each["name"] or _is_wanted(names, each["name"]))
    }
    found = [
        node["name"]
        for node in document["nodes"]
        if any(
            kept["state"] != "ready" and (needs_paths or not kept.get("waited"))
            for kept in node["kept"]
            if _is_wanted(names, kept["name"])
        )
        or node["name"] in bad
    ]
    if bad.difference(found):  # a finding about the tracker itself: its table is full
        found.append("the tracker's list")
    return found + _unkept(document, names)


def _unkept(document: dict[str, Any], names: set[str]) -> list[str]:
    from megalfs.keep.core.keep import without_channel

    kept = {model["name"] for model in document["models"]}
    return sorted(names - kept - set(map(without_channel, kept)))


def _is_wanted(names: set[str], name: str) -> bool:
    """Asking for a name includes its channels. A Hub model may be among a machine's unnamed ones."""
    from megalfs.fleet.core.machines import PRIVATE
    from megalfs.keep.core.keep import has_publisher, without_channel

    if name == PRIVATE and not all(map(has_publisher, names)):
        return True
    return not names or name in names or without_channel(name) in names


def _model_row(model: dict[str, Any], states: list[str]) -> Row:
    """`llama  2 of 2  6.7 MiB  2026-12-24 04:11  came from: outside 0 B, neighbours 13.4 MiB, own disk 0 B`."""
    date = date_text(model["seq"]) if model["seq"] else "-"
    cells = [model["name"], f"{states.count('ready')} of {len(states)}", size_text(model["size"]), date]
    sources = {
        f"{word.replace('_', ' ')} {size_text(size)}": size for word, size in model.get("sources", {}).items()
    }
    came = f"  came from: {', '.join(sources)}" if any(sources.values()) else ""
    return model, "  ".join(cells) + came, [*cells, ", ".join(text for text, size in sources.items() if size)]


def _machine_rows(node: dict[str, Any], names: set[str], *, one_each: bool) -> list[Row]:
    """`gpu1  llama 7b2311e531ee, qwen 133960a909eb (fetching)`, or with `one_each` a row for each name."""
    from megalfs.engine.protocol.pathrules import escape_for_terminal
    from megalfs.fleet.core.machines import SILENT_S

    kept = [each for each in node["kept"] if _is_wanted(names, each["name"])]
    shown = [
        (
            each,
            (each.get("have_version") or "-") + ("" if each.get("step") is None else f" step {each['step']}"),
        )
        for each in kept[:NAMED_MAX]
    ]
    more = [f"and {len(kept) - NAMED_MAX} more"] if len(kept) > NAMED_MAX else []
    more += [] if kept else ["keeps other names" if node["kept"] else "keeps nothing"]
    away = "stopped" if node.get("stopped") else "silent" if node["seen"] >= SILENT_S else ""
    slow = f"waits for its {node['waits_for']}" if node.get("waits_for") else ""
    if one_each:
        cells = [
            (each["name"], version, away or _state_text(each, slow) + _servers_text(each))
            for each, version in shown
        ]
        cells += [(text, "", away) for text in more]
        return [(node, "", (node["name"], *each)) for each in cells]
    words = [
        f"{each['name']} {version}"
        + ("" if each["state"] == "ready" else f" ({each['state']})")
        + _servers_text(each)
        for each, version in shown
    ]
    line = "  ".join(filter(None, [node["name"], ", ".join([*words, *more]), away or slow]))
    return [(node, escape_for_terminal(line), ())]


def _servers_text(kept: dict[str, Any]) -> str:
    """` [server 7b2311e531ee failed, server 133960a909eb ready]`, or nothing."""
    servers = [f"server {each['version'] or '-'} {each['state']}" for each in kept.get("servers", ())]
    return f" [{', '.join(servers)}]" if servers else ""


def _state_text(kept: dict[str, Any], slow: str) -> str:
    if kept.get("waited"):
        return "the new version is here; its path waits for a program that loads"
    if kept["state"] != "fetching":
        return str(kept["state"])
    return ", ".join(filter(None, [f"fetching, {size_text(kept['bytes'])} so far", slow]))


def _version_lines(nodes: list[dict[str, Any]]) -> Iterator[str]:
    """One line for each version of megalfs, the rarest first."""
    machines: dict[str, list[str]] = {}
    for node in nodes:
        version = node.get("version") or "unknown"
        machines.setdefault(version, []).append(node["name"])
    groups = sorted(machines.items(), key=lambda each: len(each[1]))
    for version, names in groups:
        if names is groups[-1][1] and len(names) > NAMED_MAX:
            yield f"megalfs {version} on {'the other' if len(groups) > 1 else 'all'} {len(names)} machines"
        else:
            yield f"megalfs {version} on {', '.join(names)}"


def _ask(context: Context) -> dict[str, Any]:
    """Gets a tracker's fleet document: through this machine's node, or directly as a member or with `read_token`."""
    from megalfs.cli.cluster_calls import as_member, asks_by_itself
    from megalfs.engine.node.local_node import ask_node

    settings, error = context.settings(), None
    if settings.trackers and asks_by_itself(context) and _lone_tracker(context) is None:
        from megalfs.fleet.view import fleet_document

        with suppress(NotAuthorisedError):  # a tracker without the secret may take the token
            return as_member(context, fleet_document)
    if not context.args.tracker:
        try:
            lone = _lone_tracker(context)
            return context.ask_node("/v1/fleet") if lone is None else ask_node(*lone, "/v1/fleet")
        except NotFoundError:  # no node runs here
            pass
        except MegalfsError as failed:
            error = failed
    for tracker in settings.trackers:
        try:
            return _with_own_versions(context, _fetch_fleet(tracker, settings.read_token))
        except MegalfsError as failed:
            error = failed
    if error is None:
        raise TemporaryError(
            "no node runs on this machine, and no tracker is named",
            hint="megalfs fleet --tracker http://head:7427",
        )
    raise error


def _with_own_versions(context: Context, document: dict[str, Any]) -> dict[str, Any]:
    """Marks names as fetching where this root has published a newer version. No node has told the tracker of it."""
    from megalfs.engine.protocol.revisions import chooses_version
    from megalfs.keep.core.keep import without_channel

    with suppress(MegalfsError), context.store(create=False) as store:
        names = store.names.all()
        key = store.root.identity.public_key() if names else None  # the call would create a missing key
        own = {
            each.record.name: each.record
            for each in names
            if each.key == key and not each.record.is_withdrawn
        }
        for kept in (kept for node in document["nodes"] for kept in node["kept"]):
            if (record := own.get(kept["name"]) or own.get(without_channel(kept["name"]))) is None:
                continue
            if chooses_version(kept["name"]):
                continue
            is_old = kept["have"] < record.seq and not str(record.oid).startswith(kept.get("version", ""))
            if is_old and kept["state"] == "ready" and kept.get("key") == str(key):
                kept["state"] = "fetching"
                document["say"] = f"a newer version of {record.name} was published here"
    return document


def _fetch_fleet(tracker: str, read_token: str) -> dict[str, Any]:
    """Requests the document from the tracker over HTTP, as a browser would."""
    from pathlib import Path

    from megalfs.engine.disk.os_errors import map_os_errors
    from megalfs.engine.net import reach
    from megalfs.engine.net.web.http import HttpClient, check_status
    from megalfs.engine.node.local_node import ANSWER_BYTES_MAX
    from megalfs.syntax.text import decode_text

    reach.name([tracker])
    headers, url = {}, f"{tracker.rstrip('/')}/v1/fleet"
    if read_token:
        with map_os_errors(f"cannot read {read_token!r}, which read_token names"):
            content = Path(read_token).read_bytes()
        word = decode_text(content, name=f"read_token: {read_token!r}").strip()
        headers["Authorization"] = f"Bearer {word}"
    reply = HttpClient().get(url, bytes_max=ANSWER_BYTES_MAX, headers=headers)
    if reply.status == HTTPStatus.UNAUTHORIZED:
        raise NotAuthorisedError(
            f"{tracker} shows the cluster only to itself and to trusted machines",
            hint="run this on the tracker's machine, or give both machines the same cluster_secret or read_token",
        )
    check_status(reply.status, url)
    return reply.read(dict[str, Any])
