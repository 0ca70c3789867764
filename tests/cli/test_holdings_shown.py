"""`ls`, `status` and `rm` as people use them, and short oids wherever an oid is taken."""

import os
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from hub_nodes import fill_cache, fill_directory
from processes import Megalfs, wait_until
from stand_in_hub import StandInHub

from megalfs.cli.status import _names
from megalfs.engine.store.root import Root


def test_ls_shows_states_and_short_oids_that_commands_accept(new_node: Callable[[str], Megalfs]) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    (ann.directory / "weights").mkdir()
    for name in ("weights/one.bin", "weights/two.bin", "alone.bin", "gone.bin"):
        (ann.directory / name).write_bytes(os.urandom(1_500_000))
    ann.ok("publish", "alone.bin", "gone.bin", "weights")
    (ann.directory / "gone.bin").unlink()
    rows = ann.ok("ls").out.splitlines()
    alone, gone, weights = (
        next(row for row in rows if row.endswith(name)) for name in ("/alone.bin", "/gone.bin", "/weights/")
    )
    assert len(rows) == 3
    assert " 1.4 MiB  now  here  " in alone
    assert " missing " in gone
    assert " 2.9 MiB " in weights
    short = alone.split()[0]
    assert len(short) == 12

    server = ann.serve("node", "start", "--limit-up", "50K")
    assert " served " in ann.ok("ls").out
    assert str(ann.ok("info", short, "--json").records[0]["oid"]).startswith(short)
    assert ann.ok("verify", short).out.startswith("ok")
    oid = ann.ok("info", short, "--json").records[0]["oid"]

    pulling = bob.start("pull", oid, "--peer", server.address, "--no-discover", "-o", "copy.bin", "--json")
    wait_until(lambda: any(record.get("bytes_fetched") for record in pulling.records), "bytes have arrived")
    wait_until(lambda: server.address in bob.run("status").out, "status shows the pull and its source")
    shown = bob.ok("status").out
    assert f"pulling {bob.directory}/copy.bin" in shown
    assert " of 1.4 MiB, receiving " in shown
    assert " pulling at " in bob.ok("ls").out
    pulling.kill()
    assert " stopped at " in bob.ok("ls").out
    assert "pulling" not in bob.ok("status").out
    assert bob.ok("rm", short).out.endswith("megalfs-part\n")
    assert bob.ok("ls").out == ""


def test_commands_on_a_directory_cover_its_files(megalfs: Megalfs) -> None:
    weights, sub = megalfs.directory / "weights", megalfs.directory / "sub"
    for directory in (weights, sub):
        directory.mkdir()
    for name in ("one.bin", "two.bin", "three.bin"):
        (weights / name).write_bytes(name.encode() * 1000)
    link = megalfs.ok("publish", "sub/../weights", "--name", "ours", "--json").records[0]["link"]
    sub.rmdir()
    assert megalfs.ok("ls").out.splitlines()[0].endswith(f" {weights}/ (named ours)")
    for target in ("weights", str(weights), "sub/../weights", "ours", str(link)):
        assert f"{weights}/\n" in megalfs.ok("info", target).out
        assert megalfs.ok("verify", target).out.count("ok ") == 3
    assert ",kind=tree" in megalfs.ok("info", "weights").out
    megalfs.ok("rm", "--original", "weights/one.bin")
    (weights / "two.bin").write_bytes(b"something else")
    for target in ("weights", "ours"):
        done = megalfs.run("verify", target)
        assert done.code == 4
        assert sorted(line.split()[0] for line in done.out.splitlines()) == ["bad", "bad", "ok"]
    shutil.rmtree(weights)
    megalfs.ok("gc")
    assert megalfs.ok("ls").out == ""


def test_a_replaced_file_is_listed_as_missing_not_as_a_directory(megalfs: Megalfs) -> None:
    for content in (b"first", b"second"):
        (megalfs.directory / "model.bin").write_bytes(content)
        megalfs.ok("publish", "model.bin")
    second, first = sorted(megalfs.ok("ls").out.splitlines(), key=lambda row: row.endswith("missing"))
    assert first.endswith("  missing")
    assert " of " not in first
    assert second.endswith("/model.bin")


def test_rm_reports_freed_space_and_keeps_a_changed_file(megalfs: Megalfs) -> None:
    model = megalfs.directory / "model.bin"
    model.write_bytes(os.urandom(1_500_000))
    megalfs.ok("publish", model, "--name", "minilm")
    assert "would free 1.4 MiB" in megalfs.ok("rm", "--original", "-n", "minilm").err
    model.write_bytes(b"a week of work")
    assert megalfs.run("rm", "--original", "model.bin").code == 10
    assert model.exists()
    megalfs.ok("rm", "--original", "model.bin", "--force")
    assert not model.exists()
    missing = megalfs.run("rm", "model.bin")
    assert missing.code == 3


def test_a_node_counts_neither_replaced_nor_deleted_files(megalfs: Megalfs) -> None:
    data = megalfs.directory / "data"
    data.mkdir()
    for name in ("same", "deleted"):
        (data / name).write_text(name)
    for content in (b"first", b"second"):
        (data / "replaced").write_bytes(content)
        megalfs.ok("publish", data)
        (data / "deleted").unlink(missing_ok=True)
    megalfs.serve("node", "start")
    wait_until(
        lambda: ", 4 files, 0 peers," in megalfs.ok("status").out, "two files and two trees are counted"
    )
    assert megalfs.ok("status", "--json").records[0]["blobs"] == 6


# `status` shows models and files in transfer under names that users know.


def test_a_blob_of_the_hubs_cache_is_named_after_its_model():
    paths = {
        "1": f"/hub/models--acme--minilm/blobs/{'a' * 64}",
        "2": "/data/blobs/one.bin",
        "3": "/blobs/two.bin",
    }
    files = [{"oid": oid, "paths": [path]} for oid, path in paths.items()]
    assert _names({"files": files}) == {
        "1": "hf://acme/minilm (aaaaaaaaaaaa)",
        "2": "one.bin",
        "3": "two.bin",
    }


def test_cached_models_are_named_without_a_node(tmp_path: Path) -> None:
    fill_cache(tmp_path / "hub", "acme/minilm", StandInHub().add("acme/minilm", {"model.safetensors": b"1"}))
    with closing(Megalfs(tmp_path / "ann", environ={"HF_HOME": str(tmp_path)})) as ann:
        assert ann.ok("status").out == "no node runs\nmodels of the Hub: hf://acme/minilm\n"
        Root.open(ann.root, create=True)
        assert ann.ok("status").out.endswith("megalfs ls\nmodels of the Hub: hf://acme/minilm\n")
        assert ann.ok("status", "--json").records[0]["models"] == ["hf://acme/minilm"]


@pytest.mark.parametrize("layout", ["symlinks", "no symlinks", "local dir"])
def test_a_repository_without_large_files_is_shown(tmp_path: Path, layout: str) -> None:
    repository = StandInHub().add("acme/words", {"tokenizer.json": b"12345", "config.json": b"{}"})
    name = "words" if layout == "local dir" else "hf://acme/words"
    if layout == "local dir":
        fill_directory(tmp_path / "hub/words", repository)
    else:
        snapshot = fill_cache(tmp_path / "hub", "acme/words", repository)
        for path in repository.files if layout == "no symlinks" else ():
            (snapshot / path).resolve().replace(snapshot / path)
    begun = tmp_path / "hub/models--acme--begun/blobs"
    begun.mkdir(parents=True)
    (begun / f"{'a' * 40}.incomplete").write_bytes(b"1")
    with closing(Megalfs(tmp_path / "ann", environ={"HF_HOME": str(tmp_path)})) as ann:
        (line,) = ann.ok("ls").out.splitlines()
        assert " 7 B " in line
        assert f" {name} (" in line
        assert ann.ok("status").out == f"no node runs\nmodels of the Hub: {name}\n"
