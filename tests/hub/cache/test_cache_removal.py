"""`rm` in the Hub's cache frees the bytes, and leaves neither a broken link nor a blob without a link."""

import asyncio
import shutil
from random import Random

import pytest
from hub_nodes import fill_cache, oid_of, state_of
from stand_in_hub import StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.targets import find_blob, to_remove
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.writing.removing import remove
from megalfs.errors import NotFoundError, PolicyError
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess

WEIGHTS, NAME = Random(4).randbytes(100_000), "unet/model.safetensors"
FILES = {"config.json": b"{}", NAME: WEIGHTS}


@pytest.fixture
def store(tmp_path):
    with Store(Root.open(tmp_path / "root", create=True)) as made:
        yield made


@pytest.fixture
def pull(tmp_path, store):
    """Pulls a new commit with the given files, and returns its snapshot."""

    def run(files):
        commit = hub.add("acme/minilm", files).commit
        access = HfAccess.of({"HF_HOME": str(tmp_path), "HF_ENDPOINT": hub.url}, None, proxies={})
        work = run_pull(
            ["hf://acme/minilm"],
            PullOptions(schemes=[HfScheme(access)]),
            store=store,
            settings=Settings(discover=False, share=False, hub_upstream=hub.url),
            cwd=tmp_path,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )
        asyncio.run(work)
        return tmp_path / "hub/models--acme--minilm/snapshots" / commit

    with StandInHub().running() as hub:
        yield run


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("by", ["link", "blob", "oid"])
@pytest.mark.parametrize("linked", [None, "hub", "hub/models--acme--minilm"])
def test_a_link_and_its_blob_go_together(tmp_path, store, pull, name, by, linked):
    if linked:
        (tmp_path / "disk").mkdir()
        (tmp_path / linked).parent.mkdir(exist_ok=True)
        (tmp_path / linked).symlink_to(tmp_path / "disk")
    snapshot = pull(FILES)
    link, blob, oid = snapshot / name, (snapshot / name).resolve(), oid_of(FILES[name])
    what = to_remove(store, str({"link": link, "blob": blob, "oid": oid}[by]))
    planned = remove(store, what, HUB_CLIENTS, is_dry=True)
    assert link.exists()
    report = remove(store, what, HUB_CLIENTS)
    assert (link.is_symlink(), blob.exists(), store.find(oid)) == (False, False, None)
    assert (report.places, len(report.places)) == (planned.places, 2)
    assert report.freed_bytes >= len(FILES[name])
    assert all((snapshot / other).exists() for other in FILES.keys() - {name})
    assert (pull(FILES) / name).read_bytes() == FILES[name]


def test_a_blob_is_served_until_its_last_link_goes(store, pull):
    old, new = pull(FILES), pull({"a.safetensors": WEIGHTS, "b.safetensors": WEIGHTS})
    blob = (old / NAME).resolve()
    for link in (new / "a.safetensors", old / NAME):
        report = remove(store, link, HUB_CLIENTS)
        assert (report.places, report.forgotten, link.is_symlink()) == ([link], [], False)
        assert store.holds(oid_of(WEIGHTS))
    remove(store, new / "b.safetensors", HUB_CLIENTS)
    assert (blob.exists(), new.is_dir()) == (False, True)


def test_a_blob_takes_the_links_of_all_commits_along(store, pull):
    links = [pull(FILES) / NAME, pull({"a.safetensors": WEIGHTS}) / "a.safetensors"]
    remove(store, oid_of(WEIGHTS), HUB_CLIENTS)
    assert [link.is_symlink() for link in links] == [False, False]


def test_an_edited_blob_goes_only_by_force(store, pull):
    link = pull(FILES) / NAME
    (blob := link.resolve()).write_bytes(b"edited")
    with pytest.raises(PolicyError, match="changed since"):
        remove(store, link, HUB_CLIENTS)
    remove(store, link, HUB_CLIENTS, is_forced=True)
    assert not blob.exists()


def test_a_link_from_outside_leaves_the_cache_as_it_is(tmp_path, store, pull):
    (tmp_path / "mine").symlink_to(pull(FILES) / NAME)
    before = state_of(tmp_path / "hub")
    remove(store, tmp_path / "mine", HUB_CLIENTS)
    assert state_of(tmp_path / "hub") == before


@pytest.mark.parametrize("layout", ["blobs", "shared blobs", "no symlinks"])
@pytest.mark.parametrize("name", ["", "unet", NAME])
def test_a_model_that_was_published_from_the_cache_stays(tmp_path, store, layout, name):
    repository = StandInHub().add("acme/minilm", FILES)
    snapshot = fill_cache(tmp_path / "hub", "acme/minilm", repository, is_shared=layout == "shared blobs")
    for each in FILES if layout == "no symlinks" else ():
        (snapshot / each).resolve().replace(snapshot / each)
    before = state_of(tmp_path / "hub")
    for what in (publish_path(store, snapshot / name).oid, snapshot / name):
        with pytest.raises(PolicyError, match="here before megalfs") as refused:
            remove(store, what, HUB_CLIENTS, is_forced=True)
        assert "hf cache rm" in refused.value.hint
    assert state_of(tmp_path / "hub") == before


def test_a_published_directory_that_contains_a_cache_is_removed(tmp_path, store, pull):
    shutil.copytree(pull(FILES).parents[2], tmp_path / "copy", symlinks=True)
    remove(store, publish_path(store, tmp_path / "copy").oid, HUB_CLIENTS)
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize("by", ["path", "oid"])
@pytest.mark.parametrize("name", ["models--acme--minilm.tar", "run/snapshots/1/model", "run/blobs/model"])
def test_a_similar_name_is_no_cache(tmp_path, store, name, by):
    (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(WEIGHTS)
    remove(store, getattr(publish_path(store, path), by), HUB_CLIENTS)
    assert not path.exists()


@pytest.mark.parametrize("find", [find_blob, to_remove])
def test_commands_for_files_explain_the_name_of_a_model(store, find):
    with pytest.raises(NotFoundError, match="hf:// names") as refused:
        find(store, "hf://acme/minilm")
    assert "hf cache" in refused.value.hint
