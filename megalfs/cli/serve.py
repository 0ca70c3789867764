"""Commands about the node that serves: `seed`, `node start|stop|reload|list|info`, `tracker`, `status`."""

import os
import signal
import threading
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import (
    add_address,
    add_command,
    add_group,
    add_many,
    add_sharing,
    host_port,
    node_address,
    readers,
    word,
)
from megalfs.cli.pipes import STDIN, with_stdin_saved
from megalfs.cli.publish import (
    add_paths,
    allowed_by,
    check_name,
    name_to_sign,
    omissions_here,
    record_of,
    show_link,
    show_readers,
    signer_of,
    without_secrets,
)
from megalfs.cli.ui import count_text, size_text
from megalfs.errors import BusyError, NotFoundError, UsageError

if TYPE_CHECKING:
    import argparse
    import asyncio
    import socket

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.detaching import Leave
    from megalfs.engine.api import NodeInfo
    from megalfs.engine.node.node import ServiceFactory
    from megalfs.engine.publish.publishing import PublishedLink
    from megalfs.engine.store.blobs import Store

DEFAULT_PORT = 7427
FIRST_HANDED = 3  # SD_LISTEN_FDS_START
STOP_S_MAX = 30.0  # a node drains what it is sending before it ends


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    listen_help = f"where to listen (0.0.0.0:{DEFAULT_PORT})"
    seed = add_command(commands, "seed", _seed, "publish files and serve them")
    _add_published(seed, nargs="+")
    add_sharing(seed, listen_help=listen_help)
    tracker = add_command(commands, "tracker", _tracker, "tell peers about each other; serves no files")
    tracker.set_defaults(
        name=None, message="", label="", exclude=[], follow_links=False, reader=[], watch=False, live=False
    )
    add_address(tracker, listen_help=listen_help)
    status = add_command(commands, "status", _status, "what is being pulled, and what the node here is doing")
    status.add_argument("--watch", action="store_true", help="again every second, until interrupted")
    _add_node(commands, listen_help)


def _add_published(parser: argparse.ArgumentParser, *, nargs: str) -> None:
    add_paths(parser, nargs=nargs)
    text = "publish PATH again whenever its files have changed and then stayed unchanged for 10 s"
    parser.add_argument("--watch", action="store_true", help=text)


def _add_node(commands: Commands, listen_help: str) -> None:
    actions = add_group(commands, "node", "start or stop the program that serves this machine's files")
    start = add_command(
        actions, "start", _start, "serve this machine's files and follow its kept names, until ctrl-c"
    )
    _add_published(start, nargs="*")
    text = "give the terminal back once the node serves; it then writes to node.log in the root"
    start.add_argument("-d", "--detach", action="store_true", help=text)
    add_sharing(start, listen_help=listen_help)
    start.add_argument("--alias", type=word, metavar="NAME", help="this node's display name")
    start.add_argument(
        "--addr",
        type=host_port,
        metavar="HOST:PORT",
        help="links between nodes: TLS on TCP, QUIC on UDP (0.0.0.0:9000, or any port when that is taken)",
    )
    text = "a node through which to join the network; its repositories are synced"
    add_many(start, "--bootstrap-node", node_address, "KEY@HOST:PORT", text)
    start.add_argument(
        "--cert-path", type=Path, metavar="DIR", help="where its certificate is kept (in --root)"
    )
    add_command(
        actions, "stop", stop_server, "let this machine's node or tracker finish its transfers, and end"
    )
    add_command(actions, "reload", _reload, "make the running node read its settings again")
    add_command(actions, "list", _list, "list this machine's node, and the peers it knows")
    add_command(actions, "info", _info, "show the key, address and process of this machine's node")


def _paths(context: Context) -> list[Path]:
    args = context.args
    args.name = name_to_sign(context)
    check_name(args.name, args.paths, is_live=args.live)
    if args.watch and (not args.paths or STDIN in args.paths):
        raise UsageError("--watch needs a file or a directory")
    if readers(args.reader) is not None and not args.paths:
        raise UsageError("--reader needs a PATH", hint="the setting allow_keys closes the whole node")
    return with_stdin_saved(context, without_secrets(context, args.paths))


def _seed(context: Context) -> int:
    from megalfs.cli.seed import seed_by_node

    paths = _paths(context)
    with context.store(create=True) as store:
        running = store.root.processes.read_node()
        if running is not None and context.args.listen is None:
            return seed_by_node(context, store, running, paths)
    return _serve(context, paths, is_tracker=False)


def _start(context: Context) -> int:
    def serve(leave: Leave | None = None) -> int:
        return _serve(context, _paths(context), is_tracker=False, has_links=True, leave=leave)

    if not context.args.detach:
        return serve()
    from megalfs.cli.detaching import run_detached

    return run_detached(serve)


def _tracker(context: Context) -> int:
    return _serve(context, [], is_tracker=True)


def _prepare(context: Context) -> None:
    """Sets up the process of a server, and checks what must not fail later."""
    from megalfs.cli.process import allow_many_files
    from megalfs.engine.net.peer.cluster import read_secrets

    settings = context.settings()
    _begin_log(context, serves=False)
    context.warn_of_unanswered(readers(context.args.reader) or ())
    allow_many_files()
    read_secrets(settings.cluster_secret)  # without the secret, its own cluster would not trust the server


def _serve(
    context: Context,
    paths: Sequence[Path],
    *,
    is_tracker: bool,
    has_links: bool = False,
    leave: Leave | None = None,
) -> int:
    settings, args = context.settings(), context.args
    from megalfs.cli.process import obey_hangups
    from megalfs.cli.progress import HashProgress
    from megalfs.cli.running import run_until_signal
    from megalfs.cli.seed import watch, watchers
    from megalfs.engine.api import run_node
    from megalfs.engine.net.tasks import Tasks
    from megalfs.engine.publish.publishing import size_of
    from megalfs.engine.store.seeding import close_seeded
    from megalfs.syntax.hostport import HostPort

    _prepare(context)
    chosen = context.args.listen or settings.listen
    listen = chosen or HostPort("0.0.0.0", DEFAULT_PORT)  # noqa: S104 - others are served
    total = sum(size_of(path, args.exclude, omissions_here(context), allowed_by(args)) for path in paths)
    progress = HashProgress(context.ui, "publish", total=total, name=paths[0].name if len(paths) == 1 else "")
    with context.store(create=True) as store, progress:
        _check_root(context, store, is_tracker=is_tracker)
        store.access.is_seeding = not (is_tracker or has_links)
        watched, watching = watchers(context, store, paths), Tasks()

        def show(stop: asyncio.Event, info: NodeInfo) -> None:
            progress.close()
            _print_ready(context, store, info, is_tracker=is_tracker, has_root=has_links, leave=leave)
            if watched:
                watching.start(watch(context, store, watched, stop))

        async def work(stop: asyncio.Event) -> None:
            await run_node(
                on_start=lambda node: obey_hangups(context, stop, node, is_detached=leave is not None),
                store=store,
                settings=settings,
                paths=paths,
                listen=listen,
                # A node announces its port, so the port may vary. A tracker must use the port that peers expect.
                ports=range(DEFAULT_PORT, DEFAULT_PORT + 21) if chosen is None and not is_tracker else None,
                opened=_handed_over(context),
                on_ready=lambda info: show(stop, info),
                stop=stop,
                tracker_only=is_tracker,
                has_root=has_links,
                progress=progress.add,
                name=args.name,
                exclude=args.exclude,
                allowed=allowed_by(args),
                readers=readers(args.reader),
                is_live=args.live,
                signer=signer_of(context),
                services=_services(context, is_tracker=is_tracker, has_links=has_links),
            )

        run_until_signal(context.ui, work, is_server=True)
        if store.access.is_seeding and store.root.processes.read_node() is None:
            close_seeded(store)
    context.ui.note("stopped")
    return 0  # a signal is the normal way to end a server


def _services(context: Context, *, is_tracker: bool, has_links: bool) -> list[ServiceFactory]:
    from megalfs.catalogs.aliases import AliasService
    from megalfs.fleet.service import FleetService
    from megalfs.fleet.versions import VersionsService
    from megalfs.lfs.service import git_services
    from megalfs.stored.service import CheckpointService

    return [
        *(_links(context) if has_links else git_services()),
        AliasService,
        FleetService,
        VersionsService,
        CheckpointService,
        *([] if is_tracker else [_hub(context)]),
    ]


def _check_root(context: Context, store: Store, *, is_tracker: bool) -> None:
    from megalfs.cli.process import check_settings_files
    from megalfs.engine.store.joining import require_settings

    if not is_tracker:
        store.root.check_writable()
    if not is_tracker and (running := store.root.processes.read_node()) is not None:
        raise BusyError(
            f"a node runs here already (pid {running.owner.pid})",
            hint="it serves what megalfs publish offers from now on; megalfs node stop ends it",
        )
    check_settings_files(context, store.root)
    require_settings(store, context.settings())


def _handed_over(context: Context) -> socket.socket | None:
    """The listening socket from systemd (LISTEN_FDS). With it no connection is refused during startup."""
    import socket

    environ = context.environ
    if environ.get("LISTEN_PID") != str(os.getpid()) or environ.get("LISTEN_FDS", "0") == "0":
        return None
    handed = socket.socket(fileno=FIRST_HANDED)
    handed.setblocking(False)
    return handed


def _begin_log(context: Context, *, serves: bool) -> None:
    """Switches stderr to the log format, unless a user reads it on a terminal.

    During startup this happens only for JSON or the journal. Otherwise startup errors look like those of any command.
    """
    from megalfs.cli.log import Lines, is_journal

    ui, settings = context.ui, context.settings()
    for_journal = is_journal(context.environ, 2)
    if settings.log == "json" or for_journal or (serves and not ui.err.isatty()):
        ui.lines = Lines(settings.log == "json" or ui.is_json, for_journal)


def _links(context: Context) -> list[ServiceFactory]:
    """The services for links, gossip, repositories and subscriptions, set up from flags and settings."""
    from megalfs.forge.repos.p2p import P2pOptions
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.client import Hub
    from megalfs.hub.login import hf_token
    from megalfs.hub.pull.target import HfAccess
    from megalfs.keep.keeper import Keeper
    from megalfs.remotes.service import repo_layer

    settings = context.settings()
    options = P2pOptions(
        alias=settings.alias,
        addr=settings.addr,
        bootstrap=settings.bootstrap_nodes,
        certificates=context.args.cert_path,
    )
    hub = Hub((settings.hub_upstream or "").rstrip("/"), proxies=context.proxies())
    access = HfAccess(hub=hub, cache=HfCache.of(context.environ), login=lambda: hf_token(context.environ))
    return [repo_layer(options), lambda node: Keeper(node, access)]


def _hub(context: Context) -> ServiceFactory:
    """The Hugging Face Hub gateway for clients on this machine. It uses this user's Hub cache."""
    from megalfs.fleet.inventory import directory_names
    from megalfs.fleet.versions import versions_of
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.proxy.gateway import HubGateway

    cache = HfCache.of(context.environ)
    return lambda node: HubGateway(
        node, cache, context.proxies(), partial(directory_names, node), partial(versions_of, node)
    )


def _print_ready(
    context: Context, store: Store, info: NodeInfo, *, is_tracker: bool, has_root: bool, leave: Leave | None
) -> None:
    """Says what is served, and turns to the log. A detached node says it on the terminal that it then leaves."""
    from megalfs.cli.seed import show_others
    from megalfs.engine.net.sockets import reachable_host
    from megalfs.syntax.hostport import HostPort

    ui = context.ui
    if leave is None:
        _begin_log(context, serves=True)
    if ui.is_json:
        for blob in info.blobs:
            ui.record(record_of(blob))
        ui.record(
            {
                "event": "ready",
                "key": str(info.key),
                "host": info.host,
                "port": info.port,
                "link_port": info.link_port,
                "pid": os.getpid(),
            }
        )
    role = "tracker" if is_tracker else f"serving{_served_text(info.blobs)}"
    address = context.settings().advertise or HostPort(reachable_host(info.host), info.port)
    ui.note(f"{role} on {address} as {info.key}; {'megalfs node stop ends it' if leave else 'ctrl-c stops'}")
    if info.port != DEFAULT_PORT and (context.args.listen or context.settings().listen) is None:
        ui.note(
            f"port {DEFAULT_PORT} is used by another program: peers must add :{info.port} to this host's name"
        )
    if info.blobs:
        show_readers(context, store, [blob.oid for blob in info.blobs])
    elif store.access.is_member and not is_tracker:
        ui.note("only the cluster can read this machine's files; megalfs publish PATH --reader all opens one")
    if info.blobs and has_root:
        show_others(context, store, [blob.path for blob in info.blobs])
    if not ui.is_json:
        for blob in info.blobs:
            show_link(context, store, blob.link, name=context.args.name)
    if leave is not None:
        ui.note(f"its log is {(log := store.root.host / 'node.log')}")
        leave(log)
        _begin_log(context, serves=True)


def _served_text(blobs: Sequence[PublishedLink]) -> str:
    """` weights (2 files, 6.7 MiB)`. Several PATHs are counted instead of named. Empty without a PATH."""
    if not blobs:
        return ""
    name = blobs[0].path.absolute().name if len(blobs) == 1 else f"{len(blobs)} paths"
    files = count_text(sum(blob.files for blob in blobs), "file")
    return f" {name} ({files}, {size_text(sum(blob.bytes_total for blob in blobs))})"


def stop_server(context: Context) -> int:
    from megalfs.engine.node.local_node import running_server

    root = context.root(create=False)
    owner, role = running_server(root).owner, "node" if root.processes.read_node() else "tracker"
    if owner.pid_namespace != root.owner().pid_namespace:  # its pid would be another process's here
        raise BusyError(f"the {role} runs in another container, or on its host", hint="stop it there")
    pid = owner.pid
    os.kill(pid, signal.SIGTERM)
    deadline_s = time.monotonic() + STOP_S_MAX
    pause = threading.Event()
    while any(
        each and each.owner.pid == pid
        for each in (root.processes.read_node(), *root.processes.read_trackers())
    ):
        if time.monotonic() > deadline_s:
            raise BusyError(f"the {role} (pid {pid}) still runs after {STOP_S_MAX:.0f} s", hint=f"kill {pid}")
        pause.wait(0.02)
    context.ui.note(f"stopped the {role} (pid {pid})")
    return 0


def _reload(context: Context) -> int:
    from megalfs.engine.node.control import reload_machine, reload_node
    from megalfs.engine.node.local_node import running_server

    try:
        root = context.root(create=False)
        done = reload_node(root, running_server(root))
    except NotFoundError:
        if context.args.root is not None:
            raise
        done = reload_machine(context.settings())
    facts = {"changed": done.changed, "need_restart": done.need_restart}
    context.ui.answer(facts, f"changed: {', '.join(done.changed) or 'nothing'}")
    if done.need_restart:
        context.ui.warn(f"settings that need a restart of the node: {', '.join(done.need_restart)}")
    return 0


def _info(context: Context) -> int:
    from megalfs.engine.node.local_node import running_server

    root = context.root(create=False)
    running = running_server(root)
    public = root.identity.public_key()
    facts: dict[str, object] = {
        "key": public.did,
        "peer_id": public.peer_id,
        "listen": running.listen,
        "port": running.http_port,
        "link_port": running.quic_port,
        "pid": running.owner.pid,
        "root": str(root.path),
    }
    if context.ui.is_json:
        context.ui.record(facts)
    else:
        for name, value in facts.items():
            context.ui.result(f"{name.replace('_', ' '):<8} {value}")
    return 0


def _list(context: Context) -> int:
    from megalfs.cli.status import list_nodes

    return list_nodes(context)


def _status(context: Context) -> int:
    from megalfs.cli.status import show_status

    return show_status(context)
