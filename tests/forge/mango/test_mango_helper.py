"""What mango refuses before it asks a chain."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from megalfs.config import Settings
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, PolicyError
from megalfs.forge.mango.account import MangoAccount
from megalfs.forge.mango.contract import ContractState
from megalfs.forge.mango.local_repository import LocalRepository
from megalfs.forge.mango.push import MangoPush, RefUpdate
from megalfs.forge.repos.shared import add_repository
from megalfs.forge.repos.table import Repos
from megalfs.git.gitcmd import run_git


def test_a_repository_that_was_shared_while_empty_stays_private(tmp_path: Path) -> None:
    root, bare, clone = Root.open(tmp_path / "root", create=True), tmp_path / "bare.git", tmp_path / "clone"
    own = root.identity.load_or_create_key().public
    run_git(None, "init", "--quiet", "--bare", bare)
    run_git(None, "init", "--quiet", clone)
    with closing(Repos(root)) as repos:
        add_repository(repos, own, bare, readers=[own])
    tree = run_git(clone, "mktree").decode().strip()
    author = [("user.name", "Ann"), ("user.email", "ann@example.org")]
    main, orphan, unrelated = (
        run_git(clone, "commit-tree", "-m", text, tree, settings=author).decode().strip() for text in "abc"
    )
    run_git(clone, "push", "--quiet", bare, f"{main}:refs/heads/main", f"{orphan}:refs/heads/pages")
    account = Mock(root_path=root.path, root=lambda: root, secret=lambda: b"\1" * 32)
    push = MangoPush(account, Mock(), LocalRepository(clone / ".git", tmp_path), ContractState({}, 0))

    def run(tip: str) -> dict[str, str]:
        return push.run([RefUpdate("refs/heads/main", tip, False)], is_atomic=False, is_dry_run=True)

    for tip in (main, orphan):
        with pytest.raises(PolicyError, match="this repository is private"):
            run(tip)
    assert run(unrelated) == {}


@pytest.mark.parametrize("make", [Path.mkdir, lambda path: path.write_bytes(b"http://m\xfcnchen:8545")])
def test_an_unreadable_chain_file_is_named(tmp_path, make):
    (tmp_path / "mango").mkdir()
    make(tmp_path / "mango" / "0x12.chain")
    with pytest.raises(MegalfsError, match=r"0x12\.chain"):
        MangoAccount(tmp_path, Settings(), {}, print).contract("0x12")
