"""A FUSE mount whose server is stopped. Every call on it blocks, as on NFS without its server."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack, closing, contextmanager
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest
from helpers_p2p import P2pNode
from hf_clients import hf_client
from hub_nodes import fill_cache
from processes import Megalfs, ask, wait_until
from real.parts import BINDFS, FUSE, need
from stand_in_hub import StandInHub

WEIGHTS = {name: Random(name).randbytes(2 << 20) for name in ("far", "near", "new", "pulled", "kept")}
NODE = ("node", "start", "--addr", "127.0.0.1:0")
FAULTS = pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["hangs", "fails"])
# The kernel answers `stat` from its cache after a server has died: FUSE for a second, NFS for up to a minute.
CACHES = pytest.mark.parametrize("cached_s", [0, 600], ids=["uncached", "cached"])


@pytest.fixture
def cached_s():
    return 1


@pytest.fixture
def outage(tmp_path, cached_s):
    """Mounts `disk`. It hangs within `with outage():`. After SIGKILL, every call on it fails."""
    if os.geteuid() or not os.access("/dev/fuse", os.F_OK):
        pytest.skip("no FUSE (needs root)")
    need(FUSE)
    for each in (paths := (tmp_path / "below", tmp_path / "disk")):
        each.mkdir()

    @contextmanager
    def outage(number=signal.SIGSTOP):
        server.send_signal(number)
        try:
            yield
        finally:
            server.send_signal(signal.SIGCONT)

    with ExitStack() as stack:
        cache = f"-oattr_timeout={cached_s},entry_timeout={cached_s}"
        server = stack.enter_context(subprocess.Popen([need(BINDFS) / "bindfs", "-f", cache, *paths]))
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


@CACHES
def test_commands_go_on_beside_a_failed_mount(tmp_path, outage, bob):
    attach(bob, tmp_path, "symlink")
    node = bob.serve(*NODE)
    bob.ok("keep", "hf://acme/kept", "--dir", disk := tmp_path / "disk")
    bob.ok("pull", "hf://acme/pulled", "-o", disk / "pulled")
    bob.ok("pull", "hf://acme/near", "-o", "near")
    version = Path(bob.ok("keep", "hf://acme/new").out.strip()).resolve(strict=True)
    subprocess.run(["find", disk, "-exec", "stat", "{}", "+"], check=True, capture_output=True)
    with outage(signal.SIGKILL):
        for line in ("ls", "status", "gc", "rm near", "drop hf://acme/new"):
            bob.ok(*line.split())
        wait_until(lambda: not version.exists(), "the dropped version is removed")
        assert f"{disk}/pulled/model.safetensors" in bob.ok("ls", "--json").out
        refused = bob.run("verify")
        assert (refused.code, f"cannot read '{disk}/" in refused.err) == (4, True), refused.err
    assert "Traceback" not in node.err


def test_a_pull_outlasts_the_seeders_outage(tmp_path, outage, bob, megalfs):
    node = bob.serve(*NODE)
    link = published(bob, tmp_path / "disk/model/file", content := Random(3).randbytes(40 << 20))
    pull = megalfs.start("pull", link, "--limit-down", "8M", "--wait-peers", 120)
    wait_until(lambda: ask(node.address, "/v1/status").json()["bytes_out"] > 1 << 20, "the pull runs")
    with outage():
        wait_until(lambda: "does not answer" in node.err, "the node notices")
    assert pull.wait().code == 0, pull.err
    assert sha256((megalfs.directory / "model/file").read_bytes()).digest() == sha256(content).digest()


@FAULTS
def test_other_repositories_are_synced_and_served(tmp_path, outage, fault):
    with closing(P2pNode(tmp_path / "ann")) as ann, closing(P2pNode(tmp_path / "eve")) as eve:
        ann.share(far := ann.repository("../disk/far"))
        eve.start("--bootstrap-node", ann.start().bootstrap).until("far", here=True)
        with outage(fault):
            wait_until(lambda: "far: cannot use" in ann.running.err, "the node notices")
            ann.share(near := ann.repository("near"))
            eve.until("near", here=True)
            eve.until_commit("near", commit := ann.commit(near, "new", "text"))
            assert ask(ann.running.address, f"/v1/object/{commit}").status == 200
            listed = ann.megalfs.ok("repo", "list", "--json").records
            assert {each["name"]: bool(each["problem"]) for each in listed} == {"far": True, "near": False}
            assert ann.megalfs.run("repo", "sync").code == 5
            refused = eve.git("ls-remote", f"{ann.http}/far.git", ok=False).err
            assert ("503" in refused, str(tmp_path) in refused) == (True, False)
            assert "from other nodes" in eve.git("clone", ann.url("far.git"), "far").err
            if fault == signal.SIGKILL:
                return
            batch = json.dumps({"operation": "download", "objects": [{"oid": "a" * 64, "size": 1}]}).encode()
            headers = dict.fromkeys(["Content-Type", "Accept"], "application/vnd.git-lfs+json")
            route = "/far.git/info/lfs/objects/batch"
            assert ask(ann.running.address, route, method="POST", body=batch, headers=headers).status == 503
        eve.until_commit("far", ann.commit(far, "new", "text"))


@FAULTS
def test_names_on_other_disks_are_kept_and_dropped(tmp_path, outage, bob, fault):
    node = bob.serve(*NODE)
    bob.ok("keep", "hf://acme/kept", "hf://acme/pulled", "--dir", tmp_path / "disk")
    with outage(fault):
        wait_until(lambda: "cannot use" in bob.ok("keep").out, "the node notices")
        bob.ok("drop", "hf://acme/pulled")
        others = [bob.start("ls"), bob.start("gc")]
        waiting = bob.start("keep", "hf://acme/near", "--dir", tmp_path / "disk")
        version = Path(bob.ok("keep", "hf://acme/new").out.strip()).resolve(strict=True)
        bob.ok("drop", "hf://acme/new")
        wait_until(lambda: not version.exists(), "the dropped version is removed")
        assert [each.wait().code for each in others] == [0, 0], [each.err for each in others]
    assert (waiting.wait().code == 0) == (fault == signal.SIGSTOP), waiting.err
    assert "Traceback" not in node.err


def test_a_node_outlasts_an_outage_while_it_fetches_small_files(tmp_path, outage, bob, hub):
    hub.add("acme/many", {f"{n}.safetensors": Random(n).randbytes(30_000) for n in range(400)})
    node = bob.serve(*NODE, "--limit-down", "3M")
    waiting = bob.start("keep", "hf://acme/many", "--dir", tmp_path / "disk")
    wait_until(lambda: any((tmp_path / "below").rglob("*.safetensors")), "files arrive")
    with outage():
        wait_until(lambda: "does not answer" in node.err, "the node notices")
        bob.ok("keep", "hf://acme/new")
    assert waiting.wait().code == 0, waiting.err


@CACHES
def test_models_load_while_the_mount_of_the_root_has_failed(tmp_path, outage, hub):
    environ = {"HF_HUB_CACHE": str(tmp_path / "hub"), "MEGALFS_HUB_UPSTREAM": hub.url}
    with closing(Megalfs(tmp_path / "bob", root=tmp_path / "disk/root", environ=environ)) as bob:
        client = hf_client(tmp_path / "client", f"http://{(node := bob.serve(*NODE)).address}")
        with outage(signal.SIGKILL):
            client.ok("hf", "download", "acme/new", "--local-dir", tmp_path / "new")
            assert (tmp_path / "new/model.safetensors").read_bytes() == WEIGHTS["new"]
            assert serves(node, "near")
