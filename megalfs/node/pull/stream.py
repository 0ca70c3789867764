"""The blob from one HTTP source after another, in order: where no swarm brings it.

For small blobs (one chunk, no manifest worth asking for), for an origin that nobody has chunked yet, and as the last
resort. Under a manifest it fills what is missing, and every chunk is verified before it counts. Without one the SHA-256
of the whole is the only proof: wrong bytes cost the source, and the next one starts afresh.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec import Struct, field

from megalfs.core.bitfield import runs_of
from megalfs.core.signing import SigningKey
from megalfs.core.tally import Tally
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    PolicyError,
    RemoteProtocolError,
    TemporaryError,
    UsageError,
)
from megalfs.formats.ids import Oid
from megalfs.net.limiter import Limiter
from megalfs.net.sinks import Fill, GranuleBuffer, LaneReporter, Receiver
from megalfs.net.webseed import READ_BYTES, GarbledError, Origin, OtherSizeError
from megalfs.node.pull.attempt import PartialSink
from megalfs.node.threads import in_daemon_thread
from megalfs.store.partial import Partial

log = logging.getLogger(__name__)

ROUNDS_MAX = 5  # that bring nothing
GARBLED_ROUNDS_MAX = 3  # in a row that bring nothing, with changed bytes on every new connection
RETRY_S = 0.5
# A source that sends less than this in such a time is left for the next one; a byte a second never times out.
PACE_S = 5.0
PACE_BYTES_MIN = 4 << 10
# What is here already is read past when it is less; a new request takes about as long.
SKIP_BYTES_MAX = 4 << 20
_ZEROS = memoryview(bytes(READ_BYTES))
SAVE_S = 0.2  # between two notes of how far it is


# Nothing that asking again would change.
_REFUSALS = (
    NotFoundError,
    OriginRefusedError,
    NotAuthorisedError,
    RemoteProtocolError,
    PolicyError,  # an address that only others named
    UsageError,  # a proxy that is none
)


class SizeError(IntegrityError):
    """The blob has another size than who asks for it says."""


class TooSlowError(TemporaryError):
    """It sends, but would take forever."""


class PlainSource(Struct, frozen=True):
    """One URL that may have the whole blob."""

    name: str
    url: str
    is_origin: bool
    headers: Mapping[str, str] = field(default_factory=dict)
    private: SigningKey | None = None  # what a node is shown


class PlainPull(Struct):
    """Tries sources in order into one partial. Counters may be read while it runs.

    Attributes:
        patient_until: on the clock of `time.monotonic`; until then a source that is not well is asked again.
        readers: the keys to which the last source gives the blob; empty where everybody gets it.
    """

    oid: Oid
    size: int | None
    partial: Partial
    proxies: Mapping[str, str]
    limiter: Limiter
    tally: Tally
    patient_until: float = 0.0
    stop: threading.Event = field(default_factory=threading.Event)
    verified: int = 0
    readers: tuple[str, ...] = ()
    _origin: Origin | None = None

    async def run(self, sources: Sequence[PlainSource]) -> None:
        """Returns when the partial holds every byte; without a manifest the blob is proven then.

        Raises:
            MegalfsError: no source had it; the one that says most to the user.
        """
        errors: dict[str, MegalfsError] = {}
        hopeful = list(sources)
        fruitless = garbled = 0
        while hopeful and (fruitless < ROUNDS_MAX or time.monotonic() < self.patient_until):
            if fruitless:
                await asyncio.sleep(RETRY_S * min(fruitless, ROUNDS_MAX))
            before = self.tally.bytes_fetched
            for source in list(hopeful):
                try:
                    await self._in_thread(source)
                except SizeError:
                    raise
                except IntegrityError as error:
                    if not isinstance(error, OtherSizeError):
                        self.tally.refused(source.name)
                    log.warning("%s", error)
                    errors[source.url] = error
                    hopeful.remove(source)
                except _REFUSALS as error:
                    log.info("%s", error)
                    errors[source.url] = _refusal(error, source)
                    hopeful.remove(source)
                except TemporaryError as error:  # the others first, then once more
                    log.info("%s", error)
                    errors[source.url] = error
                else:
                    return
            fruitless = 0 if self.tally.bytes_fetched > before else fruitless + 1
            is_garbled = hopeful and all(isinstance(errors[each.url], GarbledError) for each in hopeful)
            garbled = garbled + 1 if fruitless and is_garbled else 0
            if garbled >= GARBLED_ROUNDS_MAX:
                raise IntegrityError(
                    f"every connection to {hopeful[0].name} delivers changed bytes",
                    hint="check the network cards, and the devices between the two machines",
                )
        raise worst(list(errors.values()))

    async def _in_thread(self, source: PlainSource) -> None:
        """Pulls from one source; when cancelled, ends the thread first: the file it writes is about to be closed."""
        pull = self._append if self.partial.manifest is None else self._fill_gaps
        work = asyncio.ensure_future(in_daemon_thread(pull, source))
        try:
            await asyncio.shield(work)
        finally:
            if not work.done():
                self.stop.set()
                if self._origin is not None:
                    self._origin.cut()
                await asyncio.gather(work, return_exceptions=True)

    def _blocks(self, source: PlainSource, offset: int) -> Iterator[tuple[int, bytes]]:
        """The stream of a source from an offset on, or from 0 where it ignores Range; not faster than we may."""
        origin = self._origin = Origin(
            source.url,
            proxies=self.proxies if source.is_origin else {},
            headers=source.headers,
            private=source.private,
        )
        size = self.size if self.partial.manifest is None else self.partial.manifest.size
        pace_at, paced = time.monotonic(), 0
        try:
            for at, block in origin.stream(offset, size):
                self.readers = () if source.is_origin else origin.readers
                self._go_on()
                self.limiter.wait(len(block), self.stop)
                yield at, block
                paced += len(block)
                if (now := time.monotonic()) - pace_at > PACE_S:
                    if paced < PACE_BYTES_MIN:
                        raise TooSlowError(f"{source.name} sends too slowly")
                    pace_at, paced = now, 0
        finally:
            origin.close()

    def _go_on(self, _: int = 0) -> None:
        if self.stop.is_set():
            raise TemporaryError("stopped")

    # --- under a manifest --------------------------------------------------------------------------------

    def _fill_gaps(self, source: PlainSource) -> None:
        """Takes the chunks that are missing, in a thread; what is here stays as it is."""
        partial, manifest = self.partial, self.partial.manifest
        assert manifest is not None
        parts, reader = manifest.parts, _Reader(lambda offset: self._blocks(source, offset))
        saved_at = time.monotonic()

        def verified(_: object, first: int, count: int) -> None:
            nonlocal saved_at
            for stretch in parts.stretches(first, count):
                partial.mark(stretch.chunk, stretch.chunks)
            size = parts.extent(first, count)[1]
            self.verified += size
            self.tally.fetched(source.name, size, is_origin=source.is_origin)
            if (now := time.monotonic()) - saved_at > SAVE_S:
                partial.flush()
                saved_at = now

        gaps = runs_of(~partial.have.bits)
        self.verified = manifest.size - sum(manifest.run_extent(*gap)[1] for gap in gaps)
        buffer = GranuleBuffer()
        receiver = Receiver(buffer, LaneReporter(verified, lambda *_: None, lambda *_: None))
        sink = PartialSink(manifest, partial, lambda _: None)
        try:
            for gap in gaps:
                offset = int(manifest.offsets[gap.first])
                if not receiver.receive(
                    reader.fill_from(offset), sink, *parts.of_chunks(*gap), has_proofs=False
                ):
                    raise IntegrityError(f"{source.name} has other bytes than a manifest of {self.oid} says")
        finally:
            buffer.close()

    # --- without one -------------------------------------------------------------------------------------

    def _append(self, source: PlainSource) -> None:
        """Appends what is not here yet, in a thread; the SHA-256 of the whole says whether all of it is right."""
        is_fresh = False
        while True:
            hasher, offset = self._kept()
            if offset and hasher.digest() == self.oid.raw:
                return self._check_size(offset)
            is_fresh = is_fresh or offset == 0
            for at, block in self._blocks(source, offset):
                fresh = memoryview(block)[offset - at :]  # a server that ignores Range begins at 0
                if self.size is not None and offset + len(fresh) > self.size:
                    self._start_over()
                    raise IntegrityError(f"{source.name} sends more than {self.size} bytes for {self.oid}")
                if fresh == _ZEROS[: len(fresh)]:
                    os.ftruncate(self.partial.fd, offset + len(fresh))  # a hole stays one
                else:
                    self.partial.write(offset, fresh)
                hasher.update(fresh)
                self.verified = offset = offset + len(fresh)
                self.tally.fetched(source.name, len(fresh), is_origin=source.is_origin)
            if self.size is not None and offset < self.size:
                raise TemporaryError(f"{source.name} ended after {offset} of {self.size} bytes")
            if hasher.digest() == self.oid.raw:
                return self._check_size(offset)
            self._start_over()
            if is_fresh:
                raise IntegrityError(f"{source.name} has other bytes than {self.oid}")
            # The bytes kept from before may be the wrong ones: this source once more, without them.
            is_fresh = True

    def _check_size(self, size: int) -> None:
        """Nobody who sends the blob is to blame for a pointer that contradicts itself."""
        if self.size not in {None, size}:
            raise SizeError(f"{self.oid} has {size} bytes, not the {self.size} that are asked for")

    def _kept(self) -> tuple[hashlib._Hash, int]:
        """The hash and length of what an earlier source or run left; nothing when that cannot be a beginning."""
        hasher, offset = self.partial.rehash_prefix(self._go_on)
        if self.size is not None and offset >= self.size and hasher.digest() != self.oid.raw:
            self._start_over()
            hasher, offset = hashlib.sha256(), 0
        self.verified = offset
        return hasher, offset

    def _start_over(self) -> None:
        os.ftruncate(self.partial.fd, 0)
        self.verified = 0


class _Reader:
    """Reads a source at rising offsets: on from where it is, or by a new request where that is far."""

    def __init__(self, ask: Callable[[int], Iterator[tuple[int, bytes]]]) -> None:
        """`ask` returns the blocks from an offset on, each with its own; they may begin earlier."""
        self._ask = ask
        self._blocks: Iterator[tuple[int, bytes]] | None = None
        self._block = memoryview(b"")  # the last one, which begins at `_at`
        self._at = 0
        self._ignores_range = False

    def fill_from(self, offset: int) -> Fill:
        """Fills views with the bytes from an offset on; raises TemporaryError."""
        is_near = self._ignores_range or offset - self._at <= SKIP_BYTES_MAX
        if self._blocks is None or not is_near:
            self._blocks, self._block, self._at = self._ask(offset), memoryview(b""), offset

        def fill(view: memoryview, _: object) -> None:
            nonlocal offset
            while view:
                if self._at + len(self._block) <= offset:
                    self._next(offset)
                    continue
                found = self._block[offset - self._at :][: len(view)]
                view[: len(found)] = found
                view, offset = view[len(found) :], offset + len(found)

        return fill

    def _next(self, offset: int) -> None:
        assert self._blocks is not None
        block = next(self._blocks, None)
        if block is None:
            raise TemporaryError(f"the answer ended before byte {offset}")
        self._ignores_range = self._ignores_range or block[0] == 0 < offset
        self._at, self._block = block[0], memoryview(block[1])


def _refusal(error: MegalfsError, source: PlainSource) -> MegalfsError:
    """An origin that answers with what cannot be used refuses in effect: asking again changes nothing."""
    is_unusable = source.is_origin and isinstance(error, RemoteProtocolError)
    return OriginRefusedError(str(error)) if is_unusable else error


def worst(errors: Sequence[MegalfsError]) -> MegalfsError:
    """Of several sources' errors the one that tells the user most: wrong bytes, refusal, trouble, absence."""
    for kind in (IntegrityError, NotAuthorisedError, OriginRefusedError, TemporaryError, RemoteProtocolError):
        for error in errors:
            if isinstance(error, kind):
                return error
    return errors[-1] if errors else TemporaryError("no source")
