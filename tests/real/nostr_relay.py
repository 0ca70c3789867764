"""Two third-party Nostr relays for tests, and a client that writes to them with a third-party library."""

import asyncio
import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from processes import free_port, wait_until
from real.parts import NOSTR_RELAY, need

__all__ = ["Relay", "relay"]

nostr: Any = pytest.importorskip("nostr_sdk", reason="nostr-sdk is not installed: pip install '.[dev]'")
KINDS = [111, 1111, 1617, 1618, 1621, 1630, 1631, 1632, 1985, 30617, 30618]
CONFIGURATION = """
storage:
  sqlalchemy.url: sqlite+aiosqlite:///relay.sqlite3
  validators: [nostr_relay.validators.is_signed]
gunicorn: {{bind: "127.0.0.1:{port}", workers: 1, loglevel: info}}
authentication: {{enabled: false}}
verification: {{nip05_verification: disabled}}
"""


class Relay:
    """A relay, and a client that does not use megalfs."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.keys = nostr.Keys.generate()

    def events(self, **wanted: object) -> list[Any]:
        """The relay's events that match a filter, by kind."""
        answers = asyncio.run(self._ask(["REQ", "x", {"kinds": KINDS} | wanted]))
        # An event that is published during the query can arrive twice: as new, and as stored.
        by_id = {answer[2]["id"]: answer[2] for answer in answers if answer[0] == "EVENT"}
        return sorted(by_id.values(), key=lambda each: each["kind"])

    def write(self, kind: int, content: str, *tags: list[str]) -> str:
        """Publishes an event as that client, and returns its id."""
        made = nostr.EventBuilder(nostr.Kind(kind), content).tags([nostr.Tag.parse(tag) for tag in tags])
        event = json.loads(made.finalize(self.keys).as_json())
        assert asyncio.run(self._ask(["EVENT", event]))[0][2] is True
        return str(event["id"])

    async def _ask(self, message: list[object]) -> list[Any]:
        """The relay's answers, up to the end of its stored events."""
        async with aiohttp.ClientSession() as session, session.ws_connect(self.url) as socket:
            await socket.send_json(message)
            answers: list[Any] = []
            while not answers or answers[-1][0] not in {"EOSE", "OK"}:
                answers.append(await socket.receive_json())
            return answers


@pytest.fixture(params=["nostr-sdk", "nostr-relay"])
def relay(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Relay]:
    """Two third-party relays."""
    if request.param == "nostr-sdk":
        running = nostr.LocalRelayBuilder().build()
        asyncio.run(running.run())
        yield Relay(str(asyncio.run(running.url())).rstrip("/"))
        running.shutdown()
        return
    port = free_port()
    (tmp_path / "relay.yaml").write_text(CONFIGURATION.format(port=port))
    command = [need(NOSTR_RELAY) / "nostr-relay", "-c", "relay.yaml", "serve"]
    with subprocess.Popen(command, cwd=tmp_path) as process:
        try:
            wait_until(lambda: can_connect(port), "the relay listens")
            yield Relay(f"ws://127.0.0.1:{port}")
        finally:
            process.terminate()


def can_connect(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
