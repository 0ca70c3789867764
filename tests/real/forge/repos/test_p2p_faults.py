"""A fake peer that lies: older and forged states, two states at once, truncated and altered bundles."""

import socket
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from helpers_fake_peer import FakePeer, make_peer, signed_repo, victim
from helpers_p2p import P2pNode
from processes import wait_until

from megalfs.engine.protocol.signing import SigningKey
from megalfs.forge.repos.core import gossip
from megalfs.forge.repos.core.announcements import NodeBody, announce, announce_state, parse_announcement
from megalfs.forge.repos.core.bundle_protocol import CHUNK_BYTES
from megalfs.forge.repos.core.gossip_frames import Announce, DigestFrame
from megalfs.forge.repos.core.repo_state import SignedState
from megalfs.syntax.hostport import HostPort

__all__ = ["make_peer", "victim"]


def faults(node: P2pNode) -> dict[str, str]:
    return {str(each["peer"]): str(each["reason"]) for each in node.repos()["theirs"]["faults"]}  # type: ignore[attr-defined]


def test_a_peer_that_serves_an_older_or_forged_state_is_reported(
    victim: P2pNode, make_peer: Callable[[str], FakePeer]
) -> None:
    owner, older, forger = make_peer("owner"), make_peer("older"), make_peer("forger")
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    one = signed_repo(owner, victim)
    two = signed_repo(owner, victim, seq=2, previous=one.hash, description="newer")
    owner.states = [one.encode(), two.encode()]
    owner.join(victim)
    owner.say(announce_state(one))
    owner.say(announce_state(two))
    victim.until("theirs", seq=2, here=True)
    for peer, texts in ((older, [one.encode()]), (forger, [two.encode().replace(b"newer", b"never")])):
        peer.states = texts
        peer.join(victim)
        peer.claim(two)
    wait_until(lambda: len(victim.megalfs.ok("node", "list").out.splitlines()) >= 4, "all peers are known")
    wait_until(lambda: _sync_asks(victim, one, older, forger), "both were asked")
    assert faults(victim)[str(older.key)] == "served an older state"
    assert faults(victim)[str(forger.key)].startswith("served a forged state")
    assert str(owner.key) not in faults(victim)
    record = victim.repos()["theirs"]
    assert (record["seq"], record["description"]) == (2, "newer")
    # A rollback by gossip is refused as well.
    older.say(announce_state(one))
    victim.megalfs.ok("repo", "sync")
    assert victim.repos()["theirs"]["seq"] == 2


def _sync_asks(victim: P2pNode, signed: SignedState, *peers: FakePeer) -> bool:
    victim.megalfs.ok("repo", "sync", signed.state.repo)
    return all("state" in peer.asked for peer in peers)


def test_equivocation_is_kept_shown_and_ended_by_a_state_that_names_both(
    victim: P2pNode, make_peer: Callable[[str], FakePeer]
) -> None:
    owner = make_peer("owner")
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    left = signed_repo(owner, victim)
    right = signed_repo(owner, victim, description="another story")
    owner.states = [left.encode()]
    owner.join(victim)
    owner.say(announce_state(left))
    victim.until("theirs", here=True)
    owner.say(announce_state(right))
    wait_until(lambda: len(victim.repos()["theirs"]["equivocation"]) == 2, "the proof is shown")  # type: ignore[arg-type]
    assert victim.repos()["theirs"]["equivocation"] == sorted([left.hash, right.hash])
    wait_until(lambda: str(owner.key) in faults(victim), "the fault is recorded, after the proof")
    assert faults(victim)[str(owner.key)] == "signed two states that contradict each other"
    assert "EQUIVOCATION" in victim.megalfs.ok("repo", "list").out
    # Neither state is followed, nor a successor of only one of them. The proof survives a restart.
    owner.say(announce_state(signed_repo(owner, victim, seq=2, previous=left.hash, description="on")))
    victim.stop()
    victim.start()
    assert victim.repos()["theirs"]["description"] == ""
    assert len(victim.repos()["theirs"]["equivocation"]) == 2  # type: ignore[arg-type]
    owner.join(victim)
    both = (left.hash, right.hash)
    owner.say(announce_state(signed_repo(owner, victim, seq=3, previous=left.hash, conflicts=both)))
    victim.until("theirs", seq=3, equivocation=[])


def test_a_gap_is_followed_only_with_the_chain(victim: P2pNode, make_peer: Callable[[str], FakePeer]) -> None:
    owner = make_peer("owner")
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    one = signed_repo(owner, victim)
    two = signed_repo(owner, victim, seq=2, previous=one.hash)
    three = signed_repo(owner, victim, seq=3, previous=two.hash)
    other = signed_repo(owner, victim, seq=2, previous="0" * 64)
    owner.states = [one.encode()]
    owner.join(victim)
    owner.say(announce_state(one))
    victim.until("theirs", seq=1, here=True)
    owner.states = [other.encode()]  # no chain from one to three
    owner.say(announce_state(three))
    wait_until(lambda: "state" in owner.asked, "the node requests the missing states")
    assert victim.repos()["theirs"]["seq"] == 1
    four = signed_repo(owner, victim, seq=4, previous=three.hash)
    owner.states = [two.encode(), three.encode(), four.encode()]
    owner.say(announce_state(four))
    victim.until("theirs", seq=4)


@pytest.mark.parametrize("fault", ["cut", "flipped"])
def test_a_bad_bundle_is_not_kept_and_a_good_one_is_fetched_later(
    victim: P2pNode, make_peer: Callable[[str], FakePeer], fault: str
) -> None:
    owner = make_peer("owner")
    signed = signed_repo(owner, victim)
    owner.cut_at, owner.flip_at = (CHUNK_BYTES, None) if fault == "cut" else (None, len(owner.bundle) // 2)
    owner.states = [signed.encode()]
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    owner.join(victim)
    owner.say(announce_state(signed))
    victim.until("theirs", seq=1, here=False)
    done = victim.megalfs.run("repo", "sync", signed.state.repo)
    assert done.code in {4, 5}, done.err
    bundles = victim.megalfs.root / "repos" / "bundles"
    assert [path for path in bundles.iterdir() if path.suffix == ".bundle"] == []
    assert not list(victim.directory.rglob("evil*"))
    if fault == "flipped":
        assert "not the one of the state" in faults(victim)[str(owner.key)]
    owner.cut_at = owner.flip_at = None
    victim.megalfs.ok("repo", "sync", signed.state.repo)
    record = victim.until("theirs", here=True)
    victim.git("fsck", "--strict", cwd=Path(str(record["path"])))
    # A verified bundle is never fetched again.
    count = owner.asked.count("bundle")
    victim.megalfs.ok("repo", "sync")
    assert owner.asked.count("bundle") == count


def sync_with_a_faulty_owner(
    victim: P2pNode,
    make_peer: Callable[[str], FakePeer],
    *,
    cut_at: int | None = None,
    flip_at: int | None = None,
) -> tuple[FakePeer, FakePeer]:
    """The victim ends up with a copy. It asks the faulty owner first, and then an honest peer."""
    owner, honest = make_peer("owner"), make_peer("honest")
    signed = signed_repo(owner, victim)
    honest.bundle = owner.bundle
    owner.cut_at, owner.flip_at = cut_at, flip_at
    for peer in (owner, honest):
        peer.states = [signed.encode()]
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    honest.join(victim)
    honest.claim(signed)
    wait_until(
        lambda: len(victim.megalfs.ok("node", "list").out.splitlines()) >= 2, "the honest peer is known"
    )
    owner.join(victim)
    owner.say(announce_state(signed))
    record = victim.until("theirs", here=True)
    victim.git("fsck", "--strict", cwd=Path(str(record["path"])))
    return owner, honest


def test_another_peer_is_used_after_a_corrupt_bundle(
    victim: P2pNode, make_peer: Callable[[str], FakePeer]
) -> None:
    owner, _ = sync_with_a_faulty_owner(victim, make_peer, flip_at=1000)
    assert "bundle" in owner.asked, "the owner was asked first"
    assert faults(victim) == {str(owner.key): "sent a bundle that is not the one of the state"}


@pytest.mark.parametrize("is_right", [True, False])
def test_an_interrupted_bundle_resumes_from_another_peer(
    victim: P2pNode, make_peer: Callable[[str], FakePeer], is_right: bool
) -> None:
    """The fetch resumes, or restarts if the first peer sent wrong bytes. The second peer is not blamed."""
    owner, honest = sync_with_a_faulty_owner(
        victim, make_peer, cut_at=2 * CHUNK_BYTES, flip_at=None if is_right else CHUNK_BYTES
    )
    assert owner.firsts == [0]
    assert honest.firsts == ([2] if is_right else [2, 0])
    assert faults(victim) == {}
    bundles = victim.megalfs.root / "repos" / "bundles"
    assert [path.suffix for path in bundles.iterdir()] == [".bundle"]


def test_a_slow_download_does_not_delay_our_own_commits(
    victim: P2pNode, make_peer: Callable[[str], FakePeer]
) -> None:
    owner = make_peer("owner")
    signed = signed_repo(owner, victim)
    owner.states, owner.pause_s = [signed.encode()], 25.0  # just below the silence timeout
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    owner.join(victim)
    owner.say(announce_state(signed))
    wait_until(lambda: "bundle" in owner.asked, "the owner's bundle is requested")
    path = victim.repository("mine")
    victim.share(path)
    victim.until("mine", seq=1)
    victim.commit(path, "more.txt", "x")
    victim.until("mine", seq=2)
    assert victim.repos()["theirs"]["here"] is False


def test_a_node_gossips_every_interval(victim: P2pNode, make_peer: Callable[[str], FakePeer]) -> None:
    """The digests show the configured interval (`FAST`). Each liveness announcement is newer than the last."""
    peer = make_peer("peer")
    victim.start("--no-discover")
    peer.join(victim)
    frames = peer.hear(count=12)
    digests = [each for each in frames if isinstance(each, DigestFrame)]
    assert len(digests) >= 3
    assert {each.interval_ms for each in digests} == {500}
    alive = [
        parse_announcement(each.payload, each.signature) for each in frames if isinstance(each, Announce)
    ]
    times = [each.time for each in alive if each.kind == "node"]
    assert len(times) >= 3
    assert times == sorted(set(times))


def test_gossip_cannot_make_a_node_dial_other_loopback_services(
    victim: P2pNode, make_peer: Callable[[str], FakePeer]
) -> None:
    liar, other = make_peer("liar"), make_peer("other")
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(tcp.getsockname())
        victim.start("--bootstrap-node", f"{other.key}@127.0.0.1:1")  # a dead address
        liar.join(victim)
        inner = HostPort(*tcp.getsockname())
        body = NodeBody(
            "other", (inner, HostPort("localhost", inner.port), other.addr), (), "full", "0", "0" * 64
        )
        liar.say(announce(other.private, int(time.time() * 1000), body))
        wait_until(lambda: "gossip" in other.asked, "the last of these addresses is dialled")
        victim.stop()  # the helper then tries the addresses that the node stored
        victim.git("ls-remote", f"p2p://{other.key.peer_id}/tiny.git", ok=False)
        assert "git-upload-pack" in other.asked
        for sock in (tcp, udp):
            sock.setblocking(False)
        with pytest.raises(BlockingIOError):
            tcp.accept()
        with pytest.raises(BlockingIOError):
            udp.recv(1)


def test_a_flood_of_keys_does_not_block_a_new_node(
    victim: P2pNode, make_peer: Callable[[str], FakePeer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossip, "ORIGINS_MAX", 500)
    peer, newcomer = make_peer("peer"), P2pNode(tmp_path / "newcomer")

    def known() -> str:
        return victim.megalfs.ok("node", "list").out

    with victim.in_process(), closing(newcomer):
        peer.join(victim)
        for number in range(gossip.ORIGINS_MAX + 100):
            body = NodeBody(f"flood{number}", (), (), "full", "0", "0" * 64)
            peer.say(announce(SigningKey(number.to_bytes(32, "big")), int(time.time() * 1000), body))
        wait_until(lambda: known().count("flood") > gossip.ORIGINS_MAX - 10, "the table is full")
        newcomer.start("--no-discover", "--bootstrap-node", victim.bootstrap, "--alias", "honest")
        wait_until(lambda: "honest" in known(), "the newcomer is known")


def test_a_state_whose_refs_are_not_in_its_bundles_changes_nothing(
    victim: P2pNode, make_peer: Callable[[str], FakePeer]
) -> None:
    owner = make_peer("owner")
    good = signed_repo(owner, victim)
    bad = signed_repo(
        owner, victim, seq=2, previous=good.hash, refs={**good.state.refs, "refs/heads/zzz": "1" * 40}
    )
    owner.states = [good.encode(), bad.encode()]
    victim.start("--bootstrap-node", f"{owner.key}@{owner.addr}")
    owner.join(victim)
    owner.say(announce_state(good))
    record = victim.until("theirs", here=True)
    owner.say(announce_state(bad))
    victim.until("theirs", seq=2, here=False)
    done = victim.megalfs.run("repo", "sync", good.state.repo)
    assert done.code == 4, done.err
    listed = victim.git("for-each-ref", "refs/heads", cwd=Path(str(record["path"]))).out
    assert "zzz" not in listed
    assert "main" in listed
