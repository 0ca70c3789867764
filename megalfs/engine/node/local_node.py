"""Asks the node that runs on this root, with the token that only this user can read."""

import json
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING

from megalfs.errors import NotAuthorisedError, NotFoundError, PolicyError, TemporaryError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.store.processes import RunningNode
    from megalfs.engine.store.root import Root

DEFAULT_PORT = 7427
SERVICE_PATH = "/v1/local/service"
TIMEOUT_S = 10.0
ANSWER_BYTES_MAX = 64 << 20
_WOKEN = b"HTTP/1.0 200"
_ANY = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - compared, not bound


def running_node(root: Root) -> RunningNode:
    """The live node of a root.

    Raises:
        NotFoundError: there is none.
    """
    running = root.processes.read_node()
    if running is None:
        raise NotFoundError(f"no node runs on {str(root.path)!r}", hint="megalfs node start --detach")
    return running


def running_server(root: Root) -> RunningNode:
    """As `running_node`, but a tracker of the root counts if no node runs."""
    return (
        root.processes.read_node() or next(iter(root.processes.read_trackers()), None) or running_node(root)
    )


def node_endpoints(root: Root) -> list[HostPort]:
    """Where this machine reaches the root's node, if one runs."""
    running = root.processes.read_node()
    return [] if running is None else [HostPort(_host_of(running), running.http_port)]


def own_addresses(root: Root, settings: Settings, running: RunningNode | None = None) -> tuple[HostPort, ...]:
    """The addresses of `running` or of this root's node, nearest first.

    Without a node, the settings give them, unless another program has that port: it may be another user's node.
    """
    from megalfs.engine.net.sockets import is_taken, reachable_host

    running = running or root.processes.read_node()
    listen = settings.listen or HostPort("0.0.0.0", DEFAULT_PORT)  # noqa: S104 - as `node start` listens
    if running is None and is_taken(listen):
        return ()
    if settings.advertise is not None:
        return (settings.advertise,)
    if running is not None:
        listen = HostPort(HostPort.parse(running.listen).host, running.http_port)
    if not listen.port:
        return ()
    reached = map(HostPort.parse, running.reached if running is not None else ())
    found = dict.fromkeys([HostPort(reachable_host(listen.host), listen.port), *reached])
    # Users open only the port of files in their firewalls, so the port of repositories is left out beside it.
    other = running.quic_port if running is not None and running.quic_port != listen.port else None
    return tuple(
        each for each in found if each.port != other or HostPort(each.host, listen.port) not in found
    )


def ask_node(root: Root, running: RunningNode, path: str) -> dict[str, object]:
    """Returns the JSON object that the node serves at `path`.

    Raises:
        TemporaryError: the node does not answer, or its response is not such an object.
        NotAuthorisedError: the node refuses access.
    """
    return _request(root, running, "GET", path, TIMEOUT_S)


def post_node(
    root: Root, running: RunningNode, path: str, *, timeout_s: float = TIMEOUT_S, body: object = None
) -> dict[str, object]:
    """As `ask_node`, but sends a POST request with `body` as JSON."""
    return _request(root, running, "POST", path, timeout_s, json.dumps(body).encode() if body else None)


def wake_node(root: Root, *, timeout_s: float = TIMEOUT_S) -> bool:
    """Notifies a root's node that the repository table changed. Returns False if no node manages it."""
    import socket

    running = root.processes.read_node()
    if running is None:
        return False
    # The request is built by hand: http.client would take a tenth of the time of a command that writes one line.
    endpoint = HostPort(_host_of(running), running.http_port)
    words = [
        "POST /v1/local/p2p/wake HTTP/1.0",
        f"Host: {endpoint}",
        f"Authorization: Bearer {root.identity.token()}",
    ]
    try:
        with socket.create_connection((endpoint.host, endpoint.port), timeout=timeout_s) as connection:
            connection.sendall("\r\n".join([*words, "", ""]).encode())
            return connection.recv(len(_WOKEN)) == _WOKEN
    except TimeoutError:
        return True  # the node is busy, and will soon notice the change itself
    except OSError:
        return False


def post_machine(
    settings: Settings, path: str, *, timeout_s: float = TIMEOUT_S, body: object = None
) -> dict[str, object]:
    """As `post_node`, for the machine-wide node of another user. That node sees which user is calling.

    Raises:
        NotFoundError: no such node runs.
        NotAuthorisedError: this user may not make the request.
        TemporaryError: the node does not answer.
    """
    _check_socks(settings)
    return _ask_machine(settings, "POST", path, timeout_s, json.dumps(body).encode())


def _check_socks(settings: Settings) -> None:
    from megalfs.config import load
    from megalfs.config.paths import SYSTEM_FILE

    if settings.socks and not load(flags={}, environ={}, files=[SYSTEM_FILE]).socks:
        raise PolicyError(
            f"the machine's node would not use the SOCKS server {settings.socks}", hint="megalfs node start"
        )


def check_service(settings: Settings) -> None:
    """Raises NotFoundError if the node on the machine's port only serves another root of this user."""
    _check_socks(settings)
    with suppress(TemporaryError, NotAuthorisedError):  # the caller's own request names the cause
        if not ask_machine(settings, SERVICE_PATH)["is_shared"]:
            raise NotFoundError(
                "no node runs on this root; the one on this machine belongs to another root of yours",
                hint="megalfs node start, or name that root with --root",
            )


def ask_machine(settings: Settings, path: str) -> dict[str, object]:
    """As `post_machine`, for what every user of the machine may see."""
    return _ask_machine(settings, "GET", path, TIMEOUT_S, None)


def _ask_machine(
    settings: Settings, method: str, path: str, timeout_s: float, body: bytes | None
) -> dict[str, object]:
    from megalfs.engine.node.http.callers import GROUP

    listen = settings.listen or HostPort("127.0.0.1", DEFAULT_PORT)
    for host in dict.fromkeys(["127.0.0.1", _ANY.get(listen.host, listen.host)]):
        # The node identifies only users who call from loopback, even if it listens on another address.
        endpoint, source = HostPort(host, listen.port or DEFAULT_PORT), "::1" if ":" in host else "127.0.0.1"
        try:
            status, answer = _exchange(endpoint, method, path, timeout_s, {}, body, source=source)
            break
        except ConnectionRefusedError:
            continue
        except (ConnectionError, TimeoutError) as error:
            raise TemporaryError(f"the node of this machine does not answer: {error}") from error
        except OSError:  # the address belongs to another machine
            continue
    else:
        raise NotFoundError("no node runs on this machine", hint="megalfs node start --detach")
    if status == HTTPStatus.UNAUTHORIZED:
        raise NotAuthorisedError(
            "another user runs this machine's node", hint=f"ask to be in the group {GROUP}, or use sudo"
        )
    return _answered(status, answer)


def _request(
    root: Root,
    running: RunningNode,
    method: str,
    path: str,
    timeout_s: float,
    body: bytes | None = None,
) -> dict[str, object]:
    endpoint, login = (
        HostPort(_host_of(running), running.http_port),
        {"Authorization": f"Bearer {root.identity.token()}"},
    )
    try:
        return _answered(*_exchange(endpoint, method, path, timeout_s, login, body))
    except OSError as error:
        raise TemporaryError(
            f"the node of this root (pid {running.owner.pid}) does not answer: {error}"
        ) from error


def _exchange(
    endpoint: HostPort,
    method: str,
    path: str,
    timeout_s: float,
    headers: dict[str, str],
    body: bytes | None,
    *,
    source: str = "",
) -> tuple[int, bytes]:
    """Status and body of an answer; raises OSError."""
    import http.client  # loads ssl and email, which a command that finds no node does not need

    connection = http.client.HTTPConnection(
        endpoint.host, endpoint.port, timeout=timeout_s, source_address=(source, 0) if source else None
    )
    try:
        connection.request(method, path, body=body, headers=headers)
        response = connection.getresponse()
        return response.status, response.read(ANSWER_BYTES_MAX)
    except http.client.HTTPException as error:
        raise ConnectionError(str(error) or type(error).__name__) from error
    finally:
        connection.close()


def _answered(status: int, body: bytes) -> dict[str, object]:
    with suppress(ValueError):
        answer = json.loads(body)
        if status == HTTPStatus.OK and isinstance(answer, dict):
            return answer
    prefix, why = body.decode("utf-8", "replace").strip().partition(": ")[::2]
    if prefix != "megalfs":
        raise TemporaryError(f"the node answered {status}")
    raise (NotAuthorisedError if status == HTTPStatus.FORBIDDEN else TemporaryError)(why)


def _host_of(running: RunningNode) -> str:
    host = HostPort.parse(running.listen).host
    return _ANY.get(host, host)
