"""The parts of `megalfs seed` beyond starting a node: using a running node, naming what else is served, `--watch`."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import readers
from megalfs.cli.publish import allowed_by, omissions_here, publish_paths, record_of, show_link, signer_of
from megalfs.cli.running import run_until_signal
from megalfs.cli.ui import count_text, list_text, size_text
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.node.control import SeedOptions, hand_over
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.publish.publishing import PublishedLink, PublishedPath, link_of, size_of
from megalfs.engine.publish.republishing import STILL_S, Republisher
from megalfs.engine.publish.unpublishing import served_besides
from megalfs.engine.store.handing import handed_log
from megalfs.engine.store.root import REPOS_NAME
from megalfs.errors import CancelledByUserError, MegalfsError
from megalfs.forge.repos.table import Repos
from megalfs.hub.cache.found import FoundModels

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.protocol.link import Link
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.processes import RunningNode

POLL_S = 1.0


def seed_by_node(context: Context, store: Store, running: RunningNode, paths: Sequence[Path]) -> int:
    """Publishes for the node that already runs. With `--watch` the command stays."""
    ui, args = context.ui, context.args
    for path in paths:
        size_of(
            path, args.exclude, omissions_here(context), allowed_by(args)
        )  # a bad path must not change the node
    if (signer := signer_of(context)) is not None:
        signer.check(store, args.name)
    settings, sources = context.settings_with_sources()
    given = {name for name, source in sources.items() if source == "flag"}
    given |= {name for name in ("trackers", "limit_up", "limit_down") if sources[name].startswith("MEGALFS_")}
    options = SeedOptions.of(settings, given)
    for line in hand_over(store.root, running, options):
        ui.warn(line)
    watched = watchers(context, store, paths)
    store.access.is_seeding = on_disk.exists(handed_log(store.root, running.owner.pid, running.http_port))

    def show_node() -> None:
        ui.note(f"the node that runs here already (pid {running.owner.pid}) serves it from now on")
        if options.trackers or options.limit_up or options.limit_down:
            ui.note("the node uses these trackers and limits for all its files, until it stops")

    publish_paths(
        context,
        paths,
        name=args.name,
        readers=readers(args.reader),
        is_live=args.live,
        signer=signer,
        before_last_link=show_node,
    )
    if watched:
        run_until_signal(ui, lambda stop: watch(context, store, watched, stop))
    return 0


def show_others(context: Context, store: Store, paths: Sequence[Path]) -> None:
    """Lists what is served besides `paths`, since `node start` serves its whole root."""
    ui, paths = context.ui, list(map(one_spelling, paths))
    if ui.is_quiet:
        return
    has_cluster = bool(context.settings().cluster_secret)
    found = FoundModels(store, context.hub_caches())
    models = [
        (model, is_public)
        for model, is_public in found.shared_models()
        if (is_public or (has_cluster and found.is_offered(model)))
        and not any(map(model.path.is_relative_to, paths))
    ]
    folders = tuple(f"{model.path.resolve()}/" for model, _ in models)
    if others := [each for each in served_besides(store, paths) if not each.startswith(folders)]:
        ui.note(f"also served: {list_text(others)}")
        ui.note("megalfs ls lists everything; megalfs unpublish PATH stops serving one")
    for words, is_wanted in (("also served", True), ("also served to the cluster", False)):
        if names := sorted({model.name for model, is_public in models if is_public == is_wanted}):
            ui.note(f"{words}: {list_text(names)}")
    if models:
        ui.note("megalfs ls lists these models; a node serves one until hf cache rm or rm removes it")
    if names := _shared_repositories(store):
        ui.note(f"also shared: the {'repository' if len(names) == 1 else 'repositories'} {list_text(names)}")
        ui.note("megalfs repo list shows them; megalfs repo remove NAME stops sharing one")


def _shared_repositories(store: Store) -> list[str]:
    """The names of our repositories, and of our copies of others."""
    if not on_disk.exists(store.root.host / REPOS_NAME):
        return []
    with closing(Repos(store.root)) as repos:
        return [repo.name for repo in repos.all() if repo.path]


def watchers(context: Context, store: Store, paths: Sequence[Path]) -> list[Republisher]:
    """One `Republisher` for each path with `--watch`, else none."""
    args = context.args
    watcher = partial(Republisher, allowed=allowed_by(args), name=args.name, is_live=args.live)
    return [watcher(store, path, args.exclude) for path in paths if args.watch]


async def watch(context: Context, store: Store, watched: Sequence[Republisher], stop: asyncio.Event) -> None:
    """Publishes new versions and prints their links until `stop` is set."""

    def go_on(_size: int) -> None:
        if stop.is_set():
            raise CancelledByUserError("stopped", exit_code=0)

    context.ui.note(f"watching: a change is published once the files are unchanged for {STILL_S:.0f} s")
    pause_s = POLL_S
    while not await wait_at_most(pause_s, stop):
        started = time.monotonic()
        try:
            for each in watched:
                await asyncio.to_thread(_poll, context, store, each, go_on)
        except CancelledByUserError:
            return
        # Large directories are polled less often.
        pause_s = min(STILL_S, max(POLL_S, 10 * (time.monotonic() - started)))


def _poll(context: Context, store: Store, watched: Republisher, progress: Callable[[int], None]) -> None:
    ui, name = context.ui, context.args.name
    links: list[Link] = []

    def finish(entry: PublishedPath) -> None:
        peers = own_addresses(store.root, context.settings())
        links.append(link_of(store, entry, name=name, peers=peers, signer=signer_of(context)))

    entry = watched.poll(time.monotonic, progress, finish)
    if entry is None:
        return
    [link] = links
    if name is None:  # a name's history needs the old versions
        try:
            watched.forget_old_versions()
        except MegalfsError as error:
            ui.warn(f"old versions of {entry.path} stay in the index: {error}")
    for note in entry.notes:
        ui.warn(note)
    ui.note(
        f"published {entry.path} again: {count_text(entry.files, 'file')}, {size_text(entry.bytes_total)}"
    )
    if ui.is_json:
        ui.record(record_of(PublishedLink.of(entry, link)))
    else:
        show_link(context, store, link, name=name)
