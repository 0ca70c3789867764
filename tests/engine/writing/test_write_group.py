"""A group of pulled files gets the manifests that publishing them would give."""

import hashlib
import random

import pytest
from helpers_store import MIB, make_store, random_bytes, safetensors_bytes

from megalfs.engine.disk.files import write_all
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.ingest import hash_path
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.writing.write_group import NewFile, write_group
from megalfs.errors import IntegrityError


def write(directory, contents):
    files = [
        NewFile(
            directory / str(number),
            Oid(hashlib.sha256(content).digest()),
            content,
            PUBLIC,
            False,
            lambda: False,
        )
        for number, content in enumerate(contents)
    ]
    with make_store(directory) as store:
        return write_group(store, files, durable=False)


def test_the_manifests_equal_those_of_the_files(tmp_path):
    sizes = [0, 1, 65_536, 65_537, MIB - 1, MIB, MIB + 1, *random.Random(1).sample(range(MIB), 12)]
    weights = safetensors_bytes({f"t{size}": random_bytes(size) for size in (3, 300_000, 70, 500_000)})
    contents = [*(random_bytes(size, size) for size in sizes), weights, weights, weights[:-1], bytes(MIB)]
    named, errors = write(tmp_path, contents)
    assert (len(named), errors) == (len(contents), {})
    for file in named:
        assert file.manifest == hash_path(file.path, None, None)[0]


@pytest.mark.parametrize("size", [100, 500_000, MIB + 1])
def test_a_file_that_the_disk_changed_gets_no_name(tmp_path, monkeypatch, size):
    monkeypatch.setattr(
        "megalfs.engine.writing.write_group.write_all",
        lambda fd, content, offset: write_all(fd, content.replace(b"!", b"?"), offset),
    )
    named, errors = write(tmp_path, [bytes(size - 1) + b"!", bytes(size)])
    assert [file.path for file in named] == [str(tmp_path / "1")]
    assert isinstance(errors[tmp_path / "0"], IntegrityError)
    assert not (tmp_path / "0").exists()
