"""When a model is whole. tests/cli/test_whole_models.py has the commands that ask."""

import json
import struct

import pytest

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.pointer import Pointer
from megalfs.engine.formats.safetensors import write_header
from megalfs.engine.formats.whole import half_rewritten, judge

INDEX = "model.safetensors.index.json"
A, B, C = (f"model-0000{each}-of-00003.safetensors" for each in (1, 2, 3))


def index_of(*shards):
    return json.dumps({"weight_map": {f"tensor{i}": shard for i, shard in enumerate(shards)}}).encode()


def verdict(*names, selects=None, **contents):
    files = dict.fromkeys(names, b"weights") | contents
    return judge({name: len(each) for name, each in files.items()}, files.get, selects)


@pytest.mark.parametrize(
    ("names", "missing"),
    [
        ([A, B, C], None),
        ([A, C], B),
        ([B, C], A),
        ([A, B, f"other/{C}"], C),
        (["q4-00002-of-00002.gguf", "q8-00001-of-00001.gguf"], "q4-00001-of-00002.gguf"),
        (["model-00001-of-000002.fp16.safetensors"], "model-00002-of-000002.fp16.safetensors"),
        (["part-9-of-10.pt", *(f"part-{each}-of-10.pt" for each in range(1, 9))], "part-10-of-10.pt"),
        (["m-00000-of-00002.bin", "m-00001-of-00002.bin"], None),
        (["m-00000-of-00002.bin", "m-00001-of-00002.bin", "m-00002-of-00002.bin"], None),
        (["m-00000-of-00002.bin", "m-00002-of-00002.bin"], "m-00001-of-00002.bin"),
        (["train-00001-of-00009.parquet"], None),
    ],
)
def test_a_series_has_no_gap(names, missing):
    faults = verdict(*names).faults
    assert f"lacks {missing!r}" in faults[0] if missing else not faults


@pytest.mark.parametrize(
    ("index", "shards", "names", "faults", "left_overs"),
    [
        (INDEX, ["a.bin", "./b.bin", "a.bin"], ["a.bin", "b.bin"], 0, 0),
        (INDEX, ["a.bin", "b.bin"], ["a.bin"], 1, 0),
        ("unet/m.safetensors.index.fp16.json", ["a.bin", "b.bin"], ["unet/a.bin", "b.bin"], 1, 0),
        (INDEX, ["a.bin", "../b.bin"], ["a.bin", "b.bin"], 1, 0),
        (INDEX, ["a.bin", "b.bin"], ["model.gguf"], 0, 1),
        (INDEX, ["a.bin", "b.bin"], ["config.json"], 1, 0),
        (INDEX, [1, None, ["a"]], [], 1, 0),
    ],
)
def test_an_index_has_all_its_files_or_is_a_left_over(index, shards, names, faults, left_overs):
    found = verdict(*names, **{index: index_of(*shards)})
    assert (len(found.faults), len(found.left_overs)) == (faults, left_overs)


@pytest.mark.parametrize(
    "content", [b"", b"[]", b"{", b'{"weight_map": 1}', b"[" * 100_000, b"\xff"], ids=len
)
def test_a_model_with_an_invalid_index_is_not_whole(content):
    assert "no valid JSON" in verdict(**{INDEX: content}).faults[0]
    assert not verdict(**{"search.index.json": content}).faults


def test_files_that_filters_leave_out_do_not_count():
    index = {INDEX: index_of(A, B, C)}
    assert not verdict(A, C, selects=B.__ne__, **index).faults
    assert not verdict(A, selects=lambda path: path.endswith(".json"), **index).faults
    assert len(verdict(A, selects=B.__ne__, **index).faults) == 2


@pytest.mark.parametrize("size", [0, 1 << 62])
def test_a_pointer_is_no_weights(size):
    pointer = Pointer(Oid(bytes(32)), size).encode()
    [fault] = verdict(**{"model.onnx": pointer, "notes.txt": pointer, "tiny.bin": bytes(len(pointer))}).faults
    assert fault == "'model.onnx' is a git-lfs pointer in place of the weights"


def test_a_name_from_an_index_cannot_control_a_terminal():
    assert "\x1b" not in verdict(A, B, C, **{INDEX: index_of(A, "\x1b[2J")}).faults[0]


def test_a_series_is_half_rewritten_while_it_has_old_and_new_files():
    paths = [A, B, C, "config.json"]
    assert "only 1 of the 3 files" in half_rewritten(paths, A.__eq__)
    assert half_rewritten(paths, "config.json".__eq__) is half_rewritten(paths, "config.json".__ne__) is None


def with_headers(**contents):
    sizes = {name: len(each) for name, each in contents.items()}
    return judge(sizes, contents.get, read_start=lambda path, count: contents[path][:count])


SAFETENSORS = write_header([Tensor("w", "U8", (2000,), 0, 2000)], {}) + bytes(2000)
GGUF = struct.pack("<4sIQQQcIQIQ", b"GGUF", 3, 1, 0, 1, b"w", 1, 2016, 24, 0).ljust(64 + 2016, b"\0")


@pytest.mark.parametrize(("name", "whole"), [("m.safetensors", SAFETENSORS), ("m.gguf", GGUF)])
def test_weights_have_the_bytes_that_their_header_promises(name, whole):
    assert with_headers(**{name: whole}).warnings("m") == []
    for size, word in ((0, "empty"), (40, "cut off"), (len(whole) - 1, "cut off")):
        found = with_headers(**{name: whole[:size]})
        assert word in found.faults[0]
        assert (found.as_published().faults, found.as_published().doubts) == ((), found.faults)
    garbled = with_headers(**{name: b"made up" * 300})
    assert (garbled.faults, len(garbled.doubts)) == ((), 1)


@pytest.mark.parametrize(
    ("single", "index"),
    [("model.safetensors", INDEX), ("u/m.fp16.safetensors", "u/m.safetensors.index.fp16.json")],
)
def test_one_file_beside_its_own_shards_is_a_fault(single, index):
    shard, files = single.replace(".safetensors", "-1.safetensors"), {}
    files[index] = index_of(shard.rpartition("/")[2])
    assert "loaders disagree" in verdict(single, shard, **files).faults[0]
    assert not verdict(single, shard, selects=single.__ne__, **files).faults
    assert not verdict("consolidated.safetensors", shard, **files).faults


def test_a_damaged_pointer_is_no_weights():
    assert (
        "pointer"
        in verdict(**{"m.bin": Pointer(Oid(bytes(32)), 1).encode().replace(b"\n", b"  \n")}).faults[0]
    )
