"""Reports this machine's kept names to trackers, and shows all machines at `GET /v1/fleet` and `/`."""

import asyncio
import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from importlib.resources import files
from typing import TYPE_CHECKING, Any

import msgspec
from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.tasks import Tasks, jittered, repeat
from megalfs.engine.node.http.callers import Users, may_steer
from megalfs.engine.node.http.local_routes import json_route
from megalfs.engine.protocol.health import Disk, Keeping, Kept, Trouble
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker, OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.fleet.core.findings import FleetFinding, brought_up, ignored, with_orders
from megalfs.fleet.core.machines import (
    NAMES_MAX,
    SILENT_S,
    STOPPED,
    TROUBLES_MAX,
    Cause,
    Fleet,
    MachineState,
    SavedReport,
    SeenMachine,
    count_fitting,
)
from megalfs.fleet.receivers import followers_of
from megalfs.fleet.runs import Runs
from megalfs.fleet.served import Served
from megalfs.fleet.view import FLEET, FleetQuery, KnownFleet, fleet_document, newest_seqs
from megalfs.fleet.waiting import Waiting
from megalfs.keep.core.keep import has_publisher
from megalfs.keep.core.lease import BEHIND_PATH, LastStep
from megalfs.keep.jobs import JOB, JobAnswers
from megalfs.stored.counting import all_counted
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import endpoint_of
from megalfs.version import __version__

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)

RETRY_S = 5.0
REMEMBER_S = 60.0
LEAVE_S_MAX = 2.0
PAGED_S = 10.0
LOOK_S = 1.0
LOOK_SHARE = 100  # pause as a multiple of the CPU time for checking all kept names
FORGET_PATH = "/v1/local/fleet/forget"
# The page inserts strings from other machines as plain text. This policy is a second line of defence.
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'"
    ),
    "Cache-Control": "no-store",
}


class _ReportAccepted(Struct):
    """The seconds until the next report, and how many names that report may hold."""

    interval: float
    names_max: int


class _Retired(Struct):
    """A machine that is permanently gone."""

    name: str


class _Forgotten(Struct):
    """True if the machine was removed, False if it is still active, None if it is unknown."""

    is_gone: bool | None


FLEET_STATE = RemoteCall("fleet-state", MachineState, _ReportAccepted, Callers.MEMBERS_OR_LOCAL_IN_CLUSTER)
# A report without `kept`, which is as in the last one. "Not found" asks for the whole report.
FLEET_AGAIN = RemoteCall("fleet-again", MachineState, _ReportAccepted, FLEET_STATE.callers)
FLEET_FORGET = RemoteCall("fleet-forget", _Retired, _Forgotten, Callers.MEMBERS_OR_LOCAL)


class FleetService:
    """The fleet service, which every server runs. Implements `node.node.Service`."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self._fleet = Fleet(has_members=not node.cluster.is_alone)
        self._waiting = Waiting()
        self._served = Served(node)
        self._runs = Runs(partial(all_counted, node, ()), node.now)
        self._tasks = Tasks()
        # A tracker may run beside the node of its root.
        self._path = node.store.root.host / ("fleet.json" if node.is_tracker else "fleet-node.json")
        self._remembered: set[bytes] = set()
        self._remembered_at = self._look_s = 0.0
        # The bytes received and sent until the last report, and its time.
        self._traffic: tuple[int, int, float] = 0, 0, node.now() - 1
        self._last: MachineState | None = None  # the latest report to the trackers
        self._private: frozenset[str] = frozenset()  # its names that foreign trackers must not learn
        self._paged: tuple[float, KnownFleet] | None = None  # the last view, and its time
        self._taken: dict[str, tuple[Kept, ...]] = {}  # the names that each tracker has from this process
        node.calls.serve(FLEET_STATE, self._record_report)
        node.calls.serve(FLEET_AGAIN, self._renew_report)
        node.calls.serve(JOB, JobAnswers(node.store.root).answer)
        node.calls.serve(FLEET, self._known)
        node.calls.serve(FLEET_FORGET, self._forget)

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The status page and the JSON routes."""
        return [
            web.get("/", self._page),
            web.get("/v1/fleet", self._document),
            web.get("/v1/served", self._served_document),
            web.get("/v1/checkpoints", self._checkpoints),
            json_route(FORGET_PATH, Users.STEERING, _Retired, self._forget_everywhere),
            json_route(BEHIND_PATH, Users.OWNER, LastStep, self._behind),
        ]

    async def start(self) -> None:
        """Loads the saved machines and starts reporting."""
        try:
            saved = await asyncio.to_thread(self._read)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            log.warning("cannot read the list of machines %s: %s", self._path, error)
        else:
            self._fleet.recall(saved, now=self._node.now(), date=time.time())  # noqa: TID251 - outlives this process
        self._tasks.keep_running(repeat, self._tell, RETRY_S)

    def _read(self) -> list[SavedReport]:
        """Reads the saved reports. Nodes of release 0.1.0 saved them in the tracker's file."""
        root = self._node.store.root
        is_own = on_disk.exists(self._path) or root.processes.read_trackers()
        path = self._path if is_own else root.host / "fleet.json"
        return msgspec.json.decode(path.read_bytes(), type=list[SavedReport])

    async def close(self) -> None:
        """Reports this node as stopped. Clients that wait for all machines then keep waiting for it."""
        await self._tasks.close()
        if self._last is not None:
            gone = [replace(each, state="failed", why=STOPPED) for each in self._last.kept]
            with suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_S_MAX):
                    await self._report_to_all(
                        replace(self._last, rate_in=0, rate_out=0, kept=tuple(gone), is_stopped=True)
                    )
        self._remembered_at = -math.inf
        await self._remember()

    async def _remember(self) -> None:
        """Saves the known machines, so that a missing machine is still noticed after a restart."""
        now = self._node.now()
        self._drop_former_members()
        saved = self._fleet.saved(now=now, date=time.time())  # noqa: TID251 - outlives this process
        keys = {each.key for each in saved} - {self._node.key.public.raw}
        if keys != self._remembered or (keys and now >= self._remembered_at + REMEMBER_S):
            self._remembered, self._remembered_at = keys, now
            with suppress(MegalfsError), map_os_errors(f"cannot write {str(self._path)!r}"):
                await asyncio.to_thread(write_atomic, self._path, msgspec.json.encode(saved))

    def _drop_former_members(self) -> None:
        self._fleet.drop_former_members(self._node.cluster.fingerprints, self._node.cluster.proven_by)

    async def _tell(self) -> float:
        """Reports once, and waits until the next report is due."""
        version, keeping = self._node.keeping_version(), self._node.keeping()
        interval_s, states = RETRY_S, self._states(keeping)
        can_keep = self._node.keeps_names
        # A tracker's report would replace that of the node beside it.
        is_listed = not (can_keep or self._node.cluster.is_alone or self._node.is_tracker)
        if keeping.disk is not None or is_listed:
            settings = self._node.settings
            swarms, now, before = self._node.swarms, self._node.now(), self._traffic
            traffic = swarms.bytes_received(), swarms.bytes_sent(), now
            rates = [max(0, round((traffic[i] - before[i]) / max(now - before[2], 0.1))) for i in (0, 1)]
            self._traffic, self._private = traffic, keeping.private
            self._last = MachineState(
                name=host_name(), at=str(next(iter(self._node.own_addresses()), "")),
                host=settings.host, rack=settings.rack, zone=settings.zone, rate_in=rates[0], rate_out=rates[1],
                kept=keeping.kept, disk=keeping.disk or Disk(path="", total=0, free=0, ours=0),
                version=__version__, operator=str(settings.operator_key or ""), can_keep=can_keep,
                waits_for=await self._cause(keeping, rates[0]),
                troubles=tuple(each.shortened() for each in self._troubles())[-TROUBLES_MAX:],
            )  # fmt: skip
            interval_s = await self._report_to_all(self._last)
        await self._remember()
        await self._pause(jittered(interval_s), states, keeping, version)
        return 0.0

    async def _cause(self, keeping: Keeping, rate: int) -> Cause:
        if not any(each.state == "fetching" and each.bytes and not each.waited for each in keeping.kept):
            return ""
        now, drivers = self._node.now(), self._node.swarms.drivers()
        count = sum(peer.rate_in >= 1 for driver in drivers for peer in driver.swarm.peers(now))
        limit = self._node.settings.limit_down
        return await asyncio.to_thread(
            self._waiting.cause, rate=rate, limit=limit, source_count=count or bool(rate)
        )

    async def _report_to_all(self, state: MachineState) -> float:
        """Reports to all trackers. Returns the seconds until the next report."""
        await self._record_report(Asker(self._node.key.public, self._node.peers.instance, ""), state)
        report = partial(self._report_to, state=state)
        answers = await ask_all(self._node.peers, self._node.settings.trackers, report)
        intervals = (RETRY_S if isinstance(each, MegalfsError) else each for each in answers.values())
        return min(intervals, default=RETRY_S)

    def _troubles(self) -> Iterator[Trouble]:
        """This machine's problems, other than those of its kept names."""
        for each in self._node.last_answers.silent():
            since = (
                datetime.fromtimestamp(each.at, UTC).strftime("since %Y-%m-%d %H:%M UTC") if each.at else ""
            )
            yield Trouble(f"{each.endpoint} has not answered {since}".rstrip(), each.why)
        yield from self._node.troubles.values()

    async def _pause(self, interval_s: float, states: object, keeping: Keeping, version: object) -> None:
        """Waits until the interval ends or a name changes its state."""
        end_s, troubles = self._node.now() + interval_s, set(self._node.troubles)
        is_busy = _is_busy(keeping)
        while (left_s := end_s - self._node.now()) > 0:
            await asyncio.sleep(min(left_s, max(LOOK_S, LOOK_SHARE * self._look_s) if is_busy else LOOK_S))
            if self._node.troubles.keys() != troubles:
                return
            before, version = version, self._node.keeping_version()
            if version == before and not is_busy:
                continue
            began = time.thread_time()
            has_changed = self._states(keeping := self._node.keeping()) != states
            self._look_s, is_busy = time.thread_time() - began, _is_busy(keeping)
            if any(each.state == "fetching" and each.bytes for each in keeping.kept):
                await asyncio.to_thread(self._waiting.sample)
            if has_changed:
                return

    def _states(self, keeping: Keeping) -> object:
        """The values whose change is reported to trackers immediately."""
        kept = [
            (each.name, each.state, each.have, each.version, each.hook, bool(each.why), each.servers)
            for each in keeping.kept
        ]
        return kept, keeping.private, keeping.disk is None, set(self._node.troubles)

    async def _report_to(self, tracker: str, state: MachineState) -> float:
        try:
            node, endpoint = self._node, endpoint_of(tracker)
            if not node.cluster.has(key := (await node.peers.connect(endpoint.host, endpoint.port)).key):
                if key not in node.settings.allow_keys:
                    published = [each.name for each in state.kept if has_publisher(each.name)]
                    closed = await asyncio.to_thread(node.names.closed, published)
                    state = state.without(self._private | closed)
                state = state.without_paths()
            answer = None
            if self._taken.pop(tracker, None) == state.kept:
                with suppress(NotFoundError):
                    answer = await node.calls.ask(endpoint, FLEET_AGAIN, replace(state, kept=()))
            answer = answer or await node.calls.ask(endpoint, FLEET_STATE, state.shortened())
        except OwnNodeError:
            return RETRY_S
        self._taken[tracker] = state.kept
        return answer.interval

    async def _renew_report(self, asker: Asker, state: MachineState) -> _ReportAccepted:
        interval_s = self._fleet.renew(asker.key, state, now=self._node.now(), instance=asker.instance)
        if interval_s is None:
            raise NotFoundError("no report of this process here")
        return _ReportAccepted(interval_s, NAMES_MAX)

    async def _record_report(self, asker: Asker, state: MachineState) -> _ReportAccepted:
        """Records a machine's report under its proven key, so no machine can report for another."""
        return _ReportAccepted(
            self._fleet.put(
                NodeKey(asker.key.raw),
                state,
                now=self._node.now(),
                host=asker.host,
                secrets=self._node.cluster.proven_by(asker.key),
                instance=asker.instance,
            ),
            NAMES_MAX,
        )

    async def _forget(self, _: Asker, retired: _Retired) -> _Forgotten:
        return _Forgotten(self._fleet.forget(retired.name, now=self._node.now()))

    async def _forget_everywhere(self, _: web.Request, retired: _Retired) -> web.Response:
        """Removes a retired machine from all trackers."""
        here = await self._forget(Asker(self._node.key.public, b"", "127.0.0.1"), retired)
        return web.json_response(await forget_at_trackers(self._node, retired.name, here=here.is_gone))

    async def _known(self, _: Asker, wanted: FleetQuery) -> KnownFleet:
        """The later pages come from the view that the latest first page has made. A large one takes a second."""
        if wanted.after is None or self._paged is None or self._node.now() > self._paged[0] + PAGED_S:
            view = await self._view()
            self._paged = self._node.now(), view
        view = self._paged[1]
        seen = [each for each in view.seen if wanted.after is None or each.order > wanted.after]
        count = count_fitting(seen)
        return replace(view, seen=seen[:count], has_more=count < len(seen))

    async def _view(self) -> KnownFleet:
        now = self._node.now()
        self._drop_former_members()
        seen = self._fleet.seen(now=now)
        signed = await asyncio.to_thread(newest_seqs, self._node, seen)
        events = [(now - at, node, text) for at, node, text in self._fleet.events]
        seen = await asyncio.to_thread(brought_up, seen, signed)
        unfollowed = await asyncio.to_thread(self._ignored, seen, self._node.cluster.members)
        if self._node.orders is not None:
            seen = await asyncio.to_thread(with_orders, seen, self._node.orders.book)
        is_full = self._fleet.full_at is not None and now < self._fleet.full_at + SILENT_S
        return KnownFleet(
            host_name(), seen, events, is_full=is_full, ignored=unfollowed[:TROUBLES_MAX], shows_servers=True
        )

    def _ignored(self, seen: list[SeenMachine], members: frozenset[NodeKey]) -> list[FleetFinding]:
        """Looks for newer versions of the kept names under other members' keys. Blocks."""
        node = self._node
        names = {
            kept.name for each in seen for kept in each.state.kept if kept.key and has_publisher(kept.name)
        }
        records = [
            signed
            for name in ([] if node.cluster.is_alone else sorted(names)[:NAMES_MAX])
            for signed in node.naming.members.records_of(name, members, node.key.public)[0]
            if signed.record.name == name and not signed.record.is_withdrawn
        ]
        return ignored(seen, records, str(node.settings.operator_key))

    async def _page(self, _: web.Request) -> web.Response:
        text = files("megalfs.fleet").joinpath("page", "status.html").read_text(encoding="utf-8")
        return web.Response(text=text, content_type="text/html", headers=_HEADERS)

    def _sees_names(self, request: web.Request) -> bool:
        guard = self._node.guard
        return may_steer(request) or guard.is_local(request) or guard.has_read_token(request)

    async def _served_document(self, request: web.Request) -> web.Response:
        return _as_json(await self._served.document(with_names=self._sees_names(request)))

    async def _checkpoints(self, request: web.Request) -> web.Response:
        if self._node.cluster.is_alone:
            return _as_json({"checkpoints": []})
        return _as_json(await self._runs.document(with_names=self._sees_names(request)))

    async def _document(self, _: web.Request) -> web.Response:
        return _as_json(await self._whole_fleet())

    async def _whole_fleet(self) -> dict[str, Any]:
        return await fleet_document(self._node, self._view)

    async def _behind(self, _: web.Request, step: LastStep) -> web.Response:
        node = self._node
        found = await followers_of(
            step,
            self._whole_fleet,
            own=node.keeping(),
            changes=node.names.changes,
            peers=node.peers,
            access=node.access,
        )
        return _as_json(found)


def _as_json(document: object) -> web.Response:
    body = msgspec.json.encode(document)
    return web.Response(body=body, content_type="application/json", charset="utf-8", headers=_HEADERS)


def _is_busy(keeping: Keeping) -> bool:
    """Whether a state may change while `keeping_version` stays."""
    return any(each.state == "fetching" or each.hook for each in keeping.kept)


async def forget_at_trackers(node: PeerNode, name: str, *, here: bool | None = None) -> dict[str, object]:
    """Removes a retired machine from all trackers of a node, and returns the result as a JSON object.

    Args:
        here: the result of `Fleet.forget` in this process.
    """
    answers = [here]
    failed: MegalfsError | None = None
    for tracker in node.settings.trackers:
        try:
            answer = await node.calls.ask(endpoint_of(tracker), FLEET_FORGET, _Retired(name))
        except OwnNodeError:
            continue
        except MegalfsError as error:  # the next tracker shows the fleet while this one is down
            failed = error
        else:
            answers.append(answer.is_gone)
    if failed is not None:
        raise failed
    return {"name": name, "known": any(each is not None for each in answers), "forgotten": any(answers)}
