"""A fetch on a full disk names that disk and the remedy."""

import shutil

import helpers_lfs
from helpers_lfs import content
from real.keep import test_keep_faults

disk, new_person = test_keep_faults.disk, helpers_lfs.new_person


def test_a_fetch_with_a_full_root(disk, new_person):
    ann, bob = new_person("ann").install(), new_person("bob", MEGALFS_ROOT=f"{disk}/root")
    bob.root = disk / "root"
    ann.commit(work := ann.new_repository(), {"a.bin": content(1, 300_000)})
    ann.git("push", "origin", "main", cwd=work)
    bob.install().serve("node", "start", "--addr", "127.0.0.1:0")
    bob.git("clone", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    bob.git("config", "--global", "megalfs.peer", ann.address)
    (disk / "fill").write_bytes(bytes(shutil.disk_usage(disk).free))
    done = bob.try_git("lfs", "fetch", cwd=bob.directory / "clone")
    assert "free some space" in done.err
    assert str(bob.root) in done.err
