"""Requests many small blobs at a time from a node, over one keep-alive connection. Blocks its thread."""

import hashlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING
from urllib.parse import urljoin, urlsplit

from msgspec import Struct, field

import megalfs_ext
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.web.http import BYTES_PER_S_MIN, TIMEOUT_S, HttpConnection, check_status
from megalfs.engine.net.web.webseed import READERS_HEADER, blocks
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX, SIZE_BYTES, encode_oids, read_size
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import IntegrityError, MegalfsError, RemoteProtocolError, TemporaryError

if TYPE_CHECKING:
    import http.client

BULK_PATH = "/v1/files"
BLOCK_BYTES = 256 << 10
# Blobs are verified in batches, since a CPU hashes up to sixteen at once. A batch ends at either limit.
BATCH_BYTES, BATCH_S = 768 << 10, 0.02

_Sent = tuple[Oid, bytes | None]


class BulkConnection(Struct, eq=False):
    """A client of a node's bulk route at `url`. It authenticates with our key, and obeys `limiter`."""

    url: str
    private: SigningKey
    limiter: Limiter
    stop: threading.Event = field(default_factory=threading.Event)
    readers: tuple[str, ...] = ()  # the access list of the last response; empty if all of it is public
    _connection: HttpConnection | None = None

    def ask(self, oids: Sequence[Oid]) -> Iterator[_Sent]:
        """Yields the verified blobs in request order, with None for a missing blob. The node may omit the last ones.

        Raises:
            IntegrityError: a blob does not match its oid. The connection is then closed.
            MegalfsError: the node did not answer, or refused (see `check_status`).
        """
        try:
            response = self._send(oids)
            body = _Body(blocks(response, self._host, BLOCK_BYTES), self._waited)
            for batch in _batches(self._read(body, oids)):
                digests = megalfs_ext.sha256_each([content or b"" for _, content in batch])
                for (oid, content), digest in zip(batch, digests, strict=True):
                    if content is not None and digest != oid.raw:
                        raise IntegrityError(f"{self._host} sent bytes that do not match {oid}")
                    yield oid, content
            body.end()
            response.close()  # an empty read1 leaves it open, which prevents the next request
        except BaseException:
            self.close()
            raise

    def _read(self, body: _Body, oids: Sequence[Oid]) -> Iterator[_Sent]:
        """Yields the blobs of an answer, unverified."""
        for oid in oids:
            if (head := body.read(SIZE_BYTES)) is None:
                return
            size = read_size(head)
            content = None if size is None else body.read(size)
            if size is not None and content is None:
                raise RemoteProtocolError(f"{self._host} ended its answer in the middle of a blob")
            yield oid, content

    def get(self, oid: Oid, size: int) -> bytes | None:
        """As `ask`, for one blob of any size. None if the node does not send `size` bytes now."""
        if size <= BULK_BYTES_MAX:  # the bulk route also serves found files that have no record
            content = dict(self.ask([oid])).get(oid)
            return content if content is not None and len(content) == size else None
        try:
            response = self.open().request("GET", urljoin(self.url, f"/v1/file/{oid}"), headers={})
            is_sent = response.status == 200 and response.length == size
            if not is_sent and (response.length is None or response.length > BLOCK_BYTES):
                self.close()
                return None
            self.readers = tuple(response.headers.get(READERS_HEADER, "").split())
            content = _Body(blocks(response, self._host, BLOCK_BYTES), self._waited).read(
                response.length or 0
            )
            response.close()
            if is_sent and hashlib.sha256(content or b"").digest() != oid.raw:
                raise IntegrityError(f"{self._host} sent bytes that do not match {oid}")
        except BaseException:
            self.close()
            raise
        return content if is_sent else None

    @property
    def _host(self) -> str:
        return urlsplit(self.url).netloc

    def open(self) -> HttpConnection:
        """Connects if necessary. Raises TemporaryError."""
        if self._connection is None:
            self._connection = HttpConnection(urlsplit(self.url), proxies={}, private=self.private)
        self._connection.open()
        return self._connection

    def _send(self, oids: Sequence[Oid]) -> http.client.HTTPResponse:
        headers = {"Content-Type": "application/octet-stream"}
        response = self.open().request("POST", self.url, headers=headers, body=encode_oids(oids))
        check_status(response.status, self.url)
        self.readers = tuple(response.headers.get(READERS_HEADER, "").split())
        return response

    def _waited(self, count: int) -> float:
        """Waits until the limiter allows `count` bytes. Returns the seconds waited."""
        started_s = time.monotonic()
        self.limiter.wait(count, self.stop)
        if self.stop.is_set():
            raise TemporaryError("the pull has ended")
        return time.monotonic() - started_s

    def cut(self) -> None:
        """Aborts the connection, which wakes the thread that is blocked on it."""
        self.stop.set()
        if (connection := self._connection) is not None:
            connection.cut()

    def close(self) -> None:
        """Closes the connection. The next request opens a new one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _batches(blobs: Iterator[_Sent]) -> Iterator[list[_Sent]]:
    """Groups the blobs that arrive in quick succession. Those before an error come before that error."""
    batch: list[_Sent] = []
    size, due_at = 0, time.monotonic() + BATCH_S
    try:
        for oid, content in blobs:
            batch.append((oid, content))
            size += len(content or b"")
            if size >= BATCH_BYTES or time.monotonic() >= due_at:
                yield batch
                batch, size, due_at = [], 0, time.monotonic() + BATCH_S
    except MegalfsError:
        yield batch
        raise
    yield batch


class _Body:
    """Reads a response body in exact lengths, and gives up if it arrives too slowly."""

    def __init__(self, parts: Iterator[bytes], waited: Callable[[int], float]) -> None:
        self._parts = parts
        self._waited = waited
        self._buffer = b""
        self._at = 0
        self._started_s = time.monotonic()
        self._bytes = 0

    def read(self, size: int) -> bytes | None:
        """Returns `size` bytes, or None at the end of the body.

        Raises:
            RemoteProtocolError: the body ends within these bytes.
            TemporaryError: the body arrives too slowly.
        """
        found = self._buffer[self._at : self._at + size]
        self._at += len(found)
        if len(found) == size:
            return found
        pieces, missing = [found], size - len(found)
        while missing:
            part = next(self._parts, b"")
            if not part and missing == size:
                return None
            if not part:
                raise RemoteProtocolError("the answer ends in the middle of a blob")
            self._bytes += len(part)
            self._started_s += self._waited(len(part))  # our own limit is not the peer's fault
            if time.monotonic() - self._started_s > TIMEOUT_S + self._bytes / BYTES_PER_S_MIN:
                raise TemporaryError("small files arrive too slowly")
            self._buffer, self._at = part, min(missing, len(part))
            pieces.append(part[: self._at])
            missing -= self._at
        return b"".join(pieces)

    def end(self) -> None:
        """Checks that no bytes follow, and consumes the end of the body."""
        if self._at < len(self._buffer) or next(self._parts, b""):
            raise RemoteProtocolError("the answer has extra bytes after its last blob")
