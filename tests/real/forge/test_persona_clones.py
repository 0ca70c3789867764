"""Work on a persona's clone never uses the key, name or address of its user."""

import hashlib
import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from processes import Done, wait_until

from megalfs.engine.api import PULL_PORTS


@pytest.fixture
def ann(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "ann")) as made:
        yield made.start()


@pytest.fixture
def bob(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "bob")) as made:
        made.git("config", "--global", "user.name", "Bob")
        yield made


@pytest.fixture
def ghost(bob: P2pNode) -> str:
    """The key of Bob's persona."""
    return str(bob.megalfs.ok("persona", "new", "ghost", "--json").records[0]["key"])


def test_a_submodule_belongs_to_the_persona(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    allow, top = ("-c", "protocol.p2p.allow=always"), ann.repository()
    ann.share(ann.repository("lib"), "--reader", ghost)
    ann.git(*allow, "submodule", "add", ann.url("lib.git"), "modules/lib", cwd=top)
    ann.git("commit", "-m", "lib", cwd=top)
    ann.share(top)
    bob.git(*allow, "clone", "--recurse-submodules", ann.url().replace("//", f"//{ghost}@"), "clone")
    bob.git("-C", "clone", "worktree", "add", "../second")
    bob.git(*allow, "-C", "second", "submodule", "update", "--init")
    for tree in ("clone", "second"):
        assert bob.git("-C", f"{tree}/modules/lib", "config", "user.name").out == "ghost\n"


def typed(user: P2pNode, *argv: str, cwd: str = "") -> Done:
    """Runs a command without `--root`, which would choose the identity."""
    done = subprocess.run(
        ["megalfs", *argv],
        cwd=user.directory / cwd,
        env=user.git_environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return Done(done.returncode, done.stdout, done.stderr)


def test_a_clone_that_is_named_from_outside(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    top, content = ann.repository(), b"large" * 1000
    oid = hashlib.sha256(content).hexdigest()
    stored = top / ".git" / "lfs" / "objects" / oid[:2] / oid[2:4] / oid
    stored.parent.mkdir(parents=True)
    stored.write_bytes(content)
    (top / ".gitattributes").write_text("*.bin filter=lfs\n")
    ann.commit(
        top,
        "large.bin",
        f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {len(content)}\n",
    )
    ann.share(top, "--reader", ghost)
    bob.git("clone", "--no-tags", ann.url().replace("//", f"//{ghost}@"), "clone")
    bob.repository("own")

    pulled = typed(bob, "pull", "clone/large.bin", "--wait-peers", "2")
    assert pulled.code == 0, pulled.err
    assert "different identities" in typed(bob, "pull", "clone", "own").err
    for directory, key in (("clone", ghost), ("own", bob.key)):
        assert typed(bob, "repo", "add", directory, "--json").records[0]["creator"] == key


def test_git_follows_a_later_socks_setting(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    """Ann is on loopback, so the servers are never dialled."""

    def proxy(clone: str) -> str:
        return bob.git("-C", clone, "config", "http.proxy", ok=False).out.strip().rpartition("@")[2]

    ann.share(ann.repository())
    url, settings = ann.url().replace("//", f"//{ghost}@"), bob.megalfs.root / "personas/ghost/persona.toml"
    bob.git("clone", url, "old")
    bob.git("clone", url, "variable", MEGALFS_SOCKS="127.0.0.1:9250")
    settings.write_text('socks = "127.0.0.1:9050"\n')
    bob.git("clone", url, "new")
    assert proxy("old") == proxy("new") == "127.0.0.1:9050"
    settings.write_text('socks = "127.0.0.1:9150"\n')
    bob.megalfs.ok("--persona", "ghost", "auth", "show")
    assert proxy("old") == proxy("new") == "127.0.0.1:9150"
    assert proxy("variable") == "127.0.0.1:9250"


def test_repo_clone_makes_a_clone_of_the_persona(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    ann.share(ann.repository())
    bob.megalfs.serve("--persona", "ghost", "node", "start", "--bootstrap-node", ann.bootstrap)
    wait_until(lambda: not bob.megalfs.run("--persona", "ghost", "repo", "clone", "tiny").code, "the clone")
    assert bob.git("-C", "tiny", "config", "user.name").out == "ghost\n"


def test_no_issue_is_signed_with_another_key_than_the_origins(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    def new(*argv: str) -> Done:
        return typed(bob, "issue", "new", "-m", "bug", *argv, cwd="clone")

    ann.share(ann.repository())
    bob.git("clone", ann.url().replace("//", f"//{bob.key}@"), "clone")
    assert new().code == 0
    url = ann.url().replace("p2p://", f"megalfs://{ghost}@")
    bob.git("-C", "clone", "remote", "set-url", "origin", url)
    assert "does not belong" in new().err
    assert new("--persona", "ghost").code == 0
    shutil.rmtree(bob.megalfs.root / "personas")
    assert new().code == new("--repo", "tiny").code == 3
    assert "does not belong" in typed(bob, "issue", "--repo", url).err


@pytest.mark.parametrize("command", ["lfs node", "pull"])
def test_a_persona_leaves_the_usual_ports_free(ann: P2pNode, bob: P2pNode, ghost: str, command: str) -> None:
    def ports() -> list[int]:
        texts = [path.read_text() for path in root.rglob("[!.]*.json")]
        return [json.loads(text)["http_port"] for text in texts if "http_port" in text]

    root = bob.megalfs.root / "personas/ghost"
    (root / "persona.toml").write_text('discover = false\nlisten = "127.0.0.1:0"\n')
    argv = command.split()
    if command == "pull":
        (ann.directory / "file").write_text("text")
        argv += [str(ann.megalfs.ok("publish", "file", "--json").records[0]["link"]), "--linger", "60"]
    bob.megalfs.start("--persona", "ghost", *argv)
    wait_until(ports, "it listens")
    assert ports()[0] not in PULL_PORTS


@pytest.mark.parametrize("option", ["--reference", "--bundle-uri"])
def test_a_clone_that_begins_with_objects(ann: P2pNode, bob: P2pNode, ghost: str, option: str) -> None:
    ann.share(top := ann.repository())
    ann.git("bundle", "create", "all.bundle", "--all", cwd=top)
    clone = "clone", f"{option}={top if option == '--reference' else top / 'all.bundle'}"
    bob.git(*clone, ann.url().replace("p2p://", f"megalfs://{ghost}@"), "ghosts")
    assert bob.git("-C", "ghosts", "config", "user.name").out == "ghost\n"
    bob.git(*clone, ann.url(), "own", MEGALFS_SOCKS="127.0.0.1:9050")
    bob.git("-C", "own", "fetch", MEGALFS_SOCKS="127.0.0.1:9150")
    assert bob.git("-C", "own", "config", "http.proxy").out == "socks5h://127.0.0.1:9050\n"


def test_a_refused_repository_stays_the_users(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    ann.share(ann.repository())
    bob.git("clone", ann.url().replace("//", f"//{ghost}@"), "clone")
    bob.git("clone", "--no-tags", ann.url(), "public")
    mine = bob.repository("mine")
    refused = typed(bob, "repo", "add", "../mine", cwd="clone")
    assert refused.code == 10
    assert typed(bob, "repo", "add", "../public", "--name", "a/b", cwd="clone").code
    for name in ("mine", "public"):
        assert bob.git("-C", name, "config", "user.name").out == "Bob\n"

    bob.git(*shlex.split(refused.err.partition("in it: git ")[2].partition(";")[0]), cwd=mine)
    assert typed(bob, "repo", "add", "../public", cwd="clone").code == 0
    for name in ("mine", "public"):
        assert bob.git("-C", name, "config", "user.name").out == "ghost\n"


def test_repo_clone_gives_git_the_socks_server(ann: P2pNode, bob: P2pNode) -> None:
    ann.share(ann.repository())
    bob.megalfs.environ["MEGALFS_SOCKS"] = "127.0.0.1:9050"  # never dialled: Ann is on loopback
    bob.start("--bootstrap-node", ann.bootstrap)
    wait_until(lambda: not bob.megalfs.run("repo", "clone", "tiny").code, "the clone")
    assert bob.git("-C", "tiny", "config", "http.proxy", ok=False).out == "socks5h://127.0.0.1:9050\n"


@pytest.mark.parametrize("is_in_url", [True, False])
def test_a_clone_keeps_its_persona_when_the_root_moves(ann, bob, ghost, is_in_url):
    ann.share(ann.repository())
    bob.git("clone", ann.url().replace("//", f"//{ghost}@"), "clone")
    if not is_in_url:
        bob.git("-C", "clone", "remote", "set-url", "origin", ann.url())
    moved = bob.megalfs.root.rename(bob.directory / "moved")
    assert bob.git("-C", "clone", "config", "user.name").out == "ghost\n"
    for refused in (bob.git("-C", "clone", "fetch", ok=False), typed(bob, "auth", "show", cwd="clone")):
        assert refused.code
        assert "belongs to the persona ghost" in refused.err
    bob.git_environ["MEGALFS_ROOT"] = str(moved)
    bob.git("-C", "clone", "fetch")
    assert ghost in typed(bob, "auth", "show", cwd="clone").out
