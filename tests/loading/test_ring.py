"""Blocks reach their places verified, through buffers that are not used again too early. It needs no torch."""

import json
import os
import threading
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings, strategies
from processes import environment, wait_until
from safetensors.numpy import save_file

import megalfs
from megalfs.loading import files, ring
from megalfs.loading.blocks import Span, blocks_of
from megalfs.loading.files import INDEX, Opener
from megalfs.loading.named import version_of

RANDOM = np.random.default_rng(1)
TENSORS = {
    "large": RANDOM.integers(0, 1 << 15, (1500, 2001), "i2"),
    **{f"small.{number}": RANDOM.integers(0, 9, 1 + 77 * number, "i4") for number in range(40)},
    "odd": RANDOM.integers(0, 255, 3_000_001, "u1"),
}


class LateDevice:
    """A copy reads its source only when somebody waits for it, which is the latest that a GPU may."""

    is_remote = True

    def __init__(self):
        self.copies, self.buffers, self._lock = [], [], threading.Lock()

    def buffer(self, size):
        self.buffers.append(np.zeros(size, np.uint8))
        return self.buffers[-1]

    def mark(self):
        begun = list(self.copies)

        def wait():
            with self._lock:
                for copy in filter(None, begun):
                    target, source = copy.pop()
                    target[:] = source

        return wait


class Array:
    def __init__(self, tensor, queue):
        self.name, self.span, self.queue = tensor.name, Span(tensor.offset, tensor.length), queue
        self.content = None

    def prepare(self):
        self.content = np.zeros(self.span.length, np.uint8)

    def put(self, at, content):
        self.queue.copies.append([(self.content[at : at + len(content)], content)])


def moving(stack, path, root, *, is_wanted=lambda _: True, device=None):
    device, files = device or LateDevice(), Opener(stack, root).model_at(Path(path), is_wanted)
    places = [
        (file, [Array(each, device) for each in file.tensors if is_wanted(each.name)]) for file in files
    ]
    return stack.enter_context(closing(ring.moved(places))), [each for _, some in places for each in some]


def loaded(path, root, **options):
    with ExitStack() as stack:
        return {place.name: place.content.tobytes() for place in moving(stack, path, root, **options)[0]}


def expected(names=TENSORS):
    return {name: TENSORS[name].tobytes() for name in names}


def flip(path, offset, *, keeps_time=True):
    before = path.stat()
    path.chmod(0o600)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 4]), offset)
    path.chmod(before.st_mode)
    if keeps_time:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.fixture
def model(tmp_path, monkeypatch):
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ring, "REMOTE_BLOCK_BYTES", 300_000)
    (tmp_path / "model").mkdir()
    save_file(TENSORS, file := tmp_path / "model/model.safetensors")
    megalfs.publish("model", name="m", reader="all", root="ann")
    return file


def test_late_copies_get_the_bytes_that_were_verified(model):
    device = LateDevice()
    assert loaded("model", "ann", device=device) == expected()
    assert len(device.buffers) <= ring.REMOTE_BUFFERS * len(os.sched_getaffinity(0))


def test_a_caller_that_takes_one_tensor_has_few_others_made_and_no_copy_left(model, monkeypatch):
    monkeypatch.setattr(ring, "AHEAD_BYTES", 0)
    monkeypatch.setattr(ring, "THREADS_MAX", 2)
    with ExitStack() as stack:
        ended, places = moving(stack, "model", "ann", device=(device := LateDevice()))
        next(ended)
        assert places[-1].content is None
    assert not any(device.copies)


@settings(max_examples=3)
@given(
    size_max=strategies.integers(1000, 3_000_000),
    step=strategies.integers(1, 3),
    unit=strategies.sampled_from([2, 4002]),
)
def check_blocks(file, size_max, step, unit):
    spans = [
        Span(each.offset, each.length, unit if each.name == "large" else 1) for each in file.tensors[::step]
    ]
    reached = [each.offset for each in spans]
    for block in blocks_of(file.manifest, spans, size_max):
        for piece in block.pieces:
            assert block.offset <= piece.start == reached[piece.span] < piece.end <= block.offset + block.size
            assert (piece.end - piece.start) % spans[piece.span].unit == 0
            reached[piece.span] = piece.end
    assert reached == [each.offset + each.length for each in spans]


def test_blocks_cover_each_span_once_in_whole_units(model):
    with ExitStack() as stack:
        check_blocks(*Opener(stack, "ann").files([model]))


@pytest.mark.parametrize("offset", [20, 2_000_000, -1], ids=["header", "middle", "end"])
def test_a_flipped_bit_fails_the_load_without_a_node(model, offset):
    flip(model, offset % model.stat().st_size)
    with pytest.raises(megalfs.IntegrityError, match=r"model\.safetensors' does not match its manifest"):
        loaded("model", "ann")


def test_only_the_wanted_tensors_are_read(model):
    flip(model, 2_000_000)
    assert loaded("model", "ann", is_wanted=lambda name: name != "large") == expected(
        TENSORS.keys() - {"large"}
    )


def test_files_that_megalfs_has_not_seen_are_refused(model):
    save_file({"w": np.ones(3)}, other := model.with_name("other.safetensors"))
    for path, root in ((other, "ann"), ("model", "nobody")):
        with pytest.raises(megalfs.UsageError, match="no manifest") as refused:
            loaded(path, root)
        assert "megalfs publish" in refused.value.hint


def test_the_index_chooses_the_shards_and_is_verified_too(model):
    model.rename(model.with_name("a.safetensors"))
    save_file({"w": np.arange(3)}, model.with_name("b.safetensors"))
    save_file({"w": np.arange(4)}, model.with_name("unlisted.safetensors"))
    index = model.with_name(INDEX)
    index.write_text(
        json.dumps({"weight_map": dict.fromkeys(TENSORS, "a.safetensors") | {"w": "b.safetensors"}})
    )
    megalfs.publish("model", root="ann")
    assert loaded("model", "ann") == expected() | {"w": np.arange(3).tobytes()}
    model.with_name("a.safetensors").unlink()
    assert loaded("model", "ann", is_wanted="w".__eq__).keys() == {"w"}
    with pytest.raises(megalfs.MegalfsError, match=r"a\.safetensors"):
        loaded("model", "ann")
    flip(index, 20)
    with pytest.raises(megalfs.IntegrityError):
        loaded("model", "ann")


def test_a_file_in_the_cache_of_the_hubs_clients_is_verified_by_its_name(model):
    oid = megalfs.publish(model, root="ann").oid
    for folder in ("cache/blobs", "cache/snapshots/main"):
        Path(folder).mkdir(parents=True)
    blob = model.rename(f"cache/blobs/{oid}")
    Path("cache/snapshots/main/model.safetensors").symlink_to(f"../../blobs/{oid}")
    assert loaded("cache/snapshots/main", "nobody") == expected()
    flip(blob, 2_000_000)
    with pytest.raises(megalfs.IntegrityError):
        loaded("cache/snapshots/main", "nobody")


def test_a_kept_version_needs_no_root_and_its_damage_comes_from_another_machine(model, caplog):
    with (
        megalfs.Node("model", root="ann") as ann,
        version_of("m", peer=ann.address, tracker=(), key=ann.key, root="gpu") as path,
    ):
        assert loaded(path, "nobody") == expected()
        Path("link.safetensors").symlink_to(path / model.name)
        assert loaded("link.safetensors", "nobody") == expected()
        assert megalfs.publish(path, root="other").oid == megalfs.publish("model", root="ann").oid
        for offset in (20, 2_000_000, 8_000_000):
            flip(path / model.name, offset)
        assert loaded(path, "gpu") == expected()
        assert "the damaged parts come from another copy" in caplog.text
        wait_until(lambda: (path / model.name).read_bytes() == model.read_bytes(), "the file is repaired")


def test_a_user_who_cannot_open_the_root_asks_the_machines_node(model, monkeypatch):
    def open_root(*_, **__):
        raise megalfs.UsageError("cannot use the root: permission denied")

    def post_machine(*_, **__):
        raise megalfs.TemporaryError("the machine's node was asked")

    with ExitStack() as stack:
        [file] = Opener(stack, "ann").files([model])
        monkeypatch.setattr(files.Root, "open", open_root)
        monkeypatch.setattr(files, "post_machine", post_machine)
        flip(model, 20)
        with (
            closing(files.ProvenFile(file.path, file.manifest, None)) as rootless,
            pytest.raises(megalfs.IntegrityError, match="node was asked"),
        ):
            rootless.read(0, 8)


def test_a_pulled_file_that_was_written_to_is_not_taken_for_damage(model):
    with megalfs.Node("model", root="ann") as ann:
        megalfs.pull("m", "pulled", peer=ann.address, key=ann.key, root="gpu")
        with version_of("m", peer=ann.address, tracker=(), key=ann.key, root="gpu"):
            flip(Path("pulled", model.name), 2_000_000, keeps_time=False)
            with pytest.raises(megalfs.IntegrityError, match="it was changed after"):
                loaded("pulled", "gpu")


def test_a_name_that_no_source_has_fails(model):
    with megalfs.Node("model", root="ann") as ann, pytest.raises(megalfs.NotFoundError):
        version_of("absent", peer=ann.address, tracker=(), key=ann.key, root="gpu").__enter__()


def test_a_single_file_is_refused_beside_shards_and_taken_beside_a_left_over_index(model):
    save_file({"w": np.arange(3)}, shard := model.with_name("a.safetensors"))
    model.with_name(INDEX).write_text(json.dumps({"weight_map": {"w": shard.name}}))
    megalfs.publish("model", root="ann")
    with pytest.raises(megalfs.UsageError, match="loaders disagree"):
        loaded("model", "ann")
    shard.unlink()
    assert loaded("model", "ann") == expected()
