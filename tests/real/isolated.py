"""A LAN without a way out that lasts for a whole module, since its servers take seconds to start."""

import ctypes
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from machines import MBIT, Lan, Machine
from netns import Network, why_not
from processes import Reply, ask, wait_until

GIT_CONFIG = "[user]\nname = {0}\nemail = {0}@example.org\n[init]\ndefaultBranch = main\n"


@pytest.fixture(scope="module")
def isolated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lan]:
    """Has the machines `server`, `ann`, `bob` and `eve`, and room for one more."""
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with Network(5, MBIT) as network, closing(Lan(tmp_path_factory.mktemp("lan"), network)) as lan:
        for name in ("server", "ann", "bob", "eve"):
            lan[name].environ["MEGALFS_HUB_UPSTREAM"] = ""
        yield lan


@pytest.fixture
def new_user(isolated: Lan, tmp_path: Path) -> Iterator[Callable[..., Machine]]:
    """Gives a machine an empty home and these settings, until the end of the test."""
    made: list[Machine] = []

    def make(name: str, **settings: str) -> Machine:
        home = tmp_path / name
        home.mkdir()
        (home / ".gitconfig").write_text(GIT_CONFIG.format(name.title()))
        environ = {
            f"MEGALFS_{key.upper()}": value for key, value in ({"hub_upstream": ""} | settings).items()
        }
        made.append(Machine(name, isolated[name].host, home, environ))
        isolated.machines[name] = made[-1]
        return made[-1]

    yield make
    for machine in made:
        machine.close()


def inside[T](machine: Machine, work: Callable[[], T]) -> T:
    """Runs `work` in a thread that is in the machine's network namespace."""

    def entered() -> T:
        with Path("/run/netns", machine.host.name).open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return work()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(entered).result()


def request(
    machine: Machine, port: int, line: str, body: object = b"", headers: dict[str, str] | None = None
) -> Reply:
    """Sends `METHOD /path` to a server of the machine. A body other than bytes is sent as JSON."""
    method, path = line.split()
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    sent = {"Content-Type": "application/json"} | (headers or {})
    return inside(machine, lambda: ask(f"127.0.0.1:{port}", path, sent, method=method, body=content))


def rpc(machine: Machine, port: int, method: str, *params: object, **headers: str) -> Any:
    """One JSON-RPC call. Raises RuntimeError with the server's message."""
    call = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    answer = request(machine, port, "POST /", call, headers).json()
    if answer.get("error"):
        raise RuntimeError(answer["error"]["message"])
    return answer["result"]


def wait_for_port(machine: Machine, port: int) -> None:
    """Returns when the server that was started last answers HTTP."""

    def answers() -> bool:
        assert machine.started[-1].process.poll() is None, machine.started[-1].err
        with suppress(OSError):
            return bool(request(machine, port, "GET /"))
        return False

    wait_until(answers, f"port {port} answers", timeout_s=180)
