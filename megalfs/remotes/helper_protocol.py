"""The Unix socket on which a node answers its user's remote helpers; `helper_socket.py` is the node's side."""

import json
import socket
from collections.abc import Callable, Mapping
from typing import Any

from megalfs.errors import NotFoundError, PolicyError, TemporaryError, UsageError

SOCKET_NAME = "git.sock"
SERVICES = ("git-upload-pack", "git-receive-pack", "git-upload-archive")
FIND, PEERS, PEER_PACK, MIRROR_USED = "find", "peers", "peer-pack", "mirror-used"
ANSWER_S_MAX = 120.0  # between two lines of the node
_ERRORS = {each.exit_code: each for each in (NotFoundError, PolicyError, UsageError)}


def send(connection: socket.socket, request: Mapping[str, object]) -> None:
    """Sends one line to the node."""
    connection.sendall(json.dumps(request).encode() + b"\n")


def ask(
    connection: socket.socket, request: Mapping[str, object], say: Callable[[str], None] = lambda _: None
) -> dict[str, Any]:
    """Sends a request and returns the node's answer. Nothing behind the answer is read.

    Raises:
        MegalfsError: the error that the node reports.
    """
    answer: dict[str, Any] = {"busy": True}
    connection.settimeout(ANSWER_S_MAX)
    try:
        send(connection, request)
        while answer.get("busy"):
            answer = json.loads(_line(connection) or "{}")
            if "note" in answer:
                say(answer["note"])
    except (OSError, ValueError) as error:
        raise TemporaryError("the node of this root does not answer") from error
    connection.settimeout(None)
    if not answer.get("ok"):
        kind = _ERRORS.get(answer.get("code", 0), TemporaryError)
        raise kind(
            str(answer.get("error", "the node of this root closed the connection")), hint=answer.get("hint")
        )
    return answer


def _line(connection: socket.socket) -> bytes:
    line = b""
    while not line.endswith(b"\n") and (ahead := connection.recv(1 << 16, socket.MSG_PEEK)):
        line += connection.recv(ahead.find(b"\n") + 1 or len(ahead))
    return line
