"""Reads one large file straight from the Hub, without verifying it."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from http.client import HTTPResponse

from megalfs.buffers import read_buffer
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.web.webseed import Origin, OriginLimitError, part_bytes
from megalfs.errors import RemoteProtocolError, TemporaryError

# Each block wakes other threads, so blocks grow until one takes about `BLOCK_S`.
BLOCK_BYTES_MIN, BLOCK_BYTES_MAX = 8 << 10, 1 << 20
BLOCK_S = 0.1
TRIES_MAX = 4  # requests in a row that return no bytes
RETRY_S = 0.5


class Upstream:
    """One file at the Hub. Methods block, and only `close` may be called from a second thread."""

    def __init__(
        self,
        url: str,
        *,
        headers: Mapping[str, str],
        proxies: Mapping[str, str],
        size: int,
        limiter: Limiter,
        may_pause: bool,
    ) -> None:
        self._origin = Origin(url, proxies=proxies, headers=headers, may_pause=may_pause)
        self._limiter = limiter
        self._stop = threading.Event()
        self.name = self._origin.name
        self.size = size

    def range(self, offset: int, size: int) -> bytes:
        """Reads `size` bytes at `offset`."""
        content = bytearray(size)
        self._limiter.wait(size, self._stop)
        with closing(self._origin):
            self._origin.fill_range(offset, size, self.size)(memoryview(content), lambda _: None)
        return bytes(content)

    def blocks(self, offset: int, stop: int, bytes_max: int = BLOCK_BYTES_MAX) -> Iterator[memoryview]:
        """Reads a range, and reconnects after a break. Each block is overwritten by the next."""
        failures = 0
        while offset < stop:
            try:
                for block in self._one_request(offset, stop, bytes_max):
                    offset, failures = offset + len(block), 0
                    yield block
            except OriginLimitError:
                raise  # the client gets the 429, and waits
            except TemporaryError:
                if failures + 1 == TRIES_MAX or self._stop.wait(RETRY_S * failures):
                    raise
                failures += 1
            finally:
                self._origin.close()

    def _open(self, offset: int, stop: int) -> tuple[HTTPResponse, int]:
        """A response that covers a range or its first part, and its start. That is 0 if the server ignores Range."""
        if stop < self.size:
            size = part_bytes(stop - offset, self.size)
            with suppress(RemoteProtocolError):
                return self._origin.fetch_range(offset, size, self.size), offset
        return self._origin.fetch_from(offset, total=self.size)

    def _one_request(self, offset: int, stop: int, bytes_max: int) -> Iterator[memoryview]:
        response, at = self._open(offset, stop)
        if response.status == 206 and response.length:
            stop = min(stop, at + response.length)
        fill, buffer, size = self._origin.fill_from(response), read_buffer(bytes_max), BLOCK_BYTES_MIN
        while at < stop:
            block, began = buffer[: min(size, stop - at)], time.monotonic()
            self._limiter.wait(len(block), self._stop)
            if self._stop.is_set():
                raise TemporaryError("stopped")
            fill(block, lambda _: None)
            is_slow = time.monotonic() - began > BLOCK_S
            size = max(size // 2, BLOCK_BYTES_MIN) if is_slow else min(2 * size, bytes_max)
            if at + len(block) > offset:
                yield block[max(0, offset - at) :]
            at += len(block)

    def close(self) -> None:
        """Cuts the connection, even while another thread reads it."""
        self._stop.set()
        self._origin.cut()
