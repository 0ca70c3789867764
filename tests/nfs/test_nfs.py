"""Two hosts with one home directory on NFS, which holds the root and the Hub's cache. `make test-nfs` runs these."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from hashlib import sha256
from random import Random

import pytest
from helpers_lfs import GIT_CONFIG
from hf_clients import hf_client
from hub_nodes import fill_cache
from processes import Megalfs, ask, wait_until
from real.parts import GIT_LFS, HUB_CLIENTS, fetch, need
from stand_in_hub import StandInHub

pytestmark = pytest.mark.skipif("NFS_EXPORT" not in os.environ, reason="`make test-nfs` starts the server")

WEIGHTS = Random(7).randbytes(3 << 20)
# All tests share it: a guest process of more than 256 MiB can exceed the host's `vm.max_map_count`.
LARGE = Random(8).randbytes(34 << 20)
FILES = {"config.json": b"{}", "vae/config.json": b"[]", "model.safetensors": WEIGHTS}
NEWER = FILES | {"config.json": b"{ }", "model.safetensors": WEIGHTS[::-1]}
OLDER = FILES | {"old/file": b"old"}
USER = 65534  # the server maps root to this user
MODEL = "acme/minilm"
FOLDER = ".cache/huggingface/hub/models--acme--minilm"
# With `nosharecache`, each mount has its own caches. The server takes two minor versions for two clients.
# `acregmin` gives a new file the cache time of an old one.
MOUNT = """set -eu; cd "$1"; mkdir tmp; mount --bind tmp /var/tmp
echo "$1" | md5sum | cut -c-32 > id; mount --bind id /etc/machine-id
mount -t nfs -o "nosharecache,acregmin=60,vers=$2" "127.0.0.1:$3" "$4"; echo mounted; exec cat"""


class Host(Megalfs):
    """A mount namespace in which `home` is on NFS. The test itself sees that directory as the server does."""

    def __init__(self, directory, home, version, hub, stack):
        environ = {"HOME": str(home), "MEGALFS_HUB_UPSTREAM": hub.url, "MEGALFS_KEEP_GRACE": "0s"}
        super().__init__(
            directory,
            root=home / ".megalfs",
            environ=environ | {"TMPDIR": "/var/tmp", "MEGALFS_LISTEN": "127.0.0.1:0"},
        )
        self.home = home
        export = home if version == "3" else f"/{home.relative_to(os.environ['NFS_EXPORT'])}"
        argv = ["unshare", "--mount", "sh", "-c", MOUNT, "-", directory, version, export, home]
        holder = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline() == b"mounted\n"
        self.prefix = ["nsenter", "--mount", f"--target={holder.pid}", "env", "-C", str(home)]
        stack.callback(self.close)

    def sh(self, line, environ=None):
        argv = [*self.prefix, "bash", "-ec", line]
        done = subprocess.run(
            argv, env=environ or self.environ, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def hf(self, line, endpoint, version="2.x"):
        client = hf_client(self.home, endpoint, version, environ={"HF_HUB_DISABLE_XET": "1"})
        return self.sh(f"{client.bin}/hf {line}", client.environ)

    def node(self):
        return self.serve("node", "start", "--addr", "127.0.0.1:0")

    def has_weights_open(self, node):
        return "safetensors" in self.sh(f"ls -l /proc/{node.process.pid}/fd || true")

    @contextmanager
    def reading(self, path, content):
        """A program opens a file, and must get `content` when it reads after the block."""
        argv = [*self.prefix, "sh", "-ec", 'exec 3< "$0"; echo; cat; dd iflag=direct bs=1M <&3', path]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            assert reader.stdout.readline()
            yield
            is_right = reader.communicate()[0] == content
        assert is_right


@pytest.fixture
def hub():
    with StandInHub().running() as running:
        yield running


@pytest.fixture
def home(tmp_path):
    (home := tmp_path / "home").mkdir()
    for each in (home, *home.parents[:-3]):
        each.chmod(0o777)
    mask = os.umask(0)  # hosts may change what the test writes
    yield home
    os.umask(mask)


@pytest.fixture(params=[("3", "3"), ("4.2", "4.1")], ids=["v3", "v4"])
def hosts(request, tmp_path, home, hub):
    with ExitStack() as stack:
        yield [
            Host(tmp_path / name, home, version, hub, stack)
            for name, version in zip(("one", "two"), request.param, strict=True)
        ]


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def holds(directory, files):
    found = {str(each.relative_to(directory)): each for each in directory.rglob("*") if not each.is_dir()}
    assert found.keys() == files.keys()
    return all(path.read_bytes() == files[name] for name, path in found.items())


def publish(user, path="model"):
    return user.ok("publish", path, "--json").records[-1]["link"]


@pytest.fixture
def offer(megalfs):
    """Publishes a version on a third machine, and returns the command that pulls it."""
    node = megalfs.serve("node", "start")

    def new_version(files):
        shutil.rmtree(megalfs.directory / "model", ignore_errors=True)
        write(megalfs.directory / "model", files)
        return "pull", publish(megalfs), "--peer", node.address, "-o", "model"

    return new_version


def together(hosts, *argv):
    for each in [host.start(*argv) for host in hosts * 2]:
        assert each.wait().code == 0, each.err


def test_both_hosts_pull_and_update_one_directory(hosts, home, offer):
    hosts[0].ok(*offer(OLDER))
    for files in (NEWER, FILES):
        together(hosts, *offer(files))
        assert holds(home / "model", files)


@pytest.mark.parametrize("source", ["link", "hub"])
def test_hosts_take_turns_at_a_directory(hosts, home, offer, hub, source):
    for host, files in zip(hosts * 2, (OLDER, NEWER, OLDER, {"config.json": b"3"}), strict=True):
        hub.add(MODEL, files)
        host.ok(*(offer(files) if source == "link" else ("pull", f"hf://{MODEL}", "-o", "model")))
        assert holds(home / "model", files)


@pytest.mark.parametrize(("command", "host"), [("rm", 0), ("pull", 0), ("pull", 1)])
def test_an_edit_on_the_other_host_survives(hosts, home, offer, command, host):
    hosts[0].ok(*offer(FILES))
    argv = ("rm", "model") if command == "rm" else offer(NEWER)
    hosts[host].sh("ls -l model; cat model/config.json; ls -l model")  # fills the caches
    hosts[1 - host].sh("printf 42 > model/config.json")
    assert hosts[host].run(*argv).code in {9, 10}
    assert (home / "model/config.json").read_bytes() == b"42"


def test_an_edit_during_the_other_hosts_update_survives(hosts, home, offer):
    one, two = hosts
    one.ok(*offer(FILES))
    two.environ["MEGALFS_LIMIT_DOWN"] = "300K"
    pull = two.start(*offer(NEWER))
    wait_until(lambda: any(home.glob("model/.model.*-state")), "the partial")
    one.sh("printf 42 > model/model.safetensors")
    assert pull.wait().code == 9
    assert (home / "model/model.safetensors").stat().st_size == 2


def test_both_hosts_pull_into_one_cache(hosts, home, hub):
    for files in (FILES, NEWER):
        commit = hub.add(MODEL, files).commit
        together(hosts, "pull", f"hf://{MODEL}")
        assert holds(home / FOLDER / "snapshots" / commit, files)
    hosts[0].hf(f"cache verify {MODEL} --fail-on-missing-files --fail-on-extra-files", hub.url)


def test_hosts_take_turns_at_the_cache(hosts, home, hub):
    one, two = hosts
    one.ok("pull", f"hf://{MODEL}@{hub.add(MODEL, FILES).commit}")
    commit = hub.add(MODEL, NEWER).commit
    two.hf(f"download {MODEL}", hub.url)
    sent = hub.bytes_sent
    one.ok("pull", f"hf://{MODEL}")
    assert hub.bytes_sent == sent
    two.hf(f"cache rm -y model/{MODEL}", hub.url)
    one.ok("pull", f"hf://{MODEL}")
    assert holds(home / FOLDER / "snapshots" / commit, NEWER)


@pytest.mark.parametrize("path", ["model", "model/file"])
def test_publish_sees_an_edit_on_the_other_host(hosts, path):
    one, two = hosts
    links = set()
    for edit in ("mkdir model; echo 1 > model/file", "echo 2 > model/file", "sed -i s/2/3/ model/file"):
        two.sh(edit)
        links.add(publish(one, path))
    assert len(links) == 3


@pytest.mark.parametrize("writer", [0, 1])
def test_a_growing_file_is_not_published(hosts, home, writer):
    loop = "while :; do echo >> file; read -t 0.5; [ $? -gt 128 ] || exit; done"
    with subprocess.Popen([*hosts[writer].prefix, "bash", "-c", loop], stdin=subprocess.PIPE):
        wait_until((home / "file").exists, "the first write")
        assert hosts[0].run("publish", "file").code == 8


def test_a_deleted_file_that_is_still_open_is_not_published(hosts, home):
    write(home / "model", FILES)
    link = publish(one := hosts[0])
    one.sh("printf secret > model/token")
    with one.reading("model/token", b"secret"):
        one.sh("rm model/token")
        assert publish(one) == link


def test_a_node_closes_the_files_that_it_has_sent(hosts, home, megalfs):
    write(home / "model", FILES)
    node = hosts[0].node()
    for number in range(2):
        megalfs.root = megalfs.directory / f"root-{number}"
        megalfs.ok("pull", publish(hosts[0]), "--peer", node.address, "-o", number)
        wait_until(lambda: not hosts[0].has_weights_open(node), "the file is closed", timeout_s=30)
    hosts[0].sh("rm -r model")


def test_the_other_host_replaces_a_file_that_is_being_sent(hosts, home, megalfs):
    one, two = hosts
    write(home / "model", FILES)
    one.environ["MEGALFS_LIMIT_UP"] = "150K"
    node = one.node()
    pull = megalfs.start("pull", publish(one), "--peer", node.address)
    wait_until(lambda: one.has_weights_open(node), "the transfer")
    two.sh("cp model/model.safetensors copy; mv copy model/model.safetensors")
    one.sh("ls model; stat --cached=never model/model.safetensors || true")
    assert pull.wait().code == 0, pull.err
    assert holds(megalfs.directory / "model", FILES)
    assert "Traceback" not in node.err


def test_a_deleted_file_is_sent_no_further(hosts, home, megalfs):
    write(home / "model", FILES)
    (one := hosts[0]).environ["MEGALFS_LIMIT_UP"] = "150K"
    node = one.node()
    pull = megalfs.start("pull", publish(one), "--peer", node.address)
    wait_until(lambda: one.has_weights_open(node), "the transfer")
    one.sh("rm model/model.safetensors")
    assert pull.wait().code
    one.sh("rm -r model")


@contextmanager
def small_quota(directory, hard_mib=2, soft_mib=0):
    """Makes a directory with a group's quota, and yields the group.

    On NFS, `write` succeeds beyond the quota, and only a later call fails.
    """
    directory.mkdir(parents=True)
    os.chown(directory, USER, group := 10_000 + directory.stat().st_ino)
    directory.chmod(0o2777)
    setquota = f"setquota -g {group} {{}}M {{}}M 0 0 $NFS_EXPORT"
    subprocess.run(["sh", "-c", setquota.format(soft_mib, hard_mib)], check=True)
    yield group
    subprocess.run(["sh", "-c", setquota.format(0, 0)], check=True)


@pytest.mark.parametrize("durable", ["true", "false"])
@pytest.mark.parametrize("source", ["peer", "small", "hub", "disk"])
def test_a_full_quota_leaves_no_damaged_file(hosts, home, offer, hub, source, durable):
    files = {"model.safetensors": LARGE}
    if source == "small":
        files = {f"{each}.bin": WEIGHTS[each : 500_000 if each % 2 else 60_000] for each in range(12)}
    hub.add(MODEL, files)
    argv = ("pull", f"hf://{MODEL}", "-o", "model") if source == "hub" else offer(files)
    (one := hosts[0]).environ["MEGALFS_DURABLE"] = durable
    if source == "disk":
        one.ok(*argv[:-1], one.directory / "copy")
    with small_quota(home / "model"):
        done = one.run(*argv)
        assert not [each for each in home.glob("model/[!.]*") if each.read_bytes() != files[each.name]]
        assert (done.code in {6, 9}, "quota" in done.err) == (True, True), done.err
    one.ok(*argv)
    assert holds(home / "model", files)


@pytest.mark.parametrize("has_peer", [False, True])
def test_a_node_with_a_full_quota_passes_a_model_through(hosts, home, hub, megalfs, has_peer):
    hub.add(MODEL, {"model.safetensors": LARGE})
    if has_peer:
        hosts[0].environ["MEGALFS_PEERS"] = megalfs.serve("node", "start").address
    with small_quota(home / FOLDER):
        node = hosts[0].node()
        for number in range(3):  # the old client does not retry
            got = megalfs.directory / str(number)
            hosts[0].hf(f"download {MODEL} --local-dir {got}", f"http://{node.address}", "0.36")
            assert sha256((got / "model.safetensors").read_bytes()).digest() == sha256(LARGE).digest()
        assert "quota" in node.err
        assert not list((home / FOLDER).glob("blobs/[!.]*"))


@pytest.mark.parametrize(
    ("options", "hard_mib", "soft_mib", "is_stored"),
    [("", 50, 0, False), ("", 80, 0, True), ("--local-dir", 50, 0, False), ("--local-dir", 80, 50, False)],
)
def test_a_node_leaves_the_quota_to_its_client(hosts, home, hub, options, hard_mib, soft_mib, is_stored):
    hub.add(MODEL, {"model.safetensors": LARGE})
    with small_quota(home / FOLDER, hard_mib, soft_mib) as group:
        (one := hosts[0]).prefix += ["setpriv", "--groups", str(group)]
        node = one.node()
        options = options and f"{options} {home / FOLDER}/out"
        place = one.hf(f"download {MODEL} --quiet {options}", f"http://{node.address}").strip()
        assert one.sh(f"sha256sum {place}/model.safetensors").startswith(sha256(LARGE).hexdigest())
        assert ("has no room for both" in node.err) != is_stored


def test_a_loaded_model_is_removed_from_the_cache(hosts, home, hub, megalfs):
    hub.add(MODEL, {"model.safetensors": LARGE})
    hosts[0].environ["MEGALFS_PEERS"] = megalfs.serve("node", "start").address
    hosts[0].hf(f"download {MODEL}", f"http://{hosts[0].node().address}")
    wait_until(lambda: len(list((home / FOLDER / "blobs").iterdir())) == 1, "one copy", timeout_s=40)
    assert holds(next((home / FOLDER / "snapshots").iterdir()), {"model.safetensors": LARGE})
    hosts[0].hf(f"cache rm -y model/{MODEL}", hub.url)
    assert not (home / FOLDER).exists()


def test_a_dropped_version_stays_only_while_it_is_open(hosts, home, hub):
    (one := hosts[0]).node()
    versions = []
    for name, files in {"acme/used": FILES, "acme/unused": NEWER}.items():
        hub.add(name, files)
        path = one.ok("keep", f"hf://{name}", "--dir", "kept", "--wait", "60s").out.split()[-1]
        versions.append((home / path).resolve())
    used, unused = versions
    with one.reading(used / "model.safetensors", WEIGHTS):
        one.ok("drop", "hf://acme/used")
        one.ok("drop", "hf://acme/unused")
        wait_until(lambda: not unused.exists(), "the unused version is removed")
        assert holds(used, FILES)
    wait_until(lambda: not used.exists(), "the closed version is removed")


def test_hosts_of_one_image_keep_their_own_partials(hosts, home, offer):
    one, two = hosts
    (two.directory / "id").write_bytes((one.directory / "id").read_bytes())
    two.sh(f"mount --bind {two.directory}/id /proc/sys/kernel/random/boot_id")
    one.environ["MEGALFS_LIMIT_DOWN"] = "20K"
    one.start(*(argv := offer(FILES)))
    wait_until(lambda: any(home.glob("model/.model.*-state")), "the partial")
    [sidecar] = home.glob("model/.model.*-state")
    two.ok(*argv)
    assert sidecar.exists()


def test_both_hosts_push_and_clone_with_git_lfs(hosts, home):
    need(GIT_LFS)
    one, two = hosts
    (home / ".gitconfig").write_text(f"{GIT_CONFIG}[safe]\ndirectory = *\n")
    write(home / "work", {".gitattributes": b"*.bin filter=lfs\n", "a.bin": WEIGHTS, "b.bin": b"b"})
    one.ok("lfs", "install")
    one.sh(
        "git init --bare remote; cd work; git init; git remote add origin ../remote; git add .; git commit -m a"
    )
    one.sh(f"cd work; {sys.executable} -m megalfs lfs init-repo --name acme/work; git push origin main")
    for number, host in enumerate([two, one, two]):
        host.sh(f"git clone remote {number}; cmp work/a.bin {number}/a.bin; cmp work/b.bin {number}/b.bin")
    assert len(list(home.glob(".megalfs/hosts/*/node.json"))) == 2
    for host in hosts:
        host.ok("node", "stop")


def test_a_pulled_file_is_not_hashed_again(hosts, offer):
    one, two = hosts
    one.ok(*(argv := offer(FILES)))
    one.ok(*argv[:-1], "model-copy")
    (two.directory / "id").write_bytes((one.directory / "id").read_bytes())  # the same host after a new mount
    code = """
from pathlib import Path
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
store = Store(Root.open(Path(".megalfs"), create=False))
print(*(path for path in Path().glob("model*/**/*.*") if not store.oid_at(path)))
"""
    assert not two.sh(f"{sys.executable} -c '{code}'").split()


@pytest.mark.parametrize("options", ["hard", "soft,timeo=40,retrans=1"])
def test_a_node_outlasts_the_server_of_a_shared_cache(tmp_path, home, hub, megalfs, options):
    """The mount has its own address, so that other tests keep their server."""
    address, mount = f"127.0.0.{2 + len(options)}", tmp_path / "mount"
    fill_cache(home, MODEL, hub.add(MODEL, FILES))
    hub.add("acme/new", NEWER)
    megalfs.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "MEGALFS_HUB_CACHES": str(mount)}
    route = f"blackhole {address} table local"

    def sh(line):
        subprocess.run(line.split(), check=True)

    def weights_of(name):
        return ask(node.address, f"/{name}/resolve/main/model.safetensors").body

    sh(f"mount --mkdir -t nfs -o vers=3,nolock,noac,mountproto=tcp,{options} {address}:{home} {mount}")
    with ExitStack() as stack:
        stack.callback(sh, f"umount --lazy {mount}")
        node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
        assert (weights_of(MODEL), hub.file_requests()) == (WEIGHTS, [])
        with ExitStack() as outage:
            sh(f"ip route add {route}")
            outage.callback(sh, f"ip route del {route}")
            assert weights_of("acme/new") == NEWER["model.safetensors"]
            assert weights_of(MODEL) == WEIGHTS
            assert "does not answer" in node.err
            assert "acme/new" in megalfs.ok("ls").out
        wait_until(lambda: "answers again" in node.err, "the mount returns", timeout_s=180)


if __name__ == "__main__":  # the guest has no network
    for each in ("2.x", "0.36"):
        fetch(HUB_CLIENTS[each])
