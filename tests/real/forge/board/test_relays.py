"""A third-party Nostr relay carries a repository's issues to other programs, and brings their notes back."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from helpers_p2p import P2pNode
from processes import wait_until
from real.nostr_relay import Relay, nostr, relay

__all__ = ["relay"]


@pytest.fixture
def ann(tmp_path: Path) -> Iterator[P2pNode]:
    ann = P2pNode(tmp_path / "ann")
    yield ann
    ann.close()


@pytest.fixture
def bob(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "bob", GIT_SSL_NO_VERIFY="1")) as bob:
        yield bob


def test_issues_sync_with_a_third_party_relay(ann: P2pNode, relay: Relay) -> None:
    work = ann.repository()
    ann.share(work)
    ann.start()

    def issue(*argv: str) -> list[dict[str, Any]]:
        return ann.megalfs.ok(*argv, "--json", cwd=work).records

    issue("issue", "new", "-m", "Before")
    issue("repo", "relay", "add", relay.url, "--kind-111")
    issue("issue", "new", "-m", "After")
    wanted = [111, 111, 111, 1621, 1621, 30617, 30618]
    wait_until(lambda: [each["kind"] for each in relay.events()] == wanted, "all is on the relay")
    events = relay.events()
    assert all(nostr.Event.from_json(json.dumps(each)).verify() for each in events)
    place = f"30617:{events[0]['pubkey']}:tiny"
    broadcasts = [{tag[0]: tag[1] for tag in each["tags"]} for each in events if each["kind"] == 111]
    assert {(each["a"], each["t"], each["c"]) for each in broadcasts} == {
        ("update", "origin", ann.head(work)),
        ("issue", "origin", ann.head(work)),
    }
    assert {each.get("i") for each in broadcasts} == {None, "Before", "After"}
    for name in "pntauc":  # relays find events by tags of one letter
        assert len(relay.events(**{f"#{name}": [broadcasts[0][name]]}, kinds=[111])) >= 1, name

    afar = relay.write(1621, "It breaks", ["a", place], ["subject", "From afar"])
    relay.write(1111, "And more", ["E", afar], ["K", "1621"])
    url = ["u", f"p2p://{ann.key}/pack/tiny.git"]
    relay.write(
        111, "", ["k", "tiny"], ["t", "origin"], ["a", "issue"], url, ["c", "1de1c6f"], ["i", "As before"]
    )

    def heard() -> bool:
        found = [each for each in issue("issue") if each["id"] == afar]
        return bool(found) and [each["text"] for each in found[0]["comments"]] == ["And more"]

    def subjects() -> set[str]:
        return {each["subject"] for each in issue("issue")}

    wait_until(heard, "Ann has what was written elsewhere")
    wait_until(lambda: subjects() == {"Before", "After", "From afar", "As before"}, "kind 111 as well")
    assert len(relay.events()) == len(wanted) + 3


def test_a_node_learns_of_new_commits_from_a_relay(ann: P2pNode, relay: Relay, tmp_path: Path) -> None:
    """Bob has cloned, and the relay is his only source of news about Ann's commits."""
    work = ann.repository()
    ann.share(work)
    ann.start()
    bob = P2pNode(tmp_path / "bob", MEGALFS_SYNC_INTERVAL_S="60")
    with closing(bob.start()):
        bob.git("clone", "-q", ann.url(), "tiny")
        bob.until("tiny", here=True, seq=1)
        ann.commit(work, "new.txt", "new\n")
        ann.until("tiny", seq=2)
        for node, where in ((ann, work), (bob, bob.directory / "tiny")):
            node.megalfs.ok("repo", "relay", "add", relay.url, "--kind-111", cwd=where)
        bob.until("tiny", here=True, seq=2)


def test_patches_of_other_programs(ann: P2pNode, relay: Relay) -> None:
    """Patches as ngit writes them: mails with the tags needed to reproduce the same commits."""
    work = ann.repository()
    ann.share(work)
    ann.start()
    ann.megalfs.ok("repo", "relay", "add", relay.url, cwd=work)
    wait_until(lambda: len(relay.events()) == 2, "the repository is announced on Nostr")
    place = ["a", f"30617:{relay.events()[0]['pubkey']}:tiny"]
    ann.git("clone", "-q", work, "theirs")
    theirs, base = ann.directory / "theirs", ann.head(work)
    tips = [ann.commit(theirs, "fix.txt", "one\n"), ann.commit(theirs, "fix.txt", "one\ntwo\n")]

    def mail(commit: str, *tags: list[str]) -> str:
        text = ann.git("format-patch", "-1", "--stdout", commit, cwd=theirs).out
        facts = ann.git("log", "-1", "--format=%P%n%an%n%ae%n%at%n%B", commit, cwd=theirs).out
        parent, name, address, seconds, message = facts.split("\n", 4)
        person = [name, address, seconds, "0"]
        exact = [["commit", commit], ["parent-commit", parent], ["description", message[:-1]]]
        people = [["author", *person], ["committer", *person], ["commit-pgp-sig", ""]]
        return relay.write(1617, text, place, *exact, *people, *tags)

    first = mail(tips[0], ["t", "root"])
    mail(tips[1], ["e", first, "", "root"], ["e", first, "", "reply"])

    def refs() -> str:
        return ann.git("for-each-ref", "--format=%(objectname) %(refname)", "refs/patches", cwd=work).out

    wait_until(lambda: refs() == f"{tips[1]} refs/patches/{first[:7]}\n", "the author's commit ids")
    (record,) = ann.megalfs.ok("patch", "--json", cwd=work).records
    assert (record["subject"], record["tip"], record["base"]) == ("change fix.txt", tips[1], base)
    assert ann.megalfs.ok("patch", "merge", first[:7], cwd=work).out.startswith(f"{first[:7]} merged")
    assert ann.head(work) == tips[1]


def test_a_patch_whose_commits_are_on_a_server(ann: P2pNode, bob: P2pNode, relay: Relay) -> None:
    """Bob offers a commit that he pushed to a server. The location is only his claim; the commit is signed."""
    work = ann.repository()
    ann.share(work)
    bob.git("clone", "-q", work, "theirs")
    tip = bob.commit(bob.directory / "theirs", "fix.txt", "one\n")
    bob.share(bob.directory / "theirs", "--name", "tiny")
    bob.start()
    ann.start("--bootstrap-node", bob.bootstrap)
    ann.megalfs.ok("repo", "relay", "add", relay.url, cwd=work)
    wait_until(lambda: len(relay.events()) == 2, "the repository is announced on Nostr")
    place = ["a", f"30617:{relay.events()[0]['pubkey']}:tiny"]
    assert bob.running is not None
    clone = ["clone", "ext::touch evil", f"https://{bob.running.address}/tiny.git"]
    offered = relay.write(1618, "Please", place, ["subject", "One"], ["c", tip], clone)
    wait_until(lambda: "One" in ann.megalfs.ok("patch", cwd=work).out, "Ann sees it")
    ann.megalfs.environ |= {"GIT_SSL_NO_VERIFY": "1"}
    done = ann.megalfs.ok("patch", "merge", offered[:7], cwd=work)
    assert ann.head(work) == tip, done.err

    # The first commit shows that his repository is a fork of hers, so she gets the reports made there.
    wait_until(lambda: len(ann.megalfs.ok("repo", "list", "--json").records) == 2, "the fork is known")
    fork = ["u", f"p2p://{bob.key}/pack/tiny.git"]
    relay.write(
        111, "", ["k", "tiny"], ["t", "fork"], ["a", "issue"], fork, ["c", tip[:7]], ["i", "In a fork"]
    )
    wait_until(lambda: "In a fork" in ann.megalfs.ok("issue", cwd=work).out, "Ann has it")


def test_an_invalid_event_hides_no_other(ann: P2pNode, relay: Relay) -> None:
    """Another client has copied the tag that binds Ann's Nostr key to her node. Relays do not check that tag."""
    work = ann.repository()
    ann.share(work)
    ann.start()
    ann.megalfs.ok("repo", "relay", "add", relay.url, cwd=work)
    ann.megalfs.ok("issue", "new", "-m", "Crash", cwd=work)
    wait_until(lambda: bool(relay.events(kinds=[1621])), "the issue is on the relay")
    (issue,) = relay.events(kinds=[1621])
    relay.write(1621, "With her tags", *issue["tags"])
    relay.write(1111, "Here too", ["E", issue["id"]], ["K", "1621"])
    wait_until(lambda: "Here too" in ann.megalfs.ok("issue", "--json", cwd=work).out, "the comment arrives")
    assert len(ann.megalfs.ok("issue", "--json", cwd=work).records) == 1


@pytest.mark.parametrize("url", ["ws://[::1", "ws://127.0.0.1:70000"])
def test_a_malformed_url_is_refused(ann: P2pNode, url: str) -> None:
    ann.share(work := ann.repository())
    assert ann.megalfs.run("repo", "relay", "add", url, cwd=work).code == 2
