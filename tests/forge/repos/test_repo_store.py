"""The table of repositories: schema, migration, what is kept of states, forks and strangers."""

import sqlite3
from functools import cache
from pathlib import Path

import pytest
from msgspec.structs import replace

from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.reasons import EVERYONE, NOBODY
from megalfs.engine.store.repo_db import _MIGRATIONS, SCHEMA_VERSION, RepoDb
from megalfs.engine.store.root import Root
from megalfs.errors import BusyError, NotFoundError, PolicyError, StoreError
from megalfs.forge.repos import table as repos_module
from megalfs.forge.repos.core.repo_state import RepoState, SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.push_log import PushRecord, push_log, read_pushes
from megalfs.forge.repos.state_table import STATES_KEPT
from megalfs.forge.repos.table import Repo, Repos

OWNER = SigningKey(b"o" * 32)
ROOT = "1" * 40
ID = RepoId.of(ROOT, OWNER.public)


@pytest.fixture
def repos(tmp_path: Path) -> Repos:
    return Repos(Root.open(tmp_path / "root", create=True))


def state(seq: int, previous: str | None = None, **changes: object) -> SignedState:
    made = RepoState(
        name="tiny", root=ROOT, creator=OWNER.public, seq=seq, previous=previous, created=0, expires=1,
        branch="refs/heads/main", refs={"refs/heads/main": ROOT}, bundles=(),
    )  # fmt: skip
    return SignedState.sign(OWNER, replace(made, **changes))  # type: ignore[arg-type]


def columns(database: sqlite3.Connection, table: str) -> set[str]:
    return {row[1] for row in database.execute(f"PRAGMA table_info({table})")}


def test_tables_have_the_named_columns(repos: Repos, tmp_path: Path) -> None:
    database = sqlite3.connect(tmp_path / "root" / "repos.sqlite")
    assert columns(database, "repos") >= {
        "id", "name", "creator", "description", "language", "size", "latest_commit_at", "path", "bundle",
        "is_external", "created_at", "updated_at",
    }  # fmt: skip
    assert columns(database, "nodes") >= {
        "id", "alias", "addresses", "node_type", "version", "created_at", "updated_at",
    }  # fmt: skip
    database.close()
    repos.close()
    assert (tmp_path / "root" / "repos.sqlite").stat().st_mode & 0o777 == 0o600


def test_an_older_file_is_brought_up_to_date_with_its_rows(tmp_path: Path) -> None:
    path = tmp_path / "repos.sqlite"
    database = sqlite3.connect(path)
    database.executescript(_MIGRATIONS[0] + "PRAGMA user_version = 1;")
    database.execute("INSERT INTO nodes (id, alias, created_at, updated_at) VALUES ('x', 'old', 1, 2)")
    database.commit()
    database.close()
    migrated = RepoDb(path)
    assert migrated.rows("PRAGMA user_version") == [(SCHEMA_VERSION,)]
    assert migrated.rows("SELECT alias, http FROM nodes") == [("old", "")]
    migrated.close()


def test_a_newer_file_and_no_database_are_refused(tmp_path: Path) -> None:
    newer = tmp_path / "newer.sqlite"
    database = sqlite3.connect(newer)
    database.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")
    database.close()
    with pytest.raises(PolicyError, match="version"):
        RepoDb(newer)
    (tmp_path / "noise.sqlite").write_bytes(b"noise" * 1000)
    with pytest.raises(StoreError, match="damaged"):
        RepoDb(tmp_path / "noise.sqlite")


def test_two_processes_see_each_others_rows(repos: Repos, tmp_path: Path) -> None:
    other = Repos(Root.open(tmp_path / "root", create=False))
    before = repos.version
    other.add(Repo(id=ID, name="tiny", creator=OWNER.public, path="/x", root=ROOT))
    assert repos.version != before
    assert repos.served("tiny").path == "/x"
    other.close()
    repos.close()


def test_names_are_looked_up_and_never_ambiguous(repos: Repos) -> None:
    stranger = SigningKey(b"s" * 32).public
    theirs = RepoId.of(ROOT, stranger)
    repos.add(Repo(id=ID, name="tiny", creator=OWNER.public, path="/ours", root=ROOT))
    repos.add(Repo(id=theirs, name="tiny", creator=stranger, path="/theirs", root=ROOT, is_external=True))
    assert repos.served("tiny").path == "/ours"
    assert repos.served(str(theirs)).path == "/theirs"
    for name in ("tiny", str(theirs)):
        found = repos.copy_named(stranger, name)
        assert found is not None
        assert found.path == "/theirs"
        assert repos.copy_named(OWNER.public, name) is None, "our own repository is not a copy"
    for name in ("/ours", "", "%", "tiny'--"):
        with pytest.raises(NotFoundError):
            repos.served(name)
    with pytest.raises(BusyError):
        repos.add(
            Repo(id=RepoId.of("2" * 40, OWNER.public), name="tiny", creator=OWNER.public, root="2" * 40)
        )
    repos.close()


def test_states_forks_and_what_is_kept(repos: Repos) -> None:
    left, right = state(5), state(5, description="another")
    repos.states.put(left)
    assert repos.states.newest(ID) == [left]
    repos.states.put_fork(left, right)
    assert {each.hash for each in repos.states.newest(ID)} == {left.hash, right.hash}
    end = state(6, left.hash, conflicts=(left.hash, right.hash))
    repos.states.put(end)
    assert repos.states.newest(ID) == [end]
    assert len(repos.states.at(ID, 5)) == 2, "the proof is kept"
    last = end
    for seq in range(7, 7 + STATES_KEPT + 5):
        last = state(seq, last.hash)
        repos.states.put(last)
    assert repos.states.newest(ID) == [last]
    assert repos.states.at(ID, 5) == []
    repos.close()


def test_a_removed_repository_still_refuses_rollbacks(repos: Repos) -> None:
    signed = state(3)
    repos.states.put(signed)
    repos.learn(signed)
    repos.remove(ID)
    assert repos.find(ID) is None
    assert repos.states.newest(ID) == [signed]
    repos.close()


def test_a_new_state_undoes_no_simultaneous_follow(repos: Repos, tmp_path: Path, monkeypatch) -> None:
    def follow(*_: object) -> None:
        repos.follow(ID)
        repos.set_copy(ID, tmp_path, {})

    repos.learn(first := state(1))
    monkeypatch.setattr(repos.access, "set_readers", follow)  # between the read and the write of the row
    repos.learn(state(2, first.hash, name="other"))
    row = repos.find(ID)
    assert (row.name, row.is_followed, row.path) == ("other", True, str(tmp_path))
    repos.close()


def test_a_copy_is_found_in_a_moved_root(repos: Repos, tmp_path: Path) -> None:
    repos.learn(state(1))
    repos.set_copy(ID, repos.mirror(ID), {})
    repos.close()
    moved = Repos(Root.open(repos.directory.parent.rename(tmp_path / "new"), create=False))
    assert moved.served(str(ID)).path == str(moved.mirror(ID))
    moved.close()


def test_the_blobs_of_a_repository_have_its_readers_also_after_its_removal(repos: Repos) -> None:
    access, name, writer = repos.access, str(ID), SigningKey(bytes([1]) * 32).public
    assert access.audience(name) == NOBODY, "it is unknown"
    repos.learn(state(1))
    access.set_writers(ID, [writer])
    assert access.audience(name) is EVERYONE
    repos.remove(ID)
    assert access.audience(name) is EVERYONE
    access.set_readers(ID, [OWNER.public])
    assert access.audience(name) == {str(OWNER.public), str(writer)}
    assert not access.may_read(None, ID)


def test_an_owner_counts_as_followed_only_after_follow(repos: Repos) -> None:
    repos.learn(state(1))
    assert not repos.follows(OWNER.public)
    repos.follow(ID)
    assert repos.follows(OWNER.public)


def test_announced_repositories_use_bounded_space(repos: Repos, monkeypatch: pytest.MonkeyPatch) -> None:
    """Peers can invent repositories at no cost. These never evict one that a local user wants."""
    monkeypatch.setattr(repos_module, "LISTED_BYTES_MAX", 20_000)
    wanted = state(1)
    repos.states.put(wanted)
    repos.learn(wanted)
    repos.follow(ID)

    @cache  # each repository gets only one state, and reading a state checks its signature
    def size_of(repo: RepoId) -> int:
        return sum(len(each.encode()) for each in repos.states.newest(repo))

    sizes = []
    for number in range(200):
        invented = state(1, root=f"{number:040x}", name=f"r{number}", readers=(OWNER.public,))
        repos.make_room()
        repos.states.put(invented)
        repos.learn(invented)
        sizes.append(sum(size_of(repo.id) for repo in repos.all()))
    assert max(sizes) < 25_000
    size_of.cache_clear()
    assert sum(size_of(repo.id) for repo in repos.all()) > 5_000
    assert repos.states.newest(ID) == [wanted]
    listed = repos.all()
    assert len({str(row[0]) for row in repos._db.rows("SELECT subject FROM readers")}) == len(listed) - 1


# The push log as our hook writes it, and after damage by a full disk or an attacker.


KEY = SigningKey(b"k" * 32).public
ONE, TWO = (RepoId.of(name * 40, KEY) for name in "12")
OLD, NEW, NONE = "a" * 40, "b" * 40, "0" * 40
TIME = "2026-11-26T13:00:00Z"


def line(
    repo: RepoId, ref: str = "refs/heads/main", old: str = OLD, new: str = NEW, pusher: object = KEY
) -> str:
    return f"{TIME} {repo} {ref} {old} {new} {pusher}\n"


def test_pushes_are_listed_by_repository_with_their_ref_changes(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "root", create=True)
    assert read_pushes(root) == {}
    push_log(root).write_text(
        line(ONE) + line(TWO, old=NONE) + line(ONE, new=NONE, pusher=f"{KEY} signed by {KEY}")
    )
    pushes = read_pushes(root)
    assert pushes[ONE] == [
        PushRecord(TIME, "refs/heads/main", OLD, NEW, KEY, None),
        PushRecord(TIME, "refs/heads/main", OLD, NONE, KEY, KEY),
    ]
    shown = [each.change for each in (*pushes[ONE], *pushes[TWO])]
    assert shown == ["aaaaaaaaaa..bbbbbbbbbb", "deleted, was aaaaaaaaaa", "new, bbbbbbbbbb"]


def test_malformed_lines_are_skipped(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "root", create=True)
    bad = [
        "",
        "x",
        line(ONE)[:-40],
        line(ONE, pusher="eve"),
        line(ONE, pusher=f"{KEY} signed by eve"),
        "\x1b[2J" * 9,
    ]
    bad += [
        line(ONE, ref="refs/heads/../x"),
        line(ONE, pusher=f"{KEY} and {KEY}"),
        f"{TIME} x y {OLD} {NEW} {KEY}",
    ]
    push_log(root).write_bytes("\n".join(bad).encode() + b"\n\xff\xfe\n" + line(ONE).encode())
    assert [each.new for each in read_pushes(root)[ONE]] == [NEW]
