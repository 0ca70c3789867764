"""The library's entry points: run a pull, run a node. The command line and all other front ends use them."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.names.lookup import Names
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.node.node import PeerNode, ServiceFactory
from megalfs.engine.node.ports import HttpServer
from megalfs.engine.node.same_key import find_same_key, watch_same_key
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.publish.scan import BY_DEFAULT, Allowed
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import Command, PullOptions, lister_of
from megalfs.engine.pull.request import PullSummary
from megalfs.engine.pull.targets import check_no_code
from megalfs.engine.store.seeding import close_seeded
from megalfs.engine.swarm.dialler import OverdueError
from megalfs.errors import CancelledByUserError, MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.publish.publishing import PublishedLink
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.naming import Signer

log = logging.getLogger(__name__)

PROGRESS_INTERVAL_S = 0.1
SHARED_S_MIN = 10.0  # for other machines to take the files that a stage has read for them
REPORT_SHARE_MAX = 0.1  # share of the event loop's time; adding up 10,000 files takes 30 ms
# Ports on which a pull serves peers. A node may hold the first. If all are taken, any free port is used.
PULL_PORTS = range(7427, 7448)


class NodeInfo(Struct, frozen=True):
    """A node that is ready."""

    key: NodeKey
    host: str
    port: int
    link_port: int
    blobs: tuple[PublishedLink, ...]


async def http_server(node: PeerNode) -> HttpServer:
    """Creates the HTTP server. A thread imports aiohttp, so the event loop keeps running."""

    def load() -> Callable[[PeerNode], HttpServer]:
        from megalfs.engine.node.http.routes import make_app
        from megalfs.engine.node.http.server import AioHttpServer

        return lambda node: AioHttpServer(make_app(node))

    return (await asyncio.to_thread(load))(node)


def _warn_if_overdue(endpoint: HostPort | str, error: MegalfsError | None) -> None:
    if isinstance(error, OverdueError):
        log.warning("%s has not answered in time; a newer version there may be missed", endpoint)


async def run_pull(
    targets: Sequence[str],
    options: PullOptions,
    *,
    store: Store,
    settings: Settings,
    cwd: Path,
    on_progress: Callable[[Snapshot], None],
    stop: asyncio.Event,
    on_done: Callable[[PullSummary], None] = lambda _: None,
) -> PullSummary:
    """Pulls every target, sharing what is verified meanwhile; ends early when `stop` is set.

    Args:
        on_done: called with the summary once every file is whole, before `linger_s` begins.

    Raises:
        MegalfsError: with `rejected` where sources sent wrong bytes.
    """
    if not options.sources.keys:  # only names have keys
        check_no_code(targets)
    node = PeerNode(store, settings, root_key(store, create=False), proxies=options.proxies, has_root=False)
    command = Command(targets, options, stop, on_progress, on_done)
    async with contextlib.AsyncExitStack() as stack:
        for scheme in options.schemes:
            command = await stack.enter_async_context(scheme.around(node, command))
        if (options := command.options).include or options.exclude:
            from megalfs.engine.pull.patterns import Filter, Selecting

            selects = stack.enter_context(
                contextlib.closing(Selecting(Filter.of(options.include, options.exclude)))
            )
            command = replace(command, options=replace(options, selects=selects))
        return await _pull_on(node, command, cwd)


async def _pull_on(node: PeerNode, command: Command, cwd: Path) -> PullSummary:
    """Runs a command on a node that has not started, and closes the node."""
    targets, options, stop, on_progress = command.targets, command.options, command.stop, command.on_progress
    settings, loop = node.settings, asyncio.get_running_loop()
    started = loop.time()
    sources = options.sources | settings.sources
    is_on_its_own = not (sources.peers or sources.trackers or options.located)
    uses_lan = is_on_its_own and settings.discover
    pulls = PullSet(node, options, cwd, uses_lan=uses_lan)
    names = Names(
        node.naming,
        sources,
        options.sources,
        is_dry=options.is_dry,
        neighbours=node.neighbours.heard if uses_lan else no_neighbours,
        asked=(lambda *_: None) if uses_lan else _warn_if_overdue,  # a LAN may have many firewalls
    )
    reporter = asyncio.create_task(_report(pulls, on_progress))
    pull_file: Path | None = None
    try:
        if settings.share:
            pull_file = await _share(node, options)
        if uses_lan:
            await _meet_neighbours(node, options, targets)
        await unless_stopped(stop, pulls.run(targets, names))
        on_progress(pulls.snapshot())
        summary = pulls.summary(loop.time() - started)
        command.on_done(summary)
        if settings.share:
            await _wait_until_shared(node, stop, within_s=summary.seconds)
            with contextlib.suppress(TimeoutError, CancelledByUserError):
                async with asyncio.timeout(SHARED_S_MIN + 2 * summary.seconds):
                    await unless_stopped(stop, pulls.wait_until_shared())
        if options.linger_s > 0 and settings.share:
            node.look_after_files()
            await wait_at_most(options.linger_s, stop)
        return summary
    except MegalfsError as error:
        error.rejected, error.bytes_kept = pulls.tally().rejected, pulls.bytes_kept
        raise
    finally:
        if pull_file is not None:
            node.store.root.processes.clear(pull_file)
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)
        await node.close()


async def _meet_neighbours(node: PeerNode, options: PullOptions, targets: Sequence[str]) -> None:
    settings = node.settings
    listen = options.listen or settings.listen
    host = listen.host if listen is not None else ""
    has_scheme = any(lister_of(target, options.schemes) for target in targets)
    reads_origin = has_scheme or (options.sources | settings.sources).origins
    if settings.share and reads_origin:  # others may be about to read the same origin
        node.neighbours.announce(host, node.port)
    await node.neighbours.browse(host)


async def _ends_before(stop: asyncio.Event, work: asyncio.Task[Any]) -> bool:
    """Waits for the work and propagates its exception. Cancels the work if `stop` is set first."""
    stopping = asyncio.create_task(stop.wait())
    await asyncio.wait({work, stopping}, return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    # A thread of the work may see `stop` before this task does.
    if work.done() and not (stop.is_set() and isinstance(work.exception(), CancelledByUserError)):
        work.result()
        return True
    work.cancel()
    await asyncio.gather(work, return_exceptions=True)
    return False


async def unless_stopped[T](stop: asyncio.Event, work: Coroutine[Any, Any, T]) -> T:
    """The result of the work. Raises CancelledByUserError if `stop` is set first."""
    task = asyncio.create_task(work)
    if not await _ends_before(stop, task):
        raise CancelledByUserError("stopped", exit_code=143)
    return task.result()


async def _wait_until_shared(node: PeerNode, stop: asyncio.Event, *, within_s: float) -> None:
    """Waits until peers have the pieces that this node read from an origin for the swarm.

    The wait lasts at most as long as the pull took.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while node.swarms.is_only_holder and not stop.is_set():  # noqa: ASYNC110 - no event exists
                await asyncio.sleep(PROGRESS_INTERVAL_S)


async def _share(node: PeerNode, options: PullOptions) -> Path | None:
    """Starts serving. Returns the record by which other processes find this pull."""
    if options.listen is not None:
        await node.start(options.listen, http=http_server, answers_at_once=False)
    else:
        # The configured port belongs to a seeder, which may run alongside this pull.
        host = node.settings.listen.host if node.settings.listen is not None else "0.0.0.0"  # noqa: S104 - so peers reach us
        await node.start(HostPort(host, 0), http=http_server, ports=PULL_PORTS, answers_at_once=False)
    node.set_ready()
    if node.store.root.is_read_only:
        return None
    record = node.store.root.processes.write_pull(
        listen=str(HostPort(node.host, node.port)), http_port=node.port
    )
    node.access.scope.open(node.port)
    return record


async def _report(pulls: PullSet, on_progress: Callable[[Snapshot], None]) -> None:
    """Reports less often while reports are slow. A single slow one may only have waited for a core."""
    loop, took_s = asyncio.get_running_loop(), 0.0
    while True:
        started = loop.time()
        on_progress(pulls.snapshot())
        before_s, took_s = took_s, loop.time() - started
        await asyncio.sleep(max(PROGRESS_INTERVAL_S, min(before_s, took_s) / REPORT_SHARE_MAX))


async def run_node(
    *,
    store: Store,
    settings: Settings,
    paths: Sequence[Path],
    listen: HostPort,
    on_ready: Callable[[NodeInfo], None],
    stop: asyncio.Event,
    tracker_only: bool = False,
    has_root: bool = False,
    services: Sequence[ServiceFactory] = (),
    ports: range | None = None,
    opened: socket.socket | None = None,
    progress: Callable[[int], None] | None = None,
    name: str | None = None,
    exclude: Sequence[str] = (),
    allowed: Allowed = BY_DEFAULT,
    readers: Sequence[NodeKey] | None = None,
    is_live: bool = False,
    signer: Signer | None = None,
    on_start: Callable[[PeerNode], None] = lambda _: None,
) -> None:
    """Publishes `paths` and serves until `stop` is set, then drains.

    Args:
        has_root: serve the whole root also outside the cluster; see `Scope`.
        progress, name, exclude, allowed, readers, is_live, signer: for `paths`, as in `publish_link`.
        ports: replaces the port of `listen`. The first free one is used, or any port if all are taken.
        opened: a listening socket to use instead of `listen`.
        on_start: called with the node as soon as it listens.

    Raises:
        BusyError: the port is taken, or another node runs on this root.
    """
    from megalfs.engine.publish.publishing import publish_link  # a pull does not need it

    key = root_key(store, create=True)
    if store.root.identity.has_moved and not tracker_only:
        key = await _key_after_move(store, settings, key)
    if not tracker_only and store.root.processes.read_node() is None:
        await asyncio.to_thread(close_seeded, store)
    node = PeerNode(store, settings, key, services=services, is_tracker=tracker_only, has_root=has_root)
    beside, record = Tasks(), None
    await node.start(listen, http=http_server, ports=ports, opened=opened)
    try:
        on_start(node)
        if not tracker_only:
            await _take_root(node)
        elif not store.root.is_read_only:
            record = store.root.processes.write_tracker(
                listen=str(HostPort(node.host, node.port)), http_port=node.port
            )
        if settings.discover and not tracker_only:
            node.neighbours.announce(listen.host, node.port)
        chosen = partial(publish_link, store, name=name, exclude=exclude, allowed=allowed, readers=readers)
        publish = partial(chosen, is_live=is_live, signer=signer or signer_for(settings))
        publishing = asyncio.create_task(_publish_all(node, paths, stop, progress, publish))
        if await _ends_before(stop, publishing):
            _begin_serving(node, beside, tracker_only=tracker_only)
            published = tuple(publishing.result())
            on_ready(NodeInfo(key.public, node.host, node.port, node.link_port, published))
            await stop.wait()
    finally:
        await beside.close()
        await node.close()
        store.root.processes.clear_node(str(HostPort(node.host, node.port)))
        if record is not None:
            store.root.processes.clear(record)


def _begin_serving(node: PeerNode, beside: Tasks, *, tracker_only: bool) -> None:
    """Starts the work that waits for the node's first publications."""
    node.set_ready()
    node.look_after_files()
    beside.keep_running(node.names.changes.watch_root)
    if not tracker_only:
        from megalfs.engine.node.snapshot_uploads import watch_snapshots  # a pull does not need it

        beside.keep_running(watch_same_key, node.settings, node.peers, node.announcer, node.troubles)
        beside.keep_running(watch_snapshots, node.store, node.swarms, node.now)
    node.announcer.wake()


async def _take_root(node: PeerNode) -> None:
    """Makes a node the one that the other commands of its root use."""
    _write_node(node)
    node.access.scope.open(node.port)
    for fault in await asyncio.to_thread(node.store.access.faults):
        log.warning("%s", fault)
    node.reached.listeners.append(partial(_write_node, node))


async def _key_after_move(store: Store, settings: Settings, key: SigningKey) -> SigningKey:
    """Returns the key for a root that moved here. Renews it if the previous machine still uses it."""
    node = PeerNode(store, settings, key)
    try:
        other = await find_same_key(settings, node.peers, node.announcer)
    finally:
        await node.close()
    if other is None:
        store.root.identity.keep_key()
        return key
    new = store.root.identity.renew_key()
    log.warning(
        "%s has the key of this root, so this machine has a new one, %s: machines that trusted the old key for"
        " files published here need the new key in trusted_keys",
        other,
        new.public,
    )
    return new


def _write_node(node: PeerNode) -> None:
    """Tells other processes of this root where the node is."""
    node.store.root.processes.write_node(
        listen=str(HostPort(node.host, node.port)),
        http_port=node.port,
        quic_port=node.link_port,
        reached=tuple(map(str, node.reached.addresses)),
    )


async def _publish_all(
    node: PeerNode,
    paths: Sequence[Path],
    stop: asyncio.Event,
    progress: Callable[[int], None] | None,
    publish: Callable[..., PublishedLink],
) -> list[PublishedLink]:
    def go_on(size: int) -> None:
        # A thread cannot be cancelled, and the process waits for it at exit. A large file could take hours.
        if stop.is_set():
            raise CancelledByUserError("stopped", exit_code=143)
        if progress is not None:
            progress(size)

    publish = partial(publish, progress=go_on, at=lambda _: go_on(0))
    published = [await asyncio.to_thread(publish, path) for path in paths]
    for each in published:
        await asyncio.to_thread(node.access.scope.add_published, each.oid, each.link.kind)
    if published:
        await node.reached.settle()
        if (endpoint := node.reached.is_missed_by) is not None:
            log.warning(
                "%s cannot reach this machine, so files are served only to this network; set relay = true there"
                " to serve other networks too",
                endpoint,
            )
    peers = node.own_addresses()
    return [replace(each, link=replace(each.link, peers=peers)) for each in published]


def root_key(store: Store, *, create: bool) -> SigningKey:
    """Returns the root's key. If the root has none, a pull uses a temporary key for this process."""
    import secrets

    key = store.root.identity.load_or_create_key() if create else store.root.identity.load_key()
    return key or SigningKey(secrets.token_bytes(32))
