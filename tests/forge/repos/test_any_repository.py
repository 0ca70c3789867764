"""Nodes copy any repository that git accepts: odd ref names, tags of any object, old histories.

Owner and copy are functions of one process here, so each test starts git and no node.
"""

import asyncio
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from helpers_p2p import AUTHOR

from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import IntegrityError, NotFoundError, UsageError
from megalfs.forge.repos import owner, push_log, smart_http
from megalfs.forge.repos.bundles import apply_bundles, make_mirror
from megalfs.forge.repos.core.refs import object_format
from megalfs.forge.repos.owner import publish_repository
from megalfs.forge.repos.shared import add_repository, not_copied, place_to_clone, refs_stamp, shared_refs
from megalfs.forge.repos.table import Repos
from megalfs.git.gitcmd import run_git


def git(path: Path, script: str) -> str:
    """Runs a shell script with git commands in a repository, and returns its output."""
    environ = {"PATH": os.environ["PATH"], "HOME": str(path), "GIT_CONFIG_NOSYSTEM": "1", **AUTHOR}
    environ["GIT_CONFIG_PARAMETERS"] = "'safe.bareRepository=all'"
    done = subprocess.run(
        ["bash", "-euc", script], cwd=path, env=environ, capture_output=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


Publish = Callable[[Path], Path]


@pytest.fixture
def publish(tmp_path: Path) -> Iterator[Publish]:
    """Shares a repository as it is now, brings the copy of another node to that state, and returns the copy."""
    root = Root.open(tmp_path / "root", create=True)
    own = root.identity.load_or_create_key().public

    def copied(path: Path) -> Path:
        repo = add_repository(repos, own, path)
        publish_repository(store, repos, repo)
        state = repos.states.newest(repo.id)[0].state
        copy = tmp_path / f"copy-of-{repo.name}"
        make_mirror(copy, object_format(state.root))
        paths = [blob.places[0].path for bundle in state.bundles if (blob := store.find(bundle.oid))]
        apply_bundles(copy, paths, state)
        assert shared_refs(copy) == state.refs == shared_refs(Path(repo.path))
        return copy

    with Store(root) as store, closing(Repos(root)) as repos:
        yield copied


@pytest.fixture
def work(tmp_path: Path) -> Path:
    """A work tree with two commits."""
    work = tmp_path / "work"
    work.mkdir()
    git(
        work,
        "git init -q -b main; echo 1 > f; git add f; git commit -qm one; echo 2 > f; git commit -qam two",
    )
    return work


def test_refs_of_every_kind(work: Path, publish: Publish) -> None:
    """Branches and tags are copied, whatever they point to. Notes, stashes, replacements and grafts are not."""
    git(
        work,
        """
        git branch Topic; git branch topic; git branch deep/-x; git branch größe; git branch dot./x
        git branch 'odd$(x);&|<>"#%'; git branch 'wide\u3000and\u200djoined'
        git branch "$(printf 'long%.0s' $(seq 50))/$(printf 'long%.0s' $(seq 50))"
        git symbolic-ref refs/heads/alias refs/heads/main
        git symbolic-ref refs/heads/dangling refs/heads/nowhere
        git tag light; git tag -a -m a first; git tag -a -m a of-tag first
        git tag tree 'HEAD^{tree}'; git tag -a -m a tree-too 'HEAD~^{tree}'
        git tag blob HEAD:f; git tag -a -m a blob-too HEAD~:f
        git notes add -m remark; echo 3 > f; git stash -q
        git replace HEAD HEAD~; git rev-parse HEAD > .git/info/grafts; git checkout -q --detach
        """,
    )
    copy = publish(work)
    assert len(shared_refs(copy)) == 17
    assert not not_copied(work)
    assert git(copy, "git rev-list --count main").strip() == "2"
    git(copy, "git fsck --strict")
    git(work, "git tag -d tree; git tag tree HEAD; git commit -q --allow-empty -m three; git branch -f topic")
    publish(work)


def test_a_branch_becomes_a_directory_and_a_directory_a_branch(work: Path, publish: Publish) -> None:
    git(work, "git branch topic; git branch deep/x")
    publish(work)
    git(
        work,
        "git branch -qD topic deep/x; git commit -qam three --allow-empty; git branch topic/a; git branch deep",
    )
    assert set(shared_refs(publish(work))) == {"refs/heads/main", "refs/heads/topic/a", "refs/heads/deep"}


OLD = """
    raw() { printf "$(printf %s "$1" | sed 's/../\\\\x&/g')"; }
    write() { git hash-object -w -t $1 --literally --stdin; }
    directory=$( (printf '100644 f\\0'; raw $(git rev-parse main:f)) | write tree)
    tree=$( (printf '040000 d\\0'; raw $directory) | write tree)
    commit=$(printf "tree $tree\\nauthor $author\\ncommitter Ann<a@example.invalid> 1 -700\\n\\nx\\n" | write commit)
    git update-ref refs/heads/old $commit
"""


def test_an_old_history(work: Path, publish: Publish) -> None:
    """Objects as tools wrote them before 2015 are accepted, as on forges. Other fsck errors are refused."""
    git(work, f"author='Ann <a@example.invalid>1 -700'; {OLD}")
    publish(work)
    git(work, f"author='Ann 1 -700'; {OLD}")
    with pytest.raises(IntegrityError, match="missingEmail"):
        publish(work)


def test_refs_that_copies_omit_are_reported(work: Path, publish: Publish) -> None:
    git(work, "git update-ref $'refs/heads/latin-\\xe4' HEAD; git branch 'turned-\u202e'")
    assert set(shared_refs(publish(work))) == {"refs/heads/main"}
    assert not_copied(work).startswith(
        "copies omit 2 refs whose names other nodes refuse: 'refs/heads/latin-"
    )


def test_a_repository_with_alternates_is_copied(work: Path, publish: Publish) -> None:
    git(work, "git clone -q --shared . ../borrower; cd ../borrower; echo > g; git add g; git commit -qm own")
    publish(work.parent / "borrower")


def test_a_linked_work_tree_is_copied(work: Path, publish: Publish) -> None:
    git(work, "git worktree add -q ../second")
    assert "refs/heads/second" in shared_refs(publish(work.parent / "second"))


@pytest.mark.parametrize("option", ["--depth=1", "--filter=blob:none"])
def test_a_clone_that_lacks_objects_is_refused(work: Path, publish: Publish, option: str) -> None:
    git(
        work,
        f"git config uploadpack.allowFilter true; git clone -q --no-checkout {option} file://$PWD ../part",
    )
    with pytest.raises(UsageError, match=r"its history is incomplete|some of its files are missing"):
        publish(work.parent / "part")


def test_head_of_clones(work: Path, publish: Publish) -> None:
    """Clones start on the shared branch, whatever the owner checks out. Refs that git moves are noticed."""
    publish(work)
    place = place_to_clone(work / ".git")
    before = refs_stamp(work / ".git")
    git(work, "git switch -qc trial")
    assert run_git(place, "symbolic-ref", "HEAD") == b"refs/heads/main\n"
    assert refs_stamp(work / ".git") != before
    git(work, "git branch -qm main trunk")
    assert run_git(publish(work), "symbolic-ref", "HEAD") == b"refs/heads/trial\n"


def test_reftable(work: Path, publish: Publish) -> None:
    """Refs are in one file that only git reads. `git init` will use this format from version 3.0 on."""
    if "migrate" not in git(work, "git refs -h 2>&1 || true"):
        pytest.skip("reftable needs git 2.46 or newer")
    git(work, "[ -d .git/reftable ] || git refs migrate --ref-format=reftable; git branch 'it/is'")
    copy = publish(work)
    place, before = place_to_clone(work / ".git"), refs_stamp(work / ".git")
    git(work, "git switch -qc trial")
    assert run_git(place, "symbolic-ref", "HEAD") == b"refs/heads/main\n"
    assert refs_stamp(work / ".git") != before
    assert len(shared_refs(publish(work))) == 3
    assert run_git(copy, "symbolic-ref", "HEAD") == b"refs/heads/main\n"
    git(work, "git refs migrate --ref-format=files; git switch -qc more")
    publish(work)
    assert run_git(place, "symbolic-ref", "HEAD") == b"refs/heads/main\n"


def test_a_rename_or_removal_during_a_new_state_stays(tmp_path: Path, work: Path, monkeypatch) -> None:
    root = Root.open(tmp_path / "root", create=True)
    own, make_bundle = root.identity.load_or_create_key().public, owner.make_bundle

    def publish_during(command: Callable[[], object]) -> None:
        monkeypatch.setattr(owner, "make_bundle", lambda *a, **k: (command(), make_bundle(*a, **k))[1])
        publish_repository(store, repos, repos.find(repo_id))

    with Store(root) as store, closing(Repos(root)) as repos:
        repo_id = add_repository(repos, own, work, name="first").id
        publish_during(lambda: add_repository(repos, own, work, name="second", description="new"))
        row = repos.find(repo_id)
        assert (row.name, row.description, row.size > 0) == ("second", "new", True)
        assert publish_repository(store, repos, row).state.name == "second"
        git(work, "git commit -q --allow-empty -m three")
        with pytest.raises(NotFoundError):
            publish_during(lambda: repos.remove(repo_id))
        assert repos.find(repo_id) is None
        assert not list(repos.bundles.iterdir()), "no bundle of a removed repository is served"


def test_a_branch_may_be_deleted_while_its_bundle_is_made(work, publish, monkeypatch):
    git(work, "git branch topic")
    make_bundle = owner.make_bundle

    def late(*arguments):
        git(work, "git update-ref -d refs/heads/topic")
        return make_bundle(*arguments)

    monkeypatch.setattr(owner, "make_bundle", late)
    assert list(shared_refs(publish(work))) == ["refs/heads/main"]


def test_a_check_parses_no_old_or_foreign_pushes(work, publish, tmp_path, monkeypatch):
    """A starting node checks every repository, and parsing a full log takes a second."""
    publish(work)
    root = Root.open(tmp_path / "root", create=False)
    with closing(Repos(root)) as repos:
        lines = f"2020-01-01T00:00:00Z {repos.all()[0].id} old\n2999-01-01T00:00:00Z did:repo:other new\n"
    push_log.push_log(root).write_text(lines)
    monkeypatch.setattr(push_log, "_parse", pytest.fail)
    publish(work)


# A clone over HTTP needs only options that the oldest supported git has.


def test_refs_are_listed_with_an_option_of_git_2_31(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(smart_http, "for_asker", AsyncMock(return_value=MagicMock(path="/repo")))
    monkeypatch.setattr(smart_http, "place_to_clone", Path)
    server = MagicMock(_run=AsyncMock())
    asyncio.run(smart_http.SmartHttp._refs(server, MagicMock(query={"service": "git-upload-pack"})))
    assert "--advertise-refs" in server._run.call_args.args[2]
