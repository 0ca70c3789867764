"""A node leaves room for its client, however late that client writes. tests/real has real clients on small disks."""

from random import Random

import pytest

from megalfs.engine.disk.quota import Quotas, Room
from megalfs.engine.formats.ids import Oid
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.core.values import Commit, HfFile, HfRepo
from megalfs.hub.proxy import room
from megalfs.hub.wanted import WantedFile

REPO, COMMIT = HfRepo.parse("acme/model"), Commit("c" * 40, is_restricted=False)


class Disk:
    """A disk that counts its free bytes, and a node that stores a model's shards on it."""

    def __init__(self, tmp_path, monkeypatch, sizes, free):
        self.free, self.cache = free, HfCache(tmp_path)
        self.files = [
            HfFile(f"model-{at:05}-of-{len(sizes):05}.bin", size, "0" * 40, Oid(bytes([at]) * 32))
            for at, size in enumerate(sizes, 1)
        ]
        self.room = room.ClientRoom(self.cache)
        monkeypatch.setattr(Quotas, "room", lambda *_, **__: Room(self.free, self.free))

    def admits(self, file):
        wanted = WantedFile(None, REPO, COMMIT, file, listed=self.files)
        return self.room.admits(wanted, self.room.measure(wanted, self.blob(file).parent, 0), {})

    def blob(self, file):
        return self.cache.make_blob(REPO, file)


@pytest.mark.parametrize("reuse_share", [0, 1 << 30], ids=["counted again", "reused count"])
@pytest.mark.parametrize("seed", range(12))
def test_a_client_elsewhere_may_hold_stored_files_in_memory(tmp_path, monkeypatch, seed, reuse_share):
    """Each of the client's threads writes only after 10 MiB, so the disk looks emptier than it will be."""
    monkeypatch.setattr(room, "REUSE_SHARE", reuse_share)
    random = Random(seed)
    sizes = [random.randrange(2 << 20, 10 << 20) for _ in range(80)]
    disk, unwritten = Disk(tmp_path, monkeypatch, sizes, int(sum(sizes) * random.uniform(1.5, 1.9))), []
    for file in disk.files:
        if disk.admits(file):
            disk.blob(file).touch()
            disk.free -= file.size
        unwritten.append(file.size)
        if len(unwritten) == 8:
            disk.free -= unwritten.pop(0)
    assert 0 <= disk.free - sum(unwritten) < 2 * room.UNWRITTEN_BYTES_MAX


def test_a_shard_that_a_client_has_just_finished_does_not_end_the_guess(tmp_path, monkeypatch):
    """The node's last count still lacks that shard, so the model seems not to fit at all."""
    monkeypatch.setattr(room, "REUSE_SHARE", 1 << 30)
    disk = Disk(tmp_path, monkeypatch, [5 << 30] * 4, 21 << 30)
    for file in disk.files:
        unfinished = disk.blob(file).with_suffix(".incomplete")
        unfinished.touch()
        assert not disk.admits(file)
        unfinished.rename(disk.blob(file))
        disk.free -= file.size
