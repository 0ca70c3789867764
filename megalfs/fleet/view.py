"""Gets the fleet from a tracker, and makes the one document that the page, `megalfs fleet` and programs read."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct, to_builtins
from msgspec.structs import replace

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.revisions import chooses_version
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, UsageError
from megalfs.fleet.core.findings import FleetFinding, Name, brought_up, findings, name_of, sentence
from megalfs.fleet.core.machines import NAMES_MAX, NODES_MAX, SeenMachine
from megalfs.keep.core.keep import without_channel
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.health import Kept


class FleetQuery(Struct):
    """Asks for the machines, sorted by rack and name; with `after`, for the next page."""

    after: tuple[str, str, str] | None = None


class KnownFleet(Struct):
    """All machines that a tracker knows, and the versions that they ignore.

    Attributes:
        shows_servers: False for a tracker of 0.4.0, which drops the reports on servers.
    """

    by: str
    seen: list[SeenMachine]
    events: list[tuple[float, str, str]] = []
    has_more: bool = False
    is_full: bool = False
    ignored: list[FleetFinding] = []
    shows_servers: bool = False


FLEET = RemoteCall("fleet", FleetQuery, KnownFleet, Callers.MEMBERS_OR_LOCAL)


def newest_seqs(node: PeerNode, seen: list[SeenMachine], only_key: str = "") -> dict[Name, int]:
    """The newest known versions of the most followed names, from stored and announced records. Blocks."""
    followed = Counter(name_of(kept) for each in seen for kept in each.state.kept if kept.key and kept.seq)
    found: dict[Name, int] = {}
    for (name, signers), _ in followed.most_common(NAMES_MAX):
        with suppress(UsageError):
            if only_key in {"", *signers} and not chooses_version(name):
                keys = set(map(NodeKey.parse, signers))
                found[name, signers] = _seq(node, name, keys) or _seq(node, without_channel(name), keys)
    return found


def _seq(node: PeerNode, name: str, keys: set[NodeKey]) -> int:
    """Returns 0 for a name that is unknown or withdrawn."""
    found = node.names.names_of(
        name, asker=node.key.public, keys=keys, of_members=node.settings.follows_members
    )
    record = node.rulings.of(name, records=found, chosen=frozenset(keys)).published
    return 0 if record is None else record.seq


async def _ask_pages(node: PeerNode, tracker: str) -> KnownFleet:
    ask = partial(node.calls.ask, endpoint_of(tracker), FLEET)
    page = await ask(FleetQuery())
    seen = list(page.seen)
    while page.has_more and page.seen and len(seen) < NODES_MAX:
        page = await ask(FleetQuery(after=seen[-1].order))
        seen += page.seen
    # A publisher knows of a new version a moment before its tracker does.
    own = await asyncio.to_thread(newest_seqs, node, seen, str(node.key.public))
    return replace(page, seen=await asyncio.to_thread(brought_up, seen, own))


async def fleet_document(
    node: PeerNode, own: Callable[[], Awaitable[KnownFleet]] | None = None
) -> dict[str, Any]:
    """The document of the first listed tracker that answers.

    Args:
        own: this node's table, for a node that is its own tracker, or has none.
    """

    async def ask(tracker: str) -> KnownFleet:
        try:
            return await _ask_pages(node, tracker)
        except OwnNodeError:
            assert own is not None
            return await own()

    answers = list((await ask_all(node.peers, node.settings.trackers, ask)).values())
    known = next((each for each in answers if isinstance(each, KnownFleet)), None)
    if known is None and answers:  # a list of only this machine would look like a complete cluster
        assert isinstance(answers[-1], MegalfsError)
        raise answers[-1]
    known = known or (await own() if own else KnownFleet("", [], shows_servers=True))
    return await asyncio.to_thread(_as_document, known)


def _as_document(known: KnownFleet) -> dict[str, Any]:
    now = time.time()  # noqa: TID251 - shown to people
    found = [*known.ignored, *findings(known.seen)]
    if known.is_full:
        found.insert(
            0, FleetFinding("bad", known.by, "", "the tracker's table is full: some machines are not shown")
        )
    needing = {each.node for each in found if each.level == "bad"}
    by_name: dict[str, list[Kept]] = {}
    for kept in (kept for each in known.seen for kept in each.state.kept):
        by_name.setdefault(kept.name, []).append(kept)
    return {
        "at": now, "by": known.by, "say": sentence(known.seen, len(needing)),
        "models": [_model(name, kept) for name, kept in by_name.items()],
        "nodes": [_machine(each, now) for each in known.seen], "findings": to_builtins(found),
        "ignored": sorted({each.name for each in known.ignored}), "shows_servers": known.shows_servers,
        "events": [{"at": now - ago, "node": node, "text": text} for ago, node, text in known.events],
    }  # fmt: skip


def _model(name: str, kept: list[Kept]) -> dict[str, object]:
    newest = max(kept, key=lambda each: (each.seq, each.bytes))
    sources = {
        "outside": sum(each.sources.outside for each in kept),
        "neighbours": sum(each.sources.neighbours for each in kept),
        "own_disk": sum(each.sources.own_disk for each in kept),
    }
    return {"name": name, "seq": newest.seq, "size": newest.bytes, "sources": sources}


def _machine(seen: SeenMachine, now: float) -> dict[str, object]:
    state = seen.state
    return {
        "name": state.name, "key": seen.key, "at": state.at,
        "host": state.host, "rack": state.rack, "zone": state.zone,
        "seen": round(seen.seen_s, 1), "stopped": state.is_stopped, "can_keep": state.can_keep,
        "in": state.rate_in, "out": state.rate_out, "waits_for": state.waits_for,
        "disk": to_builtins(state.disk), "version": state.version or None,
        "kept": [
            {
                "name": kept.name, "seq": kept.seq, "have": kept.have, "state": kept.state, "bytes": kept.done,
                "rate": kept.rate, "why": kept.why, "code": kept.code, "version": kept.version,
                "have_version": kept.have_version or (kept.version if kept.have == kept.seq else ""),
                "step": kept.step, "hook": kept.hook, "waited": kept.waited, "servers": to_builtins(kept.servers),
                "follows": bool(kept.key or not kept.seq), "key": kept.key,
                "sources": to_builtins(kept.sources),
                "done": now + (kept.bytes - kept.done) / kept.rate if kept.rate else None,
            }
            for kept in state.kept
        ],
    }  # fmt: skip
