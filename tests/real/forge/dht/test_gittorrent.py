"""`gittorrent://` with stock git, `git http-backend` and a real DHT. The server counts the bytes of its packs."""

import os
from pathlib import Path

import pytest
from gateways import capture
from machines import Lan, commands_path, lan
from processes import wait_until
from real.internet import FORGE, GitServer, RealDht, dht, key_of, published, start_node, user
from real.parts import GITS, need

__all__ = ["dht", "lan"]

URL = f"gittorrent://{FORGE}/cjb/recursers"


def test_objects_come_from_peers(lan: Lan, dht: RealDht) -> None:
    server = GitServer(lan)
    ann, bob, carol = (user(lan[name], dht, **server.environ) for name in ("ann", "bob", "carol"))
    for machine, git in zip((bob, carol), GITS.values(), strict=True):
        machine.environ["PATH"] = os.pathsep.join([str(need(git)), commands_path()])
    # A git that records what clients send to Bob's node.
    spy = bob.home / "bin" / "git"
    spy.parent.mkdir()
    git = need(GITS["oldest"]) / "git"
    spy.write_text(f'#!/bin/sh\nGIT_TRACE_PACKET={bob.home}/heard exec {git} "$@"\n')
    spy.chmod(0o755)
    bob.environ["PATH"] = os.pathsep.join([str(spy.parent), bob.environ["PATH"]])
    first, second, _ = map(start_node, (ann, bob, carol))

    assert "everything comes from the server: no peer has these commits" in ann.ok(f"git clone {URL}").err
    assert server.sent_bytes() > 2_000_000
    published(ann)
    assert f"mirror of https://{FORGE}/cjb/recursers, in the DHT" in ann.ok("megalfs repo list").out

    assert f"2 of 2 branches and tags came from {key_of(ann)}" in bob.ok(f"git clone {URL}.git/").err
    published(bob)
    first.stop()
    assert f"came from {key_of(bob)}" in carol.ok(f"git clone {URL} && git -C recursers fsck").err
    assert server.sent_bytes() == 0

    # A fetch tells the peer only of commits from the remote, never of an unpublished one.
    old, secret = carol.ok(
        "cd recursers && git commit -qm secret --allow-empty && git rev-parse HEAD^ HEAD"
    ).out.split()
    new = server.commit(100_000)
    bob.ok("git -C recursers pull")
    wait_until(lambda: new in carol.ok(f"megalfs repo find {URL} --json").out, "bob's mirror has the commit")
    server.sent_bytes()
    assert "1 of 1 branches and tags came from" in carol.ok("git -C recursers fetch").err
    assert server.sent_bytes() == 0
    heard = (bob.home / "heard").read_text()
    assert f"upload-pack< have {old}" in heard
    assert secret not in heard
    assert carol.run(f"git -C .megalfs/repos/mirrors/*.git cat-file -e {secret}").code

    # The peer lags: no ref of the server points to its head. It also offers a commit that the server does not know.
    planted = bob.ok(
        "cd .megalfs/repos/mirrors/*.git && git branch planted $(git commit-tree -m planted main^{tree})"
        " && git rev-parse planted"
    ).out.strip()
    second.stop()
    start_node(bob)
    published(bob)
    server.commit(300_000)
    assert "the rest comes from the server" in carol.ok(f"git clone {URL} lagging && git -C lagging fsck").err
    assert 300_000 < server.sent_bytes() < 302_000
    assert carol.run(f"git -C lagging cat-file -e {planted}").code

    # The peer offers commits that it does not have.
    bob.ok("find .megalfs/repos/mirrors/*.git/objects -type f -size +50k -delete")
    assert "did not deliver" in carol.ok(f"git clone {URL} lied && git -C lied fsck").err
    assert server.sent_bytes() > 2_400_000
    assert not bob.ok("megalfs repo remove recursers && megalfs repo list").out


def test_only_public_repositories_are_looked_up_or_mirrored(lan: Lan, dht: RealDht) -> None:
    server = GitServer(lan)
    ann = user(lan["ann"], dht, **server.environ)
    bob = user(lan["bob"], dht, GIT_SSL_CAINFO=server.environ["GIT_SSL_CAINFO"])
    node, _ = start_node(ann), start_node(bob)
    private, with_login = (
        server.machine.home / "cjb/recursers.git/private",
        URL.replace("//", "//ann:secret@"),
    )
    with capture(dht.machine) as packets:
        assert "not in the setting mirror_hosts" in bob.ok(f"git clone {URL}").err
        assert "shallow or partial" in ann.ok(f"git clone --depth 1 {URL} shallow").err
        private.touch()
        said = ann.ok(f"git clone {with_login}").err
        assert "does not show this repository without a login" in said
        published(ann, 0)
    assert b"2:roi1e" not in packets[0], "a client sent a query"
    assert not ann.ok("megalfs repo list").out + bob.ok("megalfs repo list").out

    private.unlink()
    with capture(dht.machine) as packets:
        said += ann.ok(f"git clone {with_login} public").err
        published(ann)
    assert b"2:roi1e" in packets[0]
    assert "secret" not in said + node.err + ann.ok("megalfs repo list --json").out
    private.touch()
    node.stop()
    start_node(ann)
    wait_until(lambda: not ann.ok("megalfs repo list").out, "the mirror is removed")


@pytest.mark.parametrize("git_bin", GITS, indirect=True)
def test_git_works_as_with_the_server_itself(lan: Lan, git_bin: Path) -> None:
    server = GitServer(lan)
    ann = user(lan["ann"], PATH=os.pathsep.join([str(git_bin), commands_path()]), **server.environ)
    plain = f"https://{FORGE}/cjb/recursers"
    assert (
        "everything comes from the server: no node runs here"
        in ann.ok(f"git clone gittorrent::{plain} a").err
    )
    assert ann.ok("git -C a config remote.origin.lfsurl").out == f"{plain}.git/info/lfs\n"
    assert ann.ok(f"git ls-remote --symref {URL}").out == ann.ok(f"git ls-remote --symref {plain}").out

    count = "git rev-list --count HEAD"
    done = ann.ok(
        f"git clone -q --depth 1 {URL} b && cd b && git tag && {count} && git fetch -q --deepen 2 && {count}"
        f" && git fetch -q --unshallow && {count}"
    )
    assert (done.out.split(), done.err) == (["v1", "1", "3", "5"], "")
    server.sent_bytes()
    ann.ok(f"git clone -n --filter=blob:none {URL} c")
    assert server.sent_bytes() < 10_000
    assert ann.ok("cd c && git checkout -q main && git remote && ls | wc -l").out.split() == ["origin", "5"]

    ann.ok("cd a && git commit -qm a --allow-empty && git push origin main main:topic")
    refused = ann.run("cd b && git commit -qm b --allow-empty && git push")
    assert (refused.code, "fetch first" in refused.err) == (1, True)
    ann.ok(
        "cd b && git fetch && git push --force-with-lease origin main && git push origin :topic"
        " && git push --dry-run origin main:no"
    )
    assert ann.ok(f"git ls-remote --heads {plain}").out.split() == [
        ann.ok("git -C b rev-parse HEAD").out.strip(),
        "refs/heads/main",
    ]

    server.machine.ok(
        "git init -q --object-format=sha256 cjb/new && git -C cjb/new commit -qm one --allow-empty"
    )
    assert len(ann.ok(f"git clone -q gittorrent://{FORGE}/cjb/new && git -C new rev-parse HEAD").out) == 65
    for url in ("file:///tmp/a", "ext::true", "--upload-pack=true"):
        assert "needs a repository on a server" in ann.run(f"git ls-remote 'gittorrent::{url}'").err
