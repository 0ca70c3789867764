"""Pulls the user's targets. A TARGET may be a pointer file in a git work tree, or a directory of them.

For such targets the repository supplies more sources, and git's index is updated after the pull.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, aclosing, closing, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, cast
from urllib.parse import urlsplit

from msgspec.structs import replace

from megalfs.engine.api import run_pull, unless_stopped
from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.net import reach
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.sources import Sources
from megalfs.engine.protocol.tally import LOGIN_PHASE, Snapshot
from megalfs.engine.store.reasons import NO_SHARE, PUBLIC, Reasons, decode_reasons
from megalfs.errors import CancelledByUserError, MegalfsError
from megalfs.git.lfs.worktree.patterns import Filter

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.pull.request import Located, PullSummary
    from megalfs.engine.store.blobs import Store
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.git.lfs.client.origins import Locator
    from megalfs.git.lfs.worktree.worktree import WorkTreePull

log = logging.getLogger(__name__)

ASK_S_MAX = 3600.0  # the owner's node hashes each object at its first request
HOLDERS_PATH = "/v1/local/lfs/holders"


async def pull_targets(
    targets: Sequence[str],
    options: PullOptions,
    *,
    store: Store,
    settings: Settings,
    on_progress: Callable[[Snapshot], None],
    stop: asyncio.Event,
    on_done: Callable[[PullSummary], None] = lambda _: None,
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
) -> PullSummary:
    """As `run_pull`, from the current directory. `include` and `exclude` work as in `git lfs pull`.

    The sources in `options` count as named by the user.
    """
    nodes = [node for origin in options.sources.origins if (node := _node_at(origin)) is not None]
    options = replace(options, sources=options.sources | Sources(peers=tuple(nodes)))
    reach.name(options.sources.places)
    plan: WorkTreePull | None = None
    if options.dest is None and not options.delete and all(map(os.path.exists, targets)):
        from megalfs.git.lfs.worktree.worktree import WorkTreePull

        plan = await asyncio.to_thread(
            WorkTreePull.plan, targets, include=include, exclude=exclude, settings=settings
        )
    run = partial(
        run_pull, store=store, settings=settings, cwd=Path.cwd(), on_progress=on_progress, stop=stop
    )
    if plan is None:
        with closing(_Selecting(Filter.of(include, exclude))) as selects:
            options = replace(options, selects=selects) if include or exclude else options
            return await run(targets, options, on_done=on_done)
    if options.is_dry:
        return await run(plan.targets, options, on_done=on_done)

    def done(summary: PullSummary) -> None:
        plan.settle(store, reasons)
        plan.pull_extended(named)
        on_done(summary)

    named = options.sources
    peers, reasons = await unless_stopped(stop, _ask_remote(store, plan))
    reasons = await asyncio.to_thread(_reasons_of, store, plan, reasons)
    reported, reasons = Sources(peers=peers), reasons if settings.share else reasons | NO_SHARE
    await asyncio.to_thread(plan.prepare, store, settings, reasons)
    options = replace(options, sources=named | reported | plan.remotes.sources, reasons=reasons)
    async with AsyncExitStack() as stack:
        if servers := plan.servers(named):
            from megalfs.git.lfs.client.origins import Locator

            latest = Snapshot()

            def tell(now: Snapshot) -> None:
                nonlocal latest
                latest = now
                on_progress(now if client.no_prompt.is_set() else replace(now, phase=LOGIN_PHASE))

            # The client stays open during the pull, for late answers and to renew expired links.
            client = await stack.enter_async_context(plan.tree.client(before_prompt=lambda: tell(latest)))
            locator = await stack.enter_async_context(aclosing(Locator(client)))
            stack.push_async_callback(_end_of_prompt, client, stop)
            has_others = bool(options.sources | settings.sources)
            located = await unless_stopped(stop, _locate(locator, servers, plan, has_others=has_others))
            options, run = replace(options, located=located), partial(run, on_progress=tell)
        try:
            return await run(plan.targets, options, on_done=done)
        except MegalfsError:
            await asyncio.to_thread(plan.settle, store, reasons)  # the files that did arrive
            raise


class _Selecting:
    """A filter that remembers the paths that it was asked about."""

    def __init__(self, patterns: Filter) -> None:
        self._patterns = patterns
        self._paths: set[str] = set()

    def __call__(self, path: str) -> bool:
        self._paths.add(path)
        return self._patterns.is_wanted(path)

    def __repr__(self) -> str:
        return repr(self._patterns)  # a part of the pull's lock

    def close(self) -> None:
        """Warns of the patterns that have matched none of them."""
        for pattern in self._patterns.unmatched(self._paths) if self._paths else ():
            log.warning("the pattern %r matches no file", pattern)


async def _locate(
    locator: Locator, servers: Sequence[str], plan: WorkTreePull, *, has_others: bool
) -> dict[Oid, Located]:
    warn_once = cache(partial(log.warning, "%s"))
    sizes = {file.pointer.oid: file.pointer.size for file in plan.missing}
    asking = (locator.locate(servers, *each, warn_once, has_others=has_others) for each in sizes.items())
    return dict(zip(sizes, await asyncio.gather(*asking), strict=True))


async def _end_of_prompt(client: LfsClient, stop: asyncio.Event) -> None:
    """An overdue server may have caused a prompt. git would go on reading the terminal after our exit."""
    with suppress(CancelledByUserError):
        await unless_stopped(stop, client.no_prompt.wait())


def _node_at(origin: str) -> HostPort | None:
    """The peer address of an origin of the form `http://HOST:PORT`, which may be a node."""
    parts = urlsplit(origin)
    is_bare = parts.scheme == "http" and parts.path in {"", "/"} and not parts.query
    return HostPort.parse(parts.netloc, default_port=80) if is_bare else None


def _reasons_of(store: Store, plan: WorkTreePull, reported: Reasons) -> Reasons:
    """The reasons of a work tree's files: those of a private remote, or else those of our own repository. Blocks."""
    from megalfs.git.lfs.shared_objects import repo_with
    from megalfs.git.repos.bundle_access import of_repo

    own = repo_with(plan.tree.storage, store) if reported == PUBLIC else None
    return reported if own is None else of_repo(own.id)


async def _ask_remote(store: Store, plan: WorkTreePull) -> tuple[tuple[HostPort, ...], Reasons]:
    """The peers and the reasons of the objects, according to a p2p:// remote. An unreachable remote is not fatal."""
    remote = plan.tree.remote()
    if not plan.files or not remote:
        return (), PUBLIC
    from megalfs.engine.node.local_node import post_node, running_node
    from megalfs.git.lfs.remote import ask_holders, known_reasons

    root = store.root
    oids = dict.fromkeys(file.pointer.oid for file in plan.files)
    try:
        body = {"remote": remote, "oids": list(map(str, oids))}
        running = running_node(root)
        answer = await in_daemon_thread(
            post_node, root, running, HOLDERS_PATH, timeout_s=ASK_S_MAX, body=body
        )
    except MegalfsError:  # without a local node, only the owner can be asked
        pass
    else:
        peers = tuple(HostPort.parse(str(peer)) for peer in cast("list[str]", answer["peers"]))
        return peers, decode_reasons(str(answer.get("reasons")))
    try:
        return await ask_holders(store, remote, oids)
    except MegalfsError as error:
        log.warning("%s; trying other sources", error)
        return (), await asyncio.to_thread(known_reasons, store, remote)
