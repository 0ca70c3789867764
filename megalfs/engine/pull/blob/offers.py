"""Asks peers for their offers of a blob. Peers come from the user, from trackers or from peer exchange.

Answers are counted by kind, because "no peer is reachable" (try again) and "no peer has it" (it does not exist) have
different exit codes.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from msgspec import Struct, field

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.manifest_fields import MANIFEST_BYTES_MAX
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.web.http import HttpClient, check_status
from megalfs.engine.protocol.signing import ManifestSignature
from megalfs.engine.pull.core.ranking import Offer, PeerAnswer
from megalfs.engine.swarm.calls import Calls, DisconnectedError
from megalfs.engine.swarm.questions import MANIFEST, OFFERS, Held, WantedBlob, WantedManifest
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

# Limits on the peers asked at once, and in total for one blob. A tracker returns 50, and peer exchange adds more.
ASKED_AT_ONCE_MAX = 16
PEERS_MAX = 200
OFFERS_PER_PEER_MAX = 8
HEDGE_S = 2.0
PUBLIC_PROOF_S_MAX = 10.0  # after that, a blob that one peer calls private stays private
RETRY_S_MIN = 1.0
RETRY_S_MAX = 10.0
NOT_YET_S_MAX = 5.0
CONFIRM_S = 1.0  # a refused connection is noticed within this time


class NotYetError(TemporaryError):
    """A peer is still hashing its files. `retry_s` says when to ask again."""

    def __init__(self, message: str, *, retry_s: float) -> None:
        super().__init__(message)
        self.retry_s = retry_s


class _AskedPeer(Struct):
    address: HostPort
    answer: PeerAnswer = PeerAnswer.ASKING
    is_asked: bool = False
    offers: list[Offer] = field(default_factory=list)
    readers: list[NodeKey] | None = None  # None if the peer says that the blob is public
    encoded: bytes = b""  # the manifest of its first offer, if it has sent that too
    error: MegalfsError | None = None
    retry_s: float = RETRY_S_MIN
    away_at: float = -math.inf  # the time of its latest answer that was not an offer

    def seeds(self) -> set[ManifestId]:
        """The manifests under which the peer offers the whole blob now."""
        offers = self.offers if self.answer is PeerAnswer.OFFERS else []
        return {offer.manifest_id for offer in offers if offer.is_complete}


def node_url(peer: HostPort, path: str) -> str:
    """The URL of a route at a node."""
    return f"http://{peer}{path}"


class Offers:
    """The peers of one blob and their offers. `changed` is called on the loop whenever an answer arrives.

    Attributes:
        arrivals: for each manifest, how often a seeder has appeared or returned.
    """

    def __init__(
        self,
        oid: Oid,
        calls: Calls,
        *,
        changed: Callable[[], None],
        restricted: Callable[[HostPort, Sequence[NodeKey]], Awaitable[None]],
    ) -> None:
        """
        Args:
            restricted: called with a peer and its access list for the blob, before that peer sends any bytes.
        """
        self.oid = oid
        self.arrivals: Counter[ManifestId] = Counter()
        self._restricted = restricted
        self._calls = calls
        self._changed = changed
        self._peers: dict[HostPort, _AskedPeer] = {}
        self._tasks = Tasks()
        self._slots = asyncio.Semaphore(ASKED_AT_ONCE_MAX)
        self._is_closed = False

    def add(self, peers: Sequence[HostPort]) -> None:
        """Asks peers that were not known yet."""
        for address in peers:
            if address not in self._peers and len(self._peers) < PEERS_MAX and not self._is_closed:
                self._peers[address] = _AskedPeer(address)
                self._start(self._peers[address], delay_s=0.0)

    def offers(self) -> list[Offer]:
        """All offers so far."""
        return [offer for peer in self._peers.values() for offer in peer.offers]

    async def access_lists(self, manifest: Manifest) -> set[frozenset[NodeKey]]:
        """The access lists of the peers that offer a manifest. Empty if a peer that has it says that it is public."""
        peers = [self._peers[offer.peer] for offer in self.offers() if offer.manifest_id == manifest.id]
        lists = {frozenset(peer.readers) for peer in peers if peer.readers is not None}
        if lists and (public := [peer.address for peer in peers if peer.readers is None]):
            # A link shows the manifest's id, but only a reader has its content.
            with suppress(MegalfsError, TimeoutError):
                async with asyncio.timeout(PUBLIC_PROOF_S_MAX):
                    await self._fetch_from(public, manifest.id, size_max=manifest.size)
                return set()
        return lists

    def answers(self) -> dict[HostPort, PeerAnswer]:
        """The latest answer of each known peer."""
        return {address: peer.answer for address, peer in self._peers.items()}

    def signatures(self, manifest_id: ManifestId) -> set[ManifestSignature]:
        """Every signature that came with this manifest, unchecked."""
        return {
            signature
            for offer in self.offers()
            if offer.manifest_id == manifest_id
            for signature in offer.signatures
        }

    def lost(self) -> list[HostPort]:
        """The peers that have made an offer, and cannot be reached now."""
        peers = self._peers.values()
        return [peer.address for peer in peers if peer.offers and peer.answer is PeerAnswer.UNREACHABLE]

    def away_at(self) -> float:
        """The last time at which a peer failed to confirm an offer that it has not withdrawn."""
        return max((peer.away_at for peer in self._peers.values() if peer.offers), default=-math.inf)

    def last_error(self) -> MegalfsError | None:
        """Why the last unreachable peer was not reached. Peers that had made an offer come first."""
        peers = [self._peers[address] for address in self.lost()] or self._peers.values()
        errors = [peer.error for peer in peers if peer.error is not None]
        return errors[-1] if errors else None

    def ask_again(self) -> None:
        """Asks peers to confirm their offers, since they may have left or lost the blob."""
        for peer in self._unconfirmed():
            self._start(peer, delay_s=peer.retry_s)

    async def confirm(self) -> None:
        """Like `ask_again`, but asks at once and waits briefly for the answers."""
        if asked := [self._start(peer, delay_s=0.0) for peer in self._unconfirmed()]:
            await asyncio.wait(asked, timeout=CONFIRM_S)

    def _unconfirmed(self) -> list[_AskedPeer]:
        peers = [] if self._is_closed else self._peers.values()
        return [peer for peer in peers if peer.answer is PeerAnswer.OFFERS and not peer.is_asked]

    def _start(self, peer: _AskedPeer, *, delay_s: float) -> asyncio.Task[None]:
        peer.is_asked = True
        return self._tasks.start(self._ask(peer, delay_s=delay_s))

    async def _ask(self, peer: _AskedPeer, *, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        seeded = peer.seeds()
        async with self._slots:
            try:
                session, held = await _ask_held(
                    self._calls, peer.address, self.oid, wants_manifest=not self.offers()
                )
                peer.readers = None if held.readers is None else list(map(NodeKey, held.readers))
                if peer.readers is not None:
                    await self._restricted(peer.address, peer.readers)
                peer.offers, peer.encoded = _offers_of(peer.address, session, held), held.encoded
                peer.answer, peer.error = PeerAnswer.OFFERS, None
            except NotFoundError as error:
                peer.answer, peer.error, peer.offers = PeerAnswer.NOT_FOUND, error, []
            except NotYetError as error:
                peer.answer, peer.error, peer.retry_s = PeerAnswer.NOT_YET, error, error.retry_s
            except MegalfsError as error:
                log.info("peer %s: %s", peer.address, error)
                peer.answer, peer.error = PeerAnswer.UNREACHABLE, error
        peer.is_asked = False
        self.arrivals.update(peer.seeds() - seeded)
        if self._is_closed:
            return
        self._changed()
        if peer.answer is not PeerAnswer.OFFERS:
            peer.away_at = asyncio.get_running_loop().time()
            # Peers come up, and learn of blobs, while a pull waits for them.
            self._start(peer, delay_s=peer.retry_s)
        peer.retry_s = min(2 * peer.retry_s, RETRY_S_MAX)

    async def fetch_manifest(self, manifest_id: ManifestId, *, size_max: int | None) -> Manifest:
        """Fetches a manifest from any peer that offers it, and verifies its id.

        Raises:
            IntegrityError: every peer sent a manifest that does not match the id.
            TemporaryError: no peer answered.
        """
        peers = [offer.peer for offer in self.offers() if offer.manifest_id == manifest_id]
        return await self._fetch_from(peers, manifest_id, size_max=size_max)

    async def _fetch_from(
        self, peers: list[HostPort], manifest_id: ManifestId, *, size_max: int | None
    ) -> Manifest:
        last: MegalfsError = TemporaryError(f"no peer offers manifest {manifest_id}")
        asked: set[asyncio.Task[Manifest]] = set()
        try:
            while peers or asked:
                if peers:
                    work = self._fetch(self._peers[peers.pop(0)], manifest_id, size_max=size_max)
                    asked.add(asyncio.create_task(work))
                # If this peer is slow, the next one is asked in parallel.
                done, asked = await asyncio.wait(
                    asked, timeout=HEDGE_S if peers else None, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    try:
                        return task.result()
                    except MegalfsError as error:
                        has_left = isinstance(error, DisconnectedError)  # its own pull may have ended
                        log.log(
                            logging.INFO if has_left else logging.WARNING,
                            "manifest %s: %s",
                            manifest_id,
                            error,
                        )
                        last = error
        finally:
            for task in asked:
                task.cancel()
        raise last

    async def _fetch(self, peer: _AskedPeer, manifest_id: ManifestId, *, size_max: int | None) -> Manifest:
        if peer.encoded and peer.offers and peer.offers[0].manifest_id == manifest_id:
            return await _checked(peer.encoded, peer.address, self.oid, manifest_id, size_max=size_max)
        return await fetch_manifest(self._calls, peer.address, self.oid, manifest_id, size_max=size_max)

    async def close(self) -> None:
        """Stops asking."""
        self._is_closed = True
        await self._tasks.close()


def fetch_origin_manifest(http: HttpClient, url: str, oid: Oid) -> Manifest | None:
    """The manifest of a blob at an origin that is a node (its URL ends in `/v1/file/<oid>`). Blocks.

    This makes a node behind TLS a full source. Its pieces are then fetched as from any web seed.
    """
    if not url.endswith(f"/v1/file/{oid}"):
        return None
    try:
        reply = http.get(
            f"{url}/chunks",
            bytes_max=MANIFEST_BYTES_MAX,
            headers={"Accept": "application/vnd.megalfs.manifest"},
        )
        check_status(reply.status, url)
        return Manifest.decode(reply.body, oid=oid)
    except MegalfsError as error:
        log.info("no manifest at %s: %s", url, error)
        return None


SIGNATURES_MAX = 8


async def ask_offers(calls: Calls, peer: HostPort, oid: Oid) -> list[Offer]:
    """Asks one peer which manifests of a blob it has.

    Raises:
        NotFoundError: the peer does not have the blob.
        NotYetError: the peer is still hashing, and may have the blob afterwards.
        TemporaryError, RemoteProtocolError: the peer did not answer, or its response is invalid.
    """
    return _offers_of(peer, *await _ask_held(calls, peer, oid))


async def _ask_held(
    calls: Calls, peer: HostPort, oid: Oid, *, wants_manifest: bool = False
) -> tuple[Session, Held]:
    ask = partial(calls.ask_ahead, peer, OFFERS, WantedBlob(oid.raw, wants_manifest))
    try:
        session, held = await ask()
    except DisconnectedError:  # one corrupt lane ends a session, although its peer is still there
        session, held = await ask()
    if held.ready_s:
        retry_s = min(max(held.ready_s, RETRY_S_MIN), NOT_YET_S_MAX)
        raise NotYetError(f"{peer} is still hashing its files", retry_s=retry_s)
    return session, held


def _offers_of(peer: HostPort, session: Session, held: Held) -> list[Offer]:
    return [
        Offer(
            ManifestId.parse(each.manifest),
            peer,
            each.size,
            tuple(map(ManifestSignature.parse, each.signatures[:SIGNATURES_MAX])),
            each.has_states,
            each.is_complete,
            session.key,
            is_far=session.pipe.first_connections() > 0,
        )
        for each in held.manifests[:OFFERS_PER_PEER_MAX]
    ]


async def fetch_manifest(
    calls: Calls, peer: HostPort, oid: Oid, manifest_id: ManifestId, *, size_max: int | None
) -> Manifest:
    """Fetches and checks one manifest from one peer."""
    encoded, size = bytearray(), 1
    while len(encoded) < size:
        wanted = WantedManifest(oid.raw, manifest_id.raw, len(encoded))
        part = await calls.ask(peer, MANIFEST, wanted)
        size = part.size
        if not part.octets or size > MANIFEST_BYTES_MAX:
            raise RemoteProtocolError(f"{peer} sent an empty or oversized manifest")
        encoded += part.octets
    return await _checked(bytes(encoded), peer, oid, manifest_id, size_max=size_max)


async def _checked(
    encoded: bytes, peer: HostPort, oid: Oid, manifest_id: ManifestId, *, size_max: int | None
) -> Manifest:
    manifest = await asyncio.to_thread(Manifest.decode, encoded, oid=oid)
    if manifest.id != manifest_id:
        raise IntegrityError(f"{peer} sent a manifest that does not match {manifest_id}")
    if size_max is not None and manifest.size != size_max:
        raise IntegrityError(f"the manifest describes {manifest.size} bytes, expected {size_max}")
    return manifest
