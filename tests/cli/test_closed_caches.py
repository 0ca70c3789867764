"""Commands on a cache that their user may not write, or may not read in full."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hub_nodes import fill_cache
from processes import Megalfs
from stand_in_hub import StandInHub

from megalfs.engine.store.root import Root

FILES = {"config.json": b"{}", "model.safetensors": b"weights"}


@pytest.fixture
def bob(tmp_path: Path) -> Iterator[Megalfs]:
    """A user whom modes bind, and who has `srv` in `hub_caches`."""
    environ = {"MEGALFS_HUB_CACHES": str(tmp_path / "srv")}
    with closing(Megalfs(tmp_path / "bob", environ=environ)) as made:
        if os.geteuid() == 0:
            if shutil.which("setpriv") is None:
                pytest.skip("root ignores modes, and setpriv is not installed")
            made.prefix = ["setpriv", "--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"]
        Root.open(made.root, create=True)
        yield made


def test_gc_leaves_the_links_of_another_users_node(tmp_path: Path, bob: Megalfs) -> None:
    snapshot = fill_cache(tmp_path / "srv", "acme/minilm", StandInHub().add("acme/minilm", FILES))
    blob = (snapshot / "model.safetensors").resolve()
    link = blob.with_name(f".{blob.name}.0123abcd.megalfs")
    os.link(blob, link)
    blob.parent.chmod(0o555)
    done = bob.run("gc")
    blob.parent.chmod(0o755)
    assert (done.code, link.exists()) == (0, True)
    assert "other links" not in done.err


@pytest.mark.parametrize("closed", ["file", "shared directory"])
@pytest.mark.parametrize("is_json", [False, True])
def test_ls_shows_that_a_model_is_not_readable(
    tmp_path: Path, bob: Megalfs, closed: str, *, is_json: bool
) -> None:
    repository = StandInHub().add("acme/minilm", FILES)
    snapshot = fill_cache(tmp_path / "srv", "acme/minilm", repository, is_shared=True)
    place = (snapshot / "model.safetensors").resolve() if closed == "file" else tmp_path / "srv/blobs"
    place.chmod(0)
    done = bob.run("ls", *["--json"] * is_json)
    place.chmod(0o755)
    assert done.code == 0, done.err
    if is_json:
        assert [row["held"] for row in done.records] == [False]
    else:
        assert " not readable   hf://acme/minilm (" in done.out


def test_a_pull_does_not_call_an_unreadable_file_different(tmp_path: Path, bob: Megalfs) -> None:
    with StandInHub().running() as hub:
        snapshot = fill_cache(tmp_path / "srv", "acme/minilm", hub.add("acme/minilm", FILES))
        for name in FILES:
            (snapshot / name).chmod(0)
        bob.environ |= {"HF_HUB_CACHE": str(tmp_path / "srv"), "HF_ENDPOINT": hub.url}
        done = bob.run("pull", "hf://acme/minilm")
    assert done.code == 10
    assert "is not readable" in done.err
    assert "differs" not in done.err


@pytest.mark.parametrize("closed", ["file", "shared directory", "snapshot"])
def test_verify_calls_an_unreadable_file_neither_good_nor_bad(
    tmp_path: Path, bob: Megalfs, closed: str
) -> None:
    repository = StandInHub().add("acme/minilm", FILES)
    snapshot = fill_cache(tmp_path / "srv", "acme/minilm", repository, is_shared=True)
    place = {"file": snapshot / "model.safetensors", "snapshot": snapshot}.get(closed, tmp_path / "srv/blobs")
    place.chmod(0)
    named, everything = bob.run("verify", "hf://acme/minilm"), bob.run("verify")
    place.chmod(0o755)
    assert (named.code, everything.code) == (3, 0)
    assert "may not read" in named.err
    assert "may not read" in everything.err or closed == "snapshot"


def test_publish_leaves_out_lost_and_found_and_names_other_closed_folders(bob: Megalfs) -> None:
    (volume := bob.directory / "volume").mkdir()
    (volume / "weights").write_text("weights")
    (volume / "lost+found").mkdir(mode=0)
    assert "lost+found" in bob.ok("publish", volume).err
    (volume / "mine").mkdir(mode=0)
    assert "'mine' cannot be read" in bob.run("publish", volume).err
