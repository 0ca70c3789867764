"""A root anywhere: on file systems without locks, links or sync, of a user without a home, damaged, not writable."""

import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import warm
from processes import REPOSITORY, Megalfs

NOBODY = 54321
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
CONTENT = random.Random(7).randbytes(1_500_000)


@pytest.fixture(scope="module")
def refusing(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What makes calls fail."""
    library = tmp_path_factory.mktemp("library") / "refusing.so"
    source = REPOSITORY / "tests" / "refusing_fs.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    return library


@pytest.fixture(scope="module")
def warm_directory(refusing: Path) -> Path:
    """A second warm process has loaded the library. The library reads its variables at each call."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(refusing))
        return warm.directory.__wrapped__()


@pytest.fixture
def preloaded(refusing: Path, warm_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test's commands are forked from the process that has loaded the library."""
    monkeypatch.setenv("LD_PRELOAD", str(refusing))
    monkeypatch.setattr(warm, "directory", lambda: warm_directory)


@pytest.mark.usefixtures("preloaded")
@pytest.mark.parametrize(
    "calls", ["flock", "fcntl", "symlink", "sync", "flock,fcntl,link,symlink,sync,chmod"]
)
def test_a_root_needs_nothing_of_its_file_system(
    refusing: Path, new_node: Callable[[str], Megalfs], tmp_path: Path, calls: str
) -> None:
    node = new_node("node")
    refused = {"REFUSED": calls, "REFUSED_BELOW": str(node.root)}
    node.environ |= refused
    (tmp_path / "a.bin").write_bytes(CONTENT)
    published = node.run("publish", tmp_path / "a.bin", "--json", timeout_s=60)
    assert published.code == 0, published.err
    assert [row["size"] for row in node.ok("ls", "--json").records] == [len(CONTENT)]
    seeder = node.serve("node", "start")
    assert str(refusing) in Path(f"/proc/{seeder.process.pid}/maps").read_text()
    (tmp_path / "b.bin").write_bytes(b"while it runs")
    node.ok("publish", tmp_path / "b.bin")
    oid = str(published.records[0]["oid"])
    leecher = new_node("leecher")
    leecher.environ |= refused | {"REFUSED_BELOW": str(leecher.directory)}
    leecher.ok("pull", oid, "-o", "got.bin", "--peer", seeder.address, "--no-discover")
    assert (leecher.directory / "got.bin").read_bytes() == CONTENT
    assert len(node.ok("ls", "--json").records) == 2


@pytest.fixture
def nobody() -> Iterator[Path]:
    """A directory that a user unknown to this machine can enter."""
    if os.getuid() != 0:
        pytest.skip("needs root to become somebody else")
    if subprocess.run([*AS_NOBODY, sys.executable, "-c", ""], capture_output=True, check=False).returncode:
        pytest.skip("other users may not run this Python")
    with tempfile.TemporaryDirectory() as directory:
        os.chown(directory, NOBODY, NOBODY)
        yield Path(directory)


def run_as_nobody(
    node: Megalfs, directory: Path, *argv: object, **environ: str
) -> subprocess.CompletedProcess[str]:
    """A command of another user, in a directory."""
    command = [*AS_NOBODY, sys.executable, "-m", "megalfs", *map(str, argv)]
    environ |= {name: node.environ[name] for name in ("PATH", "PYTHONPATH")}
    return subprocess.run(command, cwd=directory, env=environ, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("home", [None, "/", "/nowhere"])
def test_a_pull_needs_no_root(new_node: Callable[[str], Megalfs], nobody: Path, home: str | None) -> None:
    """As in a container: an arbitrary user, with no home or another user's home."""
    node = new_node("seeder")
    (node.directory / "a.bin").write_bytes(CONTENT)
    seeder = node.seed(node.directory / "a.bin")
    environ = {"HOME": home} if home else {}
    oid = seeder.records[0]["oid"]
    argv = ("pull", oid, "-o", "got.bin", "--peer", seeder.address, "--no-discover")
    done = run_as_nobody(node, nobody, *argv, **environ)
    assert done.returncode == 0, done.stderr
    assert "temporary root" in done.stderr
    assert (nobody / "got.bin").read_bytes() == CONTENT
    assert "--root DIR or MEGALFS_ROOT" in run_as_nobody(node, nobody, "publish", "got.bin", **environ).stderr


def test_a_root_of_two_users(new_node: Callable[[str], Megalfs], nobody: Path) -> None:
    """The root belongs to its first user. A second user can still pull, gets a warning, and changes nothing."""
    node = new_node("first")
    node.root = nobody / "root"
    node.root.mkdir()
    node.root.chmod(0o777)
    (node.directory / "a.bin").write_bytes(CONTENT)
    seeder = node.seed(node.directory / "a.bin")
    oid, environ = seeder.records[0]["oid"], {"MEGALFS_ROOT": str(node.root)}
    refused = run_as_nobody(node, nobody, "ls", **environ)
    assert (refused.returncode, "--root DIR or MEGALFS_ROOT" in refused.stderr) == (7, True), refused.stderr
    argv = ("pull", oid, "-o", "got.bin", "--peer", seeder.address, "--no-discover")
    done = run_as_nobody(node, nobody, *argv, **environ)
    assert done.returncode == 0, done.stderr
    assert (nobody / "got.bin").read_bytes() == CONTENT
    assert {path.lstat().st_uid for path in node.root.rglob("*")} == {os.getuid()}
    assert len(node.ok("ls", "--json").records) == 1
