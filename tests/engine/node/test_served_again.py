"""A published file stays served whatever is done to it. If that is impossible, log and responses show it."""

import asyncio
import hashlib
import json
import os
import random
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from helpers_store import make_store
from processes import Megalfs, Running, free_port, wait_until

from megalfs.engine.node.watch import Watch
from megalfs.engine.publish.ingest import publish
from megalfs.engine.writing import removing
from megalfs.engine.writing.gc import GcReport

SIZE = 1_500_000
# This program runs the `python -m megalfs` command in its arguments. It hashes no file until the file `go` exists.
HELD = """
import os, sys, time
from megalfs.cli.main import entry
from megalfs.engine.publish import ingest

def hash_later(*args, hash_file=ingest.hash_file, **options):
    while not os.path.exists("go"):
        time.sleep(0.05)
    return hash_file(*args, **options)

ingest.hash_file = hash_later
del sys.argv[:3]
entry()
"""


def _copied_away_and_back(path: Path) -> None:
    shutil.copy(path, path.with_suffix(".copy"))
    path.unlink()
    path.with_suffix(".copy").replace(path)


def _left_a_link(path: Path) -> None:
    path.rename(path.with_suffix(".real"))
    path.symlink_to(path.with_suffix(".real").name)


DEEDS: dict[str, Callable[[Path], object]] = {
    "chmod": lambda path: path.chmod(0o640),
    "link": lambda path: os.link(path, path.with_suffix(".link")),
    "touch": lambda path: path.touch(),
    "snapshot": lambda path: subprocess.run(["cp", "-al", path, path.with_suffix(".snapshot")], check=True),
    "attribute": lambda path: os.setxattr(path, "user.backup", b"1"),
    "rewritten": lambda path: path.write_bytes(path.read_bytes()),
    "copied": _copied_away_and_back,
    "linked": _left_a_link,
}


@pytest.fixture
def files(tmp_path: Path) -> dict[str, Path]:
    """One file for each kind of change."""
    (tmp_path / "models").mkdir()
    made = {name: tmp_path / "models" / f"{name}.bin" for name in DEEDS}
    for number, path in enumerate(made.values()):
        path.write_bytes(random.Random(number).randbytes(SIZE))
    return made


def _oid(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _pulled(node: Megalfs, seeder: Running, paths: dict[str, Path]) -> None:
    """Pulls the files by their oids, whatever their names are now."""
    into = node.directory / f"got{len(node.started)}{random.random()}"
    into.mkdir()
    oids = [_oid(path) for path in paths.values()]
    node.ok("pull", *oids, "-o", into, "--peer", seeder.address, "--no-discover")
    assert {_oid(path) for path in into.iterdir()} == set(oids)


def _answer(seeder: Running, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{seeder.address}{path}") as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, str(error.headers["Retry-After"])


def test_a_file_that_was_touched_is_served(
    new_node: Callable[[str], Megalfs], files: dict[str, Path]
) -> None:
    """The files change while no pull runs, and again while the node is down."""
    node = new_node("seeder")
    seeder = node.serve("node", "start", *files.values())
    for name, deed in DEEDS.items():
        deed(files[name])
    _pulled(new_node("first"), seeder, files)
    wait_until(lambda: "touch.bin is whole, and is served again" in seeder.err, "the log shows the recovery")
    assert "touch.bin was written to" in seeder.err
    assert "chmod.bin was written to" not in seeder.err

    seeder.stop()
    for name in ("chmod", "touch", "rewritten", "copied"):
        DEEDS[name](files[name])
    _pulled(new_node("second"), node.serve("node", "start"), files)


def test_changed_and_missing_files_are_reported(
    new_node: Callable[[str], Megalfs], files: dict[str, Path]
) -> None:
    node = new_node("seeder")
    edited, moved = files["touch"], files["chmod"]
    was = {path: _oid(path) for path in (edited, moved)}
    seeder = node.seed(edited, moved)
    edited.write_bytes(bytes(SIZE))
    moved.rename(moved.with_suffix(".away"))
    assert _answer(seeder, f"/v1/file/{was[moved]}/manifests") == (503, "2"), "it may come back"
    wait_until(lambda: _answer(seeder, f"/v1/file/{was[edited]}")[0] == 404, "known to hold other bytes")
    wait_until(lambda: _answer(seeder, f"/v1/file/{was[moved]}")[0] == 404, "known to be missing")
    assert _answer(seeder, "/readyz") == (200, "ready; not served: 1 changed, 1 missing\n")
    assert json.loads(_answer(seeder, "/v1/status")[1])["states"]["changed"] == 1
    assert 'megalfs_blobs{state="missing"} 1' in _answer(seeder, "/metrics")[1]
    wait_until(lambda: "touch.bin holds other bytes" in seeder.err, "the log shows the changed file")
    wait_until(lambda: "chmod.bin is gone" in seeder.err, "the log shows the missing file")

    moved.with_suffix(".away").rename(moved)
    _pulled(new_node("leecher"), seeder, {"moved": moved})


def test_a_seeder_that_is_still_hashing_answers_503_not_404(
    new_node: Callable[[str], Megalfs], files: dict[str, Path]
) -> None:
    """Workers start together with the seeder, which still hashes another file."""
    before, wanted = files["touch"], files["link"]
    node = new_node("seeder")
    node.prefix = [sys.executable, "-c", HELD]
    seeder = node.start("seed", before, wanted, "--listen", f"127.0.0.1:{free_port()}")
    seeder.ready["port"] = seeder.process.args[-1].rpartition(":")[2]  # type: ignore[union-attr, index, operator]

    def answer() -> tuple[int, str]:
        try:
            return _answer(seeder, f"/v1/file/{_oid(wanted)}/manifests")
        except urllib.error.URLError:
            return 0, ""

    wait_until(lambda: answer()[0] != 0, "it listens")
    assert answer() == (503, "2")
    leecher = new_node("leecher")
    peer = ("--peer", seeder.address, "--no-discover", "--wait-peers", "60")
    pulling = leecher.start("pull", _oid(wanted), "-o", "got.bin", "--json", *peer)
    wait_until(lambda: len(pulling.records) >= 3 or pulling.process.poll() is not None, "the pull waits")
    assert answer() == (503, "2")
    (node.directory / "go").touch()
    assert pulling.wait().code == 0, pulling.err
    assert _oid(leecher.directory / "got.bin") == _oid(wanted)


def test_a_touched_local_file_is_reused(megalfs: Megalfs, files: dict[str, Path]) -> None:
    megalfs.ok("publish", files["touch"])
    files["touch"].touch()
    megalfs.ok("pull", _oid(files["touch"]), "-o", "got.bin", "--no-discover")
    assert _oid(megalfs.directory / "got.bin") == _oid(files["touch"])


def test_a_file_that_megalfs_is_removing_is_not_called_gone(tmp_path: Path, monkeypatch, caplog) -> None:
    removed, lost = tmp_path / "removed", tmp_path / "lost"
    with make_store(tmp_path) as store:
        for path in (removed, lost):
            path.write_text(path.name)
            publish(store, path)
        lost.unlink()

        def scan() -> None:
            async def look() -> None:
                await Watch(store, returned=print)._look()

            asyncio.run(look())

        drop = removing._drop_records
        monkeypatch.setattr(removing, "_drop_records", lambda *args: (scan(), drop(*args)))
        removing._remove_files(store, [(removed, store.oid_at(removed))], GcReport(is_dry=False))
        scan()
    assert [each.getMessage().partition(" is gone")[0] for each in caplog.records] == [str(lost)]
