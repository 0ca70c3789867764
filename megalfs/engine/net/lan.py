"""Nodes of one LAN find each other without configuration: DNS-SD over multicast DNS (RFC 6763, RFC 6762).

A node announces `_megalfs._tcp.local.` with its port and instance. A pull browses for this service and queries every
node that it finds. A node does not announce its blobs: peers must ask, and may be refused. A node uses only the
interface that it listens on, so a node on loopback sends nothing to the LAN.

Addresses change when a laptop switches networks, or a node starts before its network. The node then joins again.

The LAN is queried only if the user named no other source.

A node asks again for neighbours that it may have missed, with pauses that double from 8 s to 10 minutes.
"""

import asyncio
import contextlib
import ipaddress
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING

from megalfs.engine.net.free_threads import prefer_sources
from megalfs.engine.net.interfaces import interfaces
from megalfs.engine.net.lan_addresses import LanAddresses
from megalfs.engine.net.sockets import watch_network
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from zeroconf import ServiceStateChange, Zeroconf
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

log = logging.getLogger(__name__)
prefer_sources("zeroconf")  # its Cython modules ask for the interpreter's lock

SERVICE = "_megalfs._tcp.local."
RESOLVE_MS = 2000
NEIGHBOURS_MAX = 256
ADDRESSES_S = 5.0  # between checks for new local addresses; a check of 2,000 takes 0.1 s
SECOND_QUERY_S = 0.15  # zeroconf sends its first query within 120 ms
QUERY_S_MIN, QUERY_S_MAX = 8.0, 600.0  # between later queries; the pause doubles (RFC 6762, section 5.2)
USUAL_ANSWER_S = 0.25  # responders wait up to 120 ms (RFC 6762)
# zeroconf would repeat its goodbye for 0.25 s. A node that misses the goodbye only dials a closed port.
GOODBYE_S = 0.01
_PTR, _IN = 12, 1  # the type and class of a DNS question


class Lan:
    """A multicast DNS endpoint that announces this node, discovers others, or both."""

    def __init__(self, listen_host: str) -> None:
        self._listen_host = listen_host
        self._announced: tuple[int, str] | None = None  # port and instance
        self._found: Callable[[Sequence[HostPort], str], None] | None = None
        self._lost: Callable[[str], None] | None = None
        self._own = LanAddresses(interfaces(), listen_host)
        self._following: asyncio.Task[None] | None = None
        self._zeroconf: AsyncZeroconf | None = None
        self._browser: AsyncServiceBrowser | None = None
        self._tasks = Tasks()
        self._there: dict[str, asyncio.Task[None]] = {}  # the announced nodes, each with its latest lookup
        self._is_full = False  # the warning was logged
        self._usual_at = -math.inf  # when the answers to the first two queries should be here

    async def announce(self, *, port: int, instance: str) -> None:
        """Announces this node on the LAN. A LAN without multicast is not an error."""
        self._announced = port, instance
        await self._announce()
        self._follow()

    async def _announce(self) -> None:
        from zeroconf import Error
        from zeroconf.asyncio import AsyncServiceInfo

        assert self._announced is not None
        port, instance = self._announced
        addresses = [ipaddress.ip_address(text).packed for text in self._own.announced]
        info = AsyncServiceInfo(
            SERVICE,
            f"{instance}.{SERVICE}",
            port=port,
            addresses=addresses,
            properties={"instance": instance, "version": "1"},
            server=f"megalfs-{instance[:12]}.local.",
        )
        try:
            # The name is random, so it needs no probes for a conflict. They would hide this node for over a second.
            repeats = await (await self._open()).async_register_service(info, cooperating_responders=True)
            await repeats
        except (OSError, RuntimeError, Error) as error:  # RuntimeError: no interface with IPv4
            log.info("not announced on the LAN: %s", error)

    async def browse(
        self, found: Callable[[Sequence[HostPort], str], None], lost: Callable[[str], None]
    ) -> None:
        """Calls `found` with the addresses and instance of each present or new node on the LAN, until `close`.

        Args:
            lost: called with the instance of a node that has left.
        """
        self._found, self._lost = found, lost
        await self._browse()
        self._follow()

    async def _browse(self) -> None:
        from zeroconf.asyncio import AsyncServiceBrowser

        try:
            opened = await self._open()
        except (OSError, RuntimeError) as error:  # RuntimeError: no interface with IPv4
            log.info("not listening on the LAN: %s", error)
            return

        def changed(
            zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
        ) -> None:
            assert service_type == SERVICE
            self._changed(zeroconf, name, is_there=state_change.name != "Removed")

        self._browser = AsyncServiceBrowser(opened.zeroconf, SERVICE, handlers=[changed])
        self._usual_at = math.inf
        self._tasks.start(self._query_again(opened.zeroconf))

    async def _query_again(self, zeroconf: Zeroconf) -> None:
        """Asks the nodes that have not answered the first query to answer by multicast.

        The first answers come by unicast. A firewall may drop them, or another process on port 5353 may get them.
        The query is repeated until this node leaves the LAN. zeroconf stops after 14 s, when a switch may still block.
        """
        try:
            await asyncio.sleep(SECOND_QUERY_S)
            self._query(zeroconf)
        finally:
            self._usual_at = time.monotonic() + USUAL_ANSWER_S
        pause_s = QUERY_S_MIN
        while True:
            await asyncio.sleep(pause_s)
            if self._zeroconf is None or self._zeroconf.zeroconf is not zeroconf:
                return
            self._query(zeroconf)
            pause_s = min(2 * pause_s, QUERY_S_MAX)

    def _query(self, zeroconf: Zeroconf) -> None:
        """Asks for the nodes that are unknown, or whose lookup has failed. Their answers start a new lookup."""
        from zeroconf import DNSOutgoing, DNSPointer, DNSQuestion  # type: ignore[attr-defined]

        query, is_full = DNSOutgoing(0), len(self._there) >= NEIGHBOURS_MAX
        query.add_question(DNSQuestion(SERVICE, _PTR, _IN))
        for known in zeroconf.cache.get_all_by_details(SERVICE, _PTR, _IN):
            if is_full or (isinstance(known, DNSPointer) and known.alias in self._there):
                query.add_answer_at_time(known, 0)
        zeroconf.async_send(query)

    @property
    def patience_s(self) -> float:
        """How long to wait for the answers to the first two queries. Check again afterwards, until it is 0."""
        return min(max(0.0, self._usual_at - time.monotonic()), USUAL_ANSWER_S)

    def _changed(self, zeroconf: Zeroconf, name: str, *, is_there: bool) -> None:
        """Handles a node that joined, changed its addresses, or left."""
        if not is_there:
            self._there.pop(name, None)
            if self._lost is not None:
                self._lost(name.removesuffix(f".{SERVICE}"))
        elif name in self._there or len(self._there) < NEIGHBOURS_MAX:
            self._there[name] = self._tasks.start(self._resolve(zeroconf, name))
        elif not self._is_full:
            self._is_full = True
            log.warning("more than %d nodes on this LAN: the others are not asked", NEIGHBOURS_MAX)

    async def close(self) -> None:
        """Withdraws the announcement and leaves the LAN."""
        await self._tasks.close()
        await self._leave()

    async def _leave(self) -> None:
        browser, self._browser = self._browser, None
        opened, self._zeroconf = self._zeroconf, None
        if browser is not None:
            await browser.async_cancel()
        if opened is not None:
            with contextlib.suppress(OSError):  # includes the timeout
                async with asyncio.timeout(GOODBYE_S):
                    await opened.async_unregister_all_services()
            await opened.async_close()

    def _follow(self) -> None:
        if self._following is None:
            self._following = self._tasks.keep_running(self._follow_addresses)

    async def _follow_addresses(self) -> None:
        """Rejoins the LAN whenever this machine's addresses change."""
        changed = asyncio.Event()
        stop_watching = watch_network(changed.set)
        try:
            while True:
                await asyncio.sleep(ADDRESSES_S)
                changed.clear()
                before = self._own
                self._own = LanAddresses(await asyncio.to_thread(interfaces), self._listen_host)
                if self._own.differs_from(before):
                    await self._rejoin()
                await changed.wait()
        finally:
            stop_watching()

    async def _rejoin(self) -> None:
        await self._leave()
        before, self._there = list(self._there), {}
        if self._announced is not None:
            await self._announce()
        if self._found is not None:
            await self._browse()
            self._tasks.start(self._lose_silent(before))

    async def _lose_silent(self, names: Sequence[str]) -> None:
        """Reports the nodes that do not answer after a rejoin. The others stay in use meanwhile."""
        await asyncio.sleep(FIRST_ANSWER_S + DELAYED_S)
        for name in names:
            if name not in self._there and self._lost is not None:
                self._lost(name.removesuffix(f".{SERVICE}"))

    async def _open(self) -> AsyncZeroconf:
        if self._zeroconf is None:
            from zeroconf import IPVersion
            from zeroconf.asyncio import AsyncZeroconf

            if left_out := ", ".join(self._own.left_out):
                log.info("no LAN discovery on %s: raise the sysctl net.ipv4.igmp_max_memberships", left_out)
            self._zeroconf = AsyncZeroconf(interfaces=self._own.joined, ip_version=IPVersion.V4Only)
        return self._zeroconf

    async def _resolve(self, zeroconf: Zeroconf, name: str) -> None:
        from zeroconf import IPVersion
        from zeroconf.asyncio import AsyncServiceInfo

        info, endpoints = AsyncServiceInfo(SERVICE, name), []
        if await info.async_request(zeroconf, RESOLVE_MS) and info.port:
            endpoints = await self._own.choose(info.parsed_addresses(IPVersion.V4Only), info.port)
        if self._there.get(name) is not asyncio.current_task():  # it has left or moved meanwhile
            return
        if not endpoints:
            del self._there[name]
        elif self._found is not None:
            self._found(endpoints, (info.properties.get(b"instance") or b"").decode("ascii", "replace"))


# The time for answers if the first queries are lost, and zeroconf repeats them.
FIRST_ANSWER_S = 2.0
# A responder delays its answer by a second if it has just sent the same record (RFC 6762, section 6).
DELAYED_S = 1.2
OTHERS_S = 0.15  # the wait for more answers after the first


async def no_neighbours() -> AsyncIterator[Sequence[HostPort]]:
    """An empty stand-in for `Neighbours.heard`, for when the LAN must not be queried."""
    nodes: tuple[Sequence[HostPort], ...] = ()
    for endpoints in nodes:
        yield endpoints


class Neighbours:
    """Announces this node and collects the others. Owned by the event loop."""

    def __init__(self, instance: str) -> None:
        self._instance = instance
        self._lan: Lan | None = None
        self._known: dict[str, Sequence[HostPort]] = {}
        self._listeners: list[Callable[[Sequence[HostPort]], None]] = []
        self._came = asyncio.Event()  # set and replaced when a peer appears
        self._listening_since = -math.inf
        self._starting: asyncio.Task[None] | None = None

    def announce(self, host: str, port: int) -> None:
        """Announces this node's address in the background. Later calls do nothing."""
        if self._starting is None:
            self._lan = self._lan or Lan(host)
            self._starting = asyncio.create_task(self._lan.announce(port=port, instance=self._instance))

    async def browse(self, host: str) -> None:
        """Starts to discover peers on the interface of `host`. Later calls do nothing."""
        if self._listening_since == -math.inf:
            self._lan = self._lan or Lan(host)
            self._listening_since = time.monotonic()
            await self._lan.browse(self._found, self._lost)

    @property
    def patience_s(self) -> float:
        """How much longer a download should wait for first answers, before it uses an origin."""
        return 0.0 if self._lan is None else self._lan.patience_s

    @property
    def may_grow(self) -> bool:
        """Whether late answers to the first queries may still come."""
        return time.monotonic() < self._listening_since + FIRST_ANSWER_S + DELAYED_S

    def listen(self, listener: Callable[[Sequence[HostPort]], None]) -> None:
        """Calls `listener` with the addresses of all known peers now, and with those of each new peer later."""
        self._listeners.append(listener)
        listener(self.endpoints())

    def unlisten(self, listener: Callable[[Sequence[HostPort]], None]) -> None:
        """Removes a listener."""
        with contextlib.suppress(ValueError):
            self._listeners.remove(listener)

    async def heard(self, *, grace_s: float = DELAYED_S) -> AsyncIterator[Sequence[HostPort]]:
        """Yields known peers, then new ones while first answers are due. The peer that we need may answer last."""
        known: set[HostPort] = set()
        while True:
            while not (new := [endpoint for endpoint in self.endpoints() if endpoint not in known]):
                left_s = self._listening_since + FIRST_ANSWER_S + grace_s - time.monotonic()
                if left_s <= 0 or not await wait_at_most(left_s, self._came):
                    return
            known.update(new)
            yield new

    async def wait(self, *, is_optional: bool) -> list[HostPort]:
        """The peers that answer the first queries. Returns at once if browsing began long enough ago.

        Args:
            is_optional: there is another source, so a late answer is not worth a wait.
        """
        while left_s := self.patience_s:  # noqa: ASYNC110 - the end is known only once the query is sent
            await asyncio.sleep(left_s)
        if not (is_optional or self._known) and await anext(self.heard(grace_s=0.0), None) is not None:
            await asyncio.sleep(OTHERS_S)
        return self.endpoints()

    def endpoints(self) -> list[HostPort]:
        """The addresses of all known peers."""
        return [endpoint for endpoints in list(self._known.values()) for endpoint in endpoints]

    async def close(self) -> None:
        """Leaves the LAN."""
        if self._starting is not None:
            self._starting.cancel()  # it repeats the announcement, which must not follow the goodbye
            await asyncio.gather(self._starting, return_exceptions=True)
        if self._lan is not None:
            await self._lan.close()

    def _lost(self, instance: str) -> None:
        self._known.pop(instance, None)

    def _found(self, endpoints: Sequence[HostPort], instance: str) -> None:
        if instance == self._instance or self._known.get(instance) == endpoints:
            return
        self._known[instance] = endpoints
        self._came.set()
        self._came = asyncio.Event()
        for listener in self._listeners:
            listener(endpoints)
