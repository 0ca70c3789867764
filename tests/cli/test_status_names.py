"""`status` shows models and files in transfer under names that users know."""

from contextlib import closing
from pathlib import Path

import pytest
from hub_nodes import fill_cache, fill_directory
from processes import Megalfs
from stand_in_hub import StandInHub

from megalfs.cli.status import _names
from megalfs.engine.store.root import Root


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
