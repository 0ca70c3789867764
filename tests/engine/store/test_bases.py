"""Finding local versions of a model, and the ranges that correspond between them."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from helpers_store import MIB, make_store, published, random_bytes, safetensors_bytes

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.bases import Bases, similar
from megalfs.engine.store.blobs import Store
from megalfs.errors import MegalfsError

KIB = 1 << 10


def model(seed: int, names: str, *, size: int = 512 * KIB) -> bytes:
    """A tensor for each letter, in this order."""
    return safetensors_bytes({name: random_bytes(size, seed + ord(name)) for name in names})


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


def test_unrelated_blobs_are_looked_up_once(store, tmp_path, monkeypatch) -> None:
    """A data set may have thousands of tensor files, and the pull of each looks for bases."""
    files = [published(store, tmp_path / names, model(1, names)) for names in ("ab", "cd", "ef")]
    monkeypatch.setattr(store.index.manifests, "of", lookups := Mock(wraps=store.index.manifests.of))
    assert [similar(store, each) for each in files] == [[], [], []]
    assert lookups.call_count == len(files)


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
    bases = Bases(store, new, [part.oid for part in parts])
    seen, offset = {}, 0
    while offset < new.size:
        size, base = bases.find(offset, 192 * KIB)
        if base is not None:
            seen[name_at(new, offset)] = name_at(next(each for each in parts if each.oid == base[0]), base[1])
            assert bases.read(*base, memoryview(bytearray(size)))
        offset += size
    assert offset == new.size
    assert seen == {name: name for name in "abcd"}
    (tmp_path / "ba").write_bytes(b"")
    assert not bases.read(parts[0].oid, 0, memoryview(bytearray(9))), "it is another file now"
    assert bases.oids == (parts[1].oid,)
    bases.close()
    assert bases.find(0, 9) == (9, None)


def name_at(manifest: Manifest, offset: int) -> str:
    """The tensor there."""
    tensors = manifest.tensors or ()
    return next(each.name for each in tensors if each.offset <= offset < each.offset + each.length)
