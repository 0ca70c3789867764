"""The first release has no record log. Its roots get one, and its hosts share a root with this version."""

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
    return str(node.ok("publish", name, "--name", name, "--reader", "all", "--json").records[0]["oid"])


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def listed(node: Megalfs) -> dict[str, object]:
    """All that `ls` knows in both versions, except manifests."""
    hidden = dict.fromkeys(("manifests", "readable_by", "reasons"))
    return {row["oid"]: row | hidden for row in node.ok("ls", "--json").records}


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
    (new.root / "index.sqlite").unlink()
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
    assert hasattr(blobs, "Records") != bool(sys.argv[3:])
    home = root.Root.open(base / "home", create=True, machine=name * 32, is_network=True, local_base=base / name)
    store = blobs.Store(home)
    if not store.count():
        publishing.publish_path(store, base / "data")
    gc.collect(store)
    assert store.count() == 5
    for blob in store.blobs():
        assert store.holds(blob.oid)
        manifests = store if sys.argv[3:] else store.manifests
        load = store.load_manifest if sys.argv[3:] else manifests.load
        assert manifests.signatures(load(blob.manifests[0], blob.oid).id, blob.oid)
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
