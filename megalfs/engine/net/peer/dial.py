"""Opens a stream to a key. Tries its addresses over TLS and QUIC, and uses the first that works."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress

from msgspec import Struct

from megalfs.engine.net import socks
from megalfs.engine.net.peer.cluster import Cluster, read_secrets
from megalfs.engine.net.peer.quic import QuicCarrier
from megalfs.engine.net.peer.stream import Carrier, PeerLink, Stream, UnreachableError
from megalfs.engine.net.peer.tls import TlsCarrier
from megalfs.engine.protocol.relaying import split_relayed
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

NEXT_ADDRESS_S = 0.25  # as browsers wait between addresses of a host (RFC 8305)
OTHER_CARRIER_S = 1.5  # TCP gets a head start, since QUIC carries packs much more slowly


class PeerStream(Struct, frozen=True):
    """A stream and the link it lives on."""

    stream: Stream
    link: PeerLink

    @classmethod
    async def on(cls, link: PeerLink, service: str, subject: str, *, proof: bytes = b"") -> PeerStream:
        """Opens a stream that is the only user of its link. Raises the peer's refusal."""
        try:
            return cls(await link.open(service, subject, proof=proof), link)
        except BaseException:
            await link.close()
            raise

    async def close(self) -> None:
        """Closes the stream and the link."""
        await self.stream.close()
        await self.link.close()


class Dial(Struct, frozen=True):
    """One attempt to reach a key: the address, TLS or QUIC, and the delay after the first attempt."""

    address: HostPort
    carrier: str
    after_s: float


def dials_to(
    addresses: Iterable[HostPort],
    *,
    via: str | None = None,
    prefer: str = "tls",
    silent: Container[HostPort] = (),
) -> list[Dial]:
    """Schedules the attempts for these addresses. They overlap, since a dead address never answers.

    Args:
        via: the only carrier to use.
        silent: addresses that recently did not answer on UDP.
    """
    if via == "quic":
        socks.direct("QUIC")
    via = "tls" if socks.server() else via
    dials = []
    for index, address in enumerate(dict.fromkeys(addresses)):
        for carrier in ("tls", "quic"):
            is_possible = carrier == "tls" or not (address in silent or split_relayed(address))
            if via == carrier or (via is None and is_possible):
                late_s = 0.0 if carrier == (via or prefer) else OTHER_CARRIER_S
                dials.append(Dial(address, carrier, late_s + index * NEXT_ADDRESS_S))
    return sorted(dials, key=lambda each: each.after_s)


async def first_link(
    dials: Iterable[Dial],
    run: Callable[[Dial], Awaitable[PeerLink]],
    *,
    failed: Callable[[Dial], None] = lambda _: None,
) -> tuple[Dial, PeerLink]:
    """Returns the first successful attempt and its link. If no attempt is running, the next starts at once.

    Args:
        run: makes one attempt, and raises MegalfsError if it fails.
        failed: called with each failed attempt.

    Raises:
        MegalfsError: all attempts failed.
    """
    loop = asyncio.get_running_loop()
    waiting, running = deque(dials), dict[asyncio.Future[PeerLink], Dial]()
    started, failures = loop.time(), dict[Dial, MegalfsError]()
    try:
        while waiting or running:
            pause_s = started + waiting[0].after_s - loop.time() if waiting else None
            if waiting and (not running or (pause_s is not None and pause_s <= 0)):
                dial = waiting.popleft()
                running[asyncio.ensure_future(run(dial))] = dial
                continue
            done, _ = await asyncio.wait(running, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                try:
                    link = task.result()
                except MegalfsError as error:
                    dial = running.pop(task)
                    failed(dial)
                    failures[dial] = error
                else:
                    return running.pop(task), link
        raise _reason(failures)
    finally:
        for task in running:
            task.cancel()
        for late in await asyncio.gather(*running, return_exceptions=True):
            if isinstance(late, PeerLink):
                await late.close()


def _reason(failures: Mapping[Dial, MegalfsError]) -> MegalfsError:
    """The most informative failure. Prefers TLS errors, since a UDP timeout gives no reason."""
    by_tcp = {dial.address: error for dial, error in failures.items() if dial.carrier == "tls"}
    for dial, error in failures.items():
        if isinstance(error, NotAuthorisedError) and isinstance(by_tcp.get(dial.address), UnreachableError):
            return TemporaryError(
                f"{dial.address} answers over UDP but not over TCP, which is blocked on the path:"
                " nodes that use it as a relay are unreachable"
            )
    relayed = [error for address, error in by_tcp.items() if split_relayed(address)]
    return [*failures.values(), *by_tcp.values(), *relayed][-1]


async def open_stream(
    private: SigningKey,
    key: NodeKey,
    service: str,
    subject: str = "",
    *,
    addresses: Iterable[HostPort],
    via: str | None = None,
    cluster_secret: str = "",
) -> PeerStream:
    """A stream to `key` at the first address where it answers.

    Args:
        via: `quic` or `tls`, to try only that carrier.
        cluster_secret: the setting. A user who may not read that file dials as a stranger.

    Raises:
        NotFoundError: there are no addresses.
        MegalfsError: no address answers, another key answers, or the peer refused.
    """
    carriers: dict[str, Carrier] = {"tls": TlsCarrier(private), "quic": QuicCarrier(private)}
    dials = dials_to(addresses, via=via)
    if not dials:
        raise NotFoundError(f"no address of {key.peer_id} is known", hint="?addr=HOST:PORT")
    proof = b""
    with suppress(NotAuthorisedError):
        proof = Cluster(private.public, read_secrets(cluster_secret)).proof(key)
    _, link = await first_link(dials, lambda dial: carriers[dial.carrier].dial(dial.address, key))
    return await PeerStream.on(link, service, subject, proof=proof)
