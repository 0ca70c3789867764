"""Notes between running nodes are written offline, and reach every node once the network is back."""

import json

import pytest
from machines import Lan, Machine, lan
from processes import wait_until

__all__ = ["lan"]

FAST = {"MEGALFS_GOSSIP_INTERVAL_S": "0.5", "MEGALFS_DURABLE": "false"}  # the sync interval stays at a minute
WITHIN_S = 5.0
PATCHES = "refs/patches/"
FIND = "cd ~/.megalfs/repos && find . -path '*/refs/patches/*'"


def subjects(machine: Machine, *argv: str) -> list[str]:
    done = machine.ok(f"megalfs {' '.join(argv or ['issue'])} --json", cwd=machine.home / "tiny")
    return sorted(json.loads(line)["subject"] for line in done.out.splitlines())


def set_link(machine: Machine, state: str) -> None:
    """Sets the machine's only interface down or up."""
    links = machine.ok("ip -o link").out.splitlines()
    device = next(line.split()[1].rstrip(":").partition("@")[0] for line in links if " lo:" not in line)
    machine.ok(f"ip link set {device} {state}")


def test_notes_written_offline_sync_after_reconnecting(lan: Lan) -> None:
    """Bob works offline. Ann gets his notes moments after he reconnects, and answers him."""
    ann, bob, carol = (lan.make(name, environ=FAST) for name in ("ann", "bob", "carol"))
    for machine in (ann, bob, carol):
        machine.ok(
            f"git config --global user.name {machine.name.title()}; git config --global user.email x@example.invalid"
        )
    ann.ok("git init -q -b main first && git -C first commit -q --allow-empty -m First")
    ann.ok("git clone -q --bare first tiny.git && megalfs repo add tiny.git")
    key = ann.ok("megalfs auth show -q").out.strip()
    owner = ann.start("megalfs node start", until="serving")
    ann.ok(f"git clone -q p2p://{key}/tiny.git")
    carols_key = carol.ok("megalfs auth init -q").out.strip()
    carol.start(f"megalfs node start --bootstrap-node {key}@ann:9000", until="serving")
    contributor = bob.start(f"megalfs node start --bootstrap-node {carols_key}@carol:9000", until="serving")
    ann.ok("megalfs issue new -m Before", cwd=ann.home / "tiny")
    bob.ok(f"git clone -q 'p2p://{key}/tiny.git?addr=ann:9000' tiny")
    wait_until(lambda: subjects(bob) == ["Before"], "the earlier issue arrives with the clone")

    set_link(bob, "down")
    (short,) = bob.ok("megalfs issue new -m Tunnel", cwd=bob.home / "tiny").out.split()
    bob.ok(f"megalfs issue comment {short} -m Dark", cwd=bob.home / "tiny")
    bob.ok("git commit -q --allow-empty -m Lamp && megalfs patch open", cwd=bob.home / "tiny")
    bob.ok("git clone -q --bare tiny mine.git && megalfs repo add mine.git")
    bobs_key = bob.ok("megalfs auth show -q").out.strip()
    bob.ok(f"git push -q p2p://{bobs_key}/mine.git HEAD:lamp", cwd=bob.home / "tiny")
    assert "refs/heads/lamp new" in bob.ok("megalfs repo log mine").out
    assert subjects(bob) == ["Before", "Tunnel"]
    assert subjects(ann) == ["Before"]
    set_link(bob, "up")
    wait_until(lambda: subjects(ann) == ["Before", "Tunnel"], "Ann has Bob's issue", timeout_s=WITHIN_S * 4)
    wait_until(lambda: subjects(ann, "patch") == ["Lamp"], "Ann has Bob's patch", timeout_s=WITHIN_S * 4)
    assert "    Dark" in ann.ok(f"megalfs issue show {short}", cwd=ann.home / "tiny").out
    carol.ok(
        f"git clone -q 'p2p://{bobs_key}/mine.git?addr=bob:9000' mine && git -C mine rev-parse origin/lamp"
    )
    ann.ok("megalfs issue new -m After", cwd=ann.home / "tiny")
    wait_until(lambda: "After" in subjects(bob), "Bob has Ann's new issue", timeout_s=WITHIN_S * 4)

    # Carol's node follows Ann's repositories. It gets Bob's patch while Ann is offline, and passes it to her
    # while Bob is offline.
    def statuses(machine: Machine) -> list[str]:
        done = machine.run("megalfs patch --repo tiny --all --json")
        return [json.loads(line)["status"] for line in done.out.splitlines()] if done.code == 0 else []

    owner.stop()
    bob.ok("echo fixed > fix && git add fix && git commit -q -m Fix", cwd=bob.home / "tiny")
    (patch,) = bob.ok("megalfs patch open", cwd=bob.home / "tiny").out.split()
    wait_until(
        lambda: f"{PATCHES}{patch}" in carol.run(f"cat ~/.megalfs/repos/*.git/packed-refs; {FIND}").out,
        "Carol has the patch",
    )
    contributor.stop()
    ann.start(f"megalfs node start --bootstrap-node {carols_key}@carol:9000", until="serving")
    fetch = f"git fetch -q origin {PATCHES}{patch}"
    wait_until(lambda: ann.run(fetch, cwd=ann.home / "tiny").code == 0, "Ann has the patch")
    ann.ok("git merge -q FETCH_HEAD && git push -q", cwd=ann.home / "tiny")
    wait_until(
        lambda: statuses(carol) == ["merged", "merged"], "Carol's list says merged", timeout_s=WITHIN_S * 4
    )
    listing = "git ls-remote origin 'refs/patches/*'"
    wait_until(lambda: ann.ok(listing, cwd=ann.home / "tiny").out == "", "the merged patches have no refs")


WRITE = """
import time
from pathlib import Path
from megalfs.forge.board.core.drafts import issue, sign
from megalfs.forge.board.note_authors import load_note_author
from megalfs.forge.repos.table import Repos
from megalfs.engine.store.root import Root

root = Root.open(Path.home() / ".megalfs", create=False)
repos = Repos(root)
(repo,) = [each for each in repos.all() if each.name == "tiny"]
author = load_note_author(root, root.identity.load_or_create_key())
known = [note for note in repos.notes(repo).all() if note.pubkey == author.pubkey]
before = len(known)
for number in range(500):
    draft = issue(str(number), [])
    known.append(sign(author, draft, repo=repo.id, common=[], known=known, now=int(time.time())))
assert repos.notes(repo).take([note.encode() for note in known[before:]]) == 500
"""


@pytest.mark.long
def test_three_nodes_that_go_offline_in_turn_converge_on_one_board(lan: Lan) -> None:
    """As the simulation in forge/board/core, with real nodes and links: each node writes a thousand notes."""
    ann, bob, carol = people = [lan.make(name, environ=FAST) for name in ("ann", "bob", "carol")]
    ann.ok("git config --global user.name A; git config --global user.email x@example.invalid")
    ann.ok("git init -q -b main tiny && cd tiny && git commit -q --allow-empty -m First && megalfs repo add")
    key = ann.ok("megalfs auth show -q").out.strip()
    ann.start("megalfs node start", until="serving")
    for machine in (bob, carol):
        machine.start(f"megalfs node start --bootstrap-node {key}@ann:9000", until="serving")
        machine.ok(f"git clone -q 'p2p://{key}/tiny.git'")
        wait_until(
            lambda machine=machine: machine.run("megalfs issue --repo tiny").code == 0,  # type: ignore[misc]
            "the repository is known",
        )
    for away in (*people, *people):
        set_link(away, "down")
        (away.home / "write.py").write_text(WRITE)
        away.ok("python write.py")
        set_link(away, "up")

    def boards() -> set[str]:
        return {machine.ok("megalfs issue --repo tiny --all --json").out for machine in people}

    wait_until(
        lambda: len(boards()) == 1 and boards().pop().count("\n") == 3000, "equal boards", timeout_s=300
    )
