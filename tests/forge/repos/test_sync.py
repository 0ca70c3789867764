"""A node's sync loops survive odd branch names, damaged repositories, clocks that jump and errors at a bad moment."""

import asyncio
import json
import shutil
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from helpers_p2p import P2pNode
from msgspec.structs import replace
from nodes import until
from processes import ask

from megalfs.config import load
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import NotFoundError
from megalfs.forge.board import note_sync
from megalfs.forge.board.bridges import relays
from megalfs.forge.repos import sync
from megalfs.forge.repos.core.announcements import NodeBody, RepoBody
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.core.sync import Step
from megalfs.forge.repos.gossip import GossipDriver
from megalfs.forge.repos.known_nodes import KnownNode
from megalfs.forge.repos.repo_queue import RepoQueue
from megalfs.forge.repos.shared import DEFAULT_BRANCH, head_of
from megalfs.git.gitcmd import run_git
from megalfs.remotes.service import RepoLayer


@pytest.mark.parametrize(
    ("name", "expected"), [(b"caf\xe9", DEFAULT_BRANCH), ("topic\u3000".encode(), "refs/heads/topic\u3000")]
)
def test_any_branch_may_be_checked_out(tmp_path: Path, name: bytes, expected: str) -> None:
    run_git(tmp_path, "init", "--quiet", "--bare")
    (tmp_path / "HEAD").write_bytes(b"ref: refs/heads/" + name + b"\n")
    assert head_of(tmp_path) == expected


def test_a_repository_may_be_removed_during_its_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    repos = MagicMock()
    repos.find.side_effect = [MagicMock(path=""), None]
    monkeypatch.setattr(sync, "next_step", lambda *_: Step.FETCH)
    monkeypatch.setattr(sync.RepoSync, "_fetch_and_apply", AsyncMock())
    monkeypatch.setattr(sync, "SyncSchedule", MagicMock())
    syncing = sync.RepoSync(MagicMock(), repos, MagicMock(), on_met=Mock(), on_copied=Mock(), on_moved=Mock())
    with pytest.raises(NotFoundError, match="removed"):
        asyncio.run(syncing._bring(MagicMock(), is_asked=False))


def test_the_relay_of_a_removed_repository_is_not_dialled(monkeypatch: pytest.MonkeyPatch) -> None:
    repos, relay = MagicMock(), MagicMock()
    repos.relays.return_value, repos.find.return_value = [relay], None
    monkeypatch.setattr(relays, "connect_relay", MagicMock(side_effect=AssertionError))
    syncing = relays.RelaySync(*[MagicMock()] * 4, repos, AsyncMock())
    syncing._news[relay] = asyncio.Event()
    asyncio.run(syncing._stay_connected(relay))
    relays.connect_relay.assert_not_called()


def test_a_damaged_repository_hides_no_other(tmp_path):
    with closing(P2pNode(tmp_path)) as ann:
        for name in ("broken", "deleted", "good"):
            ann.share(ann.repository(name, commits=1))
        (tmp_path / "broken/.git/config").write_text("[core")
        shutil.rmtree(tmp_path / "deleted")
        listed = ann.megalfs.ok("repo", "list").out
        assert all(text in listed for text in ("bad config", "no longer at its path", "good did:repo:"))
        assert ask(ann.start().running.address, f"/v1/object/{ann.head(tmp_path / 'good')}").status == 200


def test_queued_work_is_repeated_after_an_unexpected_error(monkeypatch):
    monkeypatch.setattr("megalfs.forge.repos.core.sync.RETRY_S_MIN", 0.01)
    work = AsyncMock(side_effect=[RuntimeError("can't start new thread"), None, None])

    async def run():
        node = MagicMock(now=asyncio.get_running_loop().time, settings=MagicMock(sync_interval_s=60))
        queue, tasks = RepoQueue(node.settings, node.now, "patches", work), Tasks()
        queue.add("one")
        queue.add("two")
        tasks.keep_running(queue.run)
        await until(lambda: work.await_count == 3)
        await tasks.close()

    asyncio.run(run())
    assert [call.args[0] for call in work.await_args_list] == ["one", "two", "one"]


def test_only_another_network_makes_all_notes_due(monkeypatch):
    monkeypatch.setattr(note_sync, "RETRY_S_MIN", 0)
    monkeypatch.setattr(note_sync, "watch_network", watch := MagicMock())
    notes = note_sync.NoteSync(*[MagicMock()] * 9)
    notes._wake, networks = MagicMock(), ["home", "home", "home", "office", "office"]

    async def look(_):
        watch.call_args.args[0]()
        return networks.pop(0)

    monkeypatch.setattr(asyncio, "to_thread", look)
    watch.side_effect = lambda changed: changed() or MagicMock()
    with pytest.raises(IndexError):
        asyncio.run(notes._follow_network())
    assert notes._wake.set.call_count == 2


# Gossip recovers when NTP sets back a clock that was ahead.


KEYS = [SigningKey(bytes([number]) * 32) for number in (1, 2)]
REPOS = [RepoBody(RepoId.of("a" * 40, key.public), "tiny", "", "a" * 40, 1, "0" * 64) for key in KEYS]
NODE = NodeBody("node", (), (), "full", "0.1", "0" * 64)


class Pair:
    """Two neighbours with separate clocks. Each announces a repository."""

    def __init__(self, monkeypatch, ahead_s):
        self.now, self.ahead_s, self.turn, self.frames = 1.8e9, ahead_s, 0, []
        monkeypatch.setattr("megalfs.forge.repos.gossip._now", self.clock)
        monkeypatch.setattr(GossipDriver, "_send", lambda *sent: self.frames.append((1 - self.turn, sent[2])))
        settings = load(flags={}, environ={})
        self.nodes = [
            GossipDriver(
                key, settings, bootstrap=(), dial=Mock(), describe_self=lambda _: NODE, rng=Random(0)
            )
            for key in KEYS
        ]
        for number in (0, 1):
            self.on(number).gossip.connected(self.clock(), KEYS[1 - number].public)
            self.on(number).announce(REPOS[number])

    def clock(self):
        return self.now + self.ahead_s[self.turn]

    def on(self, number):
        self.turn = number
        return self.nodes[number]

    def run(self):
        for number in (0, 1) * 3:
            self.now += 5
            self.on(number).tick()
            while self.frames:
                to, frame = self.frames.pop(0)
                node = self.on(to)
                node._perform(node.gossip.receive(self.clock(), KEYS[1 - to].public, frame))


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("ahead_s", [(900, 0), (7200, 0), (366 * 86400, 0), (7200, 7200)])
def test_neighbours_agree_soon_after_a_clock_was_set_back(monkeypatch, ahead_s, is_removed):
    pair, own = Pair(monkeypatch, ahead_s), replace(REPOS[0], is_removed=is_removed)
    pair.run()
    pair.ahead_s = 0, 0
    if is_removed:
        pair.on(0).announce(own)
    pair.run()
    for node in pair.nodes:
        assert {each.body for each in node.gossip.known("repo")} == {own, REPOS[1]}
        assert [each.time / 1000 for each in node.gossip.known("node")] == pytest.approx(
            [pair.now] * 2, abs=10
        )


# What a node reports about the nodes that it knows.


def test_a_neighbour_with_a_slow_clock_is_not_stale() -> None:
    near, far = (SigningKey(bytes([number]) * 32).public for number in range(2))
    layer = MagicMock()
    layer.p2p.options.alias = "ann"
    layer.p2p.gossip = MagicMock(interval_s=20, gossip=MagicMock(peers=[near], counters={}))
    layer.p2p.nodes.return_value = [KnownNode(key, "", (), (), "full", "1", 1000) for key in (near, far)]
    answer = asyncio.run(RepoLayer._nodes(layer, MagicMock()))
    assert [node["stale"] for node in json.loads(answer.text or "")["nodes"]] == [False, True]
