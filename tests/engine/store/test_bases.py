"""Finding local versions of a model, and the ranges that correspond between them."""

import asyncio
import itertools
import zipfile
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest
from helpers_store import MIB, make_store, published, random_bytes, safetensors_bytes

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.stream import ACCESS_CHECK_S
from megalfs.engine.protocol.names import NameRecord
from megalfs.engine.publish.publish_tree import publish_tree
from megalfs.engine.store.bases import OPEN_MAX, Bases
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.catalogue import COPIES_MAX, Catalogue
from megalfs.engine.store.naming import sign_name
from megalfs.engine.swarm.bases import SwarmBases
from megalfs.errors import MegalfsError

KIB = 1 << 10


def model(seed: int, names: str, *, size: int = 512 * KIB) -> bytes:
    """A tensor for each letter, in this order."""
    return safetensors_bytes({name: random_bytes(size, seed + ord(name)) for name in names})


def stepped(content: bytes, every: int = 100) -> bytes:
    """A tensor after some training."""
    moved = np.frombuffer(content, "u1").copy()
    moved[::every] += 1
    return moved.tobytes()


def similar(store: Store, manifest: Manifest, target: Path = Path("/elsewhere/new")) -> list[Oid]:
    return Catalogue(store).similar(manifest, target)


def nearly_equal(store: Store, manifest: Manifest, oids: list[Oid]) -> float:
    """The share of a blob that a lane would find in its bases."""
    bases, equal, offset = Bases(Catalogue(store), manifest, oids), 0, 0
    with store.open(manifest.oid) as opened:
        while offset < manifest.size:
            size, base = bases.find(opened.fd, offset, min(192 * KIB, manifest.size - offset))
            if base is not None:
                old = memoryview(bytearray(size))
                assert bases.read(*base, old)
                equal += np.count_nonzero(
                    np.frombuffer(old, "u1") == np.frombuffer(opened.read(size, offset), "u1")
                )
            offset += size
    bases.close()
    return equal / manifest.size


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return make_store(tmp_path)


def test_versions_are_found_by_their_tensors(store: Store, tmp_path: Path) -> None:
    """Bases of the same size come first. Noise, other shapes and the blob itself are excluded."""
    old, other = (published(store, tmp_path / f"v{i}", model(1000 * i, "abcd")) for i in (1, 2))
    shard = published(store, tmp_path / "shard", model(3000, "cdvwxyz"))
    published(store, tmp_path / "noise", random_bytes(2 * MIB))
    published(store, tmp_path / "shapes", model(4000, "abcd", size=500 * KIB))
    new = published(store, tmp_path / "new", model(5000, "abcd"))
    found = similar(store, new)
    assert set(found[:2]) == {old.oid, other.oid}
    assert found[2:] == [shard.oid]


def test_unrelated_blobs_are_read_once(store, tmp_path, monkeypatch) -> None:
    """A data set may have thousands of tensor files, and the pull of each looks for bases."""
    files = [published(store, tmp_path / names, model(1, names)) for names in ("ab", "cd", "ef")]
    monkeypatch.setattr(store.manifests, "load", lookups := Mock(wraps=store.manifests.load))
    catalogue = Catalogue(store)
    assert [catalogue.similar(each, tmp_path / "new") for each in files] == [[], [], []]
    assert lookups.call_count == len(files)


@pytest.mark.parametrize(
    ("old", "new"),
    [("{}", "_orig_mod.{}"), ("module.{}", "bert.{}"), ("{}.w", "{}._checkpoint_wrapped_module.w")],
)
def test_another_sharding_with_other_prefixes_is_found(
    store: Store, tmp_path: Path, old: str, new: str
) -> None:
    """The new file needs more bases than are open at once. A decoder's tensors have the ends of the encoder's."""
    names = [f"{part}.layers.{i}.weight" for part in ("encoder", "decoder") for i in range(OPEN_MAX)]
    tensors = {name: random_bytes(MIB, seed) for seed, name in enumerate(names)}
    for name, content in tensors.items():
        published(store, tmp_path / name, safetensors_bytes({old.format(name): content}))
    whole = safetensors_bytes({new.format(name): stepped(tensors[name]) for name in sorted(names)})
    manifest = published(store, tmp_path / "new", whole)
    files = len([*Path("/proc/self/fd").iterdir()])
    assert nearly_equal(store, manifest, similar(store, manifest)) > 0.98
    assert len([*Path("/proc/self/fd").iterdir()]) <= files


def test_the_nearest_of_several_versions_is_the_base(store: Store, tmp_path: Path) -> None:
    content = random_bytes(2 * MIB)
    far, near, new = (
        published(store, tmp_path / f"v{i}", safetensors_bytes({"w": each}))
        for i, each in enumerate((stepped(content, 10), stepped(content), content))
    )
    assert nearly_equal(store, new, [far.oid, near.oid]) > 0.98


def test_the_previous_version_of_a_name_comes_first(store: Store, tmp_path: Path) -> None:
    """Although more newer files than are offered have the same tensors, and more similar paths."""

    def version(directory: str, seed: int, name: str) -> tuple[Manifest, Path]:
        (path := tmp_path / directory / "model.safetensors").parent.mkdir(parents=True)
        manifest = published(store, path, model(seed, "ab"))
        tree = publish_tree(store, path.parent).tree
        sign_name(
            store,
            NameRecord(name=name, oid=tree.oid, size=tree.size, manifest=None, kind="tree", seq=0, expires=0),
        )
        return manifest, path

    older, previous = (version(f"archive/{i}", 1000 * i, "policy")[0] for i in (1, 2))
    for i in range(COPIES_MAX):
        version(f"runs/other{i}", 3000 + 10 * i, f"other{i}")
    assert similar(store, *version("runs/new", 4000, "policy"))[:2] == [previous.oid, older.oid]


def test_a_checkpoint_is_matched_by_its_bytes(store: Store, tmp_path: Path) -> None:
    """Its pickle has grown, and its tensors have another order. Many files of other ranks have the same size."""

    def saved(name: str, pickle: bytes, tensors: list[bytes]) -> Manifest:
        with zipfile.ZipFile(tmp_path / name, "w") as members:
            for number, content in enumerate([pickle, *tensors]):
                members.writestr(f"{name}/data/{number}", content)
        return published(store, tmp_path / name, (tmp_path / name).read_bytes())

    ranks = [[random_bytes(300 * KIB, 10 * rank + i) for i in range(4)] for rank in range(12)]
    olds = [saved(f"step9-rank{rank}.pt", bytes(99), tensors) for rank, tensors in enumerate(ranks)]
    new = saved("step10-rank1.pt", bytes(777), [stepped(each) for each in reversed(ranks[1])])
    found = similar(store, new, tmp_path / "step10-rank1.pt")
    assert found[0] == olds[1].oid
    assert nearly_equal(store, new, found) > 0.98
    assert similar(store, new, tmp_path / "table.parquet") == [], "other files need the same name"


def test_an_unknown_format_is_matched_at_its_start_or_its_end(store: Store, tmp_path: Path) -> None:
    content = random_bytes(2 * MIB)
    old = published(store, tmp_path / "old.bin", content)
    for name, each in {
        "longer": stepped(content) + bytes(999),
        "later": bytes(999) + stepped(content),
    }.items():
        new = published(store, tmp_path / f"{name}.bin", each)
        assert old.oid in similar(store, new, tmp_path / "new.bin")
        assert nearly_equal(store, new, [old.oid]) > 0.98


def test_blobs_of_the_nearest_size_come_first(store: Store) -> None:
    blobs = [(5.5, 2), (5.1, 1), (6.0, 9), (4.9, 3), (9.0, 9), (1.0, 8), (0.9, 9)]  # MiB, date
    with store.index.change():
        for number, (mib, added_s) in reversed(list(enumerate(blobs))):
            store.index.put_blob(Oid(bytes([number]) * 32), int(mib * MIB), added_s=added_s)
    for count in (2, 9):
        assert [oid.raw[0] for oid in store.index.blobs_like(5 * MIB, count_max=count)] == [*range(6)][:count]


@pytest.mark.parametrize("is_older", [False, True])
def test_the_search_for_bases_does_not_grow_with_the_index(store: Store, is_older: bool) -> None:
    def steps_with(count: int) -> int:
        with store.index.change():
            for number in range(count):
                store.index.put_blob(Oid(number.to_bytes(32, "big")), number % 8 * MIB)
        if is_older:
            store.index.file.execute("DROP INDEX blobs_by_size", ())
            store.index.file.close()
        steps = []
        store.index.file._current().set_progress_handler(lambda: steps.append(1), 10)
        assert len(store.index.blobs_like(4 * MIB, count_max=10)) == 10
        return len(steps)

    assert 2 * steps_with(200) > steps_with(4000)


def test_a_version_whose_file_has_changed_is_no_longer_a_base(store, tmp_path) -> None:
    old, new = (published(store, tmp_path / f"v{i}", model(1000 * i, "ab")) for i in (1, 2))
    assert similar(store, new) == [old.oid]
    (tmp_path / "v1").write_bytes(b"changed")
    with pytest.raises(MegalfsError):
        store.open(old.oid)
    assert similar(store, new) == []


def test_each_place_leads_to_the_same_tensor(store: Store, tmp_path: Path) -> None:
    """Also where tensors are in another order and in several files; between them there is no base."""
    content = {name: model(1000, name) for name in ("ba", "dc")}
    parts = [published(store, tmp_path / name, each) for name, each in content.items()]
    new = published(store, tmp_path / "new", model(2000, "abxcd"))
    bases = Bases(Catalogue(store), new, [part.oid for part in parts])
    seen, offset = {}, 0
    with store.open(new.oid) as opened:
        while offset < new.size:
            size, base = bases.find(opened.fd, offset, 192 * KIB)
            if base is not None:
                part = next(each for each in parts if each.oid == base[0])
                seen[name_at(new, offset + size - 1)] = name_at(part, base[1] + size - 1)
                assert bases.read(*base, memoryview(bytearray(size)))
            offset += size
        assert offset == new.size
        assert seen == {name: name for name in "abcd"}
        (tmp_path / "ba").write_bytes(b"")
        assert not bases.read(parts[0].oid, 0, memoryview(bytearray(9))), "it is another file now"
        assert bases.oids == (parts[1].oid,)
        bases.close()
        assert bases.find(opened.fd, 0, 9) == (9, None)


def test_a_base_ends_when_its_reader_is_removed_during_an_upload(store: Store, tmp_path: Path) -> None:
    old, new = (published(store, tmp_path / f"v{i}", model(1000 * i, "ab")) for i in (1, 2))
    readers, peers, session = {"peer", None}, Mock(), Mock(key="peer")
    peers.may_go_plain = lambda *_: None in readers

    async def upload() -> None:
        with patch.object(
            asyncio.get_running_loop(), "time", side_effect=itertools.count(0, ACCESS_CHECK_S).__next__
        ):
            bases = SwarmBases(Catalogue(store), new, peers, lambda key, *_: key in readers)
            bases.offered(session, [old.oid])
            assert (bases.sent_to(session).is_public, peers.lanes.seal.called) == (True, False)
            readers.remove(None)
            assert (bases.sent_to(session).is_public, peers.lanes.seal.called) == (False, True)
            queued = bases.sent_to(session)
            readers.remove("peer")
            assert bases.sent_to(session) is None
            assert not queued.read(old.oid, 0, memoryview(bytearray(9)))

    asyncio.run(upload())


def name_at(manifest: Manifest, offset: int) -> str:
    """The tensor there."""
    tensors = manifest.tensors or ()
    return next(each.name for each in tensors if each.offset <= offset < each.offset + each.length)
