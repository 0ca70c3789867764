"""A kept version links the small files of an earlier one as a group."""

import asyncio
import errno
import fcntl
import os

import pytest
from nodes import place, running

from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.pull import from_disk
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.small import local_group
from megalfs.engine.writing import link_file
from megalfs.syntax.sources import Sources

FILES = {f"{number % 3}/{number}": b"file %02d" % number for number in range(40)} | {"a": b"", "b": b""}


def refuse(code):
    def call(*_, **__):
        raise OSError(code, os.strerror(code))

    return call


@pytest.fixture
def pull(tmp_path, monkeypatch):
    """Pulls `data` into a directory, and checks its files and their records. Returns the bytes not reused."""
    monkeypatch.setattr(fcntl, "ioctl", refuse(errno.EOPNOTSUPP))
    for name, content in FILES.items():
        (tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "data" / name).write_bytes(content)

    async def run(dest):
        async with running(tmp_path / "seeder") as seeder, running(tmp_path / "node") as node:
            link = f"megalfs:{publish_path(seeder.store, tmp_path / 'data').oid},name=data,kind=tree"
            options = PullOptions(
                dest=dest, sources=Sources(peers=(place(seeder),)), unedited=tmp_path / "kept"
            )
            await (pulls := PullSet(node, options, tmp_path, uses_lan=False)).run([link], None)
            assert all(node.store.holds(file.oid, at=file.path) for file in pulls.summary(0).files)
        assert {
            str(each.relative_to(dest)): each.read_bytes() for each in dest.rglob("*") if each.is_file()
        } == FILES
        return sum(map(len, FILES.values())) - pulls.tally().bytes_reused

    return lambda name: asyncio.run(run(tmp_path / name))


def copies(directory):
    return {name for name in FILES if (directory / name).stat().st_nlink == 1}


def test_files_are_linked_together_unless_their_mode_differs(tmp_path, pull, monkeypatch):
    pull("kept/1")
    for name in FILES:
        (tmp_path / "kept/1" / name).chmod(0o444)
    (tmp_path / "data/0/0").chmod(0o755)
    monkeypatch.delattr(from_disk, "link_file")
    assert pull("kept/2") == 0
    assert copies(tmp_path / "kept/2") == {"0/0"}
    assert [os.access(tmp_path / f"kept/{each}/0/0", os.X_OK) for each in (1, 2)] == [False, True]


def test_reflinks_are_preferred_and_not_synced_one_by_one(tmp_path, pull, monkeypatch):
    """FICLONE gives its file the content of another one: see ioctl_ficlone(2)."""
    pull("kept/1")
    cloned = []
    monkeypatch.setattr(fcntl, "ioctl", lambda new, _, old: cloned.append(os.write(new, os.read(old, 99))))
    monkeypatch.delattr(link_file, "_sync")
    assert pull("kept/2") == 0
    assert (len(cloned), copies(tmp_path / "kept/2")) == (len(FILES), set(FILES))


@pytest.mark.parametrize(("first", "second"), [("kept-by-hand", "kept/2"), ("kept/1", "kept-by-hand")])
def test_files_that_users_may_edit_are_not_linked(tmp_path, pull, first, second):
    pull(first)
    assert pull(second) == 0
    assert copies(tmp_path / second) == set(FILES)


@pytest.mark.parametrize("code", [errno.EMLINK, errno.EPERM, errno.EXDEV])
def test_files_are_copied_if_links_are_refused(tmp_path, pull, monkeypatch, code):
    pull("kept/1")
    monkeypatch.setattr(os, "link", refuse(code))
    assert pull("kept/2") == 0


@pytest.mark.parametrize("is_after_the_proof", [False, True])
def test_damaged_files_of_the_earlier_version_are_fetched(tmp_path, pull, monkeypatch, is_after_the_proof):
    def damage():
        (tmp_path / "kept/1/0/0").write_bytes(b"damaged")
        (tmp_path / "kept/1/1/1").write_bytes(FILES["1/1"] + b" and more")
        (tmp_path / "kept/1/2/2").unlink(missing_ok=True)

    pull("kept/1")
    write = local_group.write_group
    if is_after_the_proof:
        monkeypatch.setattr(
            local_group, "write_group", lambda *args, **more: damage() or write(*args, **more)
        )
    else:
        damage()
    assert pull("kept/2") == 3 * len(FILES["0/0"])
    assert copies(tmp_path / "kept/2") == {"0/0", "1/1", "2/2"}
