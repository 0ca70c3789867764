"""The first release has no record log. Its roots get one, and its hosts share a root with this version."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers_store import end, random_bytes, start
from last_version import first
from processes import Megalfs

__all__ = ["first"]


@pytest.fixture
def old(first: Path, tmp_path: Path) -> Iterator[Megalfs]:
    node = Megalfs(tmp_path / "node", environ={"PYTHONPATH": str(first)})
    yield node
    node.close()


@pytest.fixture
def new(old: Megalfs) -> Iterator[Megalfs]:
    """This version on the same root."""
    node = Megalfs(old.directory)
    yield node
    node.close()


def publish(node: Megalfs, name: str) -> str:
    (node.directory / name).mkdir(exist_ok=True)
    for size in (10, 5000, 200_000, 1_500_000):
        (node.directory / name / f"{size}").write_bytes(random_bytes(size) + name.encode())
    return str(node.ok("publish", name, "--name", name, "--json").records[0]["oid"])


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def listed(node: Megalfs) -> dict[str, object]:
    """All that `ls` knows in both versions, except manifests."""
    hidden = dict.fromkeys(("manifests", "readable_by", "reasons"))
    return {row["oid"]: row | hidden for row in node.ok("ls", "--json").records}


def test_a_released_node_serves_what_this_version_wrote(old: Megalfs, new: Megalfs, tmp_path: Path) -> None:
    publish(old, "before")
    publish(new, "after")
    new.ok("repair", "--downgrade")
    running = old.serve("node", "start", "--addr", "127.0.0.1:0")
    for name, environ in (("new", {}), ("old", old.environ)):
        other = Megalfs(tmp_path / name, environ=environ)
        other.ok("pull", "before", "after", "--peer", running.address)
        (other.directory / "after" / "5000").unlink()
        other.ok("pull", "after", "--peer", running.address)
        for each in ("before", "after"):
            assert contents(other.directory / each) == contents(old.directory / each)
    one = old.ok("info", "after/5000", "--json").records[0]["oid"]
    Megalfs(tmp_path / "one").ok("pull", one, "-o", "file", "--peer", running.address)
    assert (tmp_path / "one" / "file").read_bytes() == (old.directory / "after" / "5000").read_bytes()


def test_a_root_survives_a_downgrade_and_an_upgrade(old: Megalfs, new: Megalfs) -> None:
    publish(new, "m")
    running = new.serve("node", "start", "--addr", "127.0.0.1:0")
    kept = Path(new.ok("keep", "m").out.strip())
    running.stop()
    before = listed(new)
    new.ok("repair", "--downgrade")
    assert listed(old) == before
    running = old.serve("node", "start", "--addr", "127.0.0.1:0")
    assert contents(Path(old.ok("keep", "m").out.strip())) == contents(kept) == contents(old.directory / "m")
    running.stop()

    publish(new, "other")
    new.ok("repair", "--downgrade")
    old.ok("verify")
    old.ok("pin", "m/10")
    old.ok("rm", "other")
    old.ok("gc")
    before = listed(old)
    new.ok("repair")
    assert listed(new) == before, "changes by the released version override the log"


def test_after_a_downgrade_the_released_version_needs_no_log(old: Megalfs, new: Megalfs) -> None:
    publish(new, "m")
    before = listed(new)
    new.ok("repair", "--downgrade")
    assert listed(old) == before
    old.ok("repair")
    assert listed(old) == before
    assert old.ok("info", "m/10", "--json").records[0]["signed_by"]
    old.ok("pull", "m", "-o", "copy", "--wait-peers", "1")
    assert contents(old.directory / "copy") == contents(old.directory / "m")


KILLED = """
    import os, signal, sys
    from pathlib import Path
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.record_log import RecordLog
    from megalfs.engine.store.root import Root
    whole = RecordLog.read
    def read(log):
        yield from list(whole(log))[:1]
        os.kill(os.getpid(), signal.SIGKILL)
    RecordLog.read = read
    Store(Root.open(Path(sys.argv[1]), create=False)).count()
"""


def test_a_kill_while_the_index_is_migrated(old: Megalfs, new: Megalfs) -> None:
    publish(old, "before")
    before = listed(old)
    assert end(start(KILLED, old.root)) == -signal.SIGKILL
    assert listed(new) == before

    publish(new, "after")
    whole = new.ok("ls", "--json").records
    new.ok("repair", "--downgrade")
    old.ok("repair")  # builds an index without the log
    assert end(start(KILLED, old.root)) == -signal.SIGKILL
    assert new.ok("ls", "--json").records == whole


HOST = """
    import sys
    from pathlib import Path
    base, name = Path(sys.argv[1]), sys.argv[2]
    sys.path[:0] = sys.argv[3:]
    if sys.argv[3:]:
        from megalfs.store import blobs, gc, publishing, root
    else:
        from megalfs.engine.publish import publishing
        from megalfs.engine.store import blobs, root
        from megalfs.engine.writing import gc
    assert hasattr(blobs.Store, "adopt_small") != bool(sys.argv[3:])
    home = root.Root.open(base / "home", create=True, machine=name * 32, is_network=True, local_base=base / name)
    store = blobs.Store(home)
    if not store.count():
        publishing.publish_path(store, base / "data")
    gc.collect(store)
    assert store.count() == 5
    for blob in store.blobs():
        assert store.holds(blob.oid)
        assert store.signatures(store.load_manifest(blob.manifests[0], blob.oid).id, blob.oid)
"""


def test_hosts_of_both_versions_share_a_root(new: Megalfs, first: Path) -> None:
    publish(new, "data")
    assert end(start(HOST, new.directory, "a", first)) == 0
    places = new.directory / "home" / "hosts" / ("a" * 32) / "places"
    before = contents(places)
    assert end(start(HOST, new.directory, "b")) == 0
    for host, *version in (("a", first), ("b",)):
        shutil.rmtree(new.directory / host)  # its index
        assert end(start(HOST, new.directory, host, *version)) == 0
    assert contents(places) == before
