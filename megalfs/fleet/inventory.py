"""Lists the names and the published paths of all members, and counts the whole copies of each."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import batched
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct, to_builtins

from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.core.ruling import Signers, offered
from megalfs.engine.names.members import Members, Reply
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.names import SignedName, main_name
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.store.holdings import has_whole
from megalfs.engine.store.published_paths import all_published, total_size
from megalfs.engine.swarm.calls import Asker, Digest32
from megalfs.errors import MegalfsError, TemporaryError, UsageError
from megalfs.fleet.core.machines import count_fitting

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_key import NodeKey

INVENTORY_PATH = "/v1/local/inventory"
ITEMS_MAX = 20_000  # of one member
BLOBS_AT_ONCE = 256  # in one question about copies
Kind = Literal["blob", "tree"]


class _WantedOffers(Struct):
    """`offered`: a member's names and paths, without the first `after`."""

    after: Annotated[int, Meta(ge=0)] = 0


class _Offer(Struct, frozen=True):
    """A signed record, or a published path with its date. `is_followed` says that the record's key owns the name."""

    record: bytes = b""
    is_followed: bool = False
    path: str = ""
    oid: Digest32 = bytes(32)
    kind: Kind = "blob"
    at: int = 0


class _Offers(Struct):
    machine: Annotated[str, Meta(max_length=255)]
    offers: list[_Offer]
    has_more: bool


class _WantedCopies(Struct):
    """`copies`: asks which of some files and directories a member has whole."""

    blobs: Annotated[list[tuple[Digest32, Kind]], Meta(max_length=BLOBS_AT_ONCE)]


class _Copies(Struct):
    """The size of each one, or None."""

    sizes: list[int | None]


OFFERED = RemoteCall("offered", _WantedOffers, _Offers, Callers.MEMBERS)
COPIES = RemoteCall("copies", _WantedCopies, _Copies, Callers.MEMBERS)


class Row(Struct, kw_only=True):
    """A name or a path of the cluster. `at` is in seconds since 1970."""

    name: str = ""
    path: str = ""
    oid: str
    kind: Kind
    publisher: str
    key: str
    at: int
    size: int = 0
    copies: int = 0


class Inventory:
    """Answers the other members."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node

    def serve(self) -> None:
        """Registers the handlers."""
        self._node.calls.serve(OFFERED, self.offered)
        self._node.calls.serve(COPIES, self.copies)

    async def offered(self, _: Asker, wanted: _WantedOffers) -> _Offers:
        """Handles `offered`."""
        offers = (await for_asker(self._offers))[wanted.after : ITEMS_MAX]
        count = count_fitting(offers)
        return _Offers(host_name()[:255], offers[:count], count < len(offers))

    def _offers(self) -> list[_Offer]:
        node = self._node
        offers = [
            _Offer(signed.encode(), ruling.is_by_membership and signed.key == ruling.owner)
            for signed, ruling in node.rulings.passed_on()
        ]
        published = all_published(node.store)
        former = node.store.access.membership.of_former_cluster(each.oid for each in published)
        for each in (each for each in published if each.oid not in former):
            path = str(each.path).encode(errors="replace").decode()
            offers.append(_Offer(path=path, oid=each.oid.raw, kind=each.kind, at=each.at))
        return offers

    async def copies(self, _: Asker, wanted: _WantedCopies) -> _Copies:
        """Handles `copies`."""
        store, blobs = self._node.store, [(Oid(raw), kind) for raw, kind in wanted.blobs]
        return _Copies(
            await for_asker(
                lambda: [total_size(store, *each) if has_whole(store, *each) else None for each in blobs]
            )
        )


async def cluster_inventory(node: PeerNode) -> dict[str, Any]:
    """The rows, and how many members have answered, as a JSON object."""
    if node.cluster.is_alone:
        raise UsageError("this machine is in no cluster", hint="megalfs cluster join FILE")
    members, own = Members.of(node.naming), Inventory(node)
    if node.orders is not None:
        await node.orders.refresh()
    endpoints, is_listed = await members.everyone()
    if node.settings.trackers and not endpoints:
        raise TemporaryError("no tracker of the cluster answers", hint="megalfs doctor")
    replies = await _offers_of(members, endpoints, own)
    machines = {each.key: each.found.machine for each in replies}
    offers = [(each.key, offer) for each in replies for offer in each.found.offers]
    rows = await asyncio.to_thread(_names, node, [offer for _, offer in offers if offer.record], machines)
    paths = (
        Row(
            path=each.path,
            oid=each.oid.hex(),
            kind=each.kind,
            publisher=machines[key],
            key=str(key),
            at=each.at,
        )
        for key, each in dict.fromkeys(offers)
        if each.path
    )
    rows += sorted(paths, key=lambda each: (each.publisher, each.path))
    await _count_copies(members, list({each.key: each.endpoint for each in replies}.values()), own, rows)
    return {"rows": to_builtins(rows), "members": len(machines), "is_partial_list": not is_listed}


async def directory_names(node: PeerNode) -> list[str]:
    """The names of all members' directories."""
    return [
        row["name"]
        for row in (await cluster_inventory(node))["rows"]
        if row["name"] and row["kind"] == "tree"
    ]


async def _offers_of(members: Members, endpoints: Sequence[HostPort], own: Inventory) -> list[Reply[_Offers]]:
    replies = await members.ask_each(endpoints, OFFERED, _WantedOffers(), own.offered)
    for reply in replies:
        page, offers = reply.found, reply.found.offers
        while page.has_more and page.offers and len(offers) < ITEMS_MAX:
            more = await members.ask_each([reply.endpoint], OFFERED, _WantedOffers(len(offers)), own.offered)
            page = more[0].found if more else _Offers("", [], False)
            offers += page.offers
    return replies


def _names(node: PeerNode, offers: Sequence[_Offer], machines: dict[NodeKey, str]) -> list[Row]:
    """The present version of each name; one for each publisher of a contested name. Blocks."""
    by_name: dict[str, list[SignedName]] = {}
    followed: dict[str, set[NodeKey]] = {}
    for offer in set(offers):
        with suppress(MegalfsError):
            signed = SignedName.parse(offer.record)
            by_name.setdefault(signed.record.name, []).append(signed)
            followed.setdefault(main_name(signed.record.name), set()).update(
                [signed.key] if offer.is_followed else []
            )
    rows, operator = [], node.settings.operator_key
    for name, records in sorted(by_name.items()):
        ruling = node.rulings.of(
            name,
            Signers(records, followed[main_name(name)]),
            records=(),
            believed={each.key for each in records},
        )
        for signed in offered(ruling, records):
            if not (record := signed.record).is_withdrawn:
                by = "the operator" if signed.key == operator else machines.get(signed.key, str(signed.key))
                rows.append(
                    Row(
                        name=name,
                        oid=str(record.oid),
                        kind=record.kind,
                        publisher=by,
                        key=str(signed.key),
                        at=record.seq,
                    )
                )
    return rows


async def _count_copies(
    members: Members, endpoints: Sequence[HostPort], own: Inventory, rows: Sequence[Row]
) -> None:
    for some in batched(rows, BLOBS_AT_ONCE, strict=False):
        wanted = _WantedCopies([(bytes.fromhex(each.oid), each.kind) for each in some])
        for reply in await members.ask_each(endpoints, COPIES, wanted, own.copies):
            for row, size in zip(some, reply.found.sizes, strict=False):
                row.size, row.copies = size or row.size, row.copies + (size is not None)
