"""The index survives full disks, damage, interrupts and restored backups."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from helpers_store import make_store, random_bytes
from processes import ask

import megalfs as library
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.holdings import holdings
from megalfs.engine.store.index_file import IndexFile
from megalfs.engine.store.root import Root


def make_files(directory: Path, count: int, size: int = 100, name: str = "{}.bin") -> list[Path]:
    paths = [directory / name.format(number) for number in range(count)]
    for number, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(random_bytes(size, number) + directory.name.encode())
    return paths


QUOTA = r"""
/* While the file FULL exists, SQLite's databases below BELOW cannot grow. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    char link[64], path[4096] = {0};
    struct stat found;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("BELOW")) && !strstr(path, "-journal")
        && !access(getenv("FULL"), F_OK) && !fstat(fd, &found) && at + size > found.st_size)
        return errno = EDQUOT, -1;
    return syscall(SYS_pwrite64, fd, data, size, at);
}
"""


def test_a_node_sees_commands_after_a_full_quota(megalfs, tmp_path):
    shim, full = tmp_path / "quota.so", tmp_path / "full"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", shim, "-xc", "-"], input=QUOTA.encode(), check=True)
    [secret], [later] = make_files(tmp_path / "secret", 1), make_files(tmp_path / "later", 1)
    make_files(tmp_path / "data", 100)
    megalfs.ok("publish", secret.parent)
    megalfs.ok("publish", tmp_path / "data", "--name", "m")
    megalfs.prefix = ["env", f"LD_PRELOAD={shim}", f"FULL={full}", f"BELOW={megalfs.root}/index-"]
    node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    megalfs.prefix = []
    full.touch()
    megalfs.run("keep", "m", timeout_s=30)
    full.unlink(missing_ok=True)
    oids = [hashlib.sha256(each.read_bytes()).hexdigest() for each in (secret, later)]
    assert ask(node.address, f"/v1/file/{oids[0]}").status == 200
    megalfs.ok("unpublish", secret.parent)
    megalfs.ok("publish", later.parent)
    assert [ask(node.address, f"/v1/file/{oid}").status for oid in oids] == [404, 200]


def test_an_interrupted_commit_releases_the_lock(tmp_path, monkeypatch):
    def interrupted(self, query, values):
        execute(self, query, values)
        if query == "COMMIT" and not self.is_filling:
            raise KeyboardInterrupt  # Ctrl-C while SQLite waits for the disk

    execute = IndexFile.execute
    make_files(tmp_path / "data", 2)
    monkeypatch.setattr(IndexFile, "execute", interrupted)
    with pytest.raises(KeyboardInterrupt):
        library.publish(tmp_path / "data", root=tmp_path / "root")
    with (tmp_path / "root" / "index.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # `gc` and `repair` wait for this without end


@pytest.mark.parametrize("command", ["ls", "repair"])
def test_an_index_with_a_damaged_schema_is_rebuilt(megalfs, command):
    make_files(megalfs.directory / "data", 2)
    megalfs.ok("publish", "data")
    index = megalfs.root / "index.sqlite"
    index.write_bytes(index.read_bytes().replace(b"CREATE TABLE places", b"CREATE T\xc1BLE places"))
    megalfs.ok(command)
    assert b"CREATE TABLE places" in index.read_bytes()
    assert "data" in megalfs.ok("ls").out


def test_a_file_with_a_far_date_is_published(megalfs):
    first, _ = make_files(megalfs.directory / "data", 2)
    os.utime(first, (0, 10**10))  # the year 2286; Windows's zero date, 1601, is as far out
    megalfs.ok("publish", "data")
    assert hashlib.sha256(first.read_bytes()).hexdigest() in megalfs.ok("info", first, "--json").out


def test_a_restored_root_lists_a_directory(tmp_path):
    make_files(tmp_path / "data", 4000, name="x" * 200 + "{}")
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
    (tmp_path / "root").rename(tmp_path / "backup")
    shutil.copytree(tmp_path / "backup", tmp_path / "root", symlinks=True)
    with make_store(tmp_path) as store:
        listed = len(holdings(store))
        assert listed == 1


def test_rm_frees_a_disk_that_is_full_of_small_files(megalfs, tmp_path):
    """The root is on the same disk."""
    make_files(tmp_path / "data", 500, 4000)
    (disk := tmp_path / "disk").mkdir()
    shell, mount = ["unshare", "-m", "sh", "-euc"], 'mount -t tmpfs -o size=4m tmpfs "$0"'
    if subprocess.run([*shell, mount, disk], capture_output=True, check=False).returncode:
        pytest.skip("no mount namespace (needs root and unshare)")
    script = f"""{mount}; cd "$0"; cp -a ../data .
        "$@" publish data; cat /dev/zero > filler || true; "$@" rm --original data; test ! -e data"""
    command = [sys.executable, "-m", "megalfs", "--root", "root"]
    subprocess.run([*shell, script, disk, *command], env=megalfs.environ, check=True)


@pytest.mark.parametrize("has_copy", [False, True])
def test_an_unpublished_file_stays_so_after_a_power_cut(tmp_path, monkeypatch, has_copy):
    first, _ = make_files(tmp_path / "data", 2)
    with make_store(tmp_path) as store:
        publish_path(store, first.parent)
        if has_copy:
            publish_path(store, shutil.copytree(first.parent, tmp_path / "copy"))
        log = store.index.log.path
        synced = [log.stat()]
        monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd)))
        unpublish(store, first.parent)
        os.truncate(log, max(each.st_size for each in synced if os.path.samestat(each, log.stat())))
        store.repair()
        assert store.at(first) is None


def test_the_index_of_a_shared_root_follows_a_restore(tmp_path):
    def host():
        return Store(
            Root.open(home, create=True, machine="a" * 32, is_network=True, local_base=tmp_path / "a")
        )

    home, [earlier], [later] = tmp_path / "home", make_files(tmp_path / "1", 1), make_files(tmp_path / "2", 1)
    with host() as store:
        publish_path(store, earlier.parent)
        shutil.copytree(home, tmp_path / "backup", symlinks=True)
        unpublish(store, earlier.parent)
        publish_path(store, later.parent)
    shutil.rmtree(home)
    shutil.copytree(tmp_path / "backup", home, symlinks=True)
    with host() as store:
        assert store.at(earlier) is not None
        assert store.at(later) is None
