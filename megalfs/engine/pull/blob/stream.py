"""Streams a blob in order over HTTP, trying one source after another, when no swarm supplies it.

It is used for small blobs (one chunk, not worth a manifest), for an origin whose file has no manifest yet, and as the
last resort. With a manifest, the stream fills the missing chunks and verifies each one. Without one, the file's SHA-256
is the only proof. A source that sends wrong bytes is then dropped, and the next one starts from the beginning.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from urllib.parse import urlsplit

from msgspec import Struct, field

from megalfs.buffers import is_hole
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.failing_sources import OF_PROCESS
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.peer.sinks import Fill, GranuleBuffer, LaneReporter, Receiver
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.routes import LinkHeaders
from megalfs.engine.net.web.webseed import GarbledError, Origin, OriginLimitError, OtherSizeError
from megalfs.engine.protocol.bitfield import runs_of
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob.attempt import PartialSink
from megalfs.engine.writing.partial import Partial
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

log = logging.getLogger(__name__)

ROUNDS_MAX = 5  # rounds without progress
GARBLED_ROUNDS_MAX = 3  # rounds in a row without progress, in which every new connection corrupts bytes
RETRY_S = 0.5
FAILED_S = 60.0  # how long an origin's failure is remembered
# The next source is tried if one sends less than PACE_BYTES_MIN in PACE_S. A byte a second would never time out.
PACE_S = 5.0
PACE_BYTES_MIN = 4 << 10
# Up to this many unneeded bytes are read and discarded, since a new request would take about as long.
SKIP_BYTES_MAX = 4 << 20
SAVE_S = 0.2  # the interval for saving progress


# Errors that concern one source only.
_FAILURES = (
    TemporaryError,
    NotFoundError,
    OriginRefusedError,
    NotAuthorisedError,
    RemoteProtocolError,
    PolicyError,  # a forbidden address that the user did not name
    UsageError,  # an invalid proxy
)


class SizeError(IntegrityError):
    """The blob's size differs from the requested size."""


class TooSlowError(TemporaryError):
    """The source sends too slowly to ever finish."""


class PlainSource(Struct, frozen=True):
    """One URL that may have the whole blob."""

    name: str
    url: str
    is_origin: bool
    headers: Mapping[str, str] = field(default_factory=dict)
    private: SigningKey | None = None  # authenticates this node to a peer


def note_failure(url: str, error: MegalfsError) -> None:
    """Remembers an origin's error, if its other files would fail too."""
    if error.is_retryable:
        OF_PROCESS.unanswered(urlsplit(url).netloc)


def has_failed(url: str) -> bool:
    """Whether the host of an origin has failed lately. Other sources are then tried first."""
    failures = OF_PROCESS.of(urlsplit(url).netloc)
    return failures is not None and time.monotonic() < failures.last_at + FAILED_S


class PlainPull(Struct):
    """Fills one partial, trying sources in order. Counters may be read while it runs.

    Attributes:
        patient_until: an unavailable source is retried until this `time.monotonic` value.
        may_pause: wait for an origin that limits the rate.
        restricted: called in a thread with a peer's access list, before that peer's bytes can be served.
        differing: the sources whose bytes differ from the manifest. They are not rejected, since it may be false.
    """

    oid: Oid
    size: int | None
    partial: Partial
    proxies: Mapping[str, str]
    limiter: Limiter
    tally: Tally
    patient_until: float = 0.0
    may_pause: bool = True
    stop: threading.Event = field(default_factory=threading.Event)
    verified: int = 0
    restricted: Callable[[Sequence[str]], None] = lambda _: None
    differing: list[str] = field(default_factory=list)
    _lists: set[tuple[str, ...]] = field(default_factory=set)  # of the peers whose unproven bytes are kept
    _origin: Origin | None = None
    _awaits_answer: bool = False  # the thread checks `stop` before it uses the file again

    async def run(self, sources: Sequence[PlainSource]) -> None:
        """Returns when the partial holds every byte. Without a manifest, the blob is also proven by then.

        Raises:
            MegalfsError: no source had the blob. The most informative of their errors is raised.
        """
        errors: dict[str, MegalfsError] = {}
        hopeful = sorted(sources, key=lambda each: has_failed(each.url))
        fruitless = garbled = 0
        retry_s = max(
            (each.headers.retry_s for each in sources if isinstance(each.headers, LinkHeaders)), default=0.0
        )
        until = self.patient_until
        while hopeful and (fruitless < ROUNDS_MAX or time.monotonic() < until):
            if fruitless == 1:
                until = max(until, time.monotonic() + retry_s)
            if fruitless:
                await asyncio.sleep(RETRY_S * min(fruitless, ROUNDS_MAX))
            before = self.tally.bytes_fetched
            for source in list(hopeful):
                try:
                    await self._in_thread(source)
                except SizeError:
                    raise
                except IntegrityError as error:
                    self._note_wrong(source, error)
                    errors[source.url] = error
                    hopeful.remove(source)
                except _FAILURES as error:
                    log.info("%s", error)
                    errors[source.url] = _refusal(error, source)
                    if source.is_origin:
                        note_failure(source.url, error)
                    is_limit = source.is_origin and isinstance(error, OriginLimitError)
                    if not error.is_retryable or (is_limit and not self.may_pause):
                        hopeful.remove(source)
                else:
                    for readers in self._lists:
                        await asyncio.to_thread(self.restricted, readers)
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

    def _note_wrong(self, source: PlainSource, error: IntegrityError) -> None:
        """Rejects a source only if the oid shows that its bytes are wrong."""
        if isinstance(error, OtherSizeError):  # a directory's URL answers with a page instead of the tree
            log.info("%s", error)
            return
        is_certain = self.partial.manifest is None
        log.log(logging.WARNING if is_certain else logging.INFO, "%s", error)
        if is_certain:
            self.tally.refused(source.name)
        else:
            self.differing.append(source.name)

    async def _in_thread(self, source: PlainSource) -> None:
        """Pulls from one source. When cancelled, it waits until the thread has left the file, which will be closed.

        A thread that resolves a name or connects cannot be woken, so it is left behind.
        """
        pull = self._append if self.partial.manifest is None else self._fill_gaps
        self._awaits_answer = False
        work = asyncio.ensure_future(in_daemon_thread(pull, source))
        try:
            await asyncio.shield(work)
        finally:
            if not work.done():
                self.stop.set()
                if self._origin is not None:
                    self._origin.cut()
                if self._awaits_answer:
                    work.cancel()
                await asyncio.gather(work, return_exceptions=True)

    def _blocks(self, source: PlainSource, offset: int) -> Generator[tuple[int, bytes], None, None]:
        """Streams a source from an offset, or from 0 if it ignores Range. Obeys the rate limit."""
        origin = self._origin = Origin(
            source.url,
            proxies=self.proxies if source.is_origin else {},
            headers=source.headers,
            private=source.private,
            may_pause=self.may_pause or not source.is_origin,
        )
        size = self.size if self.partial.manifest is None else self.partial.manifest.size
        pace_at, paced = time.monotonic(), 0
        try:
            self._awaits_answer = True
            self._go_on()  # an earlier stop had no origin to cut
            for at, block in origin.stream(offset, size):
                is_first, self._awaits_answer = self._awaits_answer, False
                self._go_on()
                if is_first and origin.readers and not source.is_origin:
                    if self.partial.manifest is None:
                        self._lists.add(origin.readers)
                    else:
                        self.restricted(origin.readers)
                self.limiter.wait(len(block), self.stop)
                yield at, block
                paced += len(block)
                if (now := time.monotonic()) - pace_at > PACE_S:
                    if paced < PACE_BYTES_MIN:
                        raise TooSlowError(f"{source.name} sends too slowly")
                    pace_at, paced = now, 0
            self._awaits_answer = False
            self._go_on()
        finally:
            origin.close()

    def _go_on(self, _: int = 0) -> None:
        if self.stop.is_set():
            raise TemporaryError("stopped")

    # --- under a manifest --------------------------------------------------------------------------------

    def _fill_gaps(self, source: PlainSource) -> None:
        """Fetches the missing chunks, and leaves the others untouched. Runs in a thread."""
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
                    raise IntegrityError(
                        f"the bytes from {source.name} do not match a manifest of {self.oid}"
                    )
        finally:
            reader.close()
            buffer.close()

    # --- without one -------------------------------------------------------------------------------------

    def _append(self, source: PlainSource) -> None:
        """Appends the missing bytes, then checks the whole file's SHA-256. Runs in a thread."""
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
                if is_hole(fresh):
                    os.ftruncate(self.partial.fd, offset + len(fresh))  # keeps a sparse file sparse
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
                raise IntegrityError(f"the bytes from {source.name} do not match {self.oid}")
            # The bytes kept from before may be the wrong ones, so retry this source without them.
            is_fresh = True

    def _check_size(self, size: int) -> None:
        """Raises SizeError if a pointer's size contradicts its oid. The source is not blamed for that."""
        if self.size not in {None, size}:
            raise SizeError(f"{self.oid} has {size} bytes, not the requested {self.size}")

    def _kept(self) -> tuple[hashlib._Hash, int]:
        """The hash and length of the bytes left by an earlier source or run. Drops them if they cannot be a prefix."""
        hasher, offset = self.partial.rehash_prefix(self._go_on)
        if self.size is not None and offset >= self.size and hasher.digest() != self.oid.raw:
            self._start_over()
            hasher, offset = hashlib.sha256(), 0
        self.verified = offset
        return hasher, offset

    def _start_over(self) -> None:
        os.ftruncate(self.partial.fd, 0)
        self._lists.clear()
        self.verified = 0


class _Reader:
    """Reads a source at increasing offsets. It reads across a short gap, and sends a new request for a long one."""

    def __init__(self, ask: Callable[[int], Generator[tuple[int, bytes], None, None]]) -> None:
        """`ask` yields (offset, block) pairs from a given offset on. They may start before that offset."""
        self._ask = ask
        self._blocks: Generator[tuple[int, bytes], None, None] | None = None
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

    def close(self) -> None:
        """Gives up the source's connection."""
        if self._blocks is not None:
            self._blocks.close()

    def _next(self, offset: int) -> None:
        assert self._blocks is not None
        block = next(self._blocks, None)
        if block is None:
            raise TemporaryError(f"the answer ended before byte {offset}")
        self._ignores_range = self._ignores_range or block[0] == 0 < offset
        self._at, self._block = block[0], memoryview(block[1])


def _refusal(error: MegalfsError, source: PlainSource) -> MegalfsError:
    """Treats an origin's unusable answer as a refusal, since a retry would change nothing."""
    is_unusable = source.is_origin and isinstance(error, RemoteProtocolError)
    return OriginRefusedError(str(error)) if is_unusable else error


def worst(errors: Sequence[MegalfsError]) -> MegalfsError:
    """The most informative error, in this order: wrong bytes, refusal, other failure, not found."""
    for kind in (IntegrityError, NotAuthorisedError, OriginRefusedError, TemporaryError, RemoteProtocolError):
        for error in errors:
            if isinstance(error, kind):
                return error
    return errors[-1] if errors else TemporaryError("no source")
