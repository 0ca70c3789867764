"""The Hub's own clients, unmodified, get their models from a node: only HF_ENDPOINT is set."""

import hashlib
import json
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from resource import RLIMIT_FSIZE, prlimit
from urllib.request import urlopen

import numpy
import pytest
import safetensors.numpy
from hf_clients import RUN_S_MAX, TRANSFORMERS, VERSIONS, HfClient, hf_client
from machines import Lan, lan
from processes import Megalfs, Running, ask, wait_until
from stand_in_hub import OWNER, READER, StandInHub, StoredFile

from megalfs.engine.net.limiter import RateLimiter

__all__ = ["lan"]  # a fixture

HUB = "https://huggingface.co"
WEIGHTS = random.Random(1).randbytes(12 << 20)
FILES = {
    "config.json": b'{"model_type": "bert"}',
    "model.safetensors": WEIGHTS,
    "1_Pooling/config.json": b"{}",
    ".gitattributes": b"*.safetensors filter=lfs\n",
    "empty.txt": b"",
    "none.bin": b"",
}


@pytest.fixture
def upstream() -> Iterator[StandInHub]:
    with StandInHub(page=3).running() as hub:
        hub.add("acme/minilm", FILES)
        yield hub


NewGateway = Callable[..., tuple[Running, HfClient]]
Cluster = Callable[..., list[tuple[Running, HfClient]]]


@pytest.fixture
def new_gateway(tmp_path: Path, upstream: StandInHub) -> Iterator[NewGateway]:
    """Starts a node on a machine of its own, and returns it with a client of the given version."""
    made: list[Megalfs] = []

    def make(name: str = "ann", version: str = "2.x", **settings: str) -> tuple[Running, HfClient]:
        environ = {f"MEGALFS_{key.upper()}": value for key, value in settings.items()}
        node = Megalfs(tmp_path / name, environ={"MEGALFS_HUB_UPSTREAM": upstream.url, **environ})
        made.append(node)
        running = node.serve("node", "start")
        return running, hf_client(tmp_path / name, f"http://{running.address}", version)

    yield make
    for each in made:
        each.close()


@pytest.fixture
def cluster(new_gateway: NewGateway, tmp_path: Path) -> Iterator[Cluster]:
    """Starts several nodes of one cluster, which announce to one tracker."""
    tracker = Megalfs(tmp_path / "tracker")

    def make(count: int, *, owns_tracker: bool = False) -> list[tuple[Running, HfClient]]:
        tracker.ok("auth", "new-cluster", "secret")
        secret = str(tracker.directory / "secret")
        if owns_tracker:
            tracker.environ["MEGALFS_CLUSTER_SECRET"] = secret
        trackers = f"http://{tracker.serve('tracker').address}"
        names = [f"machine {number}" for number in range(count)]
        caches = {name: {"hub_caches": str(tmp_path)} for name in names if (tmp_path / name).exists()}
        return [
            new_gateway(name, trackers=trackers, cluster_secret=secret, **caches.get(name, {}))
            for name in names
        ]

    yield make
    tracker.close()


def snapshot(client: HfClient, name: str = "acme/minilm") -> dict[str, bytes]:
    """The files of the only commit in a client's cache."""
    (found,) = (client.cache / f"models--{name.replace('/', '--')}" / "snapshots").iterdir()
    return {str(path.relative_to(found)): path.read_bytes() for path in found.rglob("*") if path.is_file()}


def sent(node: Running) -> int:
    """How many files the node has sent to clients."""
    return node.err.count('"sent"')


@pytest.mark.parametrize("version", VERSIONS)
def test_a_client_gets_a_model_that_no_node_has_yet(
    new_gateway: NewGateway, upstream: StandInHub, version: str
) -> None:
    node, client = new_gateway(version=version)
    client.ok("hf", "download", "acme/minilm")
    assert snapshot(client) == FILES
    assert upstream.bytes_sent <= 1.05 * len(WEIGHTS)
    count = sent(node)
    client.ok("hf", "download", "acme/minilm")
    assert sent(node) == count  # the second process finds all of it


def test_node_and_clients_share_one_copy_of_a_file(new_gateway: NewGateway, upstream: StandInHub) -> None:
    node, client = new_gateway()
    client.ok("hf", "download", "acme/minilm", "--include", "*.safetensors")
    (blob,) = (path for path in client.cache.rglob("blobs/*") if path.stat().st_size == len(WEIGHTS))
    wait_until(lambda: blob.stat().st_nlink == 1, "the node's hard link is gone")
    (link,) = client.cache.rglob("snapshots/*/model.safetensors")
    # Another repository has the same file: a client finds it in its place before it asks for a byte.
    upstream.add("acme/fork", {"weights.safetensors": WEIGHTS})
    count = sent(node)
    client.ok(
        "python", "-c", "from huggingface_hub import *; hf_hub_download('acme/fork', 'weights.safetensors')"
    )
    assert sent(node) == count
    (fork,) = client.cache.rglob("snapshots/*/weights.safetensors")
    assert fork.stat().st_ino == link.stat().st_ino


def test_gated_models_need_a_token_that_the_hub_accepts(
    new_gateway: NewGateway, upstream: StandInHub, tmp_path: Path
) -> None:
    upstream.add("acme/gated", {"model.safetensors": WEIGHTS}, is_gated=True)
    node, reader = new_gateway()
    reader.ok("hf", "download", "acme/gated", HF_TOKEN=READER)
    assert snapshot(reader, "acme/gated") == {"model.safetensors": WEIGHTS}
    other = hf_client(tmp_path / "bob", f"http://{node.address}")
    refused = other.run("hf", "download", "acme/gated", HF_TOKEN="hf_other")
    assert refused.code != 0
    assert "requires approval" in refused.out
    assert other.run("hf", "download", "acme/gated").code != 0
    assert not list(other.cache.rglob("blobs/*"))
    oid = hashlib.sha256(WEIGHTS).hexdigest()
    assert ask(node.address, f"/v1/file/{oid}").status == 404
    node.stop()
    secrets = READER.encode(), b"hf_other"
    written = [path for path in (tmp_path / "ann").rglob("*") if path.is_file() and not path.is_symlink()]
    assert not [path for path in written if any(secret in path.read_bytes() for secret in secrets)]


def test_private_models_are_for_their_owner(
    new_gateway: NewGateway, upstream: StandInHub, tmp_path: Path
) -> None:
    upstream.add("acme/own", FILES, is_private=True)
    node, owner = new_gateway()
    owner.ok("hf", "download", "acme/own", HF_TOKEN=OWNER)
    assert snapshot(owner, "acme/own") == FILES
    other = hf_client(tmp_path / "bob", f"http://{node.address}")
    assert "not found" in other.run("hf", "download", "acme/own", HF_TOKEN=READER).out.lower()
    upstream.is_down = True
    assert other.run("hf", "download", "acme/own", HF_TOKEN=READER).code != 0
    assert not list(other.cache.rglob("blobs/*"))


def test_work_goes_on_when_the_hub_is_away(cluster: Cluster, upstream: StandInHub, tmp_path: Path) -> None:
    (anns, ann), (bobs, bob) = cluster(2)
    guest = hf_client(tmp_path / "guest", f"http://{anns.address}")  # the node does not manage this cache
    guest.ok("hf", "download", "acme/minilm")
    missing = "/api/models/acme/minilm/tree/main/additional_chat_templates"  # transformers looks for it
    assert ask(anns.address, missing).status == 404
    upstream.is_down = True
    assert ask(bobs.address, missing).status == 404
    # The node derives answers to new or differently phrased requests from what it knows.
    found = ask(bobs.address, "/api/models/acme/minilm/tree/main?recursive=false&expand=false").json()
    assert {entry["path"] for entry in found} == {path.partition("/")[0] for path in FILES}
    (pooling,) = ask(bobs.address, "/api/models/acme/minilm/tree/main/1_Pooling").json()
    assert pooling["path"] == "1_Pooling/config.json"
    assert ask(bobs.address, "/api/models/acme/minilm/tree/main/2_Dense").status == 404
    assert ask(bobs.address, "/api/models/acme/minilm").json()["siblings"]
    unknown = ask(bobs.address, "/acme/other/resolve/main/config.json")
    assert unknown.status == 523  # clients fall back to their cache at once
    assert "did not answer" in unknown.headers["x-error-message"]
    weights = "/acme/minilm/resolve/main/model.safetensors"
    assert ask(bobs.address, weights, {"Range": "bytes=0-99"}).body == WEIGHTS[:100]
    bob.ok("hf", "download", "acme/minilm")  # bob's node has never seen this model
    assert snapshot(bob) == FILES
    shutil.rmtree(ann.cache.parent)
    ann.ok("hf", "download", "acme/minilm")
    assert snapshot(ann) == FILES


@pytest.mark.parametrize("version", ["2.x", "0.36"])
def test_a_model_from_before_megalfs_loads_while_the_hub_is_away(
    cluster: Cluster, upstream: StandInHub, tmp_path: Path, version: str
) -> None:
    """Old clients store no list of the commit. The list from their cache may lack files, so no client may keep it."""
    hf_client(tmp_path / "machine 0", upstream.url, version).ok(
        "hf", "download", "acme/minilm", HF_HUB_DISABLE_XET="1"
    )
    upstream.is_down = True
    (anns, _), (_, bob) = cluster(2, owns_tracker=True)
    bob.ok("hf", "download", "acme/minilm")
    assert snapshot(bob) == FILES
    assert bool(list(bob.cache.glob("*/trees/*"))) == (version == "2.x")
    settings = {
        "MEGALFS_HUB_UPSTREAM": upstream.url,
        "MEGALFS_CLUSTER_SECRET": str(tmp_path / "tracker/secret"),
    }
    with closing(Megalfs(tmp_path / "cia", environ=settings)) as cia:
        cia.ok("pull", "hf://acme/minilm", "--peer", anns.address)
    offline = hf_client(tmp_path / "cia", upstream.url, version)
    offline.ok("hf", "download", "acme/minilm", HF_HUB_OFFLINE="1")
    assert snapshot(offline) == FILES


@pytest.mark.parametrize("version", ["2.x", "0.36"])
def test_a_slow_stranger_is_enough_while_the_hub_is_away(
    new_gateway: NewGateway, upstream: StandInHub, version: str
) -> None:
    """The file takes longer than the client waits for a byte, and is shown only when it is proven."""
    ann, _ = new_gateway("ann", limit_up="1000K")
    assert ask(ann.address, "/acme/minilm/resolve/main/model.safetensors").body == WEIGHTS
    node, bob = new_gateway("bob", version, peers=ann.address)
    assert ask(node.address, "/acme/minilm/resolve/main/config.json").status == 200
    upstream.is_down = True
    assert "timed out" not in bob.ok("hf", "download", "acme/minilm", "model.safetensors")
    assert snapshot(bob)["model.safetensors"] == WEIGHTS


@pytest.mark.long
def test_an_unavailable_file_is_reported_before_the_client_times_out(
    new_gateway: NewGateway, upstream: StandInHub
) -> None:
    _, client = new_gateway()
    client.ok("hf", "download", "acme/minilm", "config.json")
    upstream.is_down = True
    refused = client.run("hf", "download", "acme/minilm", "model.safetensors")
    assert refused.code != 0
    assert "did not answer" in refused.out


@pytest.mark.parametrize("is_ours", [True, False])
def test_a_slow_neighbour_that_has_it_is_enough(
    new_gateway: NewGateway, upstream: StandInHub, tmp_path: Path, *, is_ours: bool
) -> None:
    """A cluster peer's bytes are passed on at once, a stranger's at the end. The Hub's keep the client alive."""
    home = Megalfs(tmp_path / "ann")
    home.ok("auth", "new-cluster", "secret")
    secret = str(tmp_path / "ann" / "secret") if is_ours else ""
    ann, _ = new_gateway("ann", cluster_secret=secret, limit_up="1500K")
    (tmp_path / "weights").write_bytes(WEIGHTS)
    home.ok("publish", tmp_path / "weights")
    _, bob = new_gateway("bob", cluster_secret=secret, peers=ann.address)
    bob.ok("hf", "download", "acme/minilm")
    assert snapshot(bob) == FILES
    assert upstream.bytes_sent < 0.1 * len(WEIGHTS)


def test_four_cold_machines_take_one_copy(cluster: Cluster, upstream: StandInHub) -> None:
    machines = cluster(4)
    upstream.limiter = RateLimiter(3 << 20)
    running = [client.start("hf", "download", "acme/minilm") for _, client in machines]
    for (_, client), each in zip(machines, running, strict=True):
        assert each.wait(RUN_S_MAX) == 0
        assert snapshot(client) == FILES
    assert upstream.bytes_sent <= 1.5 * len(WEIGHTS)  # some bytes arrive before the nodes find each other


@pytest.mark.parametrize("version", ["2.x", "0.36"])
def test_a_cache_first_filled_from_the_hub_works_through_a_node(
    new_gateway: NewGateway, upstream: StandInHub, version: str
) -> None:
    """Such clients request large files only through Xet."""
    node, client = new_gateway(version=version)
    client.ok("hf", "download", "acme/minilm", "--include", "config.json", HF_ENDPOINT=upstream.url)
    client.ok("hf", "download", "acme/minilm")
    assert snapshot(client) == FILES
    assert ('"via": "xet"' in node.err) == (version == "2.x")  # older ones keep no list
    assert upstream.bytes_sent <= 1.05 * len(WEIGHTS)


def test_huge_files_are_offered_through_xet(new_gateway: NewGateway, upstream: StandInHub) -> None:
    repository = upstream.add("acme/huge", {})
    repository.files["model.gguf"] = huge = StoredFile(b"GGUF", is_large=True, missing=51 * 10**9)
    node, client = new_gateway()
    look = (
        "from huggingface_hub import *; found = get_hf_file_metadata(hf_hub_url('acme/huge', 'model.gguf'));"
        "print(found.size, found.xet_file_data.file_hash)"
    )
    assert client.ok("python", "-c", look).split() == [str(huge.size), huge.xet]
    token = ask(node.address, f"/api/models/acme/huge/xet-read-token/{repository.commit}").json()
    wanted = {"Authorization": f"Bearer {token['accessToken']}", "Range": f"bytes=50000000001-{60 * 10**9}"}
    found = ask(node.address, f"/v1/reconstructions/{huge.xet}", wanted).json()
    lengths = [term["unpacked_length"] for term in found["terms"]]
    assert sum(lengths) - found["offset_into_first_range"] == huge.size - 50000000001
    assert ask(node.address, f"/v1/reconstructions/{huge.xet}").status == 401


def test_a_full_disk_of_the_node_costs_its_clients_nothing(new_gateway: NewGateway) -> None:
    """The node logs the error."""
    node, _ = new_gateway()
    prlimit(node.process.pid, RLIMIT_FSIZE, (1 << 20, 1 << 20))
    assert ask(node.address, "/acme/minilm/resolve/main/model.safetensors").body == WEIGHTS
    assert "ulimit -f" in node.err


def test_a_killed_node_resumes_its_download(new_gateway: NewGateway, upstream: StandInHub) -> None:
    upstream.limiter = RateLimiter(4 << 20)
    node, client = new_gateway()
    running = client.start("hf", "download", "acme/minilm")
    wait_until(lambda: upstream.bytes_sent > 0.4 * len(WEIGHTS), "a good part has arrived")
    node.kill()
    running.kill()
    running.wait()
    before, upstream.limiter = upstream.bytes_sent, RateLimiter(None)
    _, client = new_gateway()
    client.ok("hf", "download", "acme/minilm")
    assert snapshot(client) == FILES
    assert upstream.bytes_sent - before < 0.8 * len(WEIGHTS)


def test_a_wrong_byte_stays_in_no_cache(new_gateway: NewGateway, upstream: StandInHub) -> None:
    """The client has accepted the bytes and checks nothing. It gets the last byte only after the proof."""
    upstream.flips = 5 << 20
    _, client = new_gateway()
    client.run("hf", "download", "acme/minilm")
    client.ok("hf", "download", "acme/minilm")
    wait_until(lambda: snapshot(client) == FILES, "the proven file is in its place")
    assert upstream.flips is None


@pytest.mark.parametrize("version", ["2.x", "0.36"])
def test_a_wrong_byte_reaches_no_cache_of_another_user(
    new_gateway: NewGateway, upstream: StandInHub, tmp_path: Path, version: str
) -> None:
    upstream.flips = 5 << 20
    guest = hf_client(tmp_path / "guest", f"http://{new_gateway()[0].address}", version)
    guest.run("hf", "download", "acme/minilm")
    guest.ok("hf", "download", "acme/minilm")
    assert (snapshot(guest) == FILES, upstream.flips) == (True, None)


@pytest.mark.parametrize("has_own_cache", [False, True])
def test_an_old_client_does_not_append_the_whole_file_to_wrong_bytes(
    new_gateway, upstream, tmp_path, has_own_cache
):
    """It ignores status 200 in answer to a range, and writes blocks of 10 MiB."""
    upstream.add("acme/long", {"model.bin": (weights := Random(3).randbytes(21 << 20))})
    upstream.flips, upstream.limiter = 1000, RateLimiter(20 << 20)
    node, client = new_gateway(version="old xet")
    if has_own_cache:
        client = hf_client(tmp_path / "guest", f"http://{node.address}", "old xet")
    client.ok("hf", "download", "acme/long")
    assert [path.read_bytes() == weights for path in client.cache.rglob("model.bin")] == [True]
    assert not list(client.cache.rglob("*.incomplete"))


VOCABULARY = {"hello": 0, "[UNK]": 1}
TOKENIZER = {
    "version": "1.0",
    "added_tokens": [],
    "pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "vocab": VOCABULARY, "unk_token": "[UNK]"},
}
TRANSFORMERS_LOAD = """
from transformers import AutoConfig, AutoTokenizer
assert AutoConfig.from_pretrained("acme/tiny").hidden_size == 24
assert AutoTokenizer.from_pretrained("acme/tiny")("hello there")["input_ids"] == [0, 1]
"""
VLLM_LOAD = """
from huggingface_hub import HfApi, hf_hub_download, snapshot_download
api = HfApi()
commit = api.model_info("acme/tiny").sha
assert "model.safetensors" in api.list_repo_files("acme/tiny", revision=commit)
assert api.get_safetensors_metadata("acme/tiny", revision=commit).parameter_count == {"F32": 1 << 20}
snapshot_download("acme/tiny", revision=commit, allow_patterns=["*.json"])
snapshot_download("acme/tiny", revision=commit, allow_patterns=["*.safetensors"])
"""
TINY = {
    "config.json": json.dumps({"model_type": "bert", "hidden_size": 24}).encode(),
    "tokenizer.json": json.dumps(TOKENIZER).encode(),
    "tokenizer_config.json": b'{"tokenizer_class": "PreTrainedTokenizerFast", "unk_token": "[UNK]"}',
    "model.safetensors": safetensors.numpy.save({"weight": numpy.zeros(1 << 20, numpy.float32)}),
}


def test_the_requests_of_vllm_are_served(new_gateway: NewGateway, upstream: StandInHub) -> None:
    """vLLM lists the files, reads the headers of the weights, and then downloads all files."""
    upstream.add("acme/tiny", TINY)
    node, client = new_gateway()
    client.ok("python", "-c", VLLM_LOAD)
    assert snapshot(client, "acme/tiny") == TINY
    count = sent(node)
    client.ok("python", "-c", VLLM_LOAD)
    assert sent(node) == count + 1  # the header, which is not stored


@pytest.mark.long
def test_the_requests_of_transformers_are_served(new_gateway: NewGateway, upstream: StandInHub) -> None:
    upstream.add("acme/tiny", TINY)
    _, client = new_gateway(version=TRANSFORMERS)
    client.ok("python", "-c", TRANSFORMERS_LOAD)
    client.ok("python", "-c", TRANSFORMERS_LOAD, HF_HUB_OFFLINE="1")


SINGLE_FILES = """
from huggingface_hub import hf_hub_download
from huggingface_hub.utils import EntryNotFoundError
for name in {names}:
    hf_hub_download("acme/minilm", name)
try:
    hf_hub_download("acme/minilm", "optional.json")
except EntryNotFoundError as error:
    assert error.response.status_code == 404
else:
    raise AssertionError
"""


@pytest.mark.parametrize(("version", "refusal"), [("2.x", 503), ("0.36", 403)])
def test_a_client_gets_single_files_from_a_hub_without_an_api(
    new_gateway: NewGateway, upstream: StandInHub, version: str, refusal: int
) -> None:
    upstream.refuses, upstream.refusal, upstream.refuses_below = 10**6, refusal, "/api/models/"
    upstream.limit_headers = {"Retry-After": "60"}
    upstream.flips = len(WEIGHTS) // 2 if version == "2.x" else None  # old clients stop after a break
    _, client = new_gateway(version=version)
    client.ok("python", "-c", SINGLE_FILES.format(names=list(FILES)))
    assert snapshot(client) == FILES


def test_a_web_page_cannot_make_a_local_browser_fetch_models(
    new_gateway: NewGateway, upstream: StandInHub
) -> None:
    """Neither by an image or frame with a local address, nor by a name that its author resolves to 127.0.0.1."""
    address = new_gateway()[0].address
    link, picture = (
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": mode} for mode in ("navigate", "no-cors")
    )
    renamed = [{"Host": name, "Sec-Fetch-Site": "same-origin"} for name in ("evil.local", "evil:7427")]
    file = "/acme/minilm/resolve/main/config.json"
    for headers in (link, picture, *renamed):
        assert ask(address, file, headers).status == 403
    assert not upstream.requests
    assert ask(address, file).status == 200
    lock, body = "/x.git/info/lfs/locks", b'{"path": "x"}'
    for headers in renamed:
        assert ask(address, "/", headers).status == 401
        headers |= {"Origin": f"http://{headers['Host']}"}
        assert ask(address, lock, headers, method="POST", body=body).status == 401
    assert ask(address, lock, method="POST", body=body).status == 201
    assert ask(address, "/", link).status == 200
    assert ask(address, "/", picture).status == 403


REAL_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
REAL_LOAD = f"""
from transformers import AutoModel, AutoTokenizer
tokens = AutoTokenizer.from_pretrained("{REAL_MODEL}")("the swarm", return_tensors="pt")
assert AutoModel.from_pretrained("{REAL_MODEL}")(**tokens).last_hidden_state.shape == (1, 4, 384)
"""


@pytest.mark.long
def test_a_model_of_the_hub_itself(new_gateway: NewGateway) -> None:
    """91 MB of weights, loaded by torch; the second process asks for no file."""
    try:
        urlopen(f"{HUB}/api/models/{REAL_MODEL}", timeout=RUN_S_MAX).close()
    except OSError as error:
        pytest.skip(f"{HUB} cannot be reached: {error}")
    node, client = new_gateway(version=TRANSFORMERS, hub_upstream=HUB)
    client.ok("python", "-c", REAL_LOAD)
    count = sent(node)
    client.ok("python", "-c", REAL_LOAD)
    assert sent(node) == count


def test_hub_requests_from_other_machines_are_rejected(lan: Lan) -> None:
    """Unless the settings name their network."""
    start, look = (
        "env MEGALFS_HUB_UPSTREAM=http://127.0.0.1:9",
        "curl -s http://home:{}/api/models/acme/minilm",
    )
    home, other = lan["home"], lan["other"]
    home.start(f"{start} megalfs node start", until="serving")
    assert "hub_clients" in other.run(look.format(7427)).out
    home.start(
        f"{start} MEGALFS_HUB_CLIENTS=10.77.0.0/16 megalfs --root pods node start --listen 0.0.0.0:7500",
        until="serving",
    )
    assert "did not answer" in other.run(look.format(7500)).out
