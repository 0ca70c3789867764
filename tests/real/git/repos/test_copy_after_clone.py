"""A node keeps a copy of a cloned repository, even if the owner cannot send its state at once."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing

import pytest
from helpers_p2p import P2pNode
from processes import READY_S_MAX, wait_until

from megalfs.errors import TemporaryError
from megalfs.git.helpers.helper_socket import LocalApi
from megalfs.git.repos import sync
from megalfs.git.repos.transfer import BundleTransfer


@pytest.fixture
def people(tmp_path):
    with closing(P2pNode(tmp_path / "ann")) as ann, closing(P2pNode(tmp_path / "bob")) as bob:
        yield ann, bob


@pytest.mark.parametrize("is_private", [False, True])
def test_a_clone_before_the_first_state_gets_a_copy(people, monkeypatch, is_private):
    """The first bundle of a large repository takes minutes."""
    ann, bob = people
    bundled, publish = threading.Event(), sync.publish_repository
    monkeypatch.setattr(sync, "publish_repository", lambda *args: bundled.wait() and publish(*args))
    ann.share(path := ann.repository(), *["--reader", bob.key] * is_private)
    with ann.in_process():
        try:
            bob.start("-vv").git("clone", "-q", ann.url(), "work")
            wait_until(lambda: "no state of" in bob.running.err, "Bob asks too early")
        finally:
            bundled.set()
        bob.until_commit("tiny", ann.head(path))


@pytest.mark.parametrize("is_removed", [False, True])
def test_an_outage_after_a_clone_only_delays_the_copy(people, monkeypatch, is_removed):
    """A removal during the outage stays in force."""
    ann, bob = people
    repo = ann.start().share(ann.repository())
    ann.megalfs.ok("repo", "sync")
    asked, is_back, ended = (threading.Event() for _ in range(3))
    ask_states, follow = BundleTransfer.ask_states, LocalApi._follow

    async def fails_once(*args):
        if asked.is_set():
            return await ask_states(*args)
        asked.set()
        await asyncio.to_thread(is_back.wait, READY_S_MAX)
        raise TemporaryError("timed out")

    async def recorded(*args):
        await follow(*args)
        ended.set()

    monkeypatch.setattr(BundleTransfer, "ask_states", fails_once)
    monkeypatch.setattr(LocalApi, "_follow", recorded)
    with bob.in_process():
        bob.git("clone", "-q", ann.url(), "work")
        wait_until(asked.is_set, "the first request")
        if is_removed:
            bob.megalfs.ok("issue", cwd=bob.directory / "work")  # lists the repository
            bob.megalfs.ok("repo", "remove", repo)
        is_back.set()
        wait_until(ended.is_set, "the last request")
        assert list(bob.repos()) == ([] if is_removed else ["tiny"])
