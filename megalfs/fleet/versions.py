"""Lists the versions of a name, who published each, and the machines that still have it complete.

The records are those that this root has seen, and in a cluster those of all members. Trackers list the machines that
may have a version. Each machine is asked whether its copy is complete, since a directory is announced before its files
arrive.
"""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import batched
from typing import TYPE_CHECKING, Any

from aiohttp import web
from msgspec import Struct, to_builtins
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.core.ruling import Signers
from megalfs.engine.names.histories import WantedHistory
from megalfs.engine.names.lookup import Names, resolve_revision
from megalfs.engine.names.members import Members
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.local_routes import LocalRoute, json_route
from megalfs.engine.protocol.names import SignedName, main_name, named_by_hosts, parse_name
from megalfs.engine.protocol.remarks import Remark, read_remark
from megalfs.engine.protocol.revisions import chooses_version, split_revision, waiting_name, without_main
from megalfs.engine.store.name_history import read_remarks
from megalfs.engine.store.naming import known_records
from megalfs.engine.store.published_paths import total_size
from megalfs.errors import MegalfsError
from megalfs.fleet.inventory import INVENTORY_PATH, Inventory, cluster_inventory
from megalfs.keep.copies import WHOLE, answer_whole, whole_copies
from megalfs.stored.counting import Counted, counted, in_buckets, look_at
from megalfs.stored.holders import NameHolders
from megalfs.stored.records import family_of, newest_records, parsed_records
from megalfs.stored.saves import Saves

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.syntax.node_key import NodeKey

VERSIONS_PATH = "/v1/local/versions"
SHOWN_MAX = 20  # versions per name; each costs a request to every machine that may have it


class _WantedVersions(Struct):
    name: str
    version: str = ""


class NameVersion(Struct, frozen=True, kw_only=True):
    """One version of a name.

    Attributes:
        is_newest: the name points to this version now.
        by: `USER@HOST`, or the machine with the key, or "".
        machines: the machines with a complete copy.
        only_kept: those of them that would lose it with their subscription.
        is_partial_list: more machines may have it: a tracker did not answer, or named only some holders.
        record: the signed record.
        storage: its kind: "in place", "live" or "stored".
        removed: `prune` has removed it. `machines` may still keep copies.
        copies: only if it is stored: the machines that have its rarest file. `machines` then have any of its files.
        wanted, upload, pinned, best, rival, raced, bucket: as in `Counted`.
    """

    oid: str
    kind: str
    key: str
    seq: int
    size: int
    is_newest: bool
    by: str
    message: str
    labels: list[str]
    machines: list[str]
    only_kept: list[str]
    is_partial_list: bool
    record: str
    step: int | None
    storage: str = "in place"
    removed: bool = False
    copies: int | None = None
    wanted: int | None = None
    upload: bool = False
    best: bool = False
    raced: bool = False
    pinned: bool = False
    rival: bool = False
    bucket: str = ""


class VersionsService:
    """Serves the lists of a name's versions, and of all that a cluster publishes. Implements `node.node.Service`."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        node.calls.serve(WHOLE, partial(answer_whole, node))
        Inventory(node).serve()

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The routes for commands on this machine."""
        return [
            json_route(VERSIONS_PATH, Users.ALL, _WantedVersions, self._versions),
            LocalRoute("POST", INVENTORY_PATH, Users.STEERING, self._inventory),
        ]

    async def start(self) -> None:
        """Does nothing: this service has no background tasks."""

    async def close(self) -> None:
        """Does nothing: this service holds no resources."""

    async def _versions(self, _: web.Request, wanted: _WantedVersions) -> web.Response:
        return web.json_response(await versions_of(self._node, wanted.name, wanted.version))

    async def _inventory(self, _: web.Request) -> web.Response:
        return web.json_response(await cluster_inventory(self._node))


class _Heard(Struct):
    """The history of a name.

    Attributes:
        signers: what the members say of it.
        signings, labels: the `seq` and key of each version's records, and its labels.
        withdrawn: the labels and channels that have ended.
    """

    records: list[SignedName]
    remarks: dict[tuple[NodeKey, int], Remark]
    machines: dict[NodeKey, str]
    signers: Signers
    signings: dict[Oid, set[tuple[int, NodeKey]]] = {}
    labels: dict[Oid, set[str]] = {}
    withdrawn: set[str] = set()

    def remarks_of(self, oid: Oid) -> list[Remark]:
        """A version's remarks, newest first."""
        same = sorted(self.signings[oid], reverse=True)
        return [self.remarks[key, seq] for seq, key in same if (key, seq) in self.remarks]


async def versions_of(node: PeerNode, name: str, prefix: str = "") -> dict[str, Any]:
    """The versions whose oids begin with a prefix, newest first, as a JSON object."""
    names = Names(node.naming, node.settings.sources)
    if without_main(parse_name(name)) != name:
        name = (await resolve_revision(name, node.store, names)).record.name
    elif chooses_version(name):
        meant = await resolve_revision(name, node.store, names)
        name, prefix = meant.record.name, "" if meant.record.name == name else str(meant.record.oid)
    heard, holders = await _hear(node, parse_name(name)), await _holders_of(node, main_name(name))
    saved = {
        each.oid: each
        for each in sorted(counted(holders), key=lambda each: (each.copies, each.pinned, each.seq))
    }
    buckets = {each.oid: each.bucket for each in holders.run.pins.values() if each.bucket}
    steps = await for_asker(_add_stored, heard, holders, name)
    await _add_labels(node, heard, holders)
    ruling = await for_asker(partial(node.rulings.of, name, heard.signers, records=heard.records))
    records = sorted(heard.records, key=lambda each: (each.key in ruling.keys, each.record.seq))
    last = ruling.current
    if last is None and records and not ruling.keys:  # the user has pulled it under a key that is not stored
        believed = {each.key for each in records}
        last = (await for_asker(partial(node.rulings.of, name, records=records, believed=believed))).latest
    if last is not None:
        records = [
            each for each in records if each.record.seq <= last.record.seq
        ]  # all machines ignore the others
    newest = {signed.record.oid: signed for signed in records if not signed.record.is_withdrawn}
    chosen = [each for oid, each in newest.items() if str(oid).startswith(prefix.lower())]
    chosen.sort(key=lambda each: each.record.seq, reverse=True)
    asked = await asyncio.gather(*(_version(node, each, heard, last) for each in chosen[:SHOWN_MAX]))
    stored = (
        each
        for each in chosen[SHOWN_MAX:]
        if str(each.record.oid) in saved or str(each.record.oid) in buckets
    )
    found = []
    for version in (*asked, *(_unasked(node, each, heard, last) for each in stored)):
        if version.oid in saved:
            found.append(_of_stored(version, saved[version.oid], heard))
        elif version.oid in buckets:
            found.append(
                replace(
                    version,
                    storage="stored",
                    bucket=buckets[version.oid],
                    step=steps.get(version.oid, version.step),
                )
            )
        elif holders.book.removal_of(version.oid, version.seq) is not None:
            found.append(replace(version, removed=True))
        else:
            found.append(version)
    unfinished = [*heard.signers.records, *await for_asker(node.store.names.all, waiting_name(name))]
    waiting = max(
        (each for each in unfinished if each.record.name == waiting_name(name)),
        key=lambda each: each.record.seq,
        default=None,
    )
    is_withdrawn = last is not None and last.record.is_withdrawn
    return {
        "versions": to_builtins(found),
        "older": len(chosen) - len(found),
        "withdrawn": is_withdrawn,
        "waiting": "" if waiting is None or waiting.record.is_withdrawn else waiting.record.name,
        "is_label": any(each.is_of_label for each in heard.remarks.values()),
        "reason": named_by_hosts(ruling.reason, heard.machines),
    }


async def _holders_of(node: PeerNode, name: str) -> NameHolders:
    """Outside a cluster, only this machine can have stored a name."""
    folder = Saves(node.store, node.settings).folder(name)
    if node.cluster.is_alone and not await for_asker(os.path.lexists, folder):
        return NameHolders(node, name)
    return await look_at(node, name)


def _add_stored(heard: _Heard, holders: NameHolders, name: str) -> dict[str, int | None]:
    """Adds the records that a history has dropped. Returns the step of each version in a bucket. Blocks."""
    archived, notes = in_buckets(holders), holders.notes.values()
    records = parsed_records((line for each in notes for line in each.records), name)
    records += [*holders.records.values(), *(signed for _, signed in archived)]
    heard.records += [each for each in records if each.record.name == name]
    for remark in (_remark(each.remark) for each in notes if each.remark):
        if remark.content.name == name:
            heard.remarks[remark.key, remark.content.seq] = remark.content
    for each in heard.records:
        heard.signings.setdefault(each.record.oid, set()).add((each.record.seq, each.key))
    return {commit.oid: commit.step for commit, _ in archived}


async def _add_labels(node: PeerNode, heard: _Heard, holders: NameHolders) -> None:
    """A label may have been given long after its version. Only its remark tells it from a channel."""

    async def add(name: str, signed: SignedName) -> None:
        remarks = await for_asker(read_remarks, node.store.root, name)
        if not (remarks or node.cluster.is_alone):
            for reply in await Members.of(node.naming).histories(WantedHistory(name, last=1)):
                with suppress(MegalfsError):  # a forged remark counts as none
                    remarks += map(_remark, reply.found.remarks)
        if any(each.content.is_of_label for each in remarks):
            heard.labels.setdefault(signed.record.oid, set()).add(split_revision(name)[1])

    records = holders.records or await for_asker(
        newest_records, node.rulings, family_of(node.store, holders.name)
    )
    revisions = {name: signed for name, signed in records.items() if name != holders.name}
    heard.withdrawn = {
        split_revision(name)[1] for name, each in revisions.items() if each.record.is_withdrawn
    }
    for some in batched(revisions.items(), SHOWN_MAX, strict=False):
        await asyncio.gather(*(add(*each) for each in some))


def _of_stored(version: NameVersion, saved: Counted, heard: _Heard) -> NameVersion:
    """An upload keeps its author, also if another member has signed it again."""
    remarks = heard.remarks_of(Oid.parse(version.oid)) if saved.upload else []
    return replace(
        version,
        storage="stored",
        size=saved.size,
        by=next((each.by for each in remarks if each.seq == saved.seq), saved.by),
        machines=saved.machines,
        copies=saved.copies,
        wanted=saved.wanted,
        step=version.step if saved.step is None else saved.step,
        upload=saved.upload,
        pinned=saved.pinned,
        best=saved.best,
        rival=saved.rival,
        raced=saved.raced,
        bucket=saved.bucket,
    )


async def _hear(node: PeerNode, name: str) -> _Heard:
    store, members = node.store, Members.of(node.naming)
    records, remarks = await for_asker(lambda: (known_records(store, name), read_remarks(store.root, name)))
    heard = _Heard(records, {}, {node.key.public: host_name()}, Signers())
    if not node.cluster.is_alone:
        if node.orders is not None:
            await node.orders.refresh()
        signers, replies = await asyncio.gather(members.signers(name), members.all_histories(name))
        records += [each for each in signers.records if each.record.name == name]
        for reply in replies:
            heard.machines[reply.key] = reply.found.machine
            with suppress(MegalfsError):
                records += [_parsed(line, name) for line in reply.found.records]
                remarks += map(_remark, reply.found.remarks)
        heard.signers = signers
    heard.remarks = {
        (each.key, each.content.seq): each.content for each in remarks if each.content.name == name
    }
    return heard


# Most members have the same lines, and a signature takes 0.1 ms.
_remark = lru_cache(4096)(read_remark)


@lru_cache(4096)
def _parsed(line: bytes, name: str) -> SignedName:
    return SignedName.parse(line, name=name)


async def _version(node: PeerNode, signed: SignedName, heard: _Heard, last: SignedName | None) -> NameVersion:
    record = signed.record
    found = await whole_copies(node, record.oid, record.kind)
    copies = [each for each in (found.own, *found.others) if each.is_whole]
    size = await for_asker(total_size, node.store, record.oid, record.kind)
    if record.kind == "tree":
        size = size or max((each.size for each in copies), default=0)
    return replace(
        _unasked(node, signed, heard, last),
        size=size if record.kind == "tree" else record.size,
        is_partial_list=found.is_partial_list,
        storage="live" if any(each.is_live for each in copies) else "in place",
        machines=sorted({each.name for each in copies}),
        only_kept=sorted(
            {each.name for each in copies} - {each.name for each in copies if not each.is_only_kept}
        ),
    )


def _unasked(node: PeerNode, signed: SignedName, heard: _Heard, last: SignedName | None) -> NameVersion:
    """What the records and remarks say of a version."""
    record = signed.record
    remarks = heard.remarks_of(record.oid)
    by = "the operator" if signed.key == node.settings.operator_key else heard.machines.get(signed.key, "")
    labels = {each.label for each in remarks if each.label} | heard.labels.get(record.oid, set())
    return NameVersion(
        oid=str(record.oid),
        kind=record.kind,
        key=str(signed.key),
        seq=record.seq,
        size=0,
        is_partial_list=False,
        is_newest=last == signed,
        by=next((each.by for each in remarks if each.seq == record.seq), by),
        message=next((each.message for each in remarks if each.message), ""),
        step=next((each.step for each in remarks if each.step is not None), None),
        labels=sorted(labels - heard.withdrawn),
        machines=[],
        only_kept=[],
        record=signed.encode().decode(),
    )
