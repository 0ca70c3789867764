"""Asks which versions a name has, and which one `NAME@REV` means."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from megalfs.cli.cluster_calls import as_member, ask_cluster, check_names
from megalfs.errors import MegalfsError, NotFoundError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.node.node import PeerNode


def ask_versions(context: Context, name: str, version: str = "") -> dict[str, Any]:
    """The answer of `versions_of`."""
    from megalfs.engine.protocol.names import main_name
    from megalfs.engine.store.name_history import has_history

    async def work(node: PeerNode) -> dict[str, Any]:
        from megalfs.fleet.versions import versions_of

        return await versions_of(node, name, version)

    check_names([name])
    is_alone = False
    with suppress(NotFoundError):
        root = context.root(create=False)
        is_alone = root.processes.read_node() is None and has_history(root, main_name(name))
    if is_alone:  # this user has published or pulled the name, and needs no node to list it
        return as_member(context, work)
    return ask_cluster(context, "/v1/local/versions", {"name": name, "version": version}, work)


def fixed_version(context: Context, name: str) -> str:
    """The oid that a label, a step or digits mean; "" for a channel."""
    from megalfs.engine.protocol.revisions import chooses_version

    if chooses_version(name):
        return str(version_meant(context, name)["oid"])
    with suppress(MegalfsError):  # the caller may need no node for a channel
        if (answer := ask_versions(context, name))["is_label"]:
            return str(answer["versions"][0]["oid"])
    return ""


def version_meant(context: Context, name: str, version: str = "") -> dict[str, Any]:
    """The entry of `versions` for `NAME@REV`, or for the first digits of a version of NAME."""
    from megalfs.fleet.renaming import chosen_version

    return chosen_version(ask_versions(context, name, version), name, version)
