"""Each stage uses the cores that the process may use. The kernels sleep here, so two real cores stand for sixteen."""

import os
import resource
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from common import make_model, tuned
from processes import environment

import megalfs
import megalfs_ext
from megalfs import cpus
from megalfs.engine.net.peer.session import Session
from megalfs.engine.publish.publish_tree import publish_tree
from megalfs.engine.store import verify
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root

MIB = 1 << 20
FILES = 32


class Machine:
    """Sixteen cores, on which each call of a kernel sleeps for one round. One core would need a round for each call.

    A round ends when all cores are taken, or when no further call has come for a while. So load lengthens it.
    """

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._patch, self._changed = patch, threading.Condition()
        self._calls = self._rounds = self._sleeping = 0
        patch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
        patch.setattr(cpus, "_quota", lambda: 64.0)

    def slow_down(self, name: str, seconds: float) -> None:
        kernel = getattr(megalfs_ext, name)

        def slow(*args: object, **options: object) -> object:
            with self._changed:
                self._calls, self._sleeping, own = self._calls + 1, self._sleeping + 1, self._rounds
                while self._rounds == own:
                    calls = self._calls
                    if self._sleeping == 16 or not (self._changed.wait(seconds) or self._calls > calls):
                        self._rounds, self._sleeping = own + 1, 0
                        self._changed.notify_all()
            return kernel(*args, **options)

        self._patch.setattr(megalfs_ext, name, slow)

    @property
    def gain(self) -> float:
        """How many times as fast as one core. Work on the real cores does not count."""
        return self._calls / self._rounds


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    for name, value in environment(tmp_path, {"MEGALFS_DURABLE": "false"}).items():
        monkeypatch.setenv(name, value)
    return Machine(monkeypatch)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with closing(Store(Root.open(tmp_path / "root", create=True))) as opened:
        yield opened


def model(directory: Path, *, files: int = FILES, size: int = MIB + 9999) -> Path:
    directory.mkdir()
    for number in range(files):
        (directory / f"{number}.bin").write_bytes(Random(number).randbytes(size))
    return directory


def test_publish_hashes_files_side_by_side(machine: Machine, store: Store, tmp_path: Path) -> None:
    directory, told = model(tmp_path / "model"), []
    machine.slow_down("blake3_many", 1.0)
    tree = publish_tree(store, directory, progress=lambda size: told.append((threading.get_ident(), size)))
    assert machine.gain >= 8
    assert [store.oid_at(directory / each.path) for each in tree.files] == [each.oid for each in tree.files]
    assert {thread for thread, _ in told} == {threading.get_ident()}
    assert sum(size for _, size in told) == sum(each.size for each in tree.files)


@pytest.mark.parametrize("files", [FILES, 1])
def test_verify_hashes_files_and_their_shares_side_by_side(
    machine, store, tmp_path, monkeypatch, files: int
) -> None:
    monkeypatch.setattr(verify, "SHARE_CHUNKS", 5)
    directory = model(tmp_path / "model", files=files, size=(FILES // files) * MIB * 9 // 8)
    oids = [each.oid for each in publish_tree(store, directory).files]
    with (directory / "0.bin").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"?")
    machine.slow_down("verify_chunks", 1.0)
    bad = [path.name for _, path, is_good in store.checks.verify_all(store.blobs(oids)) if not is_good]
    assert bad == ["0.bin"]
    assert machine.gain >= (8 if files > 1 else 4)  # a share of a MiB or less gets no thread


@pytest.mark.parametrize("files", [FILES, 1])
def test_a_pull_proves_files_and_segments_side_by_side(machine, tmp_path, monkeypatch, files: int) -> None:
    monkeypatch.setattr("megalfs.engine.pull.blob.prover.BATCH_SEGMENTS", 2)
    directory = model(tmp_path / "model", files=files, size=MIB + 9999 if files > 1 else 96 * MIB)
    with megalfs.Node(directory, listen="127.0.0.1:0", root=tmp_path / "seeder") as node:
        machine.slow_down("verify_file_links", 1.0)
        unsigned = ",".join(each for each in node.links[0].split(",") if not each.startswith("key="))
        megalfs.pull(unsigned, tmp_path / "pulled")
    assert (tmp_path / "pulled/0.bin").read_bytes() == (directory / "0.bin").read_bytes()
    assert machine.gain >= 8


def test_differences_are_encoded_side_by_side(machine: Machine, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Session, "is_plain_on", lambda *_: False)  # as between two machines
    monkeypatch.setattr("megalfs.engine.swarm.lanes.is_loopback", lambda _: False)
    old = make_model(tmp_path / "old.safetensors", 32)
    new = tuned(tmp_path / "new.safetensors", old, 1e-4)
    with megalfs.Node(old, new, listen="127.0.0.1:0", root=tmp_path / "seeder") as node:
        megalfs.pull(node.links[0], tmp_path / "base.safetensors")
        machine.slow_down("encode_difference", 0.15)
        megalfs.pull(node.links[1], tmp_path / "pulled.safetensors")
    assert (tmp_path / "pulled.safetensors").read_bytes() == new.read_bytes()
    assert machine.gain >= 8


def test_an_error_stops_the_other_threads_and_frees_their_cores(machine: Machine) -> None:
    def endless(progress: cpus.Progress) -> None:
        while True:
            progress(1)

    def refuse(_: int) -> None:
        raise InterruptedError

    for _ in range(2):
        with pytest.raises(InterruptedError):
            list(cpus.side_by_side([(2 * MIB, endless)] * 40, refuse))
    together = threading.Barrier(16, timeout=30)
    assert sorted(cpus.side_by_side([(2 * MIB, lambda _: together.wait())] * 16)) == [*range(16)]


@pytest.mark.parametrize(
    ("own", "limits", "count"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "250000 100000"}, 3),
        ("0::/of/the/host", {"cpu.max": "50000 100000"}, 1),
        ("0::/", {"cpu.max": "9900000 100000"}, 16),
        (
            "3:cpu,cpuacct:/a",
            {"cpu,cpuacct/a/cpu.cfs_quota_us": "400", "cpu,cpuacct/a/cpu.cfs_period_us": "100"},
            4,
        ),
        ("3:cpu:/\n0::/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, 16),
        ("3:cpuacct,cpu:/a", {"cpu/a/cpu.cfs_quota_us": "200", "cpu/a/cpu.cfs_period_us": "100"}, 2),
        ("3:cpu:/docker/c/job", {"odd/job/cpu.cfs_quota_us": "500", "odd/job/cpu.cfs_period_us": "100"}, 5),
    ],
)
def test_a_cgroup_limits_the_cores(
    tmp_path, monkeypatch, own: str, limits: dict[str, str], count: int
) -> None:
    """The files are those of the kernel's cgroup-v2.rst and sched-bwc.rst."""
    for name, text in {"own": own, **limits}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    (tmp_path / "mounts").write_text(f"9 8 0:7 /docker/c {tmp_path}/odd rw - cgroup cgroup rw,cpu\n")
    monkeypatch.setattr(cpus, "OWN_MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(cpus, "CGROUPS", tmp_path)
    monkeypatch.setattr(cpus, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(cpus, "_quota", cpus._quota.__wrapped__)
    assert cpus.cores() == count


def test_a_low_ulimit_leaves_few_spare_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {resource.RLIMIT_NOFILE: 1024}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits.get(kind, resource.RLIM_INFINITY), 0))
    assert cpus.spare_threads(64) == 64
    limits[resource.RLIMIT_NPROC] = 32
    assert cpus.spare_threads(64) == 4
