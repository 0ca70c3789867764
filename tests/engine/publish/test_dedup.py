"""What version 2 costs beside version 1: the cases of bench/bench_dedup.py on a small model, and a real pull."""

import importlib.util
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
from processes import REPOSITORY, Megalfs

from megalfs.engine.formats.profile import DEFAULT_PROFILE

MIB = 24  # hidden size 256: tensors of 0.5 KB to 4 MB, the largest of a dozen chunks
HEADERS_BYTES_MAX = 50_000


def load(name: str) -> ModuleType:
    """A module of bench/ without bench/ on the path, where its names would hide those of tests/."""
    spec = importlib.util.spec_from_file_location(name, REPOSITORY / "bench" / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses look their module up
    spec.loader.exec_module(module)
    return module


bench = load("bench_dedup")
Model = dict[str, np.ndarray]


@pytest.fixture(scope="module")
def model() -> Model:
    made: Model = bench.base_model(np.random.default_rng(7), MIB)
    assert len(made) == 51
    assert max(tensor.nbytes for tensor in made.values()) > 3 * DEFAULT_PROFILE.max
    return made


@pytest.fixture
def rng() -> np.random.Generator:
    return np.random.default_rng(8)


def cost(before: list[bytes], after: list[bytes]) -> int:
    """Bytes of version 2 that are in no chunk of version 1, cut as megalfs cuts."""
    found: int = bench.new_bytes(before, after, bench.cut_by_tensor)
    return found


def header_bytes(content: bytes) -> int:
    """The header size of a safetensors file."""
    return 8 + int.from_bytes(content[:8], "little")


def with_noise(model: Model, names: list[str], rng: np.random.Generator) -> Model:
    return model | {name: bench.noise(rng, *model[name].shape) for name in names}


CHANGED = {
    "one of many chunks": ["lm_head.weight"],
    "one of one chunk": ["model.norm.weight"],
    "neighbours": ["model.layers.1.mlp.gate_proj.weight", "model.layers.1.mlp.up_proj.weight"],
    "q and v of every layer": [
        f"model.layers.{index}.self_attn.{name}_proj.weight" for index in range(6) for name in "qv"
    ],
}


@pytest.mark.parametrize("names", CHANGED.values(), ids=CHANGED)
def test_changed_tensors_cost_exactly_themselves(
    model: Model, rng: np.random.Generator, names: list[str]
) -> None:
    before, after = bench.safetensors(model), bench.safetensors(with_noise(model, names, rng))
    assert cost([before], [after]) == sum(model[name].nbytes for name in names)


def test_a_changed_header_costs_itself_beside_them(model: Model, rng: np.random.Generator) -> None:
    names = ["model.layers.3.mlp.down_proj.weight"]
    after = bench.safetensors(with_noise(model, names, rng), {"step": "2"})
    assert cost([bench.safetensors(model)], [after]) == header_bytes(after) + model[names[0]].nbytes


def test_an_unchanged_model_costs_nothing(model: Model) -> None:
    assert cost([bench.safetensors(model)], [bench.safetensors(model)]) == 0


REARRANGED: dict[str, Callable[[Model, np.random.Generator], tuple[list[bytes], list[bytes]]]] = {
    "header edited": lambda model, rng: (
        [bench.safetensors(model)],
        [
            bench.safetensors(
                model, {"note": "a longer header, which moves every tensor by an odd number" * 3}
            )
        ],
    ),
    "reordered": lambda model, rng: (bench.shards(model, 1), bench.shards(bench.reordered(model, rng), 1)),
    "1 to 3 shards": lambda model, rng: (bench.shards(model, 1), bench.shards(model, 3)),
    "3 shards to 1": lambda model, rng: (bench.shards(model, 3), bench.shards(model, 1)),
    "3 to 2 shards, reordered": lambda model, rng: (
        bench.shards(model, 3),
        bench.shards(bench.reordered(model, rng), 2),
    ),
}


@pytest.mark.parametrize("make", REARRANGED.values(), ids=REARRANGED)
def test_rearranged_tensors_cost_headers_only(
    model: Model,
    rng: np.random.Generator,
    make: Callable[[Model, np.random.Generator], tuple[list[bytes], list[bytes]]],
) -> None:
    before, after = make(model, rng)
    spent = cost(before, after)
    assert spent == sum(header_bytes(content) for content in after)
    assert spent < HEADERS_BYTES_MAX


def test_the_same_weights_as_gguf_cost_its_header(model: Model, rng: np.random.Generator) -> None:
    other = bench.reordered(model, rng)
    assert cost([bench.safetensors(model)], [bench.gguf(other)]) == len(bench.gguf_header(other))


def test_tensors_that_gguf_must_pad_cost_the_padding_at_most(model: Model, rng: np.random.Generator) -> None:
    ragged = {name: tensor[(slice(-3),) * tensor.ndim] for name, tensor in model.items()}
    assert any(tensor.nbytes % bench.GGUF_ALIGNMENT for tensor in ragged.values())
    spent = cost([bench.safetensors(ragged)], [bench.gguf(ragged)])
    header = len(bench.gguf_header(ragged))
    assert header <= spent <= header + len(ragged) * (bench.GGUF_ALIGNMENT - 1)


@pytest.mark.parametrize("was_fused", [False, True], ids=["from one tensor each", "from another order"])
def test_fused_experts_cost_headers_only(rng: np.random.Generator, was_fused: bool) -> None:
    parts = {name: bench.noise(rng, 300, 500) for name in "abcdefgh"}  # a slice has 300 KB, above the average
    case = bench.fused("", parts, rng.permutation(len(parts)).tolist(), was_fused=was_fused)
    assert (
        cost(case.before, case.after)
        <= sum(header_bytes(content) for content in case.after)
        < HEADERS_BYTES_MAX
    )


def test_experts_under_an_average_chunk_are_not_cut_out(rng: np.random.Generator) -> None:
    parts = {name: bench.noise(rng, 100, 500) for name in "abcdefgh"}
    case = bench.fused("", parts, [7, 6, 5, 4, 3, 2, 1, 0], was_fused=True)
    assert cost(case.before, case.after) > HEADERS_BYTES_MAX


def test_many_small_tensors_cost_exactly_the_changed_ones(rng: np.random.Generator) -> None:
    small = {f"block.{index}": bench.noise(rng, int(rng.integers(100, 2000))) for index in range(1000)}
    names = [f"block.{index}" for index in range(0, 1000, 50)]
    after = bench.safetensors(with_noise(small, names, rng))
    assert cost([bench.safetensors(small)], [after]) == sum(small[name].nbytes for name in names)


def test_inserted_rows_cost_the_chunks_around_them(model: Model, rng: np.random.Generator) -> None:
    case = bench.rows_inserted("", model, rng, places=1)
    header = header_bytes(case.after[0])
    assert case.ideal + header <= cost(case.before, case.after) <= header + 2 * DEFAULT_PROFILE.max


def test_added_rows_cost_the_last_chunk_of_their_tensors(model: Model, rng: np.random.Generator) -> None:
    case = bench.rows_added("", model, rng)
    header = header_bytes(case.after[0])
    assert (
        case.ideal + header <= cost(case.before, case.after) <= case.ideal + header + 2 * DEFAULT_PROFILE.max
    )


def test_bench_holds_every_promise_on_a_small_model() -> None:
    """The table's own cases, so that it cannot rot; those that compare with a rival are judged there."""
    names = set()
    for name, make in bench.makers(MIB, 1):
        case = make(name)
        names.add(name.split()[0])
        if case.limit is not None:
            assert cost(case.before, case.after) <= case.limit, name
    assert names >= {"b1", "a2", "f", "d1", "d2", "e1", "e2", "e3", "c", "g", "h", "i"}  # the required cases


def test_a_pull_of_version_2_fetches_what_changed_and_no_more(
    new_node: Callable[[str], Megalfs], model: Model, rng: np.random.Generator, tmp_path: Path
) -> None:
    names = [
        "model.layers.0.self_attn.q_proj.weight",
        "model.layers.5.mlp.up_proj.weight",
        "model.norm.weight",
    ]
    one = bench.safetensors(model)
    two = bench.safetensors(with_noise(model, names, rng), {"format": "pt", "step": "2"})
    publisher, reader = new_node("a"), new_node("b")
    records = []
    for name, content in (("one", one), ("two", two)):
        path = tmp_path / f"{name}.safetensors"
        path.write_bytes(content)
        server = publisher.seed(path)
        done = reader.ok("pull", server.link, "--no-discover", "-o", f"{name}.safetensors", "--json")
        records.append(done.records[-1])
        assert (reader.directory / path.name).read_bytes() == content
        server.stop()
    changed = header_bytes(two) + sum(model[name].nbytes for name in names)
    assert [record["bytes_fetched"] for record in records] == [len(one), changed]
    assert [record["bytes_reused"] for record in records] == [0, len(two) - changed]
    assert sum(dict(records[1]["bytes_by_peer"]).values()) == changed  # type: ignore[call-overload]
