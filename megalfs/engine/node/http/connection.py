"""An HTTP connection whose received bytes count against one budget for the whole node.

Bytes count from their arrival until their request is answered. That covers heads that never end, bodies that stall,
and bodies that no handler reads. If the budget is exceeded, the connection that holds most is refused. So stalled
clients cannot shut out a client with an ordinary request.

Responses take memory too. A client that reads nothing for `PATIENCE_S` is dropped if many responses are waiting.

The budget is 64 MiB, and a refusal has status 503. Uploads, large manifests and the user's own commands do not
count. Many responses are more than 128, or all turns for small files and manifests: 64, and 32 for one address.
"""

import asyncio

from aiohttp import StreamReader, web

from megalfs.engine.net.threads import Turns

BUDGET_BYTES = 64 << 20  # sixteen bodies of the largest size, or thousands of ordinary requests
SENDING_MAX = 64  # responses that are built in blocks; each holds up to 4 MB
WAITING_MAX = 128  # responses that wait for their clients; each holds 1 or 2 MB
PATIENCE_S = 5.0
_FRAMING_BYTES = 64  # of a line in a request's head, at most
_FULL = b"megalfs: this node is receiving too many large requests; try again\n"
_REFUSAL = (
    b"HTTP/1.1 503 Service Unavailable\r\nServer: megalfs\r\nRetry-After: 2\r\nConnection: close\r\n"
    b"Content-Type: text/plain\r\nContent-Length: %d\r\n\r\n%b" % (len(_FULL), _FULL)
)


class Budget:
    """The memory that the connections of one node share."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self.long_turn = asyncio.Lock()  # for a body that is larger than the budget allows
        self.sending = Turns(SENDING_MAX)
        self.waiting: dict[HttpConnection, asyncio.TimerHandle] = {}  # for their clients to read
        self._held: dict[HttpConnection, int] = {}

    def of(self, connection: HttpConnection) -> int:
        """The bytes that a connection holds."""
        return self._held.get(connection, 0)

    def set(self, connection: HttpConnection, count: int) -> None:
        """Records the bytes that a connection holds, and refuses the largest holders while the sum is too high."""
        self.held_bytes -= self._held.pop(connection, 0)
        if count > 0:
            self._held[connection] = count
            self.held_bytes += count
        while self.held_bytes > BUDGET_BYTES:
            largest = max(self._held, key=self._held.__getitem__)
            self.held_bytes -= self._held.pop(largest)
            largest.refuse()


class HttpConnection(web.RequestHandler):
    """aiohttp's protocol for one connection, with the accounting.

    Attributes:
        is_trusted: the current request has shown a token, so its bytes do not count.
        body: the current request's body, once it is read.
    """

    def __init__(self, server: web.Server, budget: Budget) -> None:
        # A compressed MB may inflate to a GB on the event loop. Only git compresses requests.
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # documented, but not in the annotation
            auto_decompress=False,
        )
        self.budget = budget
        self.is_trusted = False
        self.body: bytes | None = None
        self._answering: web.Request | None = None
        self._dropped: StreamReader | None = None  # aiohttp discards the rest of an answered request

    @staticmethod
    def of(request: web.Request) -> HttpConnection:
        """The connection of a request."""
        assert isinstance(request.protocol, HttpConnection)
        return request.protocol

    def data_received(self, data: bytes) -> None:
        """Counts the bytes, and parses them."""
        is_dropped = self._dropped is not None and not self._dropped.is_eof()
        super().data_received(data)
        if data and not (self.is_trusted or is_dropped):
            self.budget.set(self, self.budget.of(self) + len(data))

    def connection_lost(self, exc: BaseException | None) -> None:
        """Frees the connection's share."""
        self.budget.set(self, 0)
        self._stop_watching()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        """Starts to watch a client that reads more slowly than we write."""
        super().pause_writing()
        self._watch(None)

    def resume_writing(self) -> None:
        """Stops watching."""
        self._stop_watching()
        super().resume_writing()

    def _watch(self, unsent_before: int | None) -> None:
        if self.transport is None:
            return
        unsent, budget = self.transport.get_write_buffer_size(), self.budget
        is_crowded = budget.sending.is_full or len(budget.waiting) > WAITING_MAX
        self._stop_watching()
        if unsent == unsent_before and is_crowded and not self.is_trusted:
            self.transport.abort()
        else:
            budget.waiting[self] = asyncio.get_running_loop().call_later(PATIENCE_S, self._watch, unsent)

    def _stop_watching(self) -> None:
        if (timer := self.budget.waiting.pop(self, None)) is not None:
            timer.cancel()

    def begin(self, request: web.Request) -> None:
        """Notes the request that is being answered."""
        self._answering, self._dropped = request, None

    def trust(self) -> None:
        """Exempts the current request from the budget."""
        self.is_trusted = True
        self.budget.set(self, 0)

    def end(self, request: web.Request) -> None:
        """Frees the bytes of an answered request. Those of the requests behind it still count."""
        head = sum(len(name) + len(value) + _FRAMING_BYTES for name, value in request.raw_headers)
        body = request.content.total_bytes * 9 // 8  # with the marks between chunks
        self.budget.set(self, self.budget.of(self) - head - len(request.raw_path) - _FRAMING_BYTES - body)
        self._answering, self._dropped, self.is_trusted, self.body = None, request.content, False, None

    def refuse(self) -> None:
        """Ends the connection, with status 503 unless a response has begun."""
        if self.transport is not None:
            has_begun = self._answering is not None and self._answering.writer.output_size
            if not (has_begun or self.transport.get_write_buffer_size()):
                self.transport.write(_REFUSAL)
            self.transport.abort()
