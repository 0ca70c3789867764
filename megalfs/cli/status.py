"""`megalfs status` and `megalfs node list`: the state of this root's node."""

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, cast

from megalfs.cli.ui import count_text, rate_text, share_text, size_text, time_text
from megalfs.engine.node.local_node import ask_node, running_server
from megalfs.errors import ConfigError, NotFoundError, TemporaryError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.engine.store.processes import RunningNode
    from megalfs.engine.store.root import Root

type Fields = dict[str, object]

WATCH_INTERVAL_S = 1.0
_TIERS = {"host": "this machine", "rack": "same rack", "zone": "same zone", "far": "another zone"}


def show_status(context: Context) -> int:
    """Prints the state once, or with `--watch` every second until interrupted."""
    pause = threading.Event()
    while True:
        state = _state(context)
        if context.ui.is_json:
            context.ui.record(state)
        else:
            lines = _lines(state)
            if context.args.watch:
                context.ui.clear_screen()
            context.ui.prose(*lines)
        if not context.args.watch:
            return 0
        pause.wait(WATCH_INTERVAL_S)


def list_nodes(context: Context) -> int:
    """One line per node: this one first, then the peers it is connected to."""
    root = context.root(create=False)
    running = running_server(root)
    state = ask_node(root, running, "/v1/status")
    nodes: list[Fields] = [{"node": _address(state), "key": state["key"], "self": True}]
    peers = {str(peer["peer"]): peer for swarm in _each(state, "swarms") for peer in _each(swarm, "peers")}
    nodes += [{"node": name, "tier": peer["tier"], "self": False} for name, peer in sorted(peers.items())]
    nodes += _gossiped(root, running)
    context.ui.rows(("ADDRESS", "KEY", "ALIAS", "PLACE"), map(_node_row, nodes))
    return 0


def _node_row(node: Fields) -> Row:
    *parts, tier = (str(node.get(each) or "") for each in ("node", "key", "alias", "tier"))
    line = " ".join(filter(None, [*parts, tier])) + (" (self)" if node["self"] else "")
    return node, line, [*parts, "self" if node["self"] else tier]


def _gossiped(root: Root, running: RunningNode) -> list[Fields]:
    """Nodes known by gossip; a tracker and `seed` have none."""
    with suppress(TemporaryError):
        state = ask_node(root, running, "/v1/local/p2p/nodes")
        return [
            {
                "node": " ".join(cast("list[str]", each["addresses"])) or "-",
                "key": each["key"],
                "alias": each["alias"],
                "type": each["type"],
                "tier": "neighbour" if each["neighbour"] else "stale" if each["stale"] else "gossip",
                "stale": each["stale"],
                "self": False,
            }
            for each in _each(state, "nodes")
        ]
    return []


def _state(context: Context) -> Fields:
    """The node's status, or the store's counts if no node runs. Includes the pulls that run on this root."""
    try:
        root = context.root(create=False)
    except NotFoundError as error:
        with suppress(NotFoundError):  # without a root, ask the machine-wide node
            return {"running": True, **context.ask_node("/v1/status"), "pulls": []}
        if not context.ui.is_json and (models := _models(context)):  # a user without a root can have them
            return {"running": False, "models": models}
        raise error from None
    context.show_warnings()
    pulls = _pulls(root)
    try:
        running = running_server(root)
    except NotFoundError:
        from megalfs.engine.store.blobs import Store
        from megalfs.engine.store.holdings import count_holdings

        with Store(root) as store:
            found = {"root": str(root.path), "blobs": store.count(), "holdings": count_holdings(store)}
        return {"running": False, **found, "models": _models(context), "pulls": pulls}
    answer = ask_node(root, running, "/v1/status")
    local = [{"pid": each.owner.pid, "port": each.http_port} for each in root.processes.read_trackers()]
    return {"running": True, "pid": running.owner.pid, **answer, "pulls": pulls, "local_trackers": local}


def _models(context: Context) -> list[str]:
    """The names of the models in this user's caches."""
    from megalfs.hub.cache.search import models_in

    with suppress(ConfigError):  # `status` also works with faulty settings
        return [model.name for model in models_in(context.hub_caches())]
    return []


def _pulls(root: Root) -> list[Fields]:
    """The running pulls. Progress is read from the disk, and rates come from the pulling process."""
    from megalfs.engine.writing.gc import half_done

    swarms: dict[str, Fields] = {}
    for running in root.processes.read_pulls():
        with suppress(TemporaryError):  # it ended a moment ago
            for swarm in _each(ask_node(root, running, "/v1/status"), "swarms"):
                swarms[str(swarm.get("oid"))] = swarm
    return [
        {
            "path": str(each.target),
            "oid": str(each.oid),
            "size": each.size,
            "bytes_held": each.bytes_held,
            "swarm": swarms.get(str(each.oid)),
        }
        for each in half_done(root)
        if each.is_running
    ]


def _moved(state: Fields, name: str) -> str:
    """The file bytes transferred, and the bytes on the wire if those were fewer."""
    size, wire = _number(state, name), _number(state, f"{name}_wire")
    return f"{size_text(size)} ({size_text(wire)} on the wire)" if 0 < wire < size else size_text(size)


def _lines(state: Fields) -> list[str]:
    pulls = [line for pull in _each(state, "pulls") for line in _pull_lines(pull)]
    models = cast("list[str]", state.get("models"))
    found = [f"models of the Hub: {', '.join(models)}"] if models else []
    if not state["running"]:
        if "root" not in state:
            return ["no node runs", *found]
        held = count_text(int(_number(state, "holdings")), "file or directory", "files and directories")
        return [*pulls, f"no node runs; {held} in {state['root']}: megalfs ls", *found]
    word = "draining" if state["draining"] else "ready" if state["ready"] else "starting"
    owner = f"pid {state['pid']}" if "pid" in state else "another user's"
    # The record of a replaced or deleted file stays until `gc`.
    files = _number(state, "blobs") - _number(cast("Fields", state.get("states", {})), "missing")
    lines = [
        f"{word} on {_address(state)} as {state['key']}",
        f"{owner}, up {time_text(_number(state, 'uptime_s'))},"
        f" {count_text(int(files), 'file')}, {count_text(int(_number(state, 'sessions')), 'peer')},"
        f" sent {_moved(state, 'bytes_out')}, received {_moved(state, 'bytes_in')}",
    ]
    trackers = _each(state, "local_trackers")
    lines += [f"a tracker runs here on port {each['port']} (pid {each['pid']})" for each in trackers]
    if relays := cast("list[str]", state.get("relays")):
        lines.insert(1, f"waits at {' and '.join(relays)} for peers that cannot dial it")
    lines += found
    lines += [f"fault: {each}" for each in cast("list[str]", state.get("troubles", []))]
    asked = cast("list[Fields]", state.get("asked", []))
    lines += [f"no answer from {each['place']}: {each['why']}" for each in asked if each["why"]]
    names = _names(state)
    for swarm in sorted(
        _each(state, "swarms"), key=lambda each: each.get("pieces_held") == each.get("pieces")
    ):
        if "oid" not in swarm:  # hidden from this user
            continue
        lines.append(_swarm_line(swarm, names.get(str(swarm.get("oid")), str(swarm.get("oid", ""))[:12])))
        lines += [_peer_line(peer) for peer in _each(swarm, "peers")]
    lines += [f"dropped {each['peer']}: {each['reason']}" for each in _each(state, "dropped")]
    return lines + pulls


def _pull_lines(pull: Fields) -> list[str]:
    held, size = int(_number(pull, "bytes_held")), int(_number(pull, "size"))
    share = f" {share_text(held, size)} of {size_text(size)}" if size else ""
    swarm = cast("Fields | None", pull["swarm"])
    if swarm is None:
        return [f"pulling {pull['path']}{share}"]
    return [f"pulling {pull['path']}{share}, {_pace(swarm)}", *map(_peer_line, _each(swarm, "peers"))]


def _names(state: Fields) -> dict[str, str]:
    """Maps each oid to a file name for display."""
    files = [(str(file["oid"]), cast("list[str]", file["paths"])) for file in _each(state, "files")]
    return {oid: _shown_name(paths[0]) for oid, paths in files if paths}


def _shown_name(path: str) -> str:
    """A file's name. A blob of the Hub's cache has only a hash as its name, so it is named after its model."""
    *folders, name = path.split("/")
    if len(folders) > 1 and folders[-1] == "blobs":
        from megalfs.hub.cache.search import repo_of

        if (repo := repo_of(folders[-2])) is not None:
            return f"hf://{repo.path} ({name[:12]})"
    return name


def _address(state: Fields) -> str:
    from megalfs.engine.net.sockets import reachable_host

    return str(HostPort(reachable_host(str(state["host"])), int(_number(state, "port"))))


def _swarm_line(swarm: Fields, name: str) -> str:
    held, pieces = int(_number(swarm, "pieces_held")), int(_number(swarm, "pieces"))
    return f"{name} {share_text(held, pieces)} of {size_text(_number(swarm, 'size'))}, {_pace(swarm)}"


def _rates(fields: Fields) -> str:
    down, up = (rate_text(_number(fields, name), 1) for name in ("rate_in", "rate_out"))
    return f"receiving {down}, sending {up}"


def _pace(swarm: Fields) -> str:
    rates = _rates(swarm)
    eta = f", eta {time_text(_number(swarm, 'eta_s'))}" if swarm.get("eta_s") is not None else ""
    return rates + eta


def _peer_line(peer: Fields) -> str:
    rates = _rates(peer)
    rejected = f", rejected={peer['rejected']}" if peer.get("rejected") else ""
    return f"  {peer['peer']} ({_TIERS.get(str(peer['tier']), peer['tier'])}): {rates}{rejected}"


def _each(fields: Fields, name: str) -> list[Fields]:
    return cast("list[Fields]", fields.get(name) or [])


def _number(fields: Fields, name: str) -> float:
    value = fields.get(name)
    return float(value) if isinstance(value, int | float) else 0.0
