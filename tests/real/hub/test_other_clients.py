"""llama.cpp, Ollama, the Hub's JavaScript client, wget and aria2, unmodified, get their models from a node."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from threading import Event

import pytest
from hf_clients import hf_client
from hub_nodes import oid_of
from machines import Lan
from private_hub import private_hub
from processes import RUN_S_MAX, Megalfs, environment
from real import parts
from real.isolated import inside, isolated, wait_for_port  # noqa: F401 - a fixture
from stand_in_hub import OLLAMA_TEMPLATE, StandInHub, StoredFile

from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.node.http.signs_of_life import LIFE_S

MAKE_MODEL = """
import sys, gguf, numpy
writer, width, inner = gguf.GGUFWriter(sys.argv[1], "llama"), 128, 1024
writer.add_context_length(256)
writer.add_embedding_length(width)
writer.add_block_count(1)
writer.add_feed_forward_length(inner)
writer.add_head_count(2)
writer.add_layer_norm_rms_eps(1e-5)
writer.add_tokenizer_model("llama")
writer.add_token_list(["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256))])
writer.add_token_types([2, 3, 3] + [6] * 256)
shapes = {
    "token_embd": (259, width),
    **dict.fromkeys(["output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"], (width,)),
    **dict.fromkeys([f"blk.0.attn_{name}" for name in ("q", "k", "v", "output")], (width, width)),
    **dict.fromkeys(["blk.0.ffn_gate", "blk.0.ffn_up"], (inner, width)),
    "blk.0.ffn_down": (width, inner),
}
for name, shape in shapes.items():
    writer.add_tensor(f"{name}.weight", numpy.random.default_rng(1).normal(size=shape).astype("f4"))
writer.write_header_to_file()
writer.write_kv_data_to_file()
writer.write_tensors_to_file()
"""
DOWNLOAD_JS = """
import { downloadFile } from "@huggingface/hub";
const file = await downloadFile({ repo: "acme/tiny", path: "tiny-Q8_0.gguf", hubUrl: process.argv[1] });
process.stdout.write(Buffer.from(await file.arrayBuffer()));
"""
NewNode = Callable[..., str]
Llama = Callable[..., list[bytes] | None]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    path = tmp_path_factory.mktemp("gguf") / "tiny.gguf"
    subprocess.run([parts.need(parts.GGUF) / "python", "-c", MAKE_MODEL, path], check=True)
    return path.read_bytes()


@pytest.fixture
def upstream(model: bytes) -> Iterator[StandInHub]:
    with StandInHub().running() as hub:
        hub.add("acme/tiny", {"tiny-Q4_K_M.gguf": model + bytes(32), "tiny-Q8_0.gguf": model})
        yield hub


@pytest.fixture
def new_node(tmp_path: Path, upstream: StandInHub) -> Iterator[NewNode]:
    """Starts the node of a user, and returns its URL."""
    with ExitStack() as stack:

        def start(user: str, **settings: str) -> str:
            environ = {"MEGALFS_HUB_UPSTREAM": upstream.url, **settings}
            machine = stack.enter_context(closing(Megalfs(tmp_path / user, environ=environ)))
            return f"http://{machine.serve('node', 'start').address}"

        yield start


@pytest.fixture(params=parts.LLAMA_CPP)
def llama(request: pytest.FixtureRequest, tmp_path: Path) -> Llama:
    """Runs a model as a user. Returns the GGUF files in that user's caches, or None if llama.cpp has failed.

    Only the exit status tells whether the model ran. Build 9222 may exit before it has printed its result.
    """
    program = parts.need(parts.LLAMA_CPP[request.param]) / "llama-embedding"

    def run(user: str, endpoint: str, tag: str = "Q8_0") -> list[bytes] | None:
        home = tmp_path / user
        own = {key: value for key, value in environment(home).items() if not key.startswith(("HF_", "XDG_"))}
        argv = [program, "-hf", f"acme/tiny:{tag}", "-p", "hi"]
        done = subprocess.run(argv, env=own | {"HF_ENDPOINT": endpoint}, timeout=RUN_S_MAX, check=False)
        if done.returncode:
            return None
        return [path.read_bytes() for path in home.glob(f".cache/**/*{tag}.gguf")]

    return run


def delay_first_block(hub: StandInHub) -> None:
    """The node then sends one whole interim response, and begins a second one. Its other requests wait as long."""
    delays, is_over = [2.2 * LIFE_S], Event()

    def wait(_: int) -> None:
        is_over.wait(delays.pop() if delays else None)
        is_over.set()

    hub.before_block = wait


def test_llama_cpp_loads_from_a_neighbour_while_the_hub_is_away(
    tmp_path: Path, upstream: StandInHub, new_node: NewNode, llama: Llama, model: bytes
) -> None:
    with closing(Megalfs(tmp_path / "tracker")) as tracker:
        tracker.ok("auth", "new-cluster", "secret")
        cluster = {"MEGALFS_CLUSTER_SECRET": str(tracker.directory / "secret")}
        tracker.environ |= cluster
        cluster["MEGALFS_TRACKERS"] = f"http://{tracker.serve('tracker').address}"
        assert set(llama("ann", new_node("ann", **cluster))) == {model}
        assert upstream.bytes_sent == len(model)
        upstream.is_down = True
        assert set(llama("bob", new_node("bob", **cluster))) == {model}


def test_llama_cpp_loads_a_name_of_the_cluster(tmp_path: Path, llama: Llama, model: bytes) -> None:
    with private_hub(tmp_path) as hub:
        hub.publish("acme/tiny", {"tiny-Q4_K_M.gguf": model + bytes(32), "tiny-Q8_0.gguf": model})
        assert set(llama("cy", f"http://{hub.at_bob}")) == {model}


def test_the_cache_of_llama_cpp_supplies_a_node(
    tmp_path: Path, upstream: StandInHub, new_node: NewNode, llama: Llama, model: bytes
) -> None:
    assert llama("bob", new_node("first"))
    caches = ",".join(str(tmp_path / "bob/.cache" / each) for each in ("llama.cpp", "huggingface"))
    assert llama("eve", new_node("ann", MEGALFS_HUB_CACHES=caches)) == [model]
    assert upstream.bytes_sent == len(model)


def test_llama_cpp_waits_for_late_bytes(
    upstream: StandInHub, new_node: NewNode, llama: Llama, model: bytes
) -> None:
    delay_first_block(upstream)
    assert llama("bob", new_node("ann")) == [model]


def test_llama_cpp_keeps_no_wrong_byte(
    upstream: StandInHub, new_node: NewNode, llama: Llama, model: bytes
) -> None:
    upstream.flips, upstream.limiter = len(model) // 2, RateLimiter(4e6)
    assert llama("bob", new_node("ann")) == [model]
    assert upstream.flips is None


def test_llama_cpp_exits_with_an_error_if_the_model_does_not_load(
    upstream: StandInHub, new_node: NewNode, llama: Llama, model: bytes
) -> None:
    upstream.add("acme/tiny", {"tiny-Q8_0.gguf": model[:-100]})
    assert llama("bob", new_node("ann")) is None
    assert upstream.bytes_sent == len(model) - 100


def test_llama_cpp_keeps_no_error_message(
    upstream: StandInHub, new_node: NewNode, llama: Llama, model: bytes
) -> None:
    node = new_node("ann")
    assert llama("bob", node, "Q5_K") is None  # the node now has the list of files
    upstream.is_down = True
    assert llama("bob", node) is None
    upstream.is_down = False
    assert llama("bob", new_node("cy")) == [model]


def test_ollama_pulls_through_a_node(isolated: Lan, model: bytes) -> None:  # noqa: F811 - the fixture
    """The LAN has no way out, since Ollama may contact its makers."""
    ollama, ann, hub = parts.need(parts.OLLAMA) / "ollama", isolated["ann"], StandInHub()
    hub.add("acme/tiny", {"tiny-Q4_K_M.gguf": model + bytes(32), "tiny-Q8_0.gguf": model})
    with ExitStack() as stack:
        inside(ann, lambda: stack.enter_context(hub.running()))
        ann.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "OLLAMA_NO_CLOUD": "1"}
        ann.start("megalfs node start", until="serving")
        ann.start(f"{ollama} serve")
        wait_for_port(ann, 11434)
        name = "127.0.0.1:7427/acme/tiny:Q8_0"
        for _ in range(2):
            ann.ok(f"{ollama} pull --insecure {name}")
            assert (ann.home / f".ollama/models/blobs/sha256-{oid_of(model)}").read_bytes() == model
            assert ann.ok(f"{ollama} show --template {name}").out.strip() == OLLAMA_TEMPLATE.decode()
            ann.ok(f"{ollama} rm {name}")
    assert hub.bytes_sent == len(model)


def test_the_javascript_client_waits_for_late_bytes(
    upstream: StandInHub, new_node: NewNode, model: bytes
) -> None:
    project = parts.need(parts.HUB_JS).parents[1]
    delay_first_block(upstream)
    argv = ["node", "--input-type=module", "-e", DOWNLOAD_JS, new_node("ann")]
    assert subprocess.check_output(argv, cwd=project, timeout=RUN_S_MAX) == model


@pytest.mark.parametrize(("part", "output"), [(parts.WGET, "-O"), (parts.ARIA2, "-o")], ids=["wget", "aria2"])
def test_downloaders_wait_and_keep_no_wrong_byte(
    tmp_path: Path, upstream: StandInHub, new_node: NewNode, model: bytes, part: parts.Part, output: str
) -> None:
    delay_first_block(upstream)
    upstream.flips, upstream.limiter = len(model) // 2, RateLimiter(4e6)
    url = f"{new_node('ann')}/acme/tiny/resolve/main/tiny-Q8_0.gguf"
    argv = [parts.need(part) / part.program, "--timeout=5", output, "got", url]
    subprocess.run(argv, cwd=tmp_path, env=environment(tmp_path), timeout=RUN_S_MAX, check=True)
    assert (tmp_path / "got").read_bytes() == model
    assert upstream.flips is None


# Real programs that request files in ranges: `datasets` and pyarrow read parts, and hf_transfer joins them.


WRITE = """
import random, pyarrow, pyarrow.parquet
table = pyarrow.table({"id": range(2000), "image": [random.Random(row).randbytes(10_000) for row in range(2000)]})
pyarrow.parquet.write_table(table, "train.parquet", row_group_size=100)
"""
FOOTER = """
import huggingface_hub, pyarrow.parquet
print(pyarrow.parquet.read_metadata(huggingface_hub.HfFileSystem().open("datasets/acme/data/train.parquet")).num_rows)
"""
# Without `data_files`, the library also asks a second server of the Hub. pyarrow's threads can abort a normal exit.
STREAM = """
import os, random, datasets
files = "hf://datasets/acme/data/*.parquet"
rows = datasets.load_dataset("parquet", data_files=files, split="train", streaming=True)
print(sum(row["image"] == random.Random(row["id"]).randbytes(10_000) for row in rows), flush=True)
os._exit(0)
"""


@pytest.fixture
def hub():
    with StandInHub().running() as running:
        yield running


@pytest.fixture
def megalfs(tmp_path):
    """The common fixture needs the `new_node` that this file replaces."""
    with closing(Megalfs(tmp_path / "alice")) as machine:
        yield machine


@pytest.fixture
def endpoint(megalfs, hub):
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
    return f"http://{megalfs.serve('node', 'start').address}"


def test_streaming_a_data_set_stores_nothing(megalfs, hub, endpoint):
    client = hf_client(megalfs.directory, endpoint, "datasets", environ={"HF_UPDATE_DOWNLOAD_COUNTS": "0"})
    client.ok("python", "-c", WRITE)
    content = (client.home / "train.parquet").read_bytes()
    hub.add("datasets/acme/data", {}).files["train.parquet"] = StoredFile(content, True)
    assert "2000" in client.ok("python", "-c", FOOTER).split()
    assert hub.bytes_sent < len(content) / 20
    assert "2000" in client.ok("python", "-c", STREAM).split()
    assert not list(client.cache.glob("*/blobs/*"))


@pytest.mark.parametrize("wrong_at", [None, 1 << 20])
def test_hf_transfer_gets_only_proven_bytes(megalfs, hub, endpoint, tmp_path, wrong_at):
    weights = Random(1).randbytes(55 << 20)  # the client uses hf_transfer above 50 MiB
    hub.add("acme/large", {"model.safetensors": weights})
    hub.flips, hub.limiter = wrong_at, RateLimiter(20 << 20)
    client = hf_client(tmp_path / "bob", endpoint, "hf_transfer", environ={"HF_HUB_ENABLE_HF_TRANSFER": "1"})
    path = client.ok("hf", "download", "acme/large", "model.safetensors").splitlines()[-1]
    assert oid_of(Path(path).read_bytes()) == oid_of(weights)
    assert hub.flips is None
    assert hub.bytes_sent < len(weights) * (2.1 if wrong_at else 1.1)
    assert megalfs.started[0].err.count("model.safetensors") > 6, "one request for each range"
