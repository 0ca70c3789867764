"""Limits of the DHT's cache, of announcements, of mirrors and of peers. `tests/real` has the real DHT."""

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from helpers_p2p import P2pNode
from nodes import until

from megalfs.config import Settings
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.root import Root
from megalfs.errors import NotAuthorisedError, PolicyError, SpaceError, TemporaryError
from megalfs.forge.dht import gittorrent_peers
from megalfs.forge.dht.core.dht import DhtItem, commit_target
from megalfs.forge.dht.core.server_urls import ServerUrl
from megalfs.forge.dht.dht_cache import DhtCache
from megalfs.forge.dht.dht_listing import Listed, chosen_targets, listing
from megalfs.forge.dht.mirrors import Mirrors
from megalfs.forge.dht.public_check import check_public
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.shared import shared_refs
from megalfs.forge.repos.table import Repos
from megalfs.syntax.hostport import HostPort

ANN = SigningKey(b"a" * 32)


def test_an_older_card_never_replaces_a_newer_one(tmp_path: Path) -> None:
    start, nodes = [HostPort("router", 6881)], {HostPort("10.0.0.1", 6881): bytes(20)}
    new, cache = DhtItem.signed(ANN, 2, b"new"), DhtCache(tmp_path, start)
    cache.put_card([new])
    cache.save(nodes)
    cache = DhtCache(tmp_path, start)
    cache.put_card([DhtItem.signed(ANN, 1, b"old")])
    assert (cache.card(new.target), cache.nodes) == ([new], nodes)
    assert not DhtCache(tmp_path, [HostPort("private", 6881)]).nodes
    (tmp_path / "dht.json").write_bytes(b"{\xff")
    assert not DhtCache(tmp_path, start).card(new.target)


def test_heads_are_announced_before_tags() -> None:
    ids = tuple(f"{number:040}" for number in range(3000))
    large = Listed(RepoId(bytes(32)), (b"l" * 20,), ids[:2500], ())
    small = Listed(RepoId(bytes(32)), (b"s" * 20,), ids[2500:2502], ids[2600:])
    assert len(chosen_targets([small])) == 1 + 2 + 64
    chosen = chosen_targets([large, small])
    assert len(chosen) == 2000
    assert small.targets & set(chosen) == {b"s" * 20, *map(commit_target, small.heads)}


def test_a_mirror_follows_its_server_and_expires(tmp_path: Path) -> None:
    user, url = P2pNode(tmp_path), ServerUrl.parse("https://ann:secret@example.org/tiny")
    clone = user.repository() / ".git"
    refs = shared_refs(clone)
    with closing(Repos(Root.open(user.megalfs.root, create=False))) as repos:
        mirrors = Mirrors(repos)
        with pytest.raises(SpaceError):
            mirrors.fill(url, refs, clone, ca_file="", bytes_max=10)
        mirrors.fill(url, refs | {"refs/heads/not-cloned": "1" * 40}, clone, ca_file="", bytes_max=10**6)
        (listed,) = listing(repos, ANN.public, lambda _: None)
        assert listed.targets == {url.target, *map(commit_target, refs.values())}, (
            "with the annotated tag's own id"
        )
        later = {"refs/heads/main/renamed": user.head(clone, "HEAD^")}
        mirrors.fill(url, later, clone, ca_file="", bytes_max=10**6)
        (mirror,) = mirrors.all()
        assert (shared_refs(mirror.path), mirror.url.text) == (later, "https://example.org/tiny")
        for days in (29, 31):
            mirrors.sweep(mirror.fetched_at + days * 86400)
            assert mirror.path.exists() is (days < 30)


def test_a_mirror_is_checked_again_if_the_node_starts_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    user, url = P2pNode(tmp_path), ServerUrl.parse("https://127.0.0.1/tiny")
    clone = user.repository() / ".git"
    answers = iter([TemporaryError("no network"), NotAuthorisedError("private now")])

    async def check(*_: object, **__: object) -> None:
        raise next(answers)

    async def review(mirrors: Mirrors) -> None:
        peers = gittorrent_peers.GittorrentPeers(Settings(), mirrors, Mock(is_on=True), lambda: None)
        peers.start()
        await until(lambda: not listed.path.exists())
        await peers.close()

    monkeypatch.setattr(gittorrent_peers, "check_public", check)
    monkeypatch.setattr("megalfs.forge.dht.core.dht.RETRY_S", 0.01)
    with closing(Repos(Root.open(user.megalfs.root, create=False))) as repos:
        mirrors = Mirrors(repos)
        mirrors.fill(url, shared_refs(clone), clone, ca_file="", bytes_max=10**6)
        (listed,) = mirrors.all()
        asyncio.run(review(mirrors))


@pytest.mark.parametrize("text", ["http://127.0.0.1/a", "ssh://127.0.0.1/a", "git://127.0.0.1/a"])
def test_only_https_is_public(text: str) -> None:
    with pytest.raises(PolicyError, match="https"):
        asyncio.run(check_public(ServerUrl.parse(text), mirror_hosts=["127.0.0.1"], ca_file=""))


@pytest.mark.parametrize(("block", "reason"), [(b"", "too slow"), (b"x" * 11, "sync_bytes_max")])
def test_a_silent_or_endless_peer_is_dropped(
    block: bytes, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read() -> bytes:
        return block or await asyncio.Future()

    async def fetch() -> None:
        await gittorrent_peers.LimitedPipe(SimpleNamespace(read=read, write=None, finish=None), 10).read()

    monkeypatch.setattr(gittorrent_peers, "SILENCE_S_MAX", 0.01)
    with pytest.raises(TemporaryError, match=reason):
        asyncio.run(fetch())
