"""Adds git work trees to a pull: the `Scheme` of `engine/pull/options.py`.

The engine reads pointer files itself. The repository supplies more sources, and git's index is updated after the pull.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import cache, partial
from typing import TYPE_CHECKING, cast

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.api import unless_stopped
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.tally import LOGIN_PHASE, Snapshot
from megalfs.engine.store.reasons import NO_SHARE, PUBLIC, Reasons, decode_reasons
from megalfs.errors import CancelledByUserError, MegalfsError
from megalfs.lfs.worktree.worktree import WorkTreePull
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import Command
    from megalfs.engine.pull.request import Located, PullSummary
    from megalfs.engine.store.blobs import Store
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.git.lfs.client.origins import Locator

log = logging.getLogger(__name__)

ASK_S_MAX = 3600.0  # the owner's node hashes each object at its first request
FORGE_S_MAX = 2.0  # after the pull; without an answer, the files stay closed
HOLDERS_PATH = "/v1/local/lfs/holders"


class WorkTreeScheme(Struct, frozen=True):
    """For TARGETs that are pointer files in one work tree, or directories of them. Other commands stay as they are."""

    @property
    def lister(self) -> None:
        """The engine finds the files."""

    @asynccontextmanager
    async def around(self, node: PeerNode, command: Command) -> AsyncIterator[Command]:
        """Names the pointer files and their sources before the pull, and tells git about the files after it."""
        store, settings, options = node.store, node.settings, command.options
        plan = await asyncio.to_thread(
            WorkTreePull.plan,
            command.targets,
            include=options.include,
            exclude=options.exclude,
            settings=settings,
        )
        if plan is None:
            yield command
            return
        options = replace(options, include=(), exclude=())  # the plan has applied them
        if options.is_dry:
            yield replace(command, targets=plan.targets, options=options)
            return

        def done(summary: PullSummary) -> None:
            plan.settle(store, reasons)
            plan.pull_extended(named)
            command.on_done(summary)

        named = options.sources
        peers, reasons = await unless_stopped(command.stop, _ask_remote(store, plan, settings))
        reasons = await asyncio.to_thread(_reasons_of, store, plan, reasons)
        reported, reasons = Sources(peers=peers), reasons if settings.share else reasons | NO_SHARE
        await asyncio.to_thread(plan.prepare, store, settings, reasons)
        options = replace(options, sources=named | reported | plan.remotes.sources, reasons=reasons)
        planned = replace(command, targets=plan.targets, options=options, on_done=done)
        async with _with_servers(planned, plan, plan.servers(named), node) as located:
            try:
                yield located
            except MegalfsError:
                await asyncio.to_thread(plan.settle, store, reasons)  # the files that did arrive
                raise


@asynccontextmanager
async def _with_servers(
    command: Command, plan: WorkTreePull, servers: Sequence[str], node: PeerNode
) -> AsyncIterator[Command]:
    """Adds the URLs that LFS servers give. The client stays open, for late answers and to renew expired links."""
    if not servers:
        yield command
        return
    from megalfs.git.lfs.client.origins import Locator
    from megalfs.git.lfs.forges import Forges

    latest = Snapshot()

    def tell(now: Snapshot) -> None:
        nonlocal latest
        latest = now
        command.on_progress(now if client.no_prompt.is_set() else replace(now, phase=LOGIN_PHASE))

    async with (
        plan.tree.client(before_prompt=lambda: tell(latest)) as client,
        aclosing(Locator(client)) as locator,
        aclosing(Forges(node.store, client, node.announcer.wake)) as forges,
    ):
        asking = [forges.begin(servers, x.pointer.oid, x.pointer.size, "download") for x in plan.files[:1]]
        try:
            has_others = bool(command.options.sources | node.settings.sources)
            located = await unless_stopped(
                command.stop, _locate(locator, servers, plan, has_others=has_others)
            )
            yield replace(command, options=replace(command.options, located=located), on_progress=tell)
            for answer in asking:  # a later node needs it
                await asyncio.wait({answer}, timeout=FORGE_S_MAX)
        finally:
            await _end_of_prompt(client, command.stop)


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


def _reasons_of(store: Store, plan: WorkTreePull, reported: Reasons) -> Reasons:
    """The reasons of a work tree's files: those of a private remote, of our own repository, or of its forge. Blocks."""
    from megalfs.forge.for_lfs import of_repo
    from megalfs.forge.repos.shared_objects import repo_with
    from megalfs.git.lfs.forges import of_forge

    if reported != PUBLIC:
        return reported
    own = repo_with(plan.tree.storage, store)
    return of_forge(plan.tree.forge(plan.remotes)) if own is None else of_repo(own.id)


async def _ask_remote(
    store: Store, plan: WorkTreePull, settings: Settings
) -> tuple[tuple[HostPort, ...], Reasons]:
    """The peers and the reasons of the objects, according to a p2p:// remote. An unreachable remote is not fatal."""
    remote = plan.tree.remote()
    if not plan.files or not remote:
        return (), PUBLIC
    from megalfs.engine.node.local_node import post_node, running_node
    from megalfs.lfs.remote import ask_holders, known_reasons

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
        return await ask_holders(store, remote, oids, settings.cluster_secret)
    except MegalfsError as error:
        log.warning("%s; trying other sources", error)
        return (), await asyncio.to_thread(known_reasons, store, remote)
