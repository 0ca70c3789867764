"""Tests that need torch in their own process, on each device here. `test_devices.py` runs them.

On a machine with a GPU and torch, they also run by themselves: `python -m pytest --noconftest tests/heavy/devices.py`.
"""

import hashlib
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import transformers
from safetensors.torch import load_file, save_file
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
from torch.distributed.fsdp import fully_shard

import megalfs
from megalfs.devices import device as devices
from megalfs.loading import live, ring

pytestmark = pytest.mark.filterwarnings("default")
GPUS = ["cuda"] if torch.cuda.is_available() else []
TYPES = "float64 float32 float16 bfloat16 float8_e4m3fn float8_e5m2 int64 int32 int16 int8 uint8 bool".split()  # noqa: SIM905
SMALL = {
    "vocab_size": 99,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
REAL = "HuggingFaceTB/SmolLM2-135M-Instruct"


class LateQueue(devices.Queue):
    """A stand-in for a GPU. Its copies happen only when somebody waits for them."""

    is_remote = True

    def __init__(self, _device):
        self._begun, self._lock = [], threading.Lock()

    def upload(self, target, at, source):
        self.copy(target[at : at + len(source)], torch.from_numpy(source))

    def copy(self, target, source):
        self._begun.append([target, source])

    def mark(self):
        begun = list(self._begun)

        def wait():
            with self._lock:
                for each in filter(None, begun):
                    devices.Queue.copy(self, *each)
                    each.clear()

        return wait


@pytest.fixture(autouse=True)
def _home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {
        "ROOT": str(tmp_path / "root"),
        "LISTEN": "127.0.0.1:0",
        "DISCOVER": "false",
        "HUB_UPSTREAM": "",
    }
    for name, value in settings.items():
        monkeypatch.setenv(f"MEGALFS_{name}", value)
    monkeypatch.setattr(ring, "BLOCK_BYTES", 300_000)
    monkeypatch.setattr(ring, "REMOTE_BLOCK_BYTES", 300_000)
    torch.manual_seed(1)


@pytest.fixture(params=["cpu", "late", *GPUS])
def device(request, monkeypatch):
    if request.param != "late":
        return request.param
    for module in (devices, live):
        monkeypatch.setattr(module, "queue_of", LateQueue)
    return "cpu"


@pytest.fixture
def member(tmp_path, monkeypatch):
    """Checkpoints need a cluster. This one has one machine."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("MEGALFS_LISTEN", address)
    command = [sys.executable, "-m", "megalfs", "-q"]
    subprocess.run([*command, "cluster", "init", "--address", address], check=True)
    with subprocess.Popen([*command, "--json", "node", "start"], stdout=subprocess.PIPE) as node:
        node.stdout.readline()
        yield
        node.terminate()


def published(tensors):
    Path("model").mkdir(exist_ok=True)
    save_file(tensors, "model/model.safetensors")
    megalfs.publish("model")
    return "model"


def check_equal(found, wanted):
    assert found.keys() == wanted.keys()
    for name, each in wanted.items():
        assert (found[name].dtype, found[name].shape) == (each.dtype, each.shape), name
        ours, theirs = (devices.as_bytes(side.cpu().contiguous()) for side in (found[name], each))
        assert torch.equal(ours, theirs), name


def keep_busy(device):
    """Queues work that outlasts the next calls."""
    if device == "cuda":
        torch.cuda._sleep(500_000_000)


def test_every_type_is_pushed_and_loaded(device):
    tensors = {name: (9 * torch.rand(301, 1005)).to(device, getattr(torch, name)).T for name in TYPES}
    tensors |= {
        "scalar": torch.tensor(2.5, device=device),
        "empty": torch.zeros(0, 3),
        "large": torch.rand(5_000_001, device=device),
    }
    tensors["fp4"] = (
        torch.arange(12, dtype=torch.uint8, device=device).view(3, 4).view(torch.float4_e2m1fn_x2)
    )
    with megalfs.Publisher("policy", reader="all", linger=0) as publisher:
        assert publisher.push(tensors).oid == publisher.push(tensors, wait=False).result().oid
        found = megalfs.load("policy", device=device)
        check_equal(found, tensors)
        assert {each.device.type for each in found.values()} == {device}
        check_equal(
            dict(megalfs.tensors("policy", include=["float8*", "scalar"])),
            {name: tensors[name] for name in (*TYPES[4:6], "scalar")},
        )
        with pytest.raises(megalfs.NotFoundError, match="no tensor matches 'flaot'"):
            megalfs.load("policy", include="flaot")


@pytest.mark.parametrize("wait", [True, False])
def test_a_push_follows_the_queued_work_and_misses_what_comes_after_it(device, wait):
    state = {"w": torch.zeros(3000, 3000, device=device), "b": torch.zeros(7, device=device)}
    stream = torch.cuda.stream(torch.cuda.Stream() if device == "cuda" else None)
    with megalfs.Publisher("policy", reader="all", linger=0) as publisher, stream:
        for number in (1, 2):
            keep_busy(device)
            for each in state.values():
                each.fill_(number)
            pushed = publisher.push(state, dtype=torch.bfloat16, wait=wait)
            for each in state.values():
                each.fill_(9)
            oid = str((pushed if wait else pushed.result()).oid)
            with closing(megalfs.follow("policy")) as versions:
                path = next(each for each in versions if oid.startswith(each.name))
                wanted = {
                    name: torch.full(each.shape, number, dtype=torch.bfloat16) for name, each in state.items()
                }
                check_equal(load_file(path / "model.safetensors"), wanted)


def test_each_async_save_has_its_own_step_with_a_new_writer(device, member, request):
    name = f"run-{request.node.callspec.id}"  # a process remembers the step that it has restored
    state, saves = (
        {"w": torch.zeros(3000, 3000, device=device), "more": {"step": 0, "none": torch.zeros(0)}},
        [],
    )
    for number in (1, 2, 3):
        keep_busy(device)
        state["w"].fill_(number)
        state["more"]["step"] = number
        writer = megalfs.dcp.Writer(name, step=number, copies=1, keep=3)
        saves.append(dcp.async_save(state, storage_writer=writer, no_dist=True))
        state["w"].fill_(9)
        saves[-1].result()
    writer.close()
    for number in (1, 2, 3):
        dcp.load(state, storage_reader=megalfs.dcp.Reader(name, version=f"step-{number}"), no_dist=True)
        assert (state["w"].unique().tolist(), state["more"]["step"]) == ([number], number)


class Odd(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = torch.nn.Embedding(3001, 257), torch.nn.Linear(257, 3001, bias=False)
        self.head.weight = self.embed.weight
        self.conv, self.norm = torch.nn.Conv2d(111, 201, 5), torch.nn.BatchNorm2d(201)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_model_is_filled_as_load_state_dict_fills_it(device, dtype):
    tensors = {name: each for name, each in Odd().state_dict().items() if name != "head.weight"}
    ours, theirs = (Odd().to(device, dtype, memory_format=torch.channels_last) for _ in range(2))
    addresses = [each.data_ptr() for each in ours.parameters()]
    theirs.load_state_dict(tensors, strict=False)
    keep_busy(device)
    ours.conv.bias.data.fill_(9)
    megalfs.load(published(tensors), into=torch.compile(ours))
    check_equal(ours.state_dict(), theirs.state_dict())
    assert addresses == [each.data_ptr() for each in ours.parameters()]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"z": None}, "they lack 'z'"),
        ({"z": torch.ones(4)}, r"'z' has the shape \(4,\)"),
        ({"y": torch.ones(1)}, "has no 'y'"),
    ],
)
def test_files_that_do_not_fit_leave_the_model_unchanged(change, text):
    model, given = (
        {"a": torch.zeros(3), "z": torch.zeros(3)},
        {"a": torch.ones(3), "z": torch.ones(3)} | change,
    )
    path = published({name: each for name, each in given.items() if each is not None})
    with pytest.raises(megalfs.UsageError, match=text):
        megalfs.load(path, into=model)
    assert not model["a"].any()
    assert megalfs.load(path, into=model, include="a")["a"].all()


def test_damage_never_reaches_the_model_and_the_error_says_that_it_is_mixed(device):
    path, model = published({"w": torch.ones(3_000_000)}), {"w": torch.zeros(3_000_000, device=device)}
    with Path(path, "model.safetensors").open("r+b") as file:
        os.pwrite(file.fileno(), b"\x7f", 9_000_001)
    with pytest.raises(megalfs.IntegrityError, match="mixes old and new"):
        megalfs.load(path, into=model)
    assert model["w"].unique().tolist() == [0, 1]


@pytest.mark.parametrize("rows", [3, 3000])
def test_a_tied_model_refuses_files_in_which_the_two_differ(rows):
    weight, model = torch.rand(rows, 500), dict.fromkeys("ab", torch.zeros(rows, 500))
    (changed := weight.clone())[-1, -1] += 1
    for other in (changed, changed.double()):
        with pytest.raises(megalfs.UsageError, match="unchanged: it ties 'a' to 'b'"):
            megalfs.load(published({"a": weight, "b": other}), into=model)
    assert not model["a"].any()
    assert torch.equal(megalfs.load(published({"a": weight, "b": weight.clone()}), into=model)["a"], weight)


def test_long_rows_of_a_transposed_tensor_need_no_large_buffers(device, monkeypatch):
    sizes, made = [], ring._Ring.__init__
    monkeypatch.setattr(ring._Ring, "__init__", lambda *args: sizes.append(args[2]) or made(*args))
    tensors = {"experts": torch.rand(2, 1500, 1000), "complex": torch.rand(3, dtype=torch.complex64)}
    model = {
        "experts": torch.zeros(2, 1000, 1500, device=device).mT,
        "complex": torch.zeros(3, dtype=torch.complex64, device=device).conj(),
    }
    megalfs.load(published(tensors), into=model)
    assert all(torch.equal(model[name].cpu(), each) for name, each in tensors.items())
    assert max(sizes) < 2 << 20


def test_a_wrapped_model_takes_its_own_state_dict_and_autograd_notices():
    saved, model = torch.compile(torch.nn.Linear(3, 3)), torch.nn.Linear(3, 3)
    loss = model(torch.ones(3, requires_grad=True)).sum()
    megalfs.load(published(saved.state_dict()), into=torch.compile(model))
    assert torch.equal(model.weight, saved.weight)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_a_chosen_tensor_is_not_taken_for_a_surplus():
    """GPT-2 ignores the pattern "attn.bias", and its files lack the prefix "transformer."."""
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=8, n_head=2, n_layer=1))
    megalfs.load(
        published({"h.0.attn.c_attn.bias": torch.ones(24)}), into=model, include="h.0.attn.c_attn.bias"
    )
    assert model.transformer.h[0].attn.c_attn.bias.all()


def test_a_model_without_memory_is_refused():
    path = published({"weight": torch.ones(2, 2)})
    with pytest.raises(megalfs.UsageError, match="meta device"):
        megalfs.load(path, into=torch.nn.Linear(2, 2, bias=False, device="meta"))
    with pytest.raises(megalfs.UsageError, match="is lazy"):
        megalfs.load(path, into=torch.nn.LazyLinear(2, bias=False))
    with pytest.raises(megalfs.UsageError, match="not list"):
        megalfs.load(path, into=[torch.ones(2, 2)])


def test_threads_that_share_a_queue_get_their_own_streams_back(monkeypatch):
    """Torch has one current stream for each thread."""
    current, together = threading.local(), threading.Barrier(2, timeout=60)
    current.stream = shared = SimpleNamespace(device=torch.device("cuda:1"))
    monkeypatch.setattr(torch.accelerator, "device_index", nullcontext)
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda *_: current.stream)
    monkeypatch.setattr(torch.accelerator, "set_stream", lambda stream: setattr(current, "stream", stream))
    queue = devices.queue_of("cuda:1")

    def work():
        together.wait()
        return current.stream

    def streams(own):
        current.stream = own
        return queue.run(work), current.stream

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(streams, "ab")) == [(shared, "a"), (shared, "b")]


def test_cuda_is_called_only_on_the_queues_own_gpu(monkeypatch):
    """A call on another GPU takes hundreds of megabytes there, for a context."""
    current, calls = SimpleNamespace(index=0), []

    @contextmanager
    def device_index(index):
        current.index = index
        yield
        current.index = 0

    def call(*_):
        calls.append(current.index)
        return 0

    stream = SimpleNamespace(device=torch.device("cuda:1"))
    runtime = SimpleNamespace(cudaHostRegister=call, cudaHostUnregister=call)
    monkeypatch.setattr(torch.accelerator, "device_index", device_index)
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda *_: stream)
    monkeypatch.setattr(torch.accelerator, "set_stream", lambda _: None)
    monkeypatch.setattr(torch.cuda, "Event", lambda: SimpleNamespace(record=call, synchronize=lambda: None))
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    queue = devices.queue_of("cuda:1")
    queue.mark()()
    queue.pin(torch.zeros(3).numpy())()
    assert calls == [1, 1, 1]


def test_a_tensor_that_only_the_index_has_is_not_left_out_in_silence():
    Path("model").mkdir()
    save_file(tensors := {"w": torch.ones(3)}, "model/a.safetensors")
    index = '{"weight_map": {"w": "a.safetensors", "tied": "a.safetensors"}}'
    Path("model/model.safetensors.index.json").write_text(index)
    megalfs.publish("model")
    with pytest.raises(megalfs.NotFoundError, match=r"lists 'tied', but a\.safetensors lacks it"):
        megalfs.load("model")
    check_equal(megalfs.load("model", include="w"), tensors)
    check_equal(
        megalfs.load("model", into=dict.fromkeys(["w", "tied"], torch.zeros(3))),
        tensors | {"tied": tensors["w"]},
    )


def test_the_index_in_the_cache_of_the_hubs_clients_is_verified_by_its_git_id():
    save_file(tensors := {"w": torch.ones(3)}, "shard")
    shard, index = Path("shard").read_bytes(), b'{"weight_map": {"w": "a.safetensors"}}'
    files = {
        "a.safetensors": (shard, hashlib.sha256(shard)),
        "model.safetensors.index.json": (index, hashlib.sha1(b"blob 38\0" + index, usedforsecurity=False)),
    }
    for folder in ("blobs", "snapshot"):
        Path(folder).mkdir()
    for name, (content, digest) in files.items():
        Path("snapshot", name).symlink_to(f"../blobs/{digest.hexdigest()}")
        Path("snapshot", name).write_bytes(content)
    check_equal(megalfs.load("snapshot"), tensors)
    Path("snapshot/model.safetensors.index.json").write_bytes(index.replace(b'"w"', b'"v"'))
    with pytest.raises(megalfs.IntegrityError, match="git id"):
        megalfs.load("snapshot")


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {"tie_word_embeddings": True}),
        ("mixtral", {"num_local_experts": 3, "num_key_value_heads": 2}),
        ("qwen3_moe", {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 32}),
        ("gpt_neox", {}),
        ("nomic_bert", {}),  # the file has q, k and v in one tensor
    ],
)
def test_transformers_takes_what_it_saves(device, kind, options):
    config = transformers.AutoConfig.for_model(kind, **SMALL | options)
    auto = transformers.AutoModel if "bert" in kind else transformers.AutoModelForCausalLM
    saved, model = auto.from_config(config), auto.from_config(config).to(device)
    saved.save_pretrained("model", max_shard_size="100KB")
    megalfs.publish("model")
    check_equal(megalfs.load("model", into=model).state_dict(), saved.state_dict())


def test_peft_takes_its_adapter():
    import peft

    base, lora = transformers.LlamaConfig(**SMALL), {"target_modules": ["q_proj"], "init_lora_weights": False}
    saved, model = (
        peft.get_peft_model(transformers.LlamaForCausalLM(base), peft.LoraConfig(**lora)) for _ in range(2)
    )
    saved.save_pretrained("model")
    megalfs.publish("model")
    megalfs.load("model", into=model)
    check_equal(*map(peft.get_peft_model_state_dict, (model, saved)))


def test_an_adapter_that_peft_computes_is_refused():
    import peft

    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=4)
    model = peft.get_peft_model(transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL)), config)
    model.save_pretrained("model")
    megalfs.publish("model")
    with pytest.raises(megalfs.UsageError, match="computes 'prompt_embeddings'"):
        megalfs.load("model", into=model)


@pytest.mark.parametrize("device", ["cpu", *GPUS])
def test_fsdp2_pushes_and_saves_in_the_background(device, tmp_path, member):
    backend = "cpu:gloo,cuda:nccl" if device == "cuda" else "gloo"
    dist.init_process_group(backend, init_method=f"file://{tmp_path}/group", rank=0, world_size=1)
    try:
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL)).to(device)
        whole = {name: each.clone() for name, each in model.state_dict().items()}
        fully_shard(model, mesh=dist.init_device_mesh(device, (1,)))
        with megalfs.Publisher("policy", reader="all", linger=0) as publisher:
            pushed = publisher.push(model.state_dict(), wait=False)
            saved = dcp.async_save(
                get_model_state_dict(model), storage_writer=megalfs.dcp.Writer("fsdp", copies=1)
            )
            for each in model.parameters():
                each.data.zero_()
            pushed.result()
            saved.result()
            check_equal(megalfs.load("policy"), whole)
            with pytest.raises(megalfs.UsageError, match="DTensors"):
                megalfs.load("policy", into=model)
        dcp.load(state := get_model_state_dict(model), storage_reader=megalfs.dcp.Reader("fsdp"))
        set_model_state_dict(model, state)
        check_equal({name: each.full_tensor() for name, each in model.state_dict().items()}, whole)
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("device", ["cpu", *GPUS])
def test_a_trained_model_passes_two_nodes_and_gives_equal_logits(device):
    def made():
        if os.environ.get("HF_HUB_OFFLINE"):  # its shapes, with random weights
            sizes = {
                "hidden_size": 576,
                "intermediate_size": 1536,
                "num_hidden_layers": 30,
                "num_attention_heads": 9,
            }
            return transformers.LlamaForCausalLM(
                transformers.LlamaConfig(**sizes, num_key_value_heads=3, tie_word_embeddings=True)
            ).to(device)
        return transformers.AutoModelForCausalLM.from_pretrained(REAL, dtype=torch.float32).to(device)

    trained, served, tokens = made(), made().eval(), torch.arange(5, 25, device=device)[None]
    optimizer = torch.optim.SGD(trained.parameters(), 1e-2)
    with megalfs.Publisher("policy", reader="all", linger=0, root="trainer") as publisher:
        versions = megalfs.follow("policy", peer=publisher.address, key=publisher.key)
        for _ in range(2):
            trained(tokens, labels=tokens).loss.backward()
            optimizer.step()
            publisher.push(trained.state_dict(), wait=False)
            with torch.no_grad():
                assert not torch.equal(served(tokens).logits, wanted := trained(tokens).logits)
                megalfs.load(next(versions), into=served)
                assert torch.equal(served(tokens).logits, wanted)
        versions.close()
