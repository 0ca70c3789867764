"""Streams a blob in order over HTTP, trying one source after another, when no swarm supplies it.

It is used for small blobs (one chunk, not worth a manifest), for an origin whose file has no manifest yet, and as the
last resort. With a manifest, the stream fills the missing chunks and verifies each one. Without one, it is a
`Download`, and the file's SHA-256 is the only proof. A source that sends wrong bytes is then dropped,
and the next one starts from the beginning.
"""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from urllib.parse import urlsplit

from msgspec import Struct, field

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.manifest_fields import EncodedManifest
from megalfs.engine.net.failing_sources import OF_PROCESS
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.peer.sinks import GranuleBuffer, LaneReporter, Receiver
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.routes import LinkHeaders
from megalfs.engine.net.web.webseed import GarbledError, Origin, OriginLimitError, OtherSizeError
from megalfs.engine.protocol.bitfield import runs_of
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob.attempt import PartialSink
from megalfs.engine.pull.blob.download import Download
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
PAUSE_S_MAX = 2.0  # between two rounds
FAILED_S = 60.0  # how long an origin's failure is remembered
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


class PlainSource(Struct, frozen=True):
    """One URL that may have the whole blob."""

    name: str
    url: str
    is_origin: bool
    headers: Mapping[str, str] = field(default_factory=dict)
    private: SigningKey | None = None  # authenticates this node to a peer

    def origin(self, proxies: Mapping[str, str], *, may_pause: bool = True) -> Origin:
        """The proxies and `may_pause` apply only to an origin."""
        return Origin(
            self.url,
            proxies=proxies if self.is_origin else {},
            headers=self.headers,
            private=self.private,
            may_pause=may_pause or not self.is_origin,
        )


def patience_with(sources: Sequence[PlainSource], *, for_s: float = 0.0) -> Patience:
    """How long failing sources are tried in turn: some rounds, and at least as long as any of their links asks."""
    links = [each.headers.patience for each in sources if isinstance(each.headers, LinkHeaders)]
    for_s = max([for_s, *(each.for_s for each in links if each is not None)])
    return Patience(for_s, tries_min=ROUNDS_MAX, pause_s_max=PAUSE_S_MAX)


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
        computed: the manifest of a blob that came without one, once it is proven.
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
    computed: EncodedManifest | None = None
    _lists: set[tuple[str, ...]] = field(default_factory=set)  # of the peers whose unproven bytes are kept
    _reader: Reader | None = None
    _awaits_answer: bool = False  # the thread checks `stop` before it uses the file again

    async def run(self, sources: Sequence[PlainSource]) -> None:
        """Returns when the partial holds every byte. Without a manifest, the blob is also proven by then.

        Raises:
            MegalfsError: no source had the blob. The most informative of their errors is raised.
        """
        errors: dict[str, MegalfsError] = {}
        hopeful = sorted(sources, key=lambda each: has_failed(each.url))
        retries = Retries(patience_with(sources, for_s=self.patient_until - time.monotonic()))
        garbled = 0
        while hopeful:
            before = self.tally.bytes_fetched
            for source in hopeful:
                if (error := await self._try(source)) is None:
                    return
                errors[source.url] = error
            hopeful = [each for each in hopeful if self._is_hopeful(each, errors[each.url])]
            is_garbled = hopeful and all(isinstance(errors[each.url], GarbledError) for each in hopeful)
            garbled = garbled + 1 if is_garbled else 0
            if self.tally.bytes_fetched > before:
                garbled = 0
                retries.progressed()
            if garbled >= GARBLED_ROUNDS_MAX:
                raise IntegrityError(
                    f"every connection to {hopeful[0].name} delivers changed bytes",
                    hint="check the network cards, and the devices between the two machines",
                )
            if garbled:  # the next rounds tell a spoiled path from an accident, however late it is
                continue
            if not hopeful or (pause_s := retries.pause_after(errors[hopeful[0].url])) is None:
                break
            await asyncio.sleep(pause_s)
        raise worst(list(errors.values()))

    async def _try(self, source: PlainSource) -> MegalfsError | None:
        """Returns the source's error, or None if the partial is complete."""
        try:
            await self._in_thread(source)
        except SizeError:
            raise
        except IntegrityError as error:
            self._note_wrong(source, error)
            return error
        except _FAILURES as error:
            log.info("%s", error)
            if source.is_origin:
                note_failure(source.url, error)
            return _refusal(error, source)
        for readers in self._lists:
            await asyncio.to_thread(self.restricted, readers)
        return None

    def _is_hopeful(self, source: PlainSource, error: MegalfsError) -> bool:
        is_limit = source.is_origin and isinstance(error, OriginLimitError)
        return error.is_retryable and (self.may_pause or not is_limit)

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
                if self._reader is not None:
                    self._reader.cut()
                if self._awaits_answer:
                    work.cancel()
                await asyncio.gather(work, return_exceptions=True)

    def _open(self, source: PlainSource, size: int | None) -> Reader:
        origin = source.origin(self.proxies, may_pause=self.may_pause)

        def answered() -> None:
            self._awaits_answer = False
            self._go_on()
            if origin.readers and not source.is_origin:
                if self.partial.manifest is None:
                    self._lists.add(origin.readers)
                else:
                    self.restricted(origin.readers)

        self._reader = reader = Reader(origin, size, self.limiter, is_eager=True, answered=answered)
        self._go_on()  # an earlier stop had no reader to cut
        return reader

    def _go_on(self, _: int = 0) -> None:
        if self.stop.is_set():
            raise TemporaryError("stopped")

    # --- under a manifest --------------------------------------------------------------------------------

    def _fill_gaps(self, source: PlainSource) -> None:
        """Fetches the missing chunks, and leaves the others untouched. Runs in a thread."""
        partial, manifest = self.partial, self.partial.manifest
        assert manifest is not None
        parts, reader = manifest.parts, self._open(source, manifest.size)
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
            self._awaits_answer = True
            for gap in gaps:
                reader.seek(int(manifest.offsets[gap.first]))
                if not receiver.receive(reader.fill, sink, *parts.of_chunks(*gap), has_proofs=False):
                    raise IntegrityError(
                        f"the bytes from {source.name} do not match a manifest of {self.oid}"
                    )
        finally:
            reader.close()
            buffer.close()

    # --- without one -------------------------------------------------------------------------------------

    def _append(self, source: PlainSource) -> None:
        """Appends the missing bytes, then checks the whole file's SHA-256. Runs in a thread."""
        offset, size = self._kept()
        self._download(source, offset, size)
        if offset and self.computed is None:  # the bytes kept from before may be the wrong ones
            self._download(source, 0, self.size)
        if self.computed is None:
            raise IntegrityError(f"the bytes from {source.name} do not match {self.oid}")

    def _download(self, source: PlainSource, offset: int, size: int | None) -> None:
        """Sets `computed` if the file is right, and else empties it."""

        def came(count: int) -> None:
            self.verified += count
            self.tally.fetched(source.name, count, is_origin=source.is_origin)

        partial = self.partial
        download = Download(self._open(source, size), partial.fd, partial.append, kept=offset, came=came)
        try:
            manifest = download.run(self._go_on)
        except IntegrityError as error:
            if not isinstance(error, OtherSizeError):
                self._start_over()
            raise
        if manifest.oid == self.oid:
            self.computed = manifest
        else:
            self._start_over()

    def _kept(self) -> tuple[int, int | None]:
        """The length of the bytes left by an earlier source or run, and the blob's size if that is known.

        Raises:
            SizeError: a pointer's size contradicts its oid. No source is blamed for that.
        """
        hasher, offset = self.partial.rehash_prefix(self._go_on)
        self.verified = offset
        if offset and hasher.digest() == self.oid.raw:
            if self.size not in {None, offset}:
                raise SizeError(f"{self.oid} has {offset} bytes, not the requested {self.size}")
            return offset, offset
        if self.size is not None and offset >= self.size:
            self._start_over()
        return self.verified, self.size

    def _start_over(self) -> None:
        os.ftruncate(self.partial.fd, 0)
        self._lists.clear()
        self.verified = 0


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
