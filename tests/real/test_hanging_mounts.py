"""A FUSE mount whose server is stopped. Every call on it blocks, as on NFS without its server."""

import os
import signal
import subprocess
from contextlib import ExitStack, closing, contextmanager
from hashlib import sha256
from random import Random

import pytest
from hf_clients import hf_client
from hub_nodes import fill_cache
from processes import Megalfs, ask, wait_until
from real.parts import BINDFS, FUSE, need
from stand_in_hub import StandInHub

WEIGHTS = {name: Random(name).randbytes(2 << 20) for name in ("far", "near", "new", "pulled", "kept")}
NODE = ("node", "start", "--addr", "127.0.0.1:0")


@pytest.fixture
def outage(tmp_path):
    """Mounts `disk`. It hangs within `with outage():`."""
    if os.geteuid() or not os.access("/dev/fuse", os.F_OK):
        pytest.skip("no FUSE (needs root)")
    need(FUSE)
    for each in (paths := (tmp_path / "below", tmp_path / "disk")):
        each.mkdir()

    @contextmanager
    def outage():
        server.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            server.send_signal(signal.SIGCONT)

    with ExitStack() as stack:
        server = stack.enter_context(subprocess.Popen([need(BINDFS) / "bindfs", "-f", *paths]))
        stack.callback(server.kill)
        wait_until(paths[1].is_mount, "the disk is mounted")
        stack.callback(subprocess.run, ["umount", "--lazy", paths[1]], check=True)
        yield outage


@pytest.fixture
def hub(tmp_path, outage):
    """The model `far` is in a cache on the mount, and `near` in the user's own."""
    with StandInHub().running() as hub:
        for name, weights in WEIGHTS.items():
            model = hub.add(f"acme/{name}", {"config.json": name.encode(), "model.safetensors": weights})
            if cache := {"far": "disk/hub", "near": "hub"}.get(name):
                fill_cache(tmp_path / cache, f"acme/{name}", model)
        yield hub


@pytest.fixture
def bob(tmp_path, hub):
    environ = {"HF_HUB_CACHE": str(tmp_path / "hub"), "MEGALFS_HUB_UPSTREAM": hub.url}
    with closing(Megalfs(tmp_path / "bob", environ=environ)) as user:
        yield user


def attach(user, top, how):
    folder = "hub/models--acme--far"
    if how == "hub_caches":
        user.environ["MEGALFS_HUB_CACHES"] = str(top / "disk/hub")
    else:
        (top / folder).symlink_to(top / "disk" / folder)


def published(user, path, content):
    path.parent.mkdir()
    path.write_bytes(content)
    return user.ok("publish", path.parent, "--json").records[-1]["link"]


def serves(node, name):
    return ask(node.address, f"/acme/{name}/resolve/main/model.safetensors").body == WEIGHTS[name]


@pytest.mark.parametrize("how", ["hub_caches", "symlink"])
def test_a_node_serves_everything_else(tmp_path, outage, bob, new_node, how):
    attach(bob, tmp_path, how)
    client = hf_client(tmp_path / "client", f"http://{(node := bob.serve(*NODE)).address}")
    far = published(bob, tmp_path / "disk/far/file", Random(1).randbytes(2 << 20))
    near = published(bob, tmp_path / "near/file", Random(2).randbytes(2 << 20))
    new_node("ann").ok("pull", far)
    assert serves(node, "far")
    with outage():
        wait_until(lambda: "does not answer" in node.err, "the node notices")
        for name in ("new", "far"):
            client.ok("hf", "download", f"acme/{name}", "--local-dir", tmp_path / name)
            assert (tmp_path / name / "model.safetensors").read_bytes() == WEIGHTS[name]
        assert serves(node, "near")
        bob.ok("keep", "hf://acme/kept")
        assert "acme/near" in bob.ok("status").out
        (eve := new_node("eve")).ok("pull", near)
        refused = eve.run("pull", far, "--wait-peers", 5)
        assert (refused.code, "its disk does not answer" in refused.err) == (5, True), refused.err
        waiting = eve.start("pull", far)
    assert waiting.wait().code == 0


def test_commands_skip_the_mount_and_forget_nothing(tmp_path, outage, bob):
    for how in ("hub_caches", "symlink"):
        attach(bob, tmp_path, how)
    published(bob, tmp_path / "disk/copy/file", WEIGHTS["pulled"])
    bob.ok("pull", "hf://acme/near", "-o", "near")
    lines = ["ls", "ls --json", "gc", "rm near", "pull hf://acme/new", "pull hf://acme/pulled -o pulled"]
    with outage():
        done = [each.wait() for each in [bob.start(*line.split()) for line in lines]]
        assert not any(each.code for each in done), done
        assert done[0].err.count(f"megalfs: the mount {tmp_path}/disk does not answer") == 1
        assert "not readable" in done[0].out
        assert (bob.directory / "pulled/model.safetensors").read_bytes() == WEIGHTS["pulled"]
        assert serves(node := bob.serve(*NODE), "near")
        assert node.stop().code == 0
    bob.ok("verify", tmp_path / "disk/copy")


def test_a_pull_outlasts_the_seeders_outage(tmp_path, outage, bob, megalfs):
    node = bob.serve(*NODE)
    link = published(bob, tmp_path / "disk/model/file", content := Random(3).randbytes(40 << 20))
    pull = megalfs.start("pull", link, "--limit-down", "8M", "--wait-peers", 120)
    wait_until(lambda: ask(node.address, "/v1/status").json()["bytes_out"] > 1 << 20, "the pull runs")
    with outage():
        wait_until(lambda: "does not answer" in node.err, "the node notices")
    assert pull.wait().code == 0, pull.err
    assert sha256((megalfs.directory / "model/file").read_bytes()).digest() == sha256(content).digest()
