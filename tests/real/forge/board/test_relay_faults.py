"""The sync with a Nostr relay recovers from faults of the relay and of this machine."""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from helpers_p2p import P2pNode
from processes import wait_until
from real.nostr_relay import Relay, relay

from megalfs.forge.board.bridges import nostr, relays
from megalfs.forge.repos import owner

__all__ = ["relay"]

pytestmark = pytest.mark.parametrize("relay", ["nostr-sdk"], indirect=True)


@pytest.fixture
def ann(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "ann")) as ann:
        yield ann


def test_an_event_that_the_relay_cannot_store_blocks_no_other(
    ann: P2pNode, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Faulty(nostr.NostrConnection):
        is_broken = True

        def __init__(self, socket: Any) -> None:
            super().__init__(socket)
            self._send, socket.send_str = socket.send_str, self._refuse

        async def _refuse(self, text: str, **options: Any) -> None:
            if self.is_broken and "Too odd" in text:
                await self._heard.put(json.dumps(["OK", json.loads(text)[1]["id"], False, "error: no index"]))
            else:
                await self._send(text, **options)

    def listed() -> str:
        return ann.megalfs.ok("repo", "relay", "list", cwd=work).out

    monkeypatch.setattr(nostr, "NostrConnection", Faulty)
    monkeypatch.setattr(nostr, "SLOW", nostr.Patience(0.0, tries_min=2, pause_s_max=0.0))
    ann.share(work := ann.repository())
    with ann.in_process():
        for subject in ("Too odd", "Plain"):
            ann.megalfs.ok("issue", "new", "-m", subject, cwd=work)
        ann.megalfs.ok("repo", "relay", "add", relay.url, cwd=work)
        wait_until(lambda: len(relay.events(kinds=[1621, 30618])) == 2, "the other issue and the branches")
        wait_until(lambda: "no index" in listed(), "the refusal is shown")
        Faulty.is_broken = False
        wait_until(lambda: len(relay.events(kinds=[1621])) == 2, "the issue is sent again")
        wait_until(lambda: "no index" not in listed(), "the refusal is forgotten")


def test_branches_are_replaced_after_the_clock_was_set_back(
    ann: P2pNode, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit_at(now: float) -> None:
        monkeypatch.setattr(owner, "time", SimpleNamespace(time=lambda: now))
        branch = ["refs/heads/main", ann.commit(work, "new.txt", ann.head(work))]
        wait_until(lambda: any(branch in each["tags"] for each in relay.events()), "the relay has the commit")

    ann.share(work := ann.repository())
    with ann.in_process():
        ann.megalfs.ok("repo", "relay", "add", relay.url, cwd=work)
        commit_at(time.time() + 300)
        commit_at(time.time())


def test_notes_that_a_fast_clock_hid_arrive_when_it_is_set_back(
    ann: P2pNode, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    ahead_s, readings = 7200, []

    def now() -> int:
        readings.append(int(time.time()) + ahead_s)
        return readings[-1]

    monkeypatch.setattr(relays, "_now", now)
    ann.share(work := ann.repository())
    with ann.in_process():
        ann.megalfs.ok("repo", "relay", "add", relay.url, cwd=work)
        wait_until(lambda: len(readings) > 1 and bool(relay.events()), "the first sync is over")
        relay.write(1621, "", ["a", f"30617:{relay.events()[0]['pubkey']}:tiny"], ["subject", "From afar"])
        ahead_s = 1200  # the right time, 20 minutes later
        wait_until(lambda: "From afar" in ann.megalfs.ok("issue", cwd=work).out, "the issue arrives")
