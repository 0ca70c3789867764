"""The Python API for programs and notebooks: the commands `pull`, `publish` and `seed` as functions.

Keyword arguments have the names of the commands' options and accept the same strings. Other settings come from the
environment and the settings files, as `megalfs config show` lists them. This module logs, and leaves signals alone.
A function may be called from any thread, even one with a running event loop: it runs its own loop in another thread.
"""

import asyncio
import atexit
import logging
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from functools import partial, wraps
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Self, cast

from megalfs.config import KEYS, Settings, load, proxies, root_path
from megalfs.config.loading import unknown_variable_warnings
from megalfs.config.units import parse_duration
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.profile import Profile
from megalfs.engine.net.event_loop import EventLoop, run_apart, run_loop
from megalfs.engine.net.threads import StopSignal, start_daemon
from megalfs.engine.node.control import SeedOptions, close_unpublished, hand_over
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.remarks import parse_message
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.publish import unpublishing
from megalfs.engine.publish.omissions import NO_OMISSIONS, Omissions
from megalfs.engine.publish.publishing import PublishedLink, is_revision, publish_link, size_of
from megalfs.engine.publish.scan import Allowed
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import WAIT_LOST_S, WAIT_PEERS_S, PulledFile, PullSummary
from megalfs.engine.store.blobs import Store, store_for_pull
from megalfs.engine.store.joining import follow_settings, require_settings, with_cluster_of_node
from megalfs.engine.store.root import Root
from megalfs.errors import CancelledByUserError, ConfigError, NotFoundError, UsageError
from megalfs.hub.core.excerpt import Numbers
from megalfs.integrations import for_user
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.api import NodeInfo
    from megalfs.engine.node.node import ServiceFactory
    from megalfs.syntax.node_key import NodeKey

__all__ = [
    "Node",
    "PublishedLink",
    "PullSummary",
    "PulledFile",
    "Snapshot",
    "publish",
    "publish_async",
    "pull",
    "pull_async",
    "unpublish",
]

Texts = str | Iterable[str]
PullTarget = str | os.PathLike[str] | Link | Oid | PublishedLink
Progress = Callable[[Snapshot], None]

log = logging.getLogger(__name__)


def listed(*given: Texts | None) -> tuple[str, ...]:
    """Also accepts objects that stand for their text, such as a Path, or the key and the peers of a link."""
    values = (each for each in given if each is not None)
    lists = ([each] if isinstance(each, str) or not isinstance(each, Iterable) else each for each in values)
    return tuple(str(text) for texts in lists for text in texts)


def listed_keys(*given: Texts | None) -> tuple[str, ...]:
    """As `listed`, but refuses None: a key from an unset variable must not make a file public."""
    if any(each is None for each in given):
        raise ConfigError("a key is None", hint="pass a key, or leave the argument out")
    return listed(*given)


def settings_with(**given: object) -> Settings:
    """This user's settings, overridden by the given values."""
    flags = {name: _read(name, value) for name, value in given.items() if value is not None}
    return load(flags=flags, environ=os.environ)


def _read(name: str, value: object) -> Any:
    """Parses a setting's value, in any form that a settings file accepts."""
    return KEYS[name].read(value, where=name)


def _sources(peer: Texts, tracker: Texts, origin: Texts, key: Texts) -> Sources:
    return Sources(
        peers=_read("peers", listed(peer)),
        trackers=_read("trackers", listed(tracker)),
        origins=_read("origins", listed(origin)),
        keys=_read("trusted_keys", listed(key)),
    )


def _parts(**texts: str | None) -> dict[str, Numbers]:
    return {name: Numbers.parse(str(text)) for name, text in texts.items() if text is not None}


def seconds_of(value: float | str) -> float:
    """Reads seconds, or a string such as "5m"."""
    return parse_duration(value) if isinstance(value, str) else float(value)


def _store(root: str | os.PathLike[str] | None, *, publishes: bool = False) -> Store:
    with ExitStack() as stack:
        store = stack.enter_context(store_of(Root.open(root_of(root), create=True)))
        if publishes:
            require_settings(store, settings_with())
        stack.pop_all()
    return store


def store_of(root: Root) -> Store:
    """Opens the store of a root, as a member's if the settings name a cluster secret."""
    settings, store = settings_with(), Store(root)
    follow_settings(store, settings)
    return store


def root_of(root: str | os.PathLike[str] | None) -> Path:
    """The given root, or that of the environment."""
    return root_path(os.environ) if root is None else path_of(root)


def path_of(path: str | os.PathLike[str]) -> Path:
    """Expands `~`, as the shell does for a command, unless the path exists as it is written."""
    expanded = os.path.expanduser(path)  # noqa: PTH111 - that of Path raises for an unknown user
    return Path(path if expanded == os.fspath(path) or os.path.lexists(path) else expanded)


def _post(loop: asyncio.AbstractEventLoop, call: Callable[[], object]) -> None:
    """Schedules the call on another thread's loop, if that loop still runs."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(call)


async def _stoppable[T](
    work: Callable[[asyncio.Event, Progress], Coroutine[Any, Any, T]], on_progress: Progress | None
) -> T:
    """Runs `work` on a loop and a thread of its own. It stops gracefully when its event is set.

    Cancellation or an exception from `on_progress` sets the event. `on_progress` is called on the caller's loop.
    """
    caller, own, stop = asyncio.get_running_loop(), EventLoop(), asyncio.Event()
    halt = partial(_post, own, stop.set)
    raised: list[BaseException] = []

    def tell(now: Snapshot) -> None:
        if on_progress is not None and not raised:
            try:
                on_progress(now)
            except BaseException as error:  # noqa: BLE001 - raised again, below
                raised.append(error)
                halt()

    try:
        result = await run_apart(work(stop, lambda now: _post(caller, partial(tell, now))), own, hurry=halt)
    except Exception:  # the error from `on_progress` takes precedence, since it stopped the work
        if not raised:
            raise
    else:
        if not raised:
            return result
    raise raised[0]


def blocking[**P, T](work: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Wraps a coroutine function as a blocking one. `on_progress` is called in the caller's thread."""

    name = work.__name__.removesuffix("_async")

    @wraps(work)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            work(*args, **kwargs).close()  # only binds the arguments
        except TypeError as error:
            raise TypeError(str(error).replace(work.__name__, name, 1)) from None
        on_progress = cast("Progress | None", kwargs.get("on_progress"))
        latest = Snapshot()
        news: SimpleQueue[bool] = SimpleQueue()  # False at the end
        begun: Future[Callable[[], None]] = Future()

        def tell(now: Snapshot) -> None:
            nonlocal latest
            latest = now
            if news.empty():  # a slow callback gets only the latest snapshot
                news.put(True)

        async def main() -> T:
            task = asyncio.current_task()
            assert task is not None
            begun.set_result(partial(_post, asyncio.get_running_loop(), task.cancel))
            return await work(*args, **kwargs)

        if on_progress is not None:
            kwargs["on_progress"] = tell
        done = start_daemon(lambda: run_loop(main()))
        done.add_done_callback(lambda _: news.put(False))
        try:
            while news.get():
                assert on_progress is not None
                on_progress(latest)
        except BaseException:  # ctrl-c, or what `on_progress` raised
            begun.result()()
            done.exception()  # waits for the end
            raise
        return done.result()

    run.__name__ = run.__qualname__ = name
    return run


async def pull_async(
    target: PullTarget | Iterable[PullTarget],
    dest: str | os.PathLike[str] | None = None,
    *,
    peer: Texts = (),
    tracker: Texts = (),
    origin: Texts = (),
    key: Texts = (),
    peers: Texts = (),
    trackers: Texts = (),
    origins: Texts = (),
    keys: Texts = (),
    force: bool = False,
    delete: bool | None = None,
    in_place: bool = False,
    allow_incomplete: bool = False,
    dry_run: bool = False,
    link: str | None = None,
    wait_peers: float | str | None = None,
    linger: float | str = 0.0,
    share: bool | None = None,
    discover: bool | None = None,
    listen: str | None = None,
    advertise: str | None = None,
    limit_up: float | str | None = None,
    limit_down: float | str | None = None,
    include: Texts = (),
    exclude: Texts = (),
    layers: str | None = None,
    experts: str | None = None,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PullSummary:
    """Fetches files from every source at once, verified, and shares them meanwhile; as `megalfs pull`.

    Args:
        target: one or more targets of the command: a link, an oid, a published name, a pointer file, a directory,
            `hf://org/model`; the address of a bucket, a URL or a registry; or the result of `publish`.
        dest: a file, or a directory that exists; None: the target's name, in the current directory.
        peer, tracker, origin, key: sources besides those in the settings: `HOST:PORT`, URLs, `did:key:...`. The plurals
            mean the same.
        delete: True is `--delete`, and False is `--no-delete`.
        wait_peers, linger: seconds, or a string such as "5m".
        limit_up, limit_down: bytes per second, or a string such as "200M".
        layers, experts: the parts to fetch of a model at `hf://`, such as "0-39".
        on_progress: called about ten times a second. An exception from it stops the pull.

    Raises:
        MegalfsError: see `megalfs.errors`. Received bytes are kept, and the same call resumes.
    """
    targets, tracker = _targets(target), listed(tracker, trackers)
    settings = settings_with(
        share=share, discover=discover, link=link, listen=listen, advertise=advertise,
        limit_up=limit_up, limit_down=limit_down, trackers=listed(tracker) or None,
    )  # fmt: skip
    trusted = _keys(listed_keys(key, keys), root)
    options = PullOptions(
        dest=None if dest is None else path_of(dest),
        is_dest_directory=dest is not None and os.fspath(dest).endswith(os.sep),
        sources=_sources(listed(peer, peers), tracker, listed(origin, origins), trusted),
        force=force, delete=delete, is_dry=dry_run, in_place=in_place, allows_part=allow_incomplete,
        listen=None if listen is None else settings.listen,
        proxies=proxies(os.environ),
        wait_peers_s=WAIT_PEERS_S if wait_peers is None else seconds_of(wait_peers),
        wait_lost_s=WAIT_LOST_S if wait_peers is None else seconds_of(wait_peers),
        linger_s=seconds_of(linger), include=listed(include), exclude=listed(exclude),
    )  # fmt: skip
    options = for_user(targets, options, settings, os.environ, **_parts(layers=layers, experts=experts))
    return await pull_here(targets, options, settings, root=root, on_progress=on_progress)


def _targets(target: PullTarget | Iterable[PullTarget]) -> list[str]:
    if isinstance(target, PublishedLink):
        target = target.link
    if isinstance(target, Link | Oid):
        return [str(target)]
    if isinstance(target, str | os.PathLike):
        return [os.fspath(target)]
    return [text for each in target for text in _targets(each)]


def _keys(texts: Sequence[str], root: str | os.PathLike[str] | None) -> list[str]:
    """Replaces the names of `megalfs name set` by their keys."""
    if all(text == "all" or str(text).startswith(("did:", "12D3KooW")) for text in texts):
        return list(texts)
    from megalfs.forge.repos.table import Repos

    with closing(Repos(Root.open(root_of(root), create=True))) as repos:
        return [str(repos.nodes.names().get(text, text)) for text in texts]


async def pull_here(
    targets: Sequence[str],
    options: PullOptions,
    settings: Settings,
    *,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PullSummary:
    """Runs one pull in this process. It stops cleanly when it is cancelled or `on_progress` raises."""
    from megalfs.engine.api import run_pull  # `publish` needs no node

    with store_for_pull(lambda: root_of(root), log.warning) as store:
        settings = with_cluster_of_node(store, settings)

        def work(stop: asyncio.Event, tell: Progress) -> Coroutine[Any, Any, PullSummary]:
            return run_pull(
                targets, options, store=store, settings=settings, cwd=Path.cwd(), on_progress=tell, stop=stop
            )

        summary = await _stoppable(work, on_progress)
    for line in summary.notes:
        log.warning("%s", line)
    return summary


pull = blocking(pull_async)


def publish(
    path: str | os.PathLike[str],
    *,
    name: str | None = None,
    message: str = "",
    label: str = "",
    live: bool = False,
    chunk_size: str | None = None,
    reader: Texts = (),
    readers: Texts = (),
    exclude: Texts = (),
    follow_links: bool = False,
    allow_incomplete: bool = False,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PublishedLink:
    """Hashes a file or a directory in place, and signs what peers need to pull it; as `megalfs publish`.

    Peers can pull while a node of this root runs: `Node` here, or `megalfs node start`.

    Args:
        path: with `name`, also `NAME@REV`: that version gets the name, without a copy.
        name: sign this name for it, so that peers can pull by name.
        message, label: with `name`, a text that `megalfs versions` shows, and a REV for this version that never moves.
        live: with `name`, serve a snapshot, so that the path may be overwritten or deleted at once.
        chunk_size: the average chunk size, such as "1M"; see `megalfs publish --help`.
        reader, readers: the only keys (`did:key:...`) that may read it from now on. "all" makes it public. By default
            the path and the name keep their readers, and a member of a cluster serves only its cluster.
        exclude: gitignore patterns for files of a directory.
        follow_links: also publish the directories outside it that its symlinks lead to.
        allow_incomplete: with `name`, take a model that lacks files.
        on_progress: called periodically. An exception from it stops the work.

    Returns:
        A `PublishedLink`. `pull` accepts it directly, and `str(result.link)` is the link to share.

    Raises:
        MegalfsError: there is nothing to publish, or it cannot be read.
    """
    if (live or message or label) and name is None:
        raise UsageError(f"{'live' if live else 'message' if message else 'label'} needs a name")
    place, patterns = path_of(path), listed(exclude)
    if name is not None and is_revision(place):
        if live or patterns or listed_keys(reader, readers):
            raise UsageError("NAME@REV keeps its files and readers: leave out reader, exclude and live")
        return _publish_version(str(place), name, parse_message(message), label, root)
    allowed = Allowed(links=follow_links, part=allow_incomplete)
    begin, add = _hashing(place.name, _size_of(place, patterns, allowed, root), on_progress)
    with _store(root, publishes=True) as store:
        return publish_link(
            store,
            place,
            name=name,
            is_live=live,
            profile=None if chunk_size is None else Profile.sized(str(chunk_size)),
            peers=own_addresses(store.root, settings_with()),
            progress=add, at=begin,
            readers=readers_of(listed_keys(reader, readers), root),
            exclude=patterns,
            allowed=allowed,
            signer=None
            if name is None
            else signer_for(settings_with(), message=parse_message(message), label=label),
        )  # fmt: skip


def _hashing(
    current: str, total: int, on_progress: Progress | None
) -> tuple[Callable[[str], None], Callable[[int], None]]:
    """The callbacks for the start of a file and for hashed bytes."""
    hashed = 0

    def begin(file: str) -> None:
        nonlocal current
        current = file

    def add(size: int) -> None:
        nonlocal hashed
        hashed += size
        if on_progress is not None:
            on_progress(Snapshot(name=current, phase="hashing", bytes_total=total, bytes_verified=hashed))

    return begin, add


def _publish_version(
    source: str, name: str, message: str, label: str, root: str | os.PathLike[str] | None
) -> PublishedLink:
    from megalfs.engine.cluster.errands import run_errand
    from megalfs.engine.protocol.names import parse_name
    from megalfs.fleet.renaming import check_held, check_publishable, chosen_version, name_version
    from megalfs.fleet.versions import versions_of

    check_publishable(name := parse_name(name), source := parse_name(source))
    with _store(root, publishes=True) as store:
        answer = run_errand(store, settings := settings_with(), lambda node: versions_of(node, source))
        found = check_held(chosen_version(answer, source), source)
        signed = name_version(store, settings, name, found, message=message, label=label)
        record, peers = signed.record, own_addresses(store.root, settings)
    link = Link(
        oid=record.oid, name=name.rpartition("/")[2], size=record.size, manifest=record.manifest, kind=record.kind,
        key=signed.key, peers=peers,
    )  # fmt: skip
    files = int(record.kind == "blob")
    return PublishedLink(
        Path(source), record.oid, record.size, 0, record.manifest, link, files, found["size"]
    )


def _size_of(
    path: Path, exclude: Sequence[str], allowed: Allowed, root: str | os.PathLike[str] | None
) -> int:
    """As `size_of`, without what the user has left out before. Creates no root."""
    omissions = NO_OMISSIONS
    with suppress(NotFoundError):
        omissions = Omissions.of(Root.open(root_of(root), create=False))
    return size_of(path, exclude, omissions, allowed)


def unpublish(
    path: str | os.PathLike[str] | PublishedLink, *, root: str | os.PathLike[str] | None = None
) -> list[Path]:
    """Stops serving a file or directory and deletes nothing; as `megalfs unpublish`. Returns the files.

    Args:
        path: the path, or the result of `publish`.

    Raises:
        NotFoundError: nothing is published there.
    """
    place = (path.absolute_path or path.path) if isinstance(path, PublishedLink) else path_of(path)
    with _store(root) as store:
        result = unpublishing.unpublish(store, one_spelling(place))
        close_unpublished(store.root)
    for copy in result.copies:
        log.warning("the same bytes are still served from %s", copy)
    return list(result.files)


def readers_of(reader: Sequence[str], root: str | os.PathLike[str] | None) -> list[NodeKey] | None:
    """Reads `reader=`. The result is None if it names no key, and empty for "all"."""
    texts = _keys(reader, root)
    if "all" not in texts:
        return list(_read("allow_keys", texts)) or None
    if len(texts) > 1:
        raise UsageError("reader='all' makes it public; leave the keys out")
    return []


async def publish_async(
    path: str | os.PathLike[str],
    *,
    name: str | None = None,
    message: str = "",
    label: str = "",
    live: bool = False,
    chunk_size: str | None = None,
    reader: Texts = (),
    readers: Texts = (),
    exclude: Texts = (),
    follow_links: bool = False,
    allow_incomplete: bool = False,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PublishedLink:
    """As `publish`, for a program with an event loop."""
    keys = listed_keys(reader, readers)

    def work(stop: asyncio.Event, tell: Progress) -> Coroutine[Any, Any, PublishedLink]:
        def go_on(now: Snapshot) -> None:
            if stop.is_set():
                raise CancelledByUserError("stopped", exit_code=143)
            tell(now)

        return asyncio.to_thread(
            publish,
            path,
            name=name,
            message=message,
            label=label,
            live=live,
            chunk_size=chunk_size,
            reader=keys,
            exclude=exclude,
            follow_links=follow_links,
            allow_incomplete=allow_incomplete,
            root=root,
            on_progress=go_on,
        )

    return await _stoppable(work, on_progress)


class Node:
    """Serves files until it is closed; as `megalfs seed`.

        with megalfs.Node("weights/") as node:
            print(node.links[0])

    Use `start` and `close` where `with` is impossible, such as across several cells of a notebook.

    If another process runs a node on this root, that node serves the files, and `close` leaves it running.

    Attributes:
        links: the link to pull, for each path.
        address: the `HOST:PORT` that peers dial.
        key: `did:key:...` of this node.
    """

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        tracker: Texts = (),
        trackers: Texts = (),
        exclude: Texts = (),
        follow_links: bool = False,
        reader: Texts = (),
        readers: Texts = (),
        discover: bool | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        limit_up: float | str | None = None,
        limit_down: float | str | None = None,
        root: str | os.PathLike[str] | None = None,
    ) -> None:
        """
        Args:
            paths: published first. Outside the cluster, the node serves only these, and later publications.
            reader, readers: the only keys that may read `paths`, as for `publish`.
            listen: `HOST:PORT`; None: all interfaces, and the first port from 7427 on that is free.

        Raises:
            ConfigError: a value that cannot be read.
        """
        self.links: list[str] = []
        self.address = self.key = ""
        self._paths = [path_of(path) for path in paths]
        self._exclude = listed(exclude)
        self._allowed = Allowed(links=follow_links)
        self._reader = listed_keys(reader, readers)
        self._readers = readers_of(self._reader, root)
        if self._reader and not paths:
            raise UsageError("reader needs a path")
        given = {
            "trackers": listed(tracker, trackers) or None, "discover": discover, "listen": listen,
            "advertise": advertise, "limit_up": limit_up, "limit_down": limit_down,
        }  # fmt: skip
        self._settings = settings_with(**given)
        self._given = {name for name, value in given.items() if value is not None}
        self._root = root
        self._thread: threading.Thread | None = None
        self._closing: Future[None] = Future()  # unlike an event of the loop, it exists before the thread

    def start(self) -> Self:
        """Returns when every path is published and served.

        Raises:
            BusyError: the port is taken, or the node that already runs cannot obey the options.
            MegalfsError: a path cannot be published.
        """
        if self._thread is not None:
            return self
        for line in unknown_variable_warnings(os.environ):
            log.warning("%s", line)
        root = Root.open(root_of(self._root), create=True)
        running = root.processes.read_node()
        if running is None or running.owner == root.owner() or "listen" in self._given:
            info = self._start_own()
            published, listen = list(info.blobs), str(HostPort(info.host, info.port))
            running = next((each for each in root.processes.read_nodes() if each.listen == listen), None)
        else:
            for path in self._paths:
                _size_of(
                    path, self._exclude, self._allowed, self._root
                )  # a bad path must not change the node
            for line in hand_over(root, running, SeedOptions.of(self._settings, self._given)):
                log.warning("%s", line)
            published = [
                publish(
                    path,
                    exclude=self._exclude,
                    follow_links=self._allowed.links,
                    reader=self._reader,
                    root=self._root,
                )
                for path in self._paths
            ]
        self.links = [str(each.link) for each in published]
        self.address, self.key = (
            str(own_addresses(root, self._settings, running)[0]),
            str(root.identity.public_key()),
        )
        return self

    def _start_own(self) -> NodeInfo:
        ready: Future[NodeInfo] = Future()
        self._closing = Future()
        self._thread = threading.Thread(target=self._serve, args=(ready,), name="megalfs-node", daemon=True)
        self._thread.start()
        atexit.register(self.close)
        try:
            return ready.result()
        except BaseException:
            self.close()
            raise

    def _services(self) -> list[ServiceFactory]:
        from megalfs.git.lfs.service import git_services

        return list(git_services())

    def _serve(self, ready: Future[NodeInfo]) -> None:
        from megalfs.engine.api import PULL_PORTS, run_node

        async def serve() -> None:
            loop, stop = asyncio.get_running_loop(), asyncio.Event()
            self._closing.add_done_callback(lambda _: _post(loop, stop.set))
            await run_node(
                store=store,
                settings=self._settings,
                paths=self._paths,
                exclude=self._exclude,
                allowed=self._allowed,
                readers=self._readers,
                listen=self._settings.listen or HostPort("0.0.0.0", 0),  # noqa: S104 - to be reached
                ports=None if self._settings.listen else PULL_PORTS,
                on_ready=ready.set_result,
                stop=stop,
                services=self._services(),
            )

        try:
            with _store(self._root) as store:
                run_loop(serve())
        except BaseException as error:
            if ready.done():
                log.exception("the node ended")
            else:
                ready.set_exception(error)

    def close(self) -> None:
        """Ends the running uploads, and returns when the node has stopped. A second call does nothing."""
        atexit.unregister(self.close)
        if self._thread is not None:
            self._closing.cancel()
            self._thread.join()
            self._thread = None

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        try:
            return await StopSignal().run(self.start)
        except asyncio.CancelledError:
            await StopSignal().run(self.close)
            raise

    async def __aexit__(self, *_error: object) -> None:
        await StopSignal().run(self.close)
