"""`megalfs pull` in a git work tree: files, LFS storage and git's index, without a filter in between."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from adversaries import flip
from helpers_lfs import Person, content, new_person, objects_in, oid_of, requires_git_lfs, until_served
from processes import wait_until

from megalfs.engine.formats.pointer import Pointer
from megalfs.errors import BusyError, StoreError
from megalfs.lfs.worktree.git_index import outlive, refresh, with_stats
from megalfs.lfs.worktree.worktree import Filter

__all__ = ["new_person"]

pytestmark = requires_git_lfs
NewPerson = Callable[..., Person]
FILES = {"a.bin": content(1, 900_000), "data/b.bin": content(2, 70_000), "data/run.bin": content(3, 5_000)}
# A filter that always fails, so git's output shows what git knows without reading files.
NO_FILTER = ("-c", "filter.lfs.process=", "-c", "filter.lfs.clean=false", "-c", "filter.lfs.required=true")


def pushed(new_person: NewPerson) -> tuple[Person, Person, Path]:
    """A publisher whose node runs, and a reader with a clone of pointers."""
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    for name, data in FILES.items():
        (work / name).parent.mkdir(exist_ok=True)
        (work / name).write_bytes(data)
    (work / "data/run.bin").chmod(0o755)
    ann.git("add", "-A", cwd=work)
    ann.git("commit", "-qm", "files", cwd=work)
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    bob.git("config", "megalfs.peer", ann.address, cwd=clone)
    return ann, bob, clone


def test_pull_does_what_git_lfs_pull_does(new_person: NewPerson) -> None:
    ann, bob, clone = pushed(new_person)
    bob.ok("pull", ".", cwd=clone)
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert (clone / "data/run.bin").stat().st_mode & 0o111
    assert objects_in(clone / ".git") == {oid_of(data) for data in FILES.values()}
    assert bob.git(*NO_FILTER, "status", "--porcelain", cwd=clone) == ""
    bob.git("lfs", "fsck", cwd=clone)
    # As after `git lfs pull`: megalfs fetched nothing, and `data` is not a published name.
    shutil.rmtree(bob.root / "places")
    bob.ok("repair")
    bob.ok("pull", "data", cwd=clone)
    # git-lfs has the objects now, so switching branches and back needs no source.
    ann.kill_node()
    bob.git("checkout", "-q", "HEAD~1", cwd=clone)
    bob.git("checkout", "-q", "main", cwd=clone)
    assert (clone / "a.bin").read_bytes() == FILES["a.bin"]


def test_pull_obeys_include_and_exclude(new_person: NewPerson) -> None:
    _, bob, clone = pushed(new_person)
    bob.ok("pull", ".", "--include", "data", "--exclude", "*/run.*", cwd=clone)
    assert (clone / "data/b.bin").read_bytes() == FILES["data/b.bin"]
    assert Pointer.parse((clone / "a.bin").read_bytes()) is not None
    assert Pointer.parse((clone / "data/run.bin").read_bytes()) is not None
    bob.ok("pull", "--include", "nothing", clone, cwd=bob.directory)
    assert Pointer.parse((clone / "a.bin").read_bytes()) is not None
    bob.git("config", "lfs.fetchexclude", "a.bin", cwd=clone)
    bob.ok("pull", clone / "data", cwd=bob.directory)
    assert (clone / "data/run.bin").read_bytes() == FILES["data/run.bin"]


def test_objects_in_the_lfs_storage_are_not_fetched(new_person: NewPerson) -> None:
    ann, bob, clone = pushed(new_person)
    bob.git("lfs", "fetch", cwd=clone)
    bob.kill_node()
    ann.kill_node()
    shutil.rmtree(bob.root)
    bob.ok("pull", ".", cwd=clone)
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert bob.git(*NO_FILTER, "status", "--porcelain", cwd=clone) == ""


def test_pull_with_unavailable_objects_and_pointers_that_differ_from_the_index(new_person: NewPerson) -> None:
    """Two files share an object, one of them has another object in the index, and a third has no source."""
    _, bob, clone = pushed(new_person)
    (clone / "a.bin").write_bytes((clone / "data/b.bin").read_bytes())
    lost = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'ab' * 32}\nsize 9\n".encode()
    (clone / "data/lost.bin").write_bytes(lost)
    done = bob.run("pull", ".", "--wait-peers", "60", cwd=clone)
    assert done.code == 9
    assert (clone / "a.bin").read_bytes() == FILES["data/b.bin"] == (clone / "data/b.bin").read_bytes()
    assert (clone / "data/lost.bin").read_bytes() == lost
    status = bob.git("status", "--porcelain", cwd=clone).splitlines()
    assert sorted(status) == [" M a.bin", "?? data/lost.bin"]


def test_prune_removes_only_objects_that_peers_prove_to_have(new_person: NewPerson) -> None:
    """`git lfs prune --verify-remote` would have removed both without asking any peer."""
    ann, bob, clone = pushed(new_person)
    work = ann.directory / "work"
    bob.git("lfs", "pull", "--include", "a.bin", cwd=clone)
    until_served(bob, FILES["a.bin"])
    ann.environ["GIT_COMMITTER_DATE"] = "2020-01-01T00:00:00Z"
    ann.git("rm", "-q", *FILES, cwd=work)
    ann.git("commit", "-qm", "nothing", cwd=work)
    ann.git("push", "-q", "origin", "main", cwd=work)
    held = objects_in(work / ".git")
    ann.git("config", "megalfs.peer", bob.address, cwd=work)
    ann.git("config", "--add", "megalfs.peer", ann.address, cwd=work)  # this node does not count as a copy
    prune = ("lfs", "prune", "--verify-swarm", "--min-copies")
    assert "would remove 1 of 3" in ann.ok(*prune, 1, "--dry-run", cwd=work).err
    assert "removed 0 of 3" in ann.ok(*prune, 2, cwd=work).err
    # One wrong byte in the other copy. The file is so small that every piece is sampled.
    copy = bob.root / "lfs" / oid_of(FILES["a.bin"])
    flip(copy, 700_000)
    assert "would remove 0 of 3" in ann.ok(*prune, 1, "--dry-run", cwd=work).err
    flip(copy, 700_000)
    wait_until(
        lambda: "would remove 1 of 3" in ann.ok(*prune, 1, "--dry-run", cwd=work).err,
        "bob's node to have looked at its file again",
    )
    assert objects_in(work / ".git") == held
    done = ann.ok(*prune, 1, cwd=work)
    assert objects_in(work / ".git") == held - {oid_of(FILES["a.bin"])}
    assert not (ann.root / "lfs" / oid_of(FILES["a.bin"])).exists()
    assert done.err.count("kept ") == 2
    assert "random chunks, not read in full" in done.err
    assert ann.run("lfs", "prune", cwd=work).code == 2


@pytest.mark.parametrize("version", [2, 4])
@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_an_index_of_every_kind(new_person: NewPerson, version: int, object_format: str) -> None:
    """Long names, names that share prefixes, and an extended entry among them."""
    ann = new_person("ann")
    work = ann.directory / "work"
    ann.git("init", "-q", f"--object-format={object_format}", work)
    names = ["a", "ab", "abc/d", "abc/de", "n" * 255, "/".join(["x" * 100] * 30), "y", "zz"]
    for name in names:
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text(name)
    ann.git("update-index", "--index-version", version, cwd=work)
    ann.git("add", *names[:-1], cwd=work)
    ann.git("add", "-N", "zz", cwd=work)
    before = ann.git("ls-files", "--stage", "--debug", cwd=work)
    for name in names[:-1]:
        (work / name).write_text("X" * len(name) * 3)
    files = {os.fsencode(name): work / name for name in names[:-1]}
    count = refresh(work / ".git/index", files, oid_bytes=20 if object_format == "sha1" else 32)
    assert count == len(files)
    assert [line[1] for line in ann.git("status", "--porcelain", cwd=work).splitlines()] == [" "] * 7 + ["A"]
    assert ann.git("ls-files", "--stage", "--debug", cwd=work) != before
    ann.git("fsck", cwd=work)
    (work / ".git/index.lock").touch()
    with pytest.raises(BusyError):
        refresh(work / ".git/index", files, oid_bytes=20)


def test_an_index_is_newer_than_its_entries(tmp_path: Path) -> None:
    """git rereads files from the same second as the index. On a file system's clock that second ends late."""
    index = tmp_path / "index"
    index.touch()
    second = int(index.stat().st_mtime)
    with index.open("r+b") as file:
        outlive(file.fileno(), second)
        touched = index.stat().st_mtime
        assert int(touched) > second
        outlive(file.fileno(), second + 1000)  # a time far in the future is not waited for
    assert index.stat().st_mtime == touched


@pytest.mark.parametrize(
    "content", [b"", b"DIRC", b"PACK" + bytes(8), b"DIRC" + bytes([0, 0, 0, 2, 0, 0, 0, 9]) + bytes(70)]
)
def test_an_invalid_index_is_refused(content: bytes) -> None:
    with pytest.raises(StoreError):
        with_stats(content, {}, oid_bytes=20)


@pytest.mark.parametrize(
    ("pattern", "wanted", "unwanted"),
    [
        ("*.bin", ["a.bin", "x/y/a.bin"], ["a.txt", "a.bin2"]),
        ("data", ["data/a", "data/x/a", "x/data/a", "data"], ["data2/a", "mydata"]),
        ("/data/", ["data/a"], ["x/data/a"]),
        ("data/*.bin", ["data/a.bin"], ["data/x/a.bin", "x/data/a.bin"]),
        ("data/**/a.bin", ["data/a.bin", "data/x/y/a.bin"], ["data/b.bin"]),
        ("a?c", ["abc"], ["a/c", "ac"]),
        ("a.b", ["a.b"], ["axb"]),
    ],
)
def test_patterns(pattern: str, wanted: list[str], unwanted: list[str]) -> None:
    only, rest = Filter(include=(pattern,)), Filter(exclude=(pattern,))
    assert [path for path in [*wanted, *unwanted] if only.is_wanted(path)] == wanted
    assert [path for path in [*wanted, *unwanted] if rest.is_wanted(path)] == unwanted


# Ends the process at the first call of a function, as `kill -9` does.
KILLED = """
import os, sys
from megalfs.cli.main import main
from megalfs.lfs.worktree.worktree import WorkTreePull
from megalfs.engine.store.records import Records
{} = lambda *_, **__: os._exit(137)
main(sys.argv[1:], os.environ)
"""


def killed_pull(person: Person, clone: Path, at: str, *targets: str) -> None:
    argv = [sys.executable, "-c", KILLED.format(at), "pull", *targets]
    assert subprocess.run(argv, cwd=clone, env=person.environ, check=False).returncode == 137


@pytest.mark.parametrize("is_split", [False, True])
def test_git_status_is_clean_after_a_killed_pull(new_person: NewPerson, *, is_split: bool) -> None:
    _, bob, clone = pushed(new_person)
    if is_split:
        bob.git("update-index", "--split-index", cwd=clone)
    killed_pull(bob, clone, "WorkTreePull.settle", ".")
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert bob.git("status", "--porcelain", cwd=clone) == ""


@pytest.mark.parametrize("at", ["Records.adopt", "WorkTreePull.settle"])
def test_a_second_pull_completes_a_killed_one(new_person: NewPerson, at: str) -> None:
    _, bob, clone = pushed(new_person)
    killed_pull(bob, clone, at, "a.bin")
    killed_pull(bob, clone, "WorkTreePull.settle", "data")
    (clone / "data/b.bin").write_bytes(edited := FILES["data/b.bin"][::-1])
    bob.ok("pull", ".", cwd=clone)
    assert bob.git(*NO_FILTER, "status", "--porcelain", "a.bin", "data/run.bin", cwd=clone) == ""
    assert objects_in(clone / ".git") == {oid_of(FILES["a.bin"]), oid_of(FILES["data/run.bin"])}
    assert bob.git("status", "--porcelain", cwd=clone).strip() == "M data/b.bin"
    assert (clone / "data/b.bin").read_bytes() == edited


def test_a_pull_keeps_the_flags_of_index_entries(new_person: NewPerson) -> None:
    _, bob, clone = pushed(new_person)
    bob.git("update-index", "--skip-worktree", "a.bin", cwd=clone)
    bob.git("update-index", "--assume-unchanged", "data/b.bin", cwd=clone)
    before = bob.git("ls-files", "-v", cwd=clone)
    bob.ok("pull", ".", cwd=clone)
    assert bob.git("ls-files", "-v", cwd=clone) == before


# The root has no room for the first records of small files.
FULL_ROOT = """
import os, sys
from megalfs.cli.main import main
from megalfs.errors import SpaceError
from megalfs.engine.store.record_log import RecordLog
append, failures = RecordLog.append, iter(range({}))
def fail(*arguments):
    for _ in failures:
        raise SpaceError("no space left on device")
    return append(*arguments)
RecordLog.append = fail
sys.exit(main(["pull", "data"], os.environ))
"""


@pytest.mark.parametrize(("failures", "code"), [(1, 0), (100, 6)])
def test_a_full_root_leaves_no_pointer_unreported(new_person: NewPerson, failures: int, code: int) -> None:
    _, bob, clone = pushed(new_person)
    shutil.copy(clone / "data/b.bin", twin := clone / "data/twin.bin")
    argv = [sys.executable, "-c", FULL_ROOT.format(failures)]
    assert subprocess.run(argv, cwd=clone, env=bob.environ, check=False).returncode == code
    if code:
        bob.ok("pull", "data", cwd=clone)
    assert twin.read_bytes() == FILES["data/b.bin"]
    assert objects_in(clone / ".git") == {oid_of(FILES["data/b.bin"]), oid_of(FILES["data/run.bin"])}


def test_a_tracked_path_means_the_committed_object(new_person: NewPerson) -> None:
    ann, bob, clone = pushed(new_person)
    (ann.directory / "other").write_bytes(b"unrelated")
    for name in ("a.bin", "data"):
        ann.ok("publish", "other", "--name", name, "--reader", "all", cwd=ann.directory)
    peer = ("--peer", ann.address)
    (clone / "a.bin").unlink()
    shutil.rmtree(clone / "data")
    bob.ok("pull", "a.bin", "-o", "../early", *peer, cwd=clone)
    bob.ok("pull", "a.bin", "data", *peer, cwd=clone)
    bob.ok("pull", "a.bin", "-o", "../late", *peer, cwd=clone)
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert {(clone.parent / name).read_bytes() for name in ("early", "late")} == {FILES["a.bin"]}
    assert bob.git(*NO_FILTER, "status", "--porcelain", cwd=clone) == ""
    (clone / ".gitattributes").unlink()
    assert "git restore .gitattributes" in bob.run("pull", ".gitattributes", *peer, cwd=clone).err
