"""Refuses an order to drop a name that would leave the cluster without its version."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.orders import Machine, Order
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import PolicyError, TemporaryError
from megalfs.fleet.core.last_copy import last_holders
from megalfs.keep.copies import has_origin
from megalfs.keep.core.keep import has_publisher, without_channel


async def refuse_last_copies(
    names: Sequence[str],
    orders: Sequence[Order],
    listed: Sequence[dict[str, Any]] | None,
    versions_of: Callable[[str], Awaitable[dict[str, Any]]],
    origins: Sequence[str],
) -> None:
    """Raises PolicyError if the orders cover all copies of a name's version, or of a channel's, that answer.

    Args:
        orders: the book's, and then the new ones.
        listed: the fleet's machines, also the silent ones; None if no tracker tells.
    """
    if listed is None:
        ordered = {each.name for each in orders if without_channel(each.name) in names}
        for name in filter(has_publisher, sorted({*names, *ordered})):
            if not _is_safe_anyway(await versions_of(name), is_channel=without_channel(name) != name):
                raise TemporaryError(
                    "no tracker says which machines have the last copies", hint="--force drops them anyway"
                )
    kept = {each["name"] for machine in listed or () for each in machine["kept"]}
    for name in sorted(
        each for each in kept if has_publisher(each) and {each, without_channel(each)} & set(names)
    ):
        answer = await versions_of(name)
        newest = next((each for each in answer["versions"] if each["is_newest"]), None)
        if newest is None or answer["withdrawn"] or newest["copies"] or newest["bucket"]:
            continue
        keepers = [
            Machine(each["name"], each["host"], each["rack"], each["zone"])
            for each in listed or ()
            if any(
                one["name"] == name and newest["oid"].startswith(one.get("have_version") or "-")
                for one in each["kept"]
            )
        ]
        answering = [each for each in keepers if each.name in newest["machines"]]
        others = set(newest["machines"]).difference(newest["only_kept"])
        last = last_holders(name, orders, answering or keepers, others)
        size = SignedName.parse(newest["record"].encode()).record.size
        if last and not await asyncio.to_thread(has_origin, origins, Oid.parse(newest["oid"]), size):
            shown = escape_for_terminal(name)
            verb = "has" if len(last) == 1 else "have"
            raise PolicyError(
                f"only {escape_for_terminal(', '.join(last[:8]))} {verb} the version {newest['oid'][:12]} of '{shown}'",
                hint=f"keep it on another machine first, type megalfs unpublish {shown}, or pass --force",
            )


def _is_safe_anyway(answer: dict[str, Any], *, is_channel: bool) -> bool:
    """Whether the members on the LAN show a copy that no order deletes, such as the publisher's."""
    newest = next((each for each in answer["versions"] if each["is_newest"]), None)
    if newest is None:
        return bool(answer["withdrawn"]) or is_channel
    return bool(newest["copies"] or set(newest["machines"]).difference(newest["only_kept"]))
