"""A blocking JSON-RPC client for the Ethereum or Bitcoin node that the user named."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec import Raw, Struct

from megalfs.engine.net import reach
from megalfs.engine.net.web.http import HttpClient, check_status, parse_url
from megalfs.errors import OriginRefusedError, RemoteProtocolError, TemporaryError
from megalfs.redact import shown_url

ANSWER_BYTES_MAX = (
    128 << 20
)  # a full Bitcoin block as JSON has tens of MBfrom megalfs.redact import shown_url

ANSWER_S_MAX = 30.0
BATCH_CALLS_MAX = 50


class RpcError(OriginRefusedError):
    """The node refused a call. `code` and `reason` are its own."""

    def __init__(self, server: str, code: int, reason: str) -> None:
        super().__init__(f"{server} refused: {reason[:300]}")
        self.code, self.reason = code, reason


class _RpcFault(Struct):
    code: int = 0
    message: str = ""


class _RpcReply(Struct):
    id: int | None = None
    result: Raw = Raw(b"null")
    error: _RpcFault | None = None


class JsonRpc:
    """One server. `name` leaves out the URL's path, since providers put API keys there."""

    def __init__(
        self, kind: str, url: str, proxies: Mapping[str, str], headers: Callable[[], dict[str, str]] = dict
    ) -> None:
        self.name = f"the {kind} node at {parse_url(url).netloc}"
        self._url, self._headers = url, headers
        self._http = HttpClient(proxies=proxies, timeout_s=ANSWER_S_MAX)
        self._takes_batches = True
        reach.name([url])

    def call[Shape](self, shape: type[Shape], method: str, *params: object) -> Shape:
        """Returns the result of one call.

        Raises:
            RpcError: the node refused the call.
            MegalfsError: the node is unreachable, or its answer is malformed.
        """
        return self.call_each(shape, method, [params])[0]

    def call_each[Shape](
        self, shape: type[Shape], method: str, params: Sequence[Sequence[object]]
    ) -> list[Shape]:
        """Calls one method with each list of parameters, in batches if the node takes them."""
        results: list[Shape] = []
        for start in range(0, len(params), BATCH_CALLS_MAX):
            batch = params[start : start + BATCH_CALLS_MAX]
            if self._takes_batches and len(batch) > 1:
                # Providers limit the size of a batch, and each has its own error for that.
                with suppress(OriginRefusedError, RemoteProtocolError):
                    results += self._call_together(shape, method, batch)
                    continue
            results += [self._call_together(shape, method, [each])[0] for each in batch]
            self._takes_batches &= len(batch) == 1
        return results

    def _call_together[Shape](
        self, shape: type[Shape], method: str, params: Sequence[Sequence[object]]
    ) -> list[Shape]:
        calls = [
            {"jsonrpc": "2.0", "id": index, "method": method, "params": each}
            for index, each in enumerate(params)
        ]
        results: dict[int | None, Shape] = {}
        try:
            for reply in self._post(calls):
                if reply.error is not None:
                    raise RpcError(self.name, reply.error.code, reply.error.message)
                results[reply.id] = msgspec.json.decode(reply.result, type=shape)
            return [results[index] for index in range(len(calls))]
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError, KeyError) as error:
            raise RemoteProtocolError(f"{self.name} gave a malformed answer to {method}: {error}") from error

    def _post(self, calls: Sequence[object]) -> list[_RpcReply]:
        body = msgspec.json.encode(calls if len(calls) > 1 else calls[0])
        headers = {"Content-Type": "application/json", **self._headers()}
        try:
            reply = self._http.send("POST", self._url, body, headers=headers, bytes_max=ANSWER_BYTES_MAX)
        except (TemporaryError, RemoteProtocolError) as error:
            raise type(error)(str(error).replace(shown_url(self._url), self.name), hint=error.hint) from None
        # Bitcoin Core sends errors with status 500.
        if reply.status == 401 or b'"code"' not in reply.body[:200]:
            check_status(reply.status, self.name)
        found: list[_RpcReply] | _RpcReply = msgspec.json.decode(reply.body, type=list[_RpcReply] | _RpcReply)
        return found if isinstance(found, list) else [found]
