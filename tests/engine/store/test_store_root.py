"""A root belongs to one host; keys are made once and kept private; the record of a dead node is ignored."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from helpers_store import end, read_line, start
from processes import Megalfs

from megalfs.engine.disk.file_systems import NETWORK_MAGIC, is_network_file_system
from megalfs.engine.disk.files import write_new
from megalfs.engine.disk.machine import machine_id
from megalfs.engine.disk.owner import Owner
from megalfs.engine.disk.renames import rename_new
from megalfs.engine.store.root import Root
from megalfs.errors import BusyError, NotFoundError, PolicyError, StoreError


def _mode(path: Path) -> int:
    return path.stat().st_mode & 0o7777


def test_a_root_is_made_only_when_asked(tmp_path: Path) -> None:
    with pytest.raises(NotFoundError, match="no megalfs root"):
        Root.open(tmp_path / "r", create=False)
    made = Root.open(tmp_path / "r", create=True)
    assert Root.open(tmp_path / "r", create=False) == made
    assert (made.host, made.local, made.is_shared) == (made.path, made.path, False)
    assert _mode(made.path) == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root acts in another user's home")
def test_files_that_the_superuser_creates_in_a_home_belong_to_its_user(megalfs: Megalfs) -> None:
    """After sudo, or a container that mounts the home, the user's commands and node can still read the root."""
    os.chown(megalfs.directory, 4001, 4001)
    (megalfs.directory / "model").write_text("the model")
    for argv in (("publish", "model", "--name", "m"), ("repair",), ("gc",)):
        megalfs.ok(*argv)
        made = [megalfs.root, *megalfs.root.rglob("*")]
        assert [path for path in made if path.lstat().st_uid != 4001 and not path.is_symlink()] == []


def test_a_network_file_system_separates_hosts(tmp_path: Path) -> None:
    roots = [
        Root.open(
            tmp_path / "home",
            create=True,
            machine=name,
            is_network=True,
            local_base=tmp_path / f"local-{name}",
        )
        for name in ("a" * 32, "b" * 32)
    ]
    keys = {root.identity.load_or_create_key().seed for root in roots}
    assert len(keys) == 2
    assert len({root.identity.token() for root in roots}) == 2
    for root, name in zip(roots, ("a" * 32, "b" * 32), strict=True):
        assert root.host == tmp_path / "home" / "hosts" / name
        assert root.index.is_relative_to(tmp_path / f"local-{name}")
        assert _mode(root.local) == 0o700
    assert roots[0].manifests == roots[1].manifests


def test_a_root_that_another_machine_uses_is_shared_even_on_a_local_disk(tmp_path: Path) -> None:
    first = Root.open(tmp_path / "r", create=True, machine="a" * 32, is_network=False)
    first.processes.write_node(listen="127.0.0.1:7427", http_port=7427)
    second = Root.open(
        tmp_path / "r", create=True, machine="b" * 32, is_network=False, local_base=tmp_path / "l"
    )
    first.processes.clear_node()
    assert not first.is_shared
    assert second.is_shared
    assert first.identity.load_or_create_key().seed != second.identity.load_or_create_key().seed


def test_a_machine_with_a_new_id_goes_on_with_its_root(tmp_path: Path) -> None:
    """The host was reinstalled and kept its disk, or a container came back to its volume."""

    def opened(name: str) -> Root:
        return Root.open(tmp_path / "r", create=True, machine=name * 32, is_network=False)

    first = opened("a")
    key = first.identity.load_or_create_key().seed
    owner = first.owner()
    for name in "bcb":
        root = opened(name)
        assert (root.path, root.host, root.machine) == (first.path, first.host, first.machine)
        assert root.identity.load_or_create_key().seed == key
        assert owner.is_alive(root.owner()), "process records stay comparable"
        assert root.identity.has_moved, "another machine may have the key; that is not checked yet"
    root.identity.keep_key()
    assert not opened("b").identity.has_moved
    assert root.identity.renew_key().seed != key
    assert len(list(root.host.glob("key-*.pem"))) == 1, "the previous key is kept"


def test_an_unknown_file_system_is_shared_and_an_earlier_root_stays_with_its_maker(tmp_path, monkeypatch):
    def key_at(directory, name):
        root = Root.open(tmp_path / directory, create=True, machine=name * 32, local_base=tmp_path / name)
        return root.identity.load_or_create_key().public, root.is_shared

    made = key_at("old", "a")
    monkeypatch.setattr("megalfs.engine.disk.file_systems._statfs", lambda _: (0, 0x18031977))  # Weka
    other, is_shared = key_at("old", "b")
    assert (other != made[0], is_shared) == (True, True)
    assert key_at("old", "a") == made
    assert key_at("new", "a")[1]


@pytest.mark.parametrize("f_type", [0x00C36400, 0x7461636F, 0x5346414F, 0x6B414653, 0x6969, 0x65735546])
def test_file_systems_of_several_machines_are_known(f_type: int) -> None:
    """CephFS, OCFS2, both AFS, NFS, FUSE."""
    assert f_type in NETWORK_MAGIC


def test_two_roots_do_not_share_a_local_directory(tmp_path: Path) -> None:
    def made(name: str) -> Path:
        return Root.open(tmp_path / name, create=True, is_network=True, local_base=tmp_path / "l").local

    found = {made("x"), made("y"), made("x")}
    assert len(found) == 2
    shutil.rmtree(tmp_path / "x")
    assert made("x") not in found


@pytest.mark.parametrize("attack", ["mode", "symlink"])
def test_a_local_directory_that_others_can_enter_is_refused(tmp_path: Path, attack: str) -> None:
    base = tmp_path / "l"
    if attack == "mode":
        base.mkdir(mode=0o755)
    else:
        (tmp_path / "elsewhere").mkdir(mode=0o700)
        base.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(PolicyError, match="not a private directory"):
        Root.open(tmp_path / "r", create=True, is_network=True, local_base=base)


def test_statfs_knows_local_file_systems(tmp_path: Path) -> None:
    assert not is_network_file_system(tmp_path)
    assert not is_network_file_system(Path("/proc"))


def test_a_newer_root_is_refused_and_a_damaged_one_mended(tmp_path: Path) -> None:
    made = Root.open(tmp_path / "r", create=True)
    for damage in (b"", b"{", b"\0" * 80):
        (tmp_path / "r" / "root.json").write_bytes(damage)
        assert Root.open(tmp_path / "r", create=False) == made
    (tmp_path / "r" / "root.json").write_text('{"version": 4, "machine": "x"}')
    with pytest.raises(PolicyError, match="version 4"):
        Root.open(tmp_path / "r", create=True)


def test_a_root_that_disappears_is_noticed_and_not_made_anew(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "r", create=True)
    root.check()
    root.path.rename(tmp_path / "unmounted")
    with pytest.raises(StoreError, match="is gone"):
        root.check()
    assert not root.path.exists()


def test_a_key_that_is_restored_with_its_date_is_shown(tmp_path: Path) -> None:
    backup, root = (Root.open(tmp_path / name, create=True) for name in ("backup", "new"))
    assert backup.identity.public_key() != root.identity.public_key()
    os.utime(backup.host / "key.pem", (1, 1))
    os.utime(root.host / "key.pub", (2, 2))
    shutil.copy2(backup.host / "key.pem", root.host)
    assert root.identity.public_key() == backup.identity.public_key()


def test_the_key_is_made_once_and_openssl_reads_it(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "r", create=True)
    assert root.identity.load_key() is None
    key = root.identity.create_key()
    assert root.identity.load_key() == key
    with pytest.raises(BusyError, match="a key already"):
        root.identity.create_key()
    assert _mode(root.host / "key.pem") == 0o600
    assert root.identity.public_key() == key.public
    assert root.identity.public_key() == key.public  # from key.pub now
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    loaded = load_pem_private_key((root.host / "key.pem").read_bytes(), None)
    assert loaded.public_key().public_bytes_raw() == key.public.raw  # type: ignore[union-attr]


def test_the_public_key_follows_a_key_that_was_put_in_by_hand(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "r", create=True)
    before = root.identity.public_key()
    other = Root.open(tmp_path / "other", create=True)
    other.identity.create_key()
    (root.host / "key.pem").write_bytes((other.host / "key.pem").read_bytes())
    assert root.identity.public_key() == other.identity.public_key() != before


@pytest.mark.parametrize(
    "content", [b"", b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n", b"\xff"]
)
def test_a_damaged_key_is_an_error_not_a_new_key(tmp_path: Path, content: bytes) -> None:
    root = Root.open(tmp_path / "r", create=True)
    assert write_new(root.host / "key.pem", content)
    with pytest.raises(StoreError, match="not an Ed25519 private key"):
        root.identity.load_or_create_key()
    assert (root.host / "key.pem").read_bytes() == content


def test_a_key_that_others_can_read_is_refused(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "r", create=True)
    root.identity.create_key()
    (root.host / "key.pem").chmod(0o644)
    with pytest.raises(PolicyError, match="others can read"):
        root.identity.load_key()


def test_processes_that_start_at_once_get_one_key(tmp_path: Path) -> None:
    code = """
        import sys
        from pathlib import Path
        from megalfs.engine.store.root import Root
        root = Root.open(Path(sys.argv[1]), create=True)
        print("ready", flush=True)
        sys.stdin.readline()
        print(root.identity.load_or_create_key().seed.hex(), root.identity.token(), flush=True)
    """
    processes = [start(code, tmp_path / "r") for _ in range(4)]
    assert [read_line(process) for process in processes] == ["ready"] * 4
    for process in processes:
        assert process.stdin is not None
        process.stdin.write("go\n")
        process.stdin.flush()
    said = {read_line(process) for process in processes}
    assert [end(process) for process in processes] == [0] * 4
    assert len(said) == 1


def test_the_record_of_a_dead_node_is_ignored(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "r", create=True)
    assert root.processes.read_node() is None
    process = start(
        """
        import sys
        from pathlib import Path
        from megalfs.engine.store.root import Root
        Root.open(Path(sys.argv[1]), create=True).processes.write_node(listen="0.0.0.0:7427", http_port=7427)
        print("up", flush=True)
        sys.stdin.readline()
        """,
        root.path,
    )
    assert read_line(process) == "up"
    running = root.processes.read_node()
    assert running is not None
    assert (running.owner.pid, running.http_port) == (process.pid, 7427)
    with pytest.raises(BusyError, match=f"pid {process.pid}"):
        root.processes.write_node(listen="0.0.0.0:1", http_port=1)
    root.processes.clear_node()  # another's: stays
    assert root.processes.read_node() is not None
    end(process, kill=True)
    assert root.processes.read_node() is None
    root.processes.write_node(listen="0.0.0.0:1", http_port=1)
    root.processes.clear_node()
    assert root.processes.read_node() is None


def test_owners() -> None:
    here = Owner.here(machine_id())
    assert here.is_alive(here) is True
    assert Owner.from_json(here.to_json()) == here
    with subprocess.Popen(["true"]) as process:
        zombie = Owner(here.machine, here.boot, here.pid_namespace, process.pid, 1)
        assert zombie.is_alive(here) is False  # of another start time, or a zombie
    reused = Owner(here.machine, here.boot, here.pid_namespace, os.getpid(), here.started + 1)
    assert reused.is_alive(here) is False
    assert Owner(here.machine, "another boot", 0, here.pid, 0).is_alive(here) is False
    assert Owner("another machine", here.boot, 0, here.pid, 0).is_alive(here) is None
    assert Owner(here.machine, here.boot, 1, here.pid, here.started).is_alive(here) is None
    assert Owner.from_json({"machine": "x"}) is None


def test_rename_new_never_replaces(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("a")
    (tmp_path / "b").write_text("b")
    with pytest.raises(FileExistsError):
        rename_new(tmp_path / "a", tmp_path / "b")
    assert (tmp_path / "b").read_text() == "b"
    rename_new(tmp_path / "a", tmp_path / "c")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["b", "c"]


def test_secrets_become_private_again_after_the_kubelet(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "r", create=True)
    key, token = root.identity.create_key(), root.identity.token()
    for name in ("key.pem", "token"):
        (root.host / name).chmod(0o660)
    assert (root.identity.load_key().public, root.identity.token()) == (key.public, token)
    assert {(root.host / name).stat().st_mode & 0o777 for name in ("key.pem", "token")} == {0o600}


def test_a_container_with_its_own_machine_id_finds_the_node(tmp_path: Path) -> None:
    box = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*box, "true"]).returncode:
        pytest.skip("no namespaces for process ids")
    root = Root.open(tmp_path / "r", create=True)
    root.processes.write_node(listen="127.0.0.1:9", http_port=9)
    code = f"""
from pathlib import Path
from megalfs.engine.store.root import Root
from megalfs.git.agent.node import running_node
print(Root.open(Path("r"), create=False, machine="{"c" * 32}").processes.read_node().http_port, running_node("r")[1])
"""
    found = subprocess.run([*box, sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    root.processes.clear_node()
    assert found.stdout == "9 9\n", found.stderr
