"""Lines of JSON from and to git-lfs, and the errors that end a transfer.

stdout carries the protocol to git-lfs. The agent first moves that descriptor, so that nothing else can write to it.
It uses the C module behind `json`, because `json` imports `re` and `enum`, which take longer than everything else.
"""

import _json
import os
import select

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    import _socket
    from typing import Any


LINE_BYTES_MAX = 1 << 20


class _Strict:
    """The scanner options that `json.loads` uses."""

    strict, object_hook, object_pairs_hook, array_hook = True, None, None, None  # the last since Python 3.15
    parse_float, parse_int, parse_constant = float, int, float


try:
    _scan: Any = _json.make_scanner(_Strict)  # type: ignore[arg-type]  # typeshed takes it for a scanner
    _encode: Any = _json.make_encoder(
        None, str, _json.encode_basestring_ascii, None, ": ", ", ", False, False, True
    )
except AttributeError, TypeError:  # these functions are private, so a new Python may change them
    import json

    _scan = json.JSONDecoder().raw_decode
    _encode = json.JSONEncoder(default=str).iterencode


def loads(text: bytes) -> Any:
    """A JSON document; raises ValueError, RecursionError."""
    document = text.decode("utf-8").strip()
    try:
        value, end = _scan(document, 0)
    except StopIteration, SystemError:  # SystemError if `json` and its error class are not loaded
        raise ValueError("not JSON") from None
    if end != len(document):
        raise ValueError("more than one document")
    return value


def dumps(value: object) -> bytes:
    """A value as JSON."""
    return "".join(_encode(value, 0)).encode("ascii")


class GitLeftError(Exception):
    """git-lfs closed its pipe or was killed, so no reply can be sent."""


class FailedError(Exception):
    """One transfer failed for good; the text is for the user."""


class NodeLostError(Exception):
    """The node did not answer, or stopped in the middle."""


class Wire:
    """Lines of JSON from and to git-lfs."""

    def __init__(self, early: bytes, *, is_unanswered: bool = False) -> None:
        """
        Args:
            early: the messages that our starter has read. It has answered the first, unless `is_unanswered`.
        """
        self._out = os.dup(1)
        os.dup2(2, 1)
        self._buffer = early
        self.has_answered_init = bool(early) and not is_unanswered
        self._is_ended = False

    def read(self) -> dict[str, object] | None:
        """The next message; None at the end of input. Invalid lines are skipped: they name no object to fail."""
        while True:
            while b"\n" not in self._buffer:
                if self._is_ended:
                    return None
                self._fill()
            line, _, self._buffer = self._buffer.partition(b"\n")
            try:
                message = loads(line)
            except ValueError, RecursionError:
                continue
            if isinstance(message, dict):
                return message

    def send(self, *messages: dict[str, object]) -> None:
        """Writes messages together, so that git-lfs wakes once."""
        line = b"".join([dumps(message) + b"\n" for message in messages])
        try:
            while line:
                line = line[os.write(self._out, line) :]
        except OSError as error:
            raise GitLeftError from error

    def wait(self, sock: _socket.socket | None, timeout_s: float) -> bool:
        """Waits up to `timeout_s` for data from the node, and returns whether any arrived.

        Raises:
            GitLeftError: git-lfs is gone.
        """
        watched = ([0] if not self._is_ended else []) + ([sock.fileno()] if sock is not None else [])
        readable, _, _ = select.select(watched, [], [], timeout_s)
        if 0 in readable:
            self._fill()
            if self._is_ended:
                raise GitLeftError
        return sock is not None and sock.fileno() in readable

    def _fill(self) -> None:
        block = os.read(0, 65536)
        self._is_ended = not block
        self._buffer += block
        if len(self._buffer) > LINE_BYTES_MAX and b"\n" not in self._buffer:
            self._buffer = b"!"  # too long for a message; this invalidates the rest of the line too


class AgentProgress:
    """Reports one file's progress to git-lfs. The count never decreases or exceeds the size."""

    def __init__(self, wire: Wire, oid: str, total: int) -> None:
        self._wire = wire
        self._oid = oid
        self._total = total
        self._bytes = 0

    def reach(self, count: int) -> None:
        """Reports that `count` bytes are done."""
        self._wire.send(*self.news(count))

    def news(self, count: int) -> list[dict[str, object]]:
        """The message that `count` bytes are done, unless git-lfs knows that. The caller must send it."""
        count = min(count, self._total)
        if count <= self._bytes:
            return []
        since, self._bytes = count - self._bytes, count
        return [{"event": "progress", "oid": self._oid, "bytesSoFar": count, "bytesSinceLast": since}]
