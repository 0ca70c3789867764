"""`ls`, `rm` and `verify` on downloads of Hub models and on kept models, also after updates."""

import shlex
import shutil
import threading
from contextlib import closing
from pathlib import Path
from random import Random

import numpy as np
import pytest
from hub_nodes import fill_cache, fill_directory
from processes import Megalfs, wait_until
from safetensors.numpy import save
from stand_in_hub import StandInHub

MODEL, SMALL, LARGE = "hf://acme/minilm", "config.json", "unet/model.safetensors"
FILES = {SMALL: b"{}", "vocab.txt": b"a b", LARGE: Random(5).randbytes(100_000)}


@pytest.fixture
def hub():
    with StandInHub().running() as made:
        made.add("acme/minilm", FILES)
        yield made


@pytest.fixture
def ann(tmp_path, hub):
    environ = {"HF_HOME": str(tmp_path / "hf"), "HF_ENDPOINT": hub.url, "MEGALFS_HUB_UPSTREAM": hub.url}
    with closing(Megalfs(tmp_path / "ann", environ=environ)) as made:
        yield made


@pytest.fixture
def here(ann):
    ann.ok("pull", MODEL, "-o", "here")
    return ann.directory / "here"


def listed(ann):
    """The state and path of each line."""
    lines = ann.ok("ls").out.replace(f"{ann.directory}/", "").splitlines()
    return sorted(" ".join(line.split()[4:]) for line in lines)


def names_in(directory):
    return {str(each.relative_to(directory)) for each in directory.rglob("*") if each.is_file()}


def test_a_download_is_listed_and_removed_as_one_directory(ann, here):
    ann.ok("pull", MODEL, "-o", "copy")
    (here / SMALL).unlink()
    assert listed(ann) == ["2 of 3 files, missing here/", "here copy/"]
    assert ann.ok("rm", "-n", here).out == ann.ok("rm", here).out
    assert (here.exists(), listed(ann)) == (False, ["here copy/"])


def test_single_and_named_files_keep_their_lines(ann, here):
    ann.ok("publish", here / LARGE, "--name", "unet")
    for name in (SMALL, "vocab.txt"):
        ann.ok("pull", f"{MODEL}/{name}", "-o", "single/")
    assert [line.split()[1] for line in listed(ann)] == [
        "here/",
        f"here/{LARGE}",
        f"single/{SMALL}",
        "single/vocab.txt",
    ]


@pytest.mark.parametrize("part", [SMALL, "unet"])
def test_a_removed_part_is_not_reported_as_missing(ann, here, part):
    ann.ok("rm", here / part)
    assert len(ann.ok("verify", here, "--json").records) == 2


def test_rm_leaves_what_the_pull_did_not_write(ann, hub):
    (here := ann.directory / "models/here").mkdir(parents=True)
    for name in (SMALL, "published", "unknown"):
        (here / name).write_bytes(FILES.get(name, name.encode()))
    ann.ok("publish", here / "published")
    for directory in (here, here / "inner"):
        ann.ok("pull", MODEL, "-o", directory)
    fill_directory(here, hub.add("acme/vocabulary", {"vocab.txt": FILES["vocab.txt"]}))
    before = names_in(here)
    assert ann.run("rm", "--force", "models").code != 0
    assert "has other files" in ann.ok("rm", "--force", here).err
    assert names_in(here) == before - {LARGE}


@pytest.mark.parametrize(("name", "is_published"), [(SMALL, False), (SMALL, True), (LARGE, True)])
def test_an_edited_file_needs_force(ann, here, name, is_published):
    (here / name).write_bytes(FILES[name][::-1])
    if is_published:
        ann.ok("publish", here / name)
    assert (ann.run("rm", here).code, names_in(here)) == (10, set(FILES))
    ann.ok("rm", "--original", "--force", here)
    assert not here.exists()


def test_chosen_layers_belong_to_their_download(ann, hub):
    weights = save({f"model.layers.{number}.w": np.full(30_000, number, np.int32) for number in range(3)})
    hub.add("acme/deep", {SMALL: b"{}", "model.safetensors": weights})
    for layers in ("0", "1-2"):
        ann.ok("pull", "hf://acme/deep", "--layers", layers)
    assert [line.partition(" (partly private")[0] for line in listed(ann)] == ["here deep/"]
    ann.ok("rm", "deep")
    assert not (ann.directory / "deep").exists()


@pytest.mark.parametrize(("name", "shown"), [(MODEL, MODEL), (f"{MODEL}/*.json", f"{MODEL}@main/*.json")])
def test_a_kept_model_is_named_and_left_to_drop(ann, name, shown):
    ann.serve("node", "start", "--addr", "127.0.0.1:0")
    link = Path(ann.ok("keep", name).out.strip())
    assert [line.endswith(f"(kept as {shown})") for line in listed(ann)] == [True]
    for argv, code in {
        ("rm", link): 10,
        ("rm", name): 10,
        ("rm", link / SMALL): 0,
        ("unpublish", link): 0,
    }.items():
        done = ann.run(*argv, "-n")
        assert (done.code, f"megalfs drop {shlex.quote(shown)} " in done.err) == (code, True)
    ann.ok("drop", shown)


@pytest.mark.parametrize("change", ["removed", "updated", "edited"])
def test_only_an_edit_of_a_clients_download_counts_as_damage(ann, hub, change):
    fill_directory(here := ann.directory / "here", hub.add("acme/minilm", FILES))
    ann.ok("pull", MODEL, "-o", here)  # finds the files
    newer = {name: content[::-1] for name, content in FILES.items()}
    if change == "removed":
        shutil.rmtree(here)
    elif change == "updated":
        fill_directory(here, hub.add("acme/minilm", newer))
    else:
        for name, content in newer.items():
            (here / name).write_bytes(content)
    count = len(FILES) if change == "edited" else 0
    assert (ann.run("verify").out.count("bad "), len(listed(ann))) == (count, count)


def test_a_node_reports_lost_files_but_not_evicted_ones(ann, tmp_path):
    ann.ok("pull", MODEL)
    (own := ann.directory / "own").write_text("mine")
    ann.ok("publish", own)
    own.unlink()
    shutil.rmtree(tmp_path / "hf/hub/models--acme--minilm")
    node = ann.serve("node", "start", "--addr", "127.0.0.1:0")
    wait_until(lambda: "own is gone" in node.err, "the node has checked its files")
    assert node.stop().err.count("is gone") == 1


def test_drop_leaves_no_copies_of_small_files_that_a_cache_has_too(ann, tmp_path):
    ann.serve("node", "start", "--addr", "127.0.0.1:0")
    version = Path(ann.ok("keep", MODEL).out.strip()).resolve()
    ann.ok("pull", MODEL)
    ann.ok("drop", MODEL)
    wait_until(lambda: not version.exists(), "the version is removed")
    assert len(ann.ok("verify", "--json").records) == len(FILES)
    assert not list((ann.root / "blobs").iterdir())


@pytest.mark.parametrize("where", ["local", "another model"])
def test_a_node_finds_a_file_that_is_newer_than_its_last_scan(ann, hub, tmp_path, where):
    repository = hub.add("acme/new", {LARGE: Random(6).randbytes(1 << 20)})
    ann.environ["MEGALFS_HUB_CACHES"] = str(tmp_path / "models")
    ann.serve("node", "start", "--addr", "127.0.0.1:0")
    ann.ok("keep", f"{MODEL}/{SMALL}")  # the first scan has ended
    sent = hub.bytes_sent
    if where == "local":
        fill_directory(tmp_path / "models/new", repository)
    else:
        fill_cache(tmp_path / "hf/hub", "acme/base", repository)
    ann.ok("keep", "hf://acme/new")
    assert hub.bytes_sent == sent


@pytest.mark.parametrize("newer", [LARGE, "renamed.safetensors"])
def test_a_new_version_removes_the_partials_of_a_killed_pull(ann, hub, newer):
    hub.add("acme/minilm", {SMALL: b"{}", LARGE: Random(7).randbytes(5 << 20)})
    here, is_killed = ann.directory / "here", threading.Event()
    hub.before_block = lambda offset: offset >= 1 << 20 and is_killed.wait()
    pull = ann.start("pull", MODEL, "-o", here)
    wait_until(lambda: "model.safetensors" in ann.run("ls").out, "the pull has a partial")
    pull.kill()
    is_killed.set()
    hub.add("acme/minilm", {SMALL: b"{}", newer: FILES[LARGE]})
    ann.ok("pull", MODEL, "-o", here)
    assert names_in(here) == {SMALL, newer}
