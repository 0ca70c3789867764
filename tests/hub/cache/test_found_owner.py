"""A found model stays its user's in pulls by link, and a node serves it to that user while the Hub is away."""

import asyncio
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from hub_nodes import fill_cache, fill_directory, get, hub_node, oid_of, state_of
from stand_in_hub import READER, StandInHub

from megalfs.config import Settings
from megalfs.config.parts.machine import LinkMode
from megalfs.engine.api import run_pull
from megalfs.engine.net.retries import NONE
from megalfs.engine.publish.publishing import link_of, publish_path
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blob_access import in_the_open
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.writing.originals import Originals
from megalfs.engine.writing.removing import remove
from megalfs.errors import PolicyError
from megalfs.hub.cache.found import take_up_found
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.hub.proxy import clients, gateway
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess

WEIGHTS = Random(9).randbytes(100_000)
FILES = {"config.json": b"{}", "model.safetensors": WEIGHTS}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store(Root.open(tmp_path / "root", create=True)) as made:
        yield made


def published(store: Store, path: Path) -> str:
    return str(link_of(store, publish_path(store, path), name=None, peers=()))


def pull(store: Store, target: str, dest: Path, *, link: LinkMode = "auto", force: bool = False) -> None:
    """Pulls from this disk. The Hub's cache is `hub` beside the root."""
    home = store.root.path.parent
    access = HfAccess.of({"HF_HOME": str(home), "HF_HUB_OFFLINE": "1"}, None, proxies={})

    async def work() -> None:
        await run_pull(
            [target],
            PullOptions(schemes=[HfScheme(access)], dest=dest, force=force),
            store=store,
            settings=Settings(discover=False, share=False, hub_upstream=None, link=link),
            cwd=home,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )

    asyncio.run(work())


def found_file(store: Store, path: Path) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(WEIGHTS)
    assert take_up_found(store, path, oid_of(WEIGHTS), lambda _: None, in_the_open)
    return path


@pytest.mark.parametrize("is_hashed", [True, False])
def test_link_hard_keeps_the_mode_of_a_found_file_with_a_second_name(
    store: Store, tmp_path: Path, *, is_hashed: bool
) -> None:
    if is_hashed:
        found = found_file(store, tmp_path / "local" / "model.safetensors")
    else:
        snapshot = fill_cache(tmp_path / "hub", "acme/minilm", StandInHub().add("acme/minilm", FILES))
        found = (snapshot / "model.safetensors").resolve()
    os.link(found, tmp_path / "a-kept-copy")  # the store opens the first path
    mode = found.stat().st_mode
    pull(store, published(store, tmp_path / "a-kept-copy"), tmp_path / "out", link="hard")
    assert (found.stat().st_mode, (tmp_path / "out").read_bytes()) == (mode, WEIGHTS)


def test_a_pull_by_link_replaces_a_found_file_only_by_force(store: Store, tmp_path: Path) -> None:
    found = found_file(store, tmp_path / "local" / "model.safetensors")
    (tmp_path / "other").write_bytes(b"other")
    link = published(store, tmp_path / "other")
    with pytest.raises(PolicyError):
        pull(store, link, found)
    assert found.read_bytes() == WEIGHTS
    pull(store, link, found, force=True)
    assert found.read_bytes() == b"other"
    assert Originals(store).may_replace(found)


def test_versions_of_a_directory_leave_a_found_file_as_it_is(store: Store, tmp_path: Path) -> None:
    found, source = found_file(store, tmp_path / "local" / "weights"), tmp_path / "source"
    before = state_of(found.parent)
    source.mkdir()
    (source / "weights").write_bytes(WEIGHTS)
    (source / "weights").chmod(0o755)
    pull(store, published(store, source), found.parent)
    assert state_of(found.parent) == before
    (source / "weights").rename(source / "renamed")
    pull(store, published(store, source), found.parent)
    assert found.read_bytes() == WEIGHTS


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("layout", ["cache", "no symlinks", "local dir"])
def test_a_pull_by_link_does_not_take_over_a_clients_file(
    store: Store, tmp_path: Path, layout: str, name: str
) -> None:
    repository = StandInHub().add("acme/minilm", FILES)
    shown = fill_cache(tmp_path / "srv", "acme/minilm", repository) / name
    fill_directory(tmp_path / "local", repository)
    if layout == "no symlinks":
        shown.resolve().replace(shown)
    theirs = tmp_path / "local" / name if layout == "local dir" else shown.resolve()
    (tmp_path / "source").write_bytes(FILES[name])
    pull(store, published(store, tmp_path / "source"), theirs)
    with pytest.raises(PolicyError, match="before megalfs"):
        remove(store, theirs, HUB_CLIENTS)


@pytest.mark.parametrize("is_downloaded_later", [False, True])
def test_a_new_version_by_link_leaves_a_local_dir_download(
    store: Store, tmp_path: Path, *, is_downloaded_later: bool
) -> None:
    place, source, repository = (
        tmp_path / "local",
        tmp_path / "source",
        StandInHub().add("acme/minilm", FILES),
    )
    fill_directory(source, repository)
    if not is_downloaded_later:
        fill_directory(place, repository)
    pull(store, published(store, source), place, force=True)
    if is_downloaded_later:
        shutil.rmtree(place)
        fill_directory(place, repository)
    before = state_of(place)
    (source / "model.safetensors").unlink()
    pull(store, published(store, source), place)
    assert state_of(place) == before


def test_a_pull_by_link_takes_over_a_plain_copy(store: Store, tmp_path: Path) -> None:
    """rsync or another machine may have filled the directory."""
    for name in ("source", "copy"):
        (tmp_path / name).write_bytes(WEIGHTS)
    pull(store, published(store, tmp_path / "source"), tmp_path / "copy")
    assert remove(store, tmp_path / "copy", HUB_CLIENTS).places


@pytest.mark.parametrize("case", ["own user", "another user", "gated"])
def test_hub_caches_stand_in_for_the_hub_without_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    caches = (str(tmp_path / "srv"),)
    if case == "another user":  # a member of the group megalfs
        monkeypatch.setattr(gateway, "may_steer", lambda _: True)
        monkeypatch.setattr(clients, "may_steer", lambda _: True)
        monkeypatch.setattr(clients, "uid_of", lambda _: os.getuid() + 1)

    async def run(hub: StandInHub) -> None:
        fill_cache(tmp_path / "srv", "acme/minilm", hub.add("acme/minilm", FILES, is_gated=case == "gated"))
        if case == "gated":
            async with hub_node(tmp_path, hub.url, hub_caches=caches) as node:
                await get(node, "/acme/minilm/resolve/main/config.json", token=READER)
        hub.is_down = True
        async with hub_node(tmp_path, hub.url, hub_caches=caches) as node:
            replies = {path: await get(node, f"/acme/minilm/resolve/main/{path}") for path in FILES}
            if case == "own user":
                assert {path: reply.body for path, reply in replies.items()} == FILES
            else:
                assert {reply.status for reply in replies.values()} == {523}
            assert not node.may_read(None, oid_of(WEIGHTS))

    with StandInHub().running() as hub:
        asyncio.run(run(hub))
