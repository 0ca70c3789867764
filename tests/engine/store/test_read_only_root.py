"""Commands that only read still work on a read-only root, such as a snapshot or a read-only export."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from processes import Megalfs

from megalfs.engine.store.record_log import LOG_NAME

READ_ONLY = 'mount --bind "$0" "$0" && mount -o remount,ro,bind "$0"'
WARM = 'shift 3 && exec megalfs "$@"'  # this replaces `python -m megalfs` with the command on PATH


@pytest.fixture
def read_only(megalfs: Megalfs, tmp_path: Path) -> Megalfs:
    """A root with two published files, one of them changed since, whose commands see it mounted read-only."""
    for name in ("good", "changed"):
        (tmp_path / name).write_bytes(name.encode() * 1000)
    megalfs.ok("publish", tmp_path / "good", "--name", "one")
    megalfs.ok("publish", tmp_path / "changed")
    (tmp_path / "changed").write_bytes(b"something else")
    shell = ["unshare", "-m", "sh", "-c"]
    if subprocess.run([*shell, READ_ONLY, megalfs.root], capture_output=True).returncode:
        pytest.skip("no mount namespace (needs root and unshare)")
    megalfs.prefix = [*shell, f"{READ_ONLY} && {WARM}", str(megalfs.root)]
    return megalfs


def test_reading_commands_work(read_only: Megalfs, tmp_path: Path) -> None:
    rows = read_only.ok("ls", "--json").records
    assert {Path(row["paths"][0]["path"]).name for row in rows} == {"good", "changed"}  # type: ignore[index]
    assert "good" in read_only.ok("ls").out
    info = json.loads(read_only.ok("info", "one", "--json").out)
    assert info["names"] == ["one"]
    assert read_only.ok("verify", "one").out.startswith("ok ")
    bad = read_only.run("verify")
    assert bad.code == 4
    assert "no longer holds" in bad.err
    assert read_only.ok("auth", "show", "-q").out.startswith("did:key:")
    assert "2 files" in read_only.ok("status").out


def test_another_machine_reads_the_records(read_only: Megalfs, tmp_path: Path) -> None:
    """Each container has a new id, and cannot take over a volume that is mounted read-only."""
    (read_only.root / "root.json").write_text(json.dumps({"version": 1, "machine": "f" * 32}))
    assert "good" in read_only.ok("ls").out
    read_only.ok("pull", "one", "-o", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == b"good" * 1000
    assert read_only.run("node", "start").code == 7


def test_writing_commands_report_the_read_only_root(read_only: Megalfs, tmp_path: Path) -> None:
    for argv in (("pin", "one"), ("publish", tmp_path / "changed"), ("node", "start")):
        done = read_only.run(*argv)
        assert (argv, done.code) == (argv, 7), done.err
        assert "read-only" in done.err
        assert len([line for line in done.err.splitlines() if not line.startswith("megalfs: hint")]) == 1


@pytest.mark.parametrize("size", [1000, 3_000_000])
def test_a_pull_finds_the_files_of_the_root(read_only: Megalfs, tmp_path: Path, size: int) -> None:
    (tmp_path / "file").write_bytes(b"x" * size)
    oid = Megalfs(read_only.directory).ok("publish", tmp_path / "file", "--json").records[0]["oid"]
    read_only.ok("pull", oid, "-o", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == b"x" * size


def test_a_pull_finds_the_files_of_the_record_log(read_only: Megalfs, tmp_path: Path) -> None:
    contents = {"small": b"x" * 1000, "medium": b"x" * 3_000_000}
    (tmp_path / "data").mkdir()
    for name, content in contents.items():
        (tmp_path / "data" / name).write_bytes(content)
    oid = Megalfs(read_only.directory).ok("publish", tmp_path / "data", "--json").records[0]["oid"]
    log = (read_only.root / "places" / LOG_NAME).read_bytes()
    read_only.ok("pull", oid, "-o", tmp_path / "copy")
    assert {path.name: path.read_bytes() for path in (tmp_path / "copy").iterdir()} == contents
    assert (read_only.root / "places" / LOG_NAME).read_bytes() == log


def test_a_pull_has_the_key_of_the_root(read_only: Megalfs, tmp_path: Path) -> None:
    (tmp_path / "private").write_text("private")
    key = read_only.ok("auth", "show", "-q").out.strip()
    with closing(Megalfs(tmp_path / "owner")) as owner:
        oid = owner.ok("publish", tmp_path / "private", "--reader", key, "--json").records[0]["oid"]
        node = owner.seed(tmp_path / "private")
        read_only.ok("pull", oid, "--peer", node.address, "-o", tmp_path / "copy")
    assert (tmp_path / "copy").read_text() == "private"


def test_a_pull_does_without_an_unusable_key(read_only: Megalfs, tmp_path: Path) -> None:
    """The user cannot correct the mode on a read-only mount."""
    oid = read_only.ok("info", "one", "--json").records[0]["oid"]
    (read_only.root / "key.pem").chmod(0o640)
    read_only.ok("pull", oid, "-o", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == b"good" * 1000


def test_a_pull_to_another_disk_works_while_the_root_is_full(megalfs: Megalfs, tmp_path: Path) -> None:
    """A home directory at its quota, and a scratch disk with room."""
    (tmp_path / "file").write_bytes(b"x" * 3_000_000)
    oid = megalfs.ok("publish", tmp_path / "file", "--json").records[0]["oid"]
    fill = 'cp -a "$0" "$0.copy" && mount -t tmpfs -o size=2m tmpfs "$0" && cp -a "$0.copy/." "$0"'
    shell = ["unshare", "-m", "sh", "-c"]
    if subprocess.run([*shell, 'mount -t tmpfs tmpfs "$0"', megalfs.root], capture_output=True).returncode:
        pytest.skip("no mount namespace (needs root and unshare)")
    megalfs.prefix = [*shell, f'{fill} && ! cat /dev/zero > "$0/filler" && {WARM}', str(megalfs.root)]
    assert "temporary root" in megalfs.ok("pull", oid, "-o", tmp_path / "copy").err
    assert (tmp_path / "copy").read_bytes() == b"x" * 3_000_000
