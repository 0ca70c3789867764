"""`megalfs.Publisher` and `megalfs.follow`, with numpy. tests/heavy has torch."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import warm
from processes import ask, environment, free_port, wait_until
from safetensors import deserialize
from safetensors.numpy import load_file, save_file

import megalfs
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.root import Root
from megalfs.engine.store.snapshots import directory_of, locked, snapshots_in

STRANGER = str(SigningKey(bytes(32)).public)


@pytest.fixture
def publisher(tmp_path, monkeypatch):
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "start").mkdir()
    for name in ("config.json", "model-1.safetensors", "model.safetensors.index.json", ".env"):
        (tmp_path / "start" / name).write_text("{}")
    with megalfs.Publisher("policy", files="start", reader="all", root="trainer", linger=0) as made:
        yield made


def step(number):
    return {"step": np.array([number])}


def number_at(path):
    return load_file(path / "model.safetensors")["step"][0]


def following(publisher, **more):
    return closing(
        megalfs.follow("policy", **{"peer": publisher.address, "key": publisher.key, "root": "gpu"} | more)
    )


def test_tensors_arrive_in_a_file_that_does_not_depend_on_their_order(publisher):
    tensors = {
        "b": np.arange(3, dtype=np.uint8), "transposed": np.arange(6, dtype=np.float16).reshape(2, 3).T,
        "big-endian": np.arange(4, dtype=">i4"), "scalar": np.float64(2), "empty": np.zeros((0, 2), bool),
    }  # fmt: skip
    assert publisher.push(tensors).oid == publisher.push(dict(reversed(tensors.items()))).oid
    with following(publisher) as versions:
        path = next(versions)
    assert sorted(each.name for each in path.iterdir()) == [
        ".model.safetensors.megalfs-manifest",
        "config.json",
        "model.safetensors",
    ]
    read = load_file(path / "model.safetensors")
    assert {name: (each.dtype.name, each.tolist()) for name, each in read.items()} == {
        name: (each.dtype.name, each.tolist()) for name, each in tensors.items()
    }


@pytest.mark.parametrize(
    ("given", "written"),
    [
        (["module._orig_mod.a", "module.h.0._orig_mod.b"], ["a", "h.0.b"]),
        (["module.a", "x_orig_mod.b"], ["module.a", "x_orig_mod.b"]),
    ],
)
def test_the_names_of_wrappers_are_taken_off(publisher, given, written):
    publisher.push(dict.fromkeys(given, np.ones(1)))
    with closing(megalfs.follow("policy", root="trainer")) as versions:
        assert sorted(load_file(next(versions) / "model.safetensors")) == written


ONES, HALVES = np.ones((4, 4), "f4"), np.ones((64, 4), "f2")


def newest():
    with closing(megalfs.follow("policy", root="trainer")) as versions:
        return next(versions)


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        ({"mlp.weight": None}, r"lacks 1 of its 5 tensors, such as 'mlp\.weight'"),
        ({"value_head.weight": ONES.copy()}, r"has 1 that it lacks, such as 'value_head\.weight'"),
        ({"mlp.weight": ONES[:2]}, r"has 'mlp\.weight' in the shape \(2, 4\), not \(4, 4\)"),
        ({"embed_tokens.weight": None, "lm_head.weight": None}, "lacks 2"),
        ({"mlp.lora_A.default.weight": ONES}, r"'mlp\.lora_A\.default\.weight' is a name of peft"),
        ({"lm_head.weight": None, "rotary_emb.inv_freq": None, "model.layers.1.eh_proj.weight": None}, ""),
        ({"shared_block.weight": ONES}, ""),
    ],
)
def test_a_dict_must_be_the_start_model(publisher, change, refusal):
    start = {"embed_tokens.weight": HALVES, "lm_head.weight": HALVES.copy(), "mlp.weight": ONES}
    start |= {"rotary_emb.inv_freq": np.ones(2), "model.layers.1.eh_proj.weight": np.ones(2)}
    save_file(start, "start/model.safetensors")
    config = {"tie_word_embeddings": True, "num_hidden_layers": 1, "num_nextn_predict_layers": 1}
    Path("start/config.json").write_text(json.dumps(config))
    tensors = {name: each for name, each in (start | change).items() if each is not None}
    if refusal:
        with pytest.raises(megalfs.UsageError, match=refusal) as raised:
            publisher.push(tensors)
        assert "pass the model itself to push, or check=False" in raised.value.line
    publisher.push(tensors, check=not refusal)
    assert load_file(newest() / "model.safetensors").keys() == tensors.keys()


def test_dtype_leaves_scales_and_what_the_start_model_keeps_wider(publisher):
    scales = ["k.weight_scale_inv", "attn.prob_scale", "attn.kv_cache_scaling_factor", "q.quantizer._amax"]
    start = {"norm.scale": HALVES, "gate.bias": ONES[0], "q.qweight": ONES.astype("i4"), "q.scales": HALVES}
    save_file(start := start | dict.fromkeys(scales, HALVES), "start/model.safetensors")
    publisher.push(
        {name: each.astype("i4" if "qw" in name else "f4") for name, each in start.items()}, dtype="float16"
    )
    types = {name: each.dtype.name for name, each in load_file(newest() / "model.safetensors").items()}
    assert types == dict.fromkeys(start, "float32") | {"norm.scale": "float16", "q.qweight": "int32"}


def test_an_adapter_gets_the_file_name_of_peft_and_the_files_of_subdirectories(publisher):
    for path in ("adapter_config.json", "templates/tool.jinja", "templates/old.bin", ".cache/token"):
        Path("start", path).parent.mkdir(exist_ok=True)
        Path("start", path).write_text("{}")
    Path("start/templates/loop").symlink_to("..")
    publisher.push({"base_model.model.q.lora_A.weight": ONES, "base_model.model.lm_head.weight": ONES})
    found = sorted(str(each.relative_to(path)) for path in [newest()] for each in path.rglob("[!.]*.*"))
    assert found == ["adapter_config.json", "adapter_model.safetensors", "templates/tool.jinja"]


@pytest.mark.parametrize(
    "bad",
    [
        *({}, {"a": [1]}, {"a": np.array(["x"])}, {1: np.zeros(1)}, {"a": np.zeros(0)}),
        {"up.weight": np.zeros(0), "norm.weight": np.ones(8)},
        {"a": np.ones(1), "_orig_mod.a": np.ones(1)},
    ],
)
def test_a_bad_state_dict_leaves_the_last_version(publisher, bad):
    publisher.push(step(1))
    with pytest.raises(megalfs.UsageError):
        publisher.push(bad)
    with closing(megalfs.follow("policy", root="trainer")) as versions:
        assert number_at(next(versions)) == 1


def large_step(number):
    return {f"w{at}": np.random.default_rng([number, at]).integers(0, 9, 700_000, "i2") for at in range(5)}


def test_a_large_step_is_written_as_shards_and_read_once(publisher, monkeypatch):
    monkeypatch.setattr("megalfs.engine.formats.state_dict.ONE_FILE_BYTES_MAX", 6_000_000)
    monkeypatch.setattr("megalfs.engine.formats.state_dict.SHARD_BYTES_MAX", 3_000_000)
    tensors = large_step(1)
    with monkeypatch.context() as patch:
        patch.setattr("megalfs.engine.publish.ingest.hash_file", None)  # only `ArrivingFile` may hash
        assert publisher.push(dict(reversed(tensors.items()))).oid == publisher.push(tensors).oid
    with following(publisher) as versions:
        path = next(versions)
    index = json.loads((path / "model.safetensors.index.json").read_text())
    assert list(index["weight_map"].values()) == [f"model-0000{at}-of-00003.safetensors" for at in "11223"]
    assert index["metadata"] == {"total_size": 7_000_000}
    read = {name: load_file(path / file)[name] for name, file in index["weight_map"].items()}
    np.testing.assert_equal(read, tensors)


@pytest.mark.parametrize("memory_share", [1 / 4, 0], ids=["in the buffer", "streamed"])
def test_without_waiting_the_tensors_are_copied_and_at_most_one_step_waits(
    publisher, monkeypatch, memory_share
):
    monkeypatch.setattr("megalfs.devices.staging.MEMORY_SHARE_MAX", memory_share)
    tensors = large_step(1)
    expected = publisher.push(tensors).oid
    with locked(directory_of(Root.open(Path("trainer"), create=False), "policy")):  # no snapshot can begin
        first = publisher.push(tensors, wait=False)
        tensors["w0"][:] = 0
        assert not first.done()
    second = publisher.push(tensors, wait=False)
    assert first.result(timeout=0).oid == expected
    publisher.close()
    assert second.result(timeout=0).oid == publisher.push(tensors).oid != expected


def test_a_step_that_fails_in_the_background_is_logged_and_the_last_one_is_raised(
    publisher, monkeypatch, caplog
):
    with monkeypatch.context() as patch:
        patch.setattr(
            "megalfs.training.publisher.publish_link",
            Mock(side_effect=megalfs.SpaceError("the disk is full")),
        )
        assert isinstance(publisher.push(step(1), wait=False).exception(), megalfs.SpaceError)
    wait_until(lambda: "is not published: the disk is full" in caplog.text, "the warning")
    assert publisher.push(step(2)).files == 2
    publisher.close()
    monkeypatch.setattr(
        "megalfs.training.publisher.publish_link", Mock(side_effect=megalfs.SpaceError("full"))
    )
    with pytest.raises(megalfs.SpaceError), publisher:
        publisher.push(step(3), wait=False)


def test_a_last_step_that_fails_in_the_background_fails_a_program_without_close(tmp_path):
    program = """if True:
        import numpy, megalfs.training.publisher as module
        def fail(*_, **__):
            raise module.UsageError("it fails")
        module.publish_link = fail
        module.Publisher("policy", reader="all").push({"w": numpy.ones(2)}, wait=False)
    """
    environ = environment(tmp_path)
    argv = [sys.executable, "-c", program]
    done = subprocess.run(argv, env=environ, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (1, "a step of policy is not published: it fails\n")


def test_dtype_casts_only_floats(publisher):
    floats = np.array(
        [1.0, 1.00390625, 1.01171875, np.nan, -np.inf], np.float32
    )  # two ties, which go to even
    for dtype, kind, bits in (
        ("bfloat16", "BF16", [0x3F80, 0x3F80, 0x3F82, 0x7FC0, 0xFF80]),
        (np.float16, "F16", floats.astype(np.float16).view(np.uint16).tolist()),
    ):
        publisher.push({"w": floats, "count": np.array([7])}, dtype=dtype)
        newest = snapshots_in(directory_of(Root.open(Path("trainer"), create=False), "policy"))[0]
        read = dict(deserialize((newest.path / "model.safetensors").read_bytes()))
        assert (read["w"]["dtype"], np.frombuffer(read["w"]["data"], np.uint16).tolist()) == (kind, bits)
        assert read["count"]["dtype"] == "I64"
    for bad in ({"dtype": "int8"}, {"step": -1}, {"message": "x" * 401}):
        with pytest.raises(megalfs.UsageError):
            publisher.push(step(1), **bad)


def test_follow_has_the_step_outside_a_cluster(publisher):
    publisher.push(step(1), step=500)
    with following(publisher) as versions:
        assert next(versions).step == 500
        publisher.push(step(2))
        assert next(versions).step is None


def test_a_cluster_shows_the_steps_and_pulls_one(new_node, monkeypatch):
    trainer, server, address = new_node("trainer"), new_node("server"), f"127.0.0.1:{free_port()}"
    ticket = server.ok("cluster", "init", "--address", address).out
    assert trainer.run("cluster", "join", "-", stdin=ticket.encode()).code == 0
    log = server.directory / "steps"
    server.environ |= {"MEGALFS_KEEP": "policy", "MEGALFS_KEEP_HOOK": f'echo "$MEGALFS_STEP" >> {log}'}
    server.serve("node", "start", "--addr", "127.0.0.1:0", listen=address)
    for name, value in trainer.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("megalfs.training.publisher.QUIET_S", 0.0)
    with megalfs.Publisher("policy", root=trainer.root, listen="127.0.0.1:0", linger=0) as publisher:
        for count, number in enumerate((0, 500, 1000), 1):
            publisher.push(step(number), step=number, message=f"loss {count}")
            wait_until(
                lambda count=count: log.exists() and len(log.read_text().splitlines()) == count, "the hook"
            )
        assert log.read_text().split() == ["0", "500", "1000"]
        assert re.search("step 500.*loss 2", server.ok("versions", "policy").out)
        assert all("step 1000" in each.ok("ls").out for each in (trainer, server))
        wait_until(lambda: "step 1000" in server.run("fleet").out, "the report")
        server.ok("pull", "policy@step-500", "-o", "earlier")
    assert number_at(server.directory / "earlier") == 500
    (saved := trainer.directory / "checkpoint-7").mkdir()
    (saved / "state").write_text("of a checkpoint")
    trainer.serve("node", "start")  # otherwise this process would run one until it ends
    with megalfs.Checkpoints("run", copies=1, root=trainer.root) as checkpoints:
        checkpoints.save(saved, step=7)
    with closing(megalfs.follow("run", root=server.root)) as versions:
        assert next(versions).step == 7


def test_follow_pins_a_version_until_the_next_and_skips_overtaken_ones(publisher, tmp_path, monkeypatch):
    monkeypatch.setenv("MEGALFS_KEEP_GRACE", "0s")
    publisher.push(step(1))
    link = tmp_path / "gpu" / "models" / "policy"
    with following(publisher) as versions:
        first = next(versions)
        for number in (2, 3, 4):
            oid = str(publisher.push(step(number)).oid)[:12]
            wait_until(lambda oid=oid: link.resolve().name == oid, "the machine follows meanwhile")
        wait_until(lambda: len(list(first.parent.iterdir())) == 2, "the steps in between are removed")
        assert number_at(first) == 1
        assert number_at(next(versions)) == 4
        wait_until(lambda: not first.exists(), "the pin has moved")


@pytest.mark.parametrize("is_cluster", [False, True])
def test_close_waits_for_a_follower_and_warns_if_it_lacks_the_last_step(new_node, monkeypatch, is_cluster):
    trainer, server, address = new_node("trainer"), new_node("server"), f"127.0.0.1:{free_port()}"
    if is_cluster:
        ticket = trainer.ok("cluster", "init", "--address", address).out
        assert server.run("cluster", "join", "-", stdin=ticket.encode()).code == 0
    for name, value in trainer.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("megalfs.training.publisher.QUIET_S", 0.0)
    trainer.serve("node", "start", "--addr", "127.0.0.1:0", listen=address)
    new = partial(megalfs.Publisher, "policy", reader="all", root=trainer.root)
    with new() as first:
        first.push(step(1))
        server.environ |= {} if is_cluster else {"MEGALFS_PEERS": address, "MEGALFS_TRUSTED_KEYS": first.key}
    server.environ["MEGALFS_KEEP"] = "policy"
    pid = warm.pid_of(server.serve("node", "start", "--addr", "127.0.0.1:0").process)
    wait_until((server.root / "models" / "policy").exists, "the first step")
    os.kill(pid, signal.SIGSTOP)
    (hasty := new(linger=0)).push(step(2))
    with pytest.raises(megalfs.TemporaryError, match=r"has not reached \S+, and is on 0 of the 1 followers"):
        hasty.wait(timeout=0)
    with pytest.warns(UserWarning, match="last step of 'policy' has not reached"):
        hasty.close()
    with new() as patient:
        oid = str(patient.push(step(3)).oid)[:12]
        threading.Timer(0.5, os.kill, (pid, signal.SIGCONT)).start()
    assert number_at(server.root / "models" / ".versions" / "policy" / oid) == 3
    with new(linger=0) as waiting:
        oid = str(waiting.push(step(4)).oid)[:12]
        waiting.wait(count=1, timeout=60)
        assert number_at(server.root / "models" / ".versions" / "policy" / oid) == 4
        with pytest.raises(megalfs.TemporaryError, match="is on 1 of the 2 followers"):
            waiting.wait(count=2, timeout=0)


def test_a_tracker_that_is_away_is_no_proof_that_all_followers_have_a_step(new_node, monkeypatch):
    trainer = new_node("trainer")
    ticket = new_node("away").ok("cluster", "init", "--address", f"127.0.0.1:{free_port()}").out
    assert trainer.run("cluster", "join", "-", stdin=ticket.encode()).code == 0
    for name, value in trainer.environ.items():
        monkeypatch.setenv(name, value)
    with megalfs.Publisher("policy", root=trainer.root, listen="127.0.0.1:0", linger=0) as publisher:
        publisher.push(step(1))
        with pytest.raises(megalfs.TemporaryError, match="followers that only the tracker knows"):
            publisher.wait(count=0, timeout=0)


def test_a_slow_server_does_not_hold_up_a_fast_one(publisher, new_node):
    """The slow one needs two minutes for one step."""
    publisher.push(large_step(0))
    slow = new_node("slow")
    slow.environ |= {"MEGALFS_PEERS": publisher.address, "MEGALFS_TRUSTED_KEYS": publisher.key}
    slow.environ |= {"MEGALFS_KEEP": "policy", "MEGALFS_LIMIT_DOWN": "60000"}
    node = slow.serve("node", "start", "--addr", "127.0.0.1:0")
    wait_until(lambda: ask(node.address, "/v1/status").json()["bytes_in_wire"], "the slow server fetches")
    with following(publisher, wait=20) as versions:
        for number in range(1, 6):
            oid = str(publisher.push(large_step(number)).oid)[:12]
            assert oid in (path.name for path in versions)
    assert not (slow.root / "models" / "policy").exists()
    node.kill()


def test_a_restarted_trainer_serves_the_last_step_of_its_name_only(publisher):
    publisher.push(step(1))
    publisher.close()
    with megalfs.Publisher("other", reader="all", root="trainer", linger=0) as other:
        unrelated = other.push(step(2))
    with (
        megalfs.Publisher("policy", root="trainer", linger=0) as again,
        following(again, wait=20) as versions,
    ):
        assert number_at(next(versions)) == 1
        assert ask(again.address, f"/v1/file/{unrelated.oid}").status == 404


def test_follow_waits_for_a_name_and_ends_after_wait(publisher):
    with following(publisher, wait=0.2) as versions:
        assert list(versions) == []


def test_follow_refuses_an_untrusted_key_and_sources_that_a_running_node_lacks(publisher):
    publisher.push(step(1))
    with following(publisher, key=STRANGER) as versions, pytest.raises(megalfs.PolicyError):
        next(versions)
    with following(publisher, key=STRANGER, root="trainer") as versions, pytest.raises(megalfs.ConfigError):
        next(versions)


def test_readers_stay_until_a_push_changes_them(publisher):
    pushed = [
        publisher.push(step(1), reader=STRANGER),
        publisher.push(step(2)),
        publisher.push(step(3), reader="all"),
    ]
    assert [ask(publisher.address, f"/v1/file/{each.oid}").status for each in pushed] == [404, 404, 200]
    megalfs.unpublish(pushed[-1], root="trainer")
    assert ask(publisher.address, f"/v1/file/{pushed[-1].oid}").status == 404


def test_outside_a_cluster_the_steps_stay_on_this_machine(publisher):
    for number in range(2):
        with megalfs.Publisher("secret", root="trainer", linger=0) as unnamed:
            with pytest.warns(UserWarning, match="no other machine can read 'secret'"):
                pushed = unnamed.push(step(number))
            assert ask(publisher.address, f"/v1/file/{pushed.oid}").status == 404
            assert ask(publisher.address, "/v1/names?name=secret").json() == []
            with closing(megalfs.follow("secret", root="trainer")) as versions:
                assert number_at(next(versions)) == number
