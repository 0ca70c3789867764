"""A read-only client (BEP 43) of the BitTorrent DHT on one IPv4 UDP socket. The logic is in `forge/dht/core/dht.py`."""

import asyncio
import secrets
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import SystemRandom
from typing import Any

from megalfs.engine.net import socks
from megalfs.errors import TemporaryError, UsageError
from megalfs.forge.dht.core import bencode
from megalfs.forge.dht.core.bencode import Bencoded
from megalfs.forge.dht.core.dht import TARGET_BYTES, DhtItem, QueryPace, Reply, Search, id_in, peers_to_dial
from megalfs.syntax.hostport import HostPort

PACKET_BYTES_MAX = 2048
REPLY_S_MAX = 1.5
STALL_S = 0.1  # a timer that fires this late shows that the process was not running
SEARCH_S_MAX = 10.0
RESOLVE_S_MAX = 3.0
SEARCH_TRIES = 3  # if no node replies: the only packet may have been lost
KNOWN_MAX = 100
START_AGAIN_S = 60.0  # many clients share the start nodes, so they are not part of every search
ERROR = b"error"  # the key of the error code in a reply


class DhtClient(asyncio.DatagramProtocol):
    """Searches and writes. The socket opens at the first search.

    Attributes:
        known: the nodes that replied last, with their ids.
    """

    def __init__(self, start: Sequence[HostPort], known: Mapping[HostPort, bytes], *, host: str = "") -> None:
        """
        Args:
            start: the nodes that the user named.
            host: the address to send from, which the DHT stores in announcements; empty for any.
        """
        self.known = dict(known)
        self._start = start
        self._host = host or "0.0.0.0"  # noqa: S104 - replies come from anywhere
        self._id = secrets.token_bytes(TARGET_BYTES)
        self._loop = asyncio.get_running_loop()
        self._opening = asyncio.Lock()
        self._transport: asyncio.DatagramTransport | None = None
        self._open: dict[tuple[HostPort, bytes], asyncio.Future[Reply]] = {}
        self._pace = QueryPace()
        self._start_again_at = 0.0

    def close(self) -> None:
        """Closes the socket."""
        if self._transport is not None:
            self._transport.close()

    async def peers(self, target: bytes) -> list[HostPort]:
        """The addresses announced at a target, in the order to dial them. Raises as `get`."""
        return peers_to_dial((await self._search(b"get_peers", b"info_hash", target)).replies, SystemRandom())

    async def announce(self, target: bytes, port: int) -> None:
        """Announces a port of this machine at a target. Raises as `get` and `put`."""
        search = await self._search(b"get_peers", b"info_hash", target)
        await self.write(search, b"announce_peer", {b"info_hash": target, b"port": port})

    async def get(self, target: bytes) -> Search:
        """Searches for the item at a target.

        Raises:
            TemporaryError: no node replied.
            PolicyError: the setting `socks` forbids UDP.
        """
        return await self._search(b"get", b"target", target)

    async def put(self, item: DhtItem, search: Search | None = None) -> None:
        """Stores an item, at the nodes that `search` found if it is given. Raises as `get` and `write`."""
        await self.write(search or await self.get(item.target), b"put", item.fields)

    async def write(self, search: Search, method: bytes, fields: Reply) -> None:
        """Sends a query to the nearest nodes of a search. Raises TemporaryError if none accepts it."""
        replies = await asyncio.gather(
            *(self._query(node, method, {**fields, b"token": token}) for node, token in search.tokens.items())
        )
        if not any(reply and id_in(reply) for reply in replies):
            codes = sorted({f" (error {reply.get(ERROR)!r:.20})" for reply in replies if reply})
            raise TemporaryError(f"no node of the DHT stored the entry{''.join(codes)}")

    async def _search(self, method: bytes, name: bytes, target: bytes) -> Search:
        await self._open_socket()
        deadline = self._loop.time() + SEARCH_S_MAX
        for attempt in range(SEARCH_TRIES):
            is_start_due = attempt > 0 or self._loop.time() >= self._start_again_at
            search = Search(target, await self._start_nodes() if is_start_due else (), self.known)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self._walk(search, method, {name: target})
            if search.replies:
                if is_start_due:
                    self._start_again_at = self._loop.time() + START_AGAIN_S
                return search
        self._start_again_at = 0.0
        raise TemporaryError(
            f"no node of the DHT answers (setting dht: {', '.join(map(str, self._start[:4]))})",
            hint="check the addresses, and that this network allows outgoing UDP",
        )

    async def _walk(self, search: Search, method: bytes, fields: Reply) -> None:
        running: dict[asyncio.Task[Reply | None], HostPort] = {}
        try:
            while not search.is_done:
                for node in search.to_query():
                    running[asyncio.create_task(self._query(node, method, fields))] = node
                done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    node, reply = running.pop(task), task.result()
                    search.replied(node, reply)
                    if search.replies:  # otherwise this machine may be offline
                        self._remember(node, id_in(reply or {}))
        finally:
            for task in running:
                task.cancel()

    def _remember(self, node: HostPort, node_id: bytes | None) -> None:
        self.known.pop(node, None)
        if node_id is not None:
            self.known[node] = node_id
        if len(self.known) > KNOWN_MAX:
            del self.known[next(iter(self.known))]

    async def _start_nodes(self) -> list[HostPort]:
        async def resolve(node: HostPort) -> list[HostPort]:
            with suppress(OSError, UnicodeError):
                async with asyncio.timeout(RESOLVE_S_MAX):
                    found = await self._loop.getaddrinfo(
                        node.host, node.port, family=socket.AF_INET, type=socket.SOCK_DGRAM
                    )
                return [HostPort(str(each[4][0]), node.port) for each in found]
            return []

        return [node for found in await asyncio.gather(*map(resolve, self._start)) for node in found]

    async def _open_socket(self) -> None:
        socks.direct("the DHT")
        async with self._opening:
            if self._transport is None:
                try:
                    self._transport, _ = await self._loop.create_datagram_endpoint(
                        lambda: self, local_addr=(self._host, 0), family=socket.AF_INET
                    )
                except OSError as error:
                    raise TemporaryError(f"cannot open a UDP socket for the DHT: {error}") from error

    async def _query(self, node: HostPort, method: bytes, fields: Reply) -> Reply | None:
        """The node's reply; None if it is silent."""
        assert self._transport is not None
        await asyncio.sleep(self._pace.delay_s(self._loop.time(), node))
        tag = secrets.token_bytes(4)
        packet: Bencoded = {b"t": tag, b"y": b"q", b"q": method, b"ro": 1, b"a": {**fields, b"id": self._id}}
        reply = self._open[node, tag] = self._loop.create_future()
        try:
            self._transport.sendto(bencode.encode(packet), (node.host, node.port))
            stalled_at = self._loop.time() + REPLY_S_MAX + STALL_S
            await asyncio.wait([reply], timeout=REPLY_S_MAX)
            if self._loop.time() > stalled_at:  # the reply may be waiting in our socket
                await asyncio.wait([reply], timeout=REPLY_S_MAX)
            return reply.result() if reply.done() else None
        finally:
            del self._open[node, tag]

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        """Accepts a reply only from the node that was queried, with the query's random tag."""
        try:
            packet = bencode.decode(data) if len(data) <= PACKET_BYTES_MAX else None
        except UsageError:
            return
        match packet:
            case {b"t": bytes(tag), b"y": b"r", b"r": dict(fields)}:
                reply: Reply = fields
            case {b"t": bytes(tag), b"y": b"e", b"e": [int(code), *_]}:
                reply = {ERROR: code}
            case _:
                return
        waiting = self._open.get((HostPort(*addr[:2]), tag))
        if waiting is not None and not waiting.done():
            waiting.set_result(reply)
