"""`megalfs pull` treats pointers, attributes and the index as git-lfs does, with each tested git."""

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, oid_of, requires_git_lfs

from megalfs.engine.formats.pointer import Pointer, pointer_damage

__all__ = ["new_person"]

pytestmark = requires_git_lfs
DATA = content(1, 5000)
VERSION, OID, SIZE = "version https://git-lfs.github.com/spec/v1", f"oid sha256:{oid_of(DATA)}", "size 5000"
EXTENSION = f"ext-0-foo sha256:{'cd' * 32}"
POINTER = f"{VERSION}\n{OID}\n{SIZE}\n"


@pytest.mark.parametrize(
    "lines",
    [
        [VERSION, OID, f"{SIZE} \t"],
        ["", f" {VERSION}", "", OID, SIZE, "", ""],
        ["version http://git-media.io/v/2", OID, SIZE],
        [VERSION, OID, "size +05000"],
        [VERSION, EXTENSION, OID, SIZE],
        [EXTENSION, VERSION, OID, SIZE],
        [VERSION, OID, SIZE, EXTENSION],
        [VERSION, EXTENSION, EXTENSION.replace("foo", "bar"), OID, SIZE],
        [VERSION, "ext-0-foo x", OID, SIZE],
        [VERSION, f"{OID} ", SIZE],
        [f"\ufeff{VERSION}", OID, SIZE],
        [VERSION, SIZE, OID],
        [VERSION, OID, SIZE, "more 1"],
        [VERSION, f"oid sha256:{'AB' * 32}", SIZE],
        [VERSION, OID, "size -1"],
        [VERSION, OID, f"size {1 << 63}"],
        [VERSION, "<<<<<<< HEAD", OID, "=======", OID, ">>>>>>> topic", SIZE],
    ],
)
def test_pointers_are_parsed_as_git_lfs_parses_them(lines: list[str], tmp_path: Path) -> None:
    for end in ("\n", "\r\n", "\r"):
        text = end.join(lines).encode()
        checked = subprocess.run(
            ["git-lfs", "pointer", "--check", "--stdin"], input=text, cwd=tmp_path, check=False
        )
        assert (Pointer.parse(text) is None) == bool(checked.returncode), text
        assert bool(pointer_damage(text)) == bool(checked.returncode) or lines[0] == EXTENSION


@pytest.fixture
def ann(new_person: Callable[..., Person], git_bin: Path) -> Person:
    return new_person("ann", PATH=f"{git_bin}:{os.environ['PATH']}")


def pointers_for(ann: Person, files: dict[str, bytes], **settings: str) -> Path:
    """A work tree of pointers, whose objects are in git-lfs's storage."""
    work = ann.directory / "work"
    ann.git("init", "-q", work)
    ann.git("remote", "add", "origin", work, cwd=work)
    for key, value in settings.items():
        ann.git("config", key.replace("_", "."), value, cwd=work)
    ann.commit(work, {".gitattributes": b"*.bin filter=lfs -text\nlocked* lockable\n", **files})
    for name in files:
        (work / name).unlink()
    ann.git("checkout-index", "-a", "-f", "-u", cwd=work, environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    return work


def test_each_pointer_is_replaced_or_reported(ann: Person) -> None:
    crlf = POINTER.replace("\n", "\r\n").encode()
    work = pointers_for(
        ann, {"a.bin": DATA, "crlf.bin": crlf, "locked é.bin": DATA, "example.txt": POINTER.encode()}
    )
    (work / "untracked").write_bytes(crlf)
    (work / "wide.bin").write_text(POINTER, "utf-16")
    (work / "a.bin").chmod(0o600)
    said = ann.ok("pull", ".", cwd=work).err
    replaced = {path.name for path in work.iterdir() if path.is_file() and path.read_bytes() == DATA}
    assert replaced == {"a.bin", "crlf.bin", "locked é.bin", "untracked"}
    assert "'example.txt' looks like a pointer" in said
    assert "wide.bin' is not a valid pointer file: it is saved as UTF-16" in said
    assert not (work / "locked é.bin").stat().st_mode & 0o222
    assert (work / "a.bin").stat().st_mode & 0o777 == 0o600
    assert ann.git("status", "--porcelain", "-uno", cwd=work) == ""
    assert ann.run("pull", "wide.bin", cwd=work).code == 2
    ann.ok("pull", "example.txt", cwd=work)
    assert ann.git("status", "--porcelain", "-uno", cwd=work) == " M example.txt\n"


def test_a_split_index_is_left_to_git(ann: Person) -> None:
    work = pointers_for(ann, {"locked.bin": DATA}, core_splitIndex="true", lfs_setLockableReadOnly="false")
    assert list(work.glob(".git/sharedindex.*"))
    ann.ok("pull", ".", cwd=work)
    assert (work / "locked.bin").read_bytes() == DATA
    assert (work / "locked.bin").stat().st_mode & 0o200
    assert ann.git("status", "--porcelain", cwd=work) == ""


def test_extensions_are_left_to_git_lfs(ann: Person) -> None:
    name, swap = "a, [1].bin", "tr ab ba"
    work = pointers_for(ann, {name: DATA}, lfs_extension_swap_clean=swap, lfs_extension_swap_smudge=swap)
    pointer = (work / name).read_bytes()
    assert "extension 'swap'" in ann.run("pull", name, "-o", "elsewhere", cwd=work).err
    ann.git("config", "--rename-section", "lfs.extension.swap", "away", cwd=work)
    failed = ann.run("pull", ".", cwd=work)
    assert failed.code != 0
    assert "extension 'swap', which is not configured" in failed.err
    assert (work / name).read_bytes() == pointer
    ann.git("config", "--rename-section", "away", "lfs.extension.swap", cwd=work)
    ann.ok("pull", ".", cwd=work)
    assert (work / name).read_bytes() == DATA
    assert ann.git("status", "--porcelain", cwd=work) == ""


def test_ctrl_c_stops_a_pull_that_waits_for_its_lfs_server(new_person: Callable[..., Person]) -> None:
    ann = new_person("ann")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        home = f"http://127.0.0.1:{server.getsockname()[1]}/model.git/info/lfs"
        work = pointers_for(ann, {"a.bin": DATA}, megalfs_home=home, lfs_activitytimeout="3600")
        shutil.rmtree(work / ".git" / "lfs" / "objects")
        pull = ann.start("pull", ".", cwd=work)
        with server.accept()[0]:
            done = pull.stop(signal.SIGINT)
    assert (done.code, done.err) == (130, "megalfs: interrupted\n")
