"""A persona publishes no commit that identifies its user, on any path."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import PolicyError, TemporaryError
from megalfs.forge.personas import Persona, create_persona
from megalfs.forge.repos.owner import publish_repository
from megalfs.forge.repos.push_log import push_log
from megalfs.forge.repos.server import GitServing
from megalfs.forge.repos.shared import add_repository
from megalfs.forge.repos.table import Repos
from megalfs.git.gitcmd import run_git
from megalfs.remotes import gittorrent_helper, remote_helper

GHOST = "ghost <ghost@persona.invalid> 1700000000 +0000"
BOB = "Bob <bob@example.org> 1700000000 +0000"
SIGNATURE = "-----BEGIN SSH SIGNATURE-----\n U1NIU0lH\n -----END SSH SIGNATURE-----\n"


@pytest.fixture
def ghost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Persona:
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    return create_persona(tmp_path / "root", "ghost", None)


@pytest.fixture
def git_dir(tmp_path: Path) -> Path:
    run_git(tmp_path, "init", "--quiet", "tiny")
    return tmp_path / "tiny" / ".git"


@pytest.fixture
def store(ghost: Persona) -> Iterator[Store]:
    with Store(Root.open(ghost.path, create=False)) as opened:
        yield opened


def write(git_dir: Path, kind: str, text: str) -> str:
    return run_git(git_dir, "hash-object", "-w", "-t", kind, "--stdin", stdin=text.encode()).decode().strip()


def commit(git_dir: Path, author: str, parent: str = "", *, header: str = "", message: str = "text") -> str:
    """Writes a commit, and moves main to it."""
    head = f"tree {write(git_dir, 'tree', '')}\n" + (parent and f"parent {parent}\n")
    oid = write(git_dir, "commit", f"{head}author {author}\ncommitter {author}\n{header}\n{message}\n")
    run_git(git_dir, "update-ref", "refs/heads/main", oid)
    return oid


def test_the_node_signs_no_state_with_a_later_commit_of_the_user(
    ghost: Persona, git_dir: Path, store: Store
) -> None:
    first = commit(git_dir, GHOST)
    with closing(Repos(store.root)) as repos:
        repo = add_repository(repos, ghost.key, git_dir.parent)
        assert publish_repository(store, repos, repo)
        for author in (BOB, GHOST.replace("+0000", "+0900")):
            commit(git_dir, author, first)
            with pytest.raises(PolicyError, match=r"1 commit has a name other than ghost.*git rebase"):
                publish_repository(store, repos, repo)
        assert repos.refs(repo.id) == {"refs/heads/main": first}
        commit(git_dir, GHOST, first)
        assert publish_repository(store, repos, repo)


def test_the_node_publishes_the_patches_and_pushes_of_others(
    ghost: Persona, git_dir: Path, store: Store
) -> None:
    first = commit(git_dir, GHOST)
    with closing(Repos(store.root)) as repos:
        repo = add_repository(repos, ghost.key, git_dir.parent)
        patch = commit(git_dir, BOB, first)
        run_git(git_dir, "update-ref", "refs/patches/a3f09c1", patch)
        assert publish_repository(store, repos, repo)
        pushed = commit(git_dir, BOB, patch)
        line = f"2026-01-01T00:00:00Z {repo.id} refs/heads/main {patch} {pushed} {ghost.key}\n"
        push_log(store.root).write_text(line)
        assert publish_repository(store, repos, repo)


def test_the_node_serves_no_later_commit_of_the_user(ghost: Persona, git_dir: Path, store: Store) -> None:
    first = commit(git_dir, GHOST)
    with closing(Repos(store.root)) as repos:
        repo = add_repository(repos, ghost.key, git_dir.parent)
        serving = GitServing(store.root, repos, Mock(), ghost.key, pushed=Mock())
        serving.check_place(repo)
        commit(git_dir, BOB, first)
        with pytest.raises(TemporaryError, match="not published yet"):
            serving.check_place(repo)


def test_a_signature_needs_a_key_of_the_persona(ghost: Persona, git_dir: Path) -> None:
    plain = commit(git_dir, GHOST, message="gpgsig is only a word here")
    ghost.check_commits(git_dir, [plain])
    signed = commit(git_dir, GHOST, header=f"gpgsig {SIGNATURE}")
    tag = write(git_dir, "tag", f"object {plain}\ntype commit\ntag v1\ntagger {GHOST}\n\nv1\n{SIGNATURE}")
    for tip in (signed, tag):
        with pytest.raises(PolicyError, match="is signed"):
            ghost.check_commits(git_dir, [tip])
    run_git(None, "config", "--file", ghost.gitconfig, "user.signingKey", "ghost.pub")
    ghost.check_commits(git_dir, [signed, tag])


def test_a_push_to_a_git_server_is_checked(
    ghost: Persona, git_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public, commands = commit(git_dir, BOB), []

    def server(_url: str, command: str, *_: str, **__: object) -> tuple[int, bytes]:
        commands.append(command)
        return 0, f"{public}\trefs/heads/main\n".encode() if command == "ls-remote" else b""

    monkeypatch.setenv("GIT_DIR", str(git_dir))
    monkeypatch.setattr(remote_helper, "choose_root", lambda _: ghost.path)
    monkeypatch.setattr(gittorrent_helper, "git_with_server", server)
    remote = gittorrent_helper.ServerRemote("origin", "gittorrent://git.invalid/ann/tiny")
    remote.list_refs(for_push=True)
    commit(git_dir, BOB, public)
    with pytest.raises(PolicyError, match="1 commit has a name other than ghost"):
        remote.push(["+refs/heads/main:refs/heads/main"])
    assert "push" not in commands
    commit(git_dir, GHOST, public)
    remote.push(["refs/heads/main:refs/heads/main", ":refs/heads/old"])
    assert "push" in commands
