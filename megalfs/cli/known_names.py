"""The names that a user may mean: for completion, and for the hint after a misspelt one."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    import argparse

    from megalfs.cli.context import Context
    from megalfs.engine.node.node import PeerNode


def takes_names(parser: argparse.ArgumentParser, action: argparse.Action) -> bool:
    """Whether an argument may be a published name. A subcommand's NAME is that of a key or a repository."""
    is_of_files = parser.prog.count(" ") == 1 or parser.prog.endswith(("cluster owner", "node start"))
    is_argument = not action.option_strings or action.dest == "name"
    return is_of_files and is_argument and action.metavar in {"NAME", "NAME@CHANNEL", "TARGET", "A", "B"}


def known_names(context: Context, *, wait_s: float) -> set[str]:
    """The names of this machine, of its cached models, and of its cluster if that answers within `wait_s`."""
    from megalfs.hub.cache.search import models_in
    from megalfs.keep.core.keep import typed_name
    from megalfs.keep.versions import recorded_versions

    names = set[str]()
    with suppress(MegalfsError, OSError), context.store(create=False) as store:
        names |= {each.record.name for each in store.names.all() if not each.record.is_withdrawn}
        names |= {each.name for each in recorded_versions(store.root)}
    with suppress(MegalfsError, OSError):
        names |= {model.name for model in models_in(context.hub_caches())}
    with suppress(MegalfsError, OSError):
        if context.settings().cluster_secret:
            names |= {row["name"] for row in _cluster_rows(context, wait_s) if row["name"]}
    return set(map(typed_name, names))


def kept_names(context: Context) -> set[str]:
    """The names that this machine keeps."""
    from megalfs.keep.core.keep import typed_name
    from megalfs.keep.versions import KeepRecords

    with suppress(MegalfsError, OSError):
        notes = KeepRecords.read(context.root(create=False))
        names = {each.name for each in notes.subscriptions} | {each.name for each in notes.versions}
        return set(map(typed_name, names))
    return set()


def _cluster_rows(context: Context, wait_s: float) -> list[dict[str, Any]]:
    import asyncio

    from megalfs.cli.cluster_calls import as_member, asks_by_itself, find_node

    async def work(node: PeerNode) -> dict[str, Any]:
        from megalfs.fleet.inventory import cluster_inventory

        async with asyncio.timeout(wait_s):
            return await cluster_inventory(node)

    if asks_by_itself(context):
        answer = as_member(context, work)
    else:
        answer = find_node(context)("/v1/local/inventory", timeout_s=wait_s, body={})
    return cast("list[dict[str, Any]]", answer["rows"])
