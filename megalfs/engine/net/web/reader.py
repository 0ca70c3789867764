"""Reads a file from one HTTP server, in order. Downloads, ranges and small files all get their bytes here.

    for block in Reader(Origin(url, proxies=proxies), size, limiter, patience=LONG).blocks():
        ...

`Origin` sends one request. A `Reader` goes on where an answer has ended or broken, and repeats a failed request by the
one policy. It checks no hash.

A file above 50 GB is read in ranges, since some CDNs refuse one request for it.
"""

import time
from collections.abc import Callable, Generator
from contextlib import closing
from typing import TYPE_CHECKING

from megalfs.buffers import read_buffer
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.retries import NONE, Patience, Retries
from megalfs.engine.net.web.webseed import (
    READ_BYTES,
    RESUME_BYTES_MIN,
    CrowdedError,
    NoRangeError,
    Origin,
    OriginLimitError,
    OtherSizeError,
    part_bytes,
    total_of,
)
from megalfs.errors import IntegrityError, MegalfsError, RemoteProtocolError, TemporaryError

if TYPE_CHECKING:
    from http.client import HTTPResponse

# Each block wakes other threads, so blocks grow until one takes about `BLOCK_S`.
BLOCK_BYTES_MIN, BLOCK_S = 8 << 10, 0.1
# A server must send PACE_BYTES_MIN in PACE_S. A byte a second would never time out.
PACE_BYTES_MIN, PACE_S = 4 << 10, 5.0
SKIP_BYTES_MAX = 4 << 20  # so many bytes are read and discarded, since a new request would take about as long


def is_passing(error: MegalfsError) -> bool:
    """Whether a request is worth repeating."""
    return error.is_retryable and not isinstance(error, CrowdedError)


def is_passing_for_client(error: MegalfsError) -> bool:
    """As `is_passing`, while a client waits. That client gets a 429, and waits itself."""
    return is_passing(error) and not isinstance(error, OriginLimitError)


class Reader:
    """Methods block, and raise MegalfsError. Only `cut` may be called from a second thread.

    Attributes:
        size: of the whole file. None until the server has said it.
    """

    def __init__(
        self,
        origin: Origin,
        size: int | None,
        limiter: Limiter,
        *,
        patience: Patience = NONE,
        is_passing: Callable[[MegalfsError], bool] = is_passing,
        may_skip: bool = True,
        may_resume: bool = True,
        is_eager: bool = False,
        answered: Callable[[], None] = lambda: None,
    ) -> None:
        """
        Args:
            may_skip: a server that ignores Range is read from its start. Otherwise it gives NoRangeError.
            may_resume: False if nothing tells two versions apart, so that all bytes must come from one answer.
                The caller then repeats a failed read.
            is_eager: bytes are passed on as they come. That costs CPU time, but finds a server that only trickles.
            answered: called after each answer, before its bytes are read.
        """
        self.origin = origin
        self.size = size
        self.limiter = limiter
        self.patience = patience
        self._answered = answered
        self._is_passing = is_passing
        self._may_skip = may_skip
        self.may_resume = may_resume
        self._is_eager = is_eager
        self._response: HTTPResponse | None = None
        self._ignores_range = False
        self._at = self._asked_at = (
            0  # the offset of the answer's next byte, and the one that it was asked for
        )
        self._answer_end: int | None = None
        self._waited_s, self._paced = 0.0, 0
        self.seek(0)

    @property
    def name(self) -> str:
        """The source, for messages."""
        return self.origin.name

    def seek(self, offset: int, end: int | None = None) -> None:
        """Chooses the next bytes to read: from `offset` up to `end`, or to the end of the file."""
        is_near = self._at <= offset and (self._ignores_range or offset - self._at <= SKIP_BYTES_MAX)
        if self._response is not None and not (is_near and offset < (self._answer_end or offset + 1)):
            self.close()
        self._offset, self._end = offset, end
        self._retries = Retries(self.patience, is_passing=self._may_repeat)

    def begin_with(self, response: HTTPResponse) -> None:
        """Reads first from an answer that the origin has given for the whole file."""
        self._response, self._answer_end, self._ignores_range = response, response.length, True

    @property
    def has_begun(self) -> bool:
        """Whether an answer is open."""
        return self._response is not None

    def read(self, offset: int, size: int) -> bytes:
        """Reads a range of the file, and gives up the connection."""
        content = bytearray(size)
        with closing(self):
            self.seek(offset, offset + size)
            self.fill(memoryview(content))
        return bytes(content)

    def fill(self, view: memoryview, _progressed: object = None) -> None:
        """Fills a view with the next bytes. Implements `sinks.Fill`."""
        while view:
            if not (count := self._read_some(view)):
                raise TemporaryError(f"{self.name} has no byte {self._offset}")
            view = view[count:]

    def blocks(
        self, offset: int = 0, end: int | None = None, bytes_max: int = READ_BYTES
    ) -> Generator[memoryview]:
        """Yields a range, as for `seek`. Each block is overwritten by the next."""
        self.seek(offset, end)
        stop = end if end is not None else self.size
        buffer = read_buffer(bytes_max if stop is None else min(bytes_max, stop - offset))
        size, count = bytes_max if self._is_eager else BLOCK_BYTES_MIN, 1
        while count:
            block, got, began = buffer[:size], 0, time.monotonic()
            try:
                while count := self._read_some(block[got:]):
                    if (got := got + count) == len(block) or self._is_eager:
                        break
            except MegalfsError:
                if got:
                    yield block[:got]
                raise
            if not self._is_eager:
                is_slow = time.monotonic() - began > BLOCK_S
                size = max(size // 2, BLOCK_BYTES_MIN) if is_slow else min(2 * size, bytes_max)
            if got:
                yield block[:got]

    def cut(self) -> None:
        """Ends all reads, also one that blocks another thread."""
        self.origin.cut()

    def close(self) -> None:
        """Gives up the connection until the next read."""
        self._response = None
        self.origin.close()

    def _may_repeat(self, error: MegalfsError) -> bool:
        return self.may_resume and self._is_passing(error)

    def _read_some(self, view: memoryview) -> int:
        """Reads at least one byte. Returns 0 at the end."""
        return self._retries.run(lambda: self._try_read(view), self.origin.is_cut)

    def _try_read(self, view: memoryview) -> int:
        try:
            while self._offset not in {self._end, self.size}:
                response = self._response or self._ask()
                if self._at < self._offset:
                    self._take(response, read_buffer(min(READ_BYTES, self._offset - self._at)))
                    continue
                limits = [each - self._offset for each in (self._end, self.size) if each is not None]
                if count := self._take(response, view[: min([len(view), *limits])]):
                    self._offset += count
                    if self._offset - self._asked_at >= RESUME_BYTES_MIN:
                        self._retries.progressed()
                    return count
        except MegalfsError:
            self.close()
            raise
        return 0

    def _ask(self) -> HTTPResponse:
        """Sends the request for the bytes from `_offset` on. The answer may begin before, and may end early."""
        offset, size = self._offset, self.size
        if offset and not self.may_resume:
            raise RemoteProtocolError(f"{self.name} sends only a part of the file")
        response = self._ask_range()
        if response is None:
            response, self._at = self.origin.fetch_from(offset, total=size)
            total = total_of(response, self._at)
            if size is not None and total not in {None, size}:
                raise OtherSizeError(f"{self.name} has {total} bytes instead of {size}")
            self.size = total if size is None else size
            self._answer_end = self.size if response.length is None else self._at + response.length
            self._ignores_range |= self._at < offset
        self._response, self._asked_at, self._waited_s, self._paced = response, offset, 0.0, 0
        self._answered()
        return response

    def _ask_range(self) -> HTTPResponse | None:
        """Asks for exactly the wanted range. None if the rest of the file must be asked for instead."""
        offset, end, size = self._offset, self._end, self.size
        if size is None or (self._may_skip and (end in {None, size} or self._ignores_range)):
            return None
        count = part_bytes((end or size) - offset, size)
        try:
            response = self.origin.fetch_range(offset, count, size)
        except NoRangeError:
            if not self._may_skip:
                raise
            return None
        self._at, self._answer_end = offset, offset + count
        return response

    def _take(self, response: HTTPResponse, view: memoryview) -> int:
        """Reads the next bytes of the answer. Returns 0 if it was the end of a file of unknown size."""
        began = time.monotonic()
        count = self.origin.read_into(response, view, is_eager=self._is_eager)
        if not count and response.chunked and response.status == 200 and self.size is not None:
            raise OtherSizeError(f"{self.name} has {self._at} bytes instead of {self.size}")
        if not count and (self.size is not None or self._at < self._offset):
            raise TemporaryError(f"{self.name} closed the connection in the middle of an answer")
        self._check_pace(count, time.monotonic() - began)
        self._at += count
        if not count:
            self.size = self._at
        if not count or self._at == self._answer_end:
            self._response = None
            if self.origin.end(response) and self._at == self.size:
                raise IntegrityError(f"{self.name} sends more than {self.size} bytes")
        self.limiter.wait(count, self.origin.is_cut)
        if self.origin.is_cut.is_set():
            raise TemporaryError("the pull has ended")
        return count

    def _check_pace(self, count: int, took_s: float) -> None:
        self._waited_s, self._paced = self._waited_s + took_s, self._paced + count
        if count and self._waited_s > PACE_S:
            if self._paced < PACE_BYTES_MIN:
                raise TemporaryError(f"{self.name} sends too slowly")
            self._waited_s, self._paced = 0.0, 0
