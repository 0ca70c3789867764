"""Real file systems that lack symlinks, hard links, modes, fine times or stable inode numbers."""

import hashlib
import os
import shutil
import subprocess
from contextlib import ExitStack, closing
from random import Random

import pytest
import warm
from hf_clients import hf_client
from processes import Megalfs, wait_until
from real.parts import BINDFS, EXFAT, FUSE, MKFS_EXFAT, RCLONE, need
from stand_in_hub import StandInHub

from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.swarms import IDLE_SWARM_S

WEIGHTS = Random(7).randbytes(2 << 20)
FILES = {"config.json": b"{}", "vae/config.json": b"{}", "run.sh": b"true", "model.safetensors": WEIGHTS}
NEWER = FILES | {"config.json": b"{ }", "vae/model.safetensors": WEIGHTS[1:]}
ONLY_BINDFS = pytest.mark.parametrize("disk", ["fixed modes"], indirect=True)
ONLY_EXFAT = pytest.mark.parametrize("disk", ["exfat"], indirect=True)


def run(*argv):
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture(params=["exfat", "fixed modes", "rclone"])
def disk(request, tmp_path):
    if os.geteuid() or not all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control"))):
        pytest.skip("no FUSE or no loop device (needs root)")
    mount, source = tmp_path / "disk", tmp_path / "below"
    mount.mkdir()
    source.mkdir()
    need(FUSE)
    with ExitStack() as stack:
        if request.param == "exfat":
            run("truncate", "-s", "1G", image := source / "image")
            run(need(MKFS_EXFAT) / "mkfs.exfat", image)
            stack.callback(run, "losetup", "-d", device := run("losetup", "-f", "--show", image))
            run(need(EXFAT) / "mount.exfat-fuse", device, mount)
        elif request.param == "rclone":
            options = ["--config=", "--vfs-cache-mode=writes", f"--cache-dir={tmp_path / 'rclone'}"]
            process = subprocess.Popen([need(RCLONE) / "rclone", "mount", *options, source, mount])
            stack.callback(stack.enter_context(process).kill)
        else:
            run(need(BINDFS) / "bindfs", "--chmod-deny", "--perms=a+rwx", source, mount)
        wait_until(mount.is_mount, "the disk is mounted")
        stack.callback(run, "umount", "--lazy", mount)
        yield mount


@pytest.fixture
def hub():
    with StandInHub().running() as running:
        yield running


@pytest.fixture
def bob(tmp_path, disk, hub):
    environ = {"HF_HUB_CACHE": str(disk / "hub"), "MEGALFS_HUB_UPSTREAM": hub.url}
    with closing(Megalfs(tmp_path / "bob", environ=environ)) as user:
        yield user


def files_in(directory):
    return {str(each.relative_to(directory)): each.read_bytes() for each in directory.rglob("*.*")}


def pull_together(user, *argv):
    """Returns the bytes that each of four pulls has fetched."""
    done = [each.wait() for each in [user.start("pull", *argv, "--json") for _ in range(4)]]
    assert not any(each.code for each in done), [(each.records[-1], each.err) for each in done]
    return [each.records[-1]["bytes_fetched"] for each in done]


def test_a_directory_is_pulled_updated_and_removed(new_node, bob, disk):
    ann = new_node("ann")
    ann.serve("node", "start", "--addr", "127.0.0.1:0")
    (ann.directory / "model/vae").mkdir(parents=True)
    for files in (FILES, NEWER, NEWER):
        for name, content in files.items():
            (path := ann.directory / "model" / name).write_bytes(content)
            path.chmod(0o755 if name in {"run.sh", "model.safetensors"} else 0o644)
        link = ann.ok("publish", "model", "--json").records[-1]["link"]
        pull_together(bob, link, "-o", disk / "model")
        assert files_in(disk / "model") == files
    bob.ok("verify")
    bob.ok("rm", disk / "model")
    assert not files_in(disk)


@pytest.mark.parametrize("disk", ["rclone"], indirect=True)
def test_only_one_pull_replaces_the_files(hub, bob, disk):
    """rclone loses or truncates a file that one process opens while another replaces it."""
    for version in (1, 2, 3):
        files = {f"{number}.json": b"%d " % number * version for number in range(30)}
        hub.add("acme/minilm", files)
        assert sum(pull_together(bob, "hf://acme/minilm", "-o", disk / "model")) == sum(
            map(len, files.values())
        )
        assert {name: (disk / "model" / name).read_bytes() for name in files} == files


def test_clients_use_a_pulled_model(hub, bob, disk):
    client = hf_client(bob.directory, hub.url, environ={"HF_HUB_CACHE": str(disk / "hub")})
    for files in (FILES, NEWER, NEWER):
        snapshot = disk / "hub/models--acme--minilm/snapshots" / hub.add("acme/minilm", files).commit
        pull_together(bob, "hf://acme/minilm")
        assert files_in(snapshot) == files
    assert len(bob.ok("ls").out.splitlines()) == 1
    assert str(snapshot) in client.ok("hf", "download", "acme/minilm", HF_HUB_OFFLINE="1")
    client.ok("hf", "cache", "verify", "acme/minilm", "--fail-on-missing-files", "--fail-on-extra-files")


@ONLY_EXFAT
@pytest.mark.parametrize("version", ["2.x", "0.36"])
@pytest.mark.parametrize("is_local", [False, True])
def test_a_node_leaves_one_copy_in_the_cache(hub, bob, disk, version, is_local):
    folder = disk / "hub/models--acme--minilm"
    files = {name: content for name, content in FILES.items() if "/" not in name}
    snapshot = folder / "snapshots" / hub.add("acme/minilm", files).commit
    port = bob.serve("node", "start", "--addr", "127.0.0.1:0").ready["port"]
    client = hf_client(bob.directory, f"http://127.0.0.1:{port}", version)
    place = ["--local-dir", "model"] if is_local else ["--cache-dir", disk / "hub"]
    client.ok(
        "hf", "download", "acme/minilm", *place, "--max-workers", 1
    )  # its own probe for symlinks has a race
    wait_until(lambda: not any((folder / "blobs").iterdir()), "no blob is left")
    assert files_in(snapshot) == files
    sent = hub.bytes_sent
    client.ok("hf", "download", "acme/minilm", "--local-dir", "again")
    assert hub.bytes_sent == sent


@ONLY_EXFAT
def test_a_quick_edit_is_published(bob, disk):
    for content in (b"1", b"2", b"3"):
        (disk / "file").write_bytes(content)
        assert hashlib.sha256(content).hexdigest() in bob.ok("publish", disk / "file").out


@ONLY_EXFAT
def test_keep_says_that_it_needs_symlinks(hub, bob, disk):
    hub.add("acme/minilm", FILES)
    bob.serve("node", "start", "--addr", "127.0.0.1:0")
    done = bob.run("keep", "hf://acme/minilm", "--dir", disk / "kept", "--wait", "30s")
    assert done.code == 1
    assert "needs a disk with symlinks" in done.err


@ONLY_BINDFS
def test_a_deleted_file_that_is_still_open_is_not_published(bob, disk):
    for name in ("config.json", ".nfs-notes", "token"):
        (disk / name).write_text(name)
    with (disk / "token").open():
        (disk / "token").unlink()
        assert len(list(disk.iterdir())) == 3
        assert bob.ok("publish", disk, "--json").records[-1]["files"] == 2


@ONLY_BINDFS
def test_hosts_of_one_root_update_each_others_directory(new_node, disk, tmp_path):
    """FUSE counts as a network file system. `make test-nfs` has such tests on a real one."""
    ann, hosts = new_node("ann"), [new_node("one"), new_node("two")]
    ann.serve("node", "start", "--addr", "127.0.0.1:0")
    (tmp_path / "shared").mkdir()
    for host in hosts:
        (host.directory / "id").write_text(host.directory.name)
        (host.directory / "tmp").mkdir()
        script = 'mount --bind id /etc/machine-id && mount --bind tmp /var/tmp && exec "$@"'
        host.prefix, host.root = ["unshare", "--mount", "sh", "-c", script, "-"], tmp_path / "shared/root"
    with ExitStack() as stack:
        run(need(BINDFS) / "bindfs", tmp_path / "shared", tmp_path / "shared")
        stack.callback(run, "umount", "--lazy", tmp_path / "shared")
        for host, files in zip([*hosts, hosts[0]], (NEWER, FILES, NEWER), strict=True):
            (ann.directory / "model/vae").mkdir(parents=True)
            for name, content in files.items():
                (ann.directory / "model" / name).write_bytes(content)
            link = ann.ok("publish", "model", "--json").records[-1]["link"]
            host.ok("pull", link, "--peer", ann.started[0].address, "-o", disk / "model")
            assert files_in(disk / "model") == files
            shutil.rmtree(ann.directory / "model")


@ONLY_BINDFS
def test_a_root_on_fuse_publishes_a_directory_and_keeps_a_model(hub, bob, tmp_path):
    (shared := tmp_path / "shared").mkdir()
    bob.root = shared / "root"
    hub.add("acme/minilm", FILES)
    with ExitStack() as stack:
        run(need(BINDFS) / "bindfs", shared, shared)
        stack.callback(run, "umount", "--lazy", shared)
        bob.ok("pull", "hf://acme/minilm/vae", "-o", "model")
        bob.ok("publish", "model")
        bob.serve("node", "start", "--addr", "127.0.0.1:0")
        assert files_in(shared / bob.ok("keep", "hf://acme/minilm").out.strip()) == FILES


@ONLY_BINDFS
def test_pulled_files_keep_their_stamps_and_leave_no_hidden_link(megalfs, bob, disk):
    (model := megalfs.directory / "model").mkdir()
    for name in ("config.json", "model.safetensors"):
        (model / name).write_bytes(FILES[name])
    bob.ok("pull", megalfs.seed("model").link, "-o", disk / "model")
    assert files_in(disk / "model") == files_in(model)  # reading also renews the cached times
    with Store(Root.open(bob.root, create=False)) as store:
        assert all(map(store.oid_at, (disk / "model").iterdir()))


@ONLY_BINDFS
def test_a_node_closes_the_files_that_it_has_sent(megalfs, bob, disk):
    (disk / "weights").write_bytes(WEIGHTS)
    megalfs.ok("pull", (node := bob.seed(disk / "weights")).link)
    listing = f"ls -l /proc/{warm.pid_of(node.process)}/fd || true"
    wait_until(
        lambda: "disk/weights" not in run("sh", "-c", listing), "it is closed", timeout_s=IDLE_SWARM_S / 2
    )
