"""The transfer of `megalfs doctor --speed`: a member sends the same random bytes again and again.

They take the lanes, paths, encryption and hashing of a real transfer. They touch no disk, and need no scheduler. Both
ends compute the bytes themselves, so only members can ask, and they learn nothing of a node's files.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated

import numpy as np
from msgspec import Meta, Struct

import megalfs_ext
from megalfs.config import Settings
from megalfs.cpus import Load, cores
from megalfs.engine.chunk.chunk_proofs import ChunkProofs
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.libc import memfd_create
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.layout import Plain
from megalfs.engine.formats.profile import DEFAULT_PROFILE
from megalfs.engine.net.free_threads import has_lock
from megalfs.engine.net.interfaces import interfaces
from megalfs.engine.net.peer.lanes import LaneUpload
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.engine.swarm.calls import Asker
from megalfs.engine.swarm.peers import Peers
from megalfs.engine.swarm.reports import Part
from megalfs.errors import BusyError, IntegrityError, TemporaryError

SECONDS = 10.0
CHUNK_BYTES, CHUNKS = 256 << 10, 128
RUN_S = 0.1  # on one lane
LOOK_S = 0.1


class Wanted(Struct, frozen=True):
    """The call `speed`: send for this long."""

    seconds: Annotated[float, Meta(gt=0, le=SECONDS)]


class End(Struct, frozen=True):
    """One end of the transfer.

    Attributes:
        busy_share: how much of its cores this process or others have used.
        has_lock: Python runs one thread at a time.
        limit: its `limit_up` or `limit_down` in bytes per second, or 0.
        confined_by: the setting that keeps lanes off its other cards, if any.
    """

    cores: int
    busy_share: float
    has_lock: bool
    limit: float
    confined_by: str


SPEED = RemoteCall("speed", Wanted, End, Callers.MEMBERS)


def _sample() -> tuple[bytes, Manifest]:
    """The bytes that are sent, and their manifest. Blocks."""
    from blake3 import blake3

    content = blake3(b"megalfs speed").digest(CHUNKS * CHUNK_BYTES)
    lengths = np.full(CHUNKS, CHUNK_BYTES, np.uint32)
    ids = megalfs_ext.blake3_many(content, np.cumsum(lengths, dtype=np.uint64).data)
    columns = np.frombuffer(ids, np.uint8).reshape(CHUNKS, -1)
    return content, Manifest(
        oid=Oid(bytes(32)),
        size=len(content),
        profile=DEFAULT_PROFILE.id,
        layout=Plain("speed"),
        lengths=lengths,
        blake3=columns,
        sha256=columns,
        states=columns[:0],
    )


def _end(load: Load, settings: Settings, limit: float | None) -> End:
    is_listening = settings.listen is not None and settings.listen.host not in {"0.0.0.0", "::"}  # noqa: S104
    is_advertised = settings.advertise is not None and settings.listen is None
    named = "advertise" if is_advertised else ("listen" if is_listening else "")
    has_cards = sum(each.is_external for each in interfaces()) > 1
    return End(cores(), min(1.0, max(load.shares())), has_lock(), limit or 0.0, named if has_cards else "")


class Sender:
    """Answers the call `speed`, for one member at a time."""

    def __init__(self, peers: Peers, settings: Callable[[], Settings]) -> None:
        self._peers = peers
        self._settings = settings
        self._turn = asyncio.Lock()
        peers.calls.serve(SPEED, self._answer)

    async def _answer(self, asker: Asker, wanted: Wanted) -> End:
        if self._turn.locked():
            raise BusyError("another machine is measuring the speed of that node")
        async with self._turn:
            content, manifest = await for_asker(_sample)
            with OpenBlob(memfd_create("megalfs-speed"), manifest.oid, Path("/")) as source:
                await for_asker(os.write, source.fd, content)
                load = Load()
                for session in list(self._peers.sessions.values()):
                    if (session.key, session.hello.instance) == (asker.key, asker.instance):
                        with suppress(TimeoutError):
                            async with asyncio.timeout(wanted.seconds):
                                await self._send(session, manifest, source)
                return _end(load, self._settings(), self._settings().limit_up)

    async def _send(self, session: Session, manifest: Manifest, source: OpenBlob) -> None:
        """Keeps two runs queued for each lane, until the session ends."""
        loop, sent, count = asyncio.get_running_loop(), asyncio.Queue[int](), 0
        meter = Meter(loop.time())

        def served(size: int, _is_sent: bool, _saved: int) -> None:
            self._peers.lanes.post(sent.put_nowait, size)

        try:
            while not session.is_closed:
                lanes = session.pipe.connections_out
                chunks = min(1 + int(meter.rate(loop.time()) * RUN_S / lanes / CHUNK_BYTES), CHUNKS)
                run, size = manifest.parts.of_chunks(0, chunks), chunks * CHUNK_BYTES
                while count < 2 * lanes:
                    count += 1
                    session.upload(
                        LaneUpload(manifest.id, *run, 0, size, source, lambda _: b"", partial(served, size))
                    )
                self._peers.widening.sent(session, is_granted=False, has_bases=False)
                meter.add(await sent.get(), loop.time())
                count -= 1
        finally:
            session.drop_uploads()


class Result(Struct, frozen=True):
    """A measurement. The figures are those of its second half, when the lanes have settled.

    Attributes:
        rate: in bytes per second.
        paths: the remote address of each path that had lanes, with their count and whether they were encrypted.
    """

    rate: float
    paths: list[tuple[str, int, bool]]
    here: End
    there: End


class Receiver:
    """Takes the place of a swarm and its sink: verifies the bytes, counts them, and drops them."""

    has_leechers = False

    def __init__(self) -> None:
        self.manifest = _sample()[1]
        self.proofs = ChunkProofs(self.manifest)
        self._peers: Peers
        self._size = 0
        self._is_wrong = False

    async def measure(self, peers: Peers, session: Session, settings: Settings, seconds: float) -> Result:
        """Receives from a member. `peers` must find this object as the swarm of `manifest`.

        Raises:
            MegalfsError: the member refused, or the transfer failed.
        """
        self._peers, loop, load = peers, asyncio.get_running_loop(), Load()
        peers.lanes.want(session, session.pipe.lanes(0.0, sources=1))
        call = asyncio.create_task(peers.calls.ask_session(session, SPEED, Wanted(seconds), held_s=seconds))
        looks = []
        try:
            while not (await asyncio.wait({call}, timeout=LOOK_S))[0]:
                peers.lanes.catch_up()
                looks.append((loop.time(), self._size, _lanes_by_path(session)))
        finally:
            call.cancel()
        there, late = call.result(), looks[len(looks) // 2 :]
        if self._is_wrong:
            raise IntegrityError(
                f"{session.name} has sent wrong bytes", hint="check the memory of both machines"
            )
        if len(late) < 2 or late[-1][1] == late[0][1]:
            raise TemporaryError(f"no bytes arrive from {session.name}", hint="a firewall may cut its lanes")
        rate, uses = (late[-1][1] - late[0][1]) / (late[-1][0] - late[0][0]), [each[2] for each in late]
        return Result(rate, max(uses, key=uses.count), _end(load, settings, settings.limit_down), there)

    def verified_many(self, parts: Sequence[Part]) -> None:
        """Counts pieces."""
        for session, first, count in parts:
            self._size += (size := self.manifest.parts.extent(first, count)[1])
            session.totals.bytes_in += size
            self._peers.widening.received(session, is_granted=False, has_bases=False)

    def corrupt(self, *_: object) -> None:
        """Fails the measurement."""
        self._is_wrong = True

    def sink(self) -> Receiver:
        """See `SwarmEnd`."""
        return self

    def is_closed(self) -> bool:
        """See `Sink`."""
        return False

    def _ignore(self, *_: object, **__: object) -> None:
        pass

    write = write_pieces = bases_for = _ignore
    joined = left = received = arriving = interrupted = widened = progressed = saved = misled = _ignore
    offered_bases = _ignore


def _lanes_by_path(session: Session) -> list[tuple[str, int, bool]]:
    paths = [state.path for state in session.receive_lanes.values() if not state.is_ending]
    return [
        (each.remote, paths.count(each), not session.is_plain_on(each))
        for each in session.paths
        if each in paths
    ]
