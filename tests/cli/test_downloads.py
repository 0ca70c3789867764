"""`ls` and `rm` on directories that `pull hf:// -o DIR` filled, and on kept models."""

from __future__ import annotations

import shlex
from contextlib import closing
from pathlib import Path
from random import Random

import numpy as np
import pytest
from hub_nodes import fill_directory
from processes import Megalfs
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
    ann.ok("rm", "--force", here)
    assert not here.exists()


def test_chosen_layers_belong_to_their_download(ann, hub):
    weights = save({f"model.layers.{number}.w": np.full(30_000, number, np.int32) for number in range(3)})
    hub.add("acme/deep", {SMALL: b"{}", "model.safetensors": weights})
    for layers in ("0", "1-2"):
        ann.ok("pull", "hf://acme/deep", "--layers", layers)
    ann.ok("gc")  # forgets the first excerpt
    assert listed(ann) == ["here deep/"]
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
