"""Lists of several pages: the Hub fails between two of them, or takes long for all."""

import asyncio
import json
from threading import Event

import pytest
from hub_nodes import fill_cache, get, hub_node, oid_of
from processes import wait_until
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.hub.client import Hub, list_path
from megalfs.hub.core.values import HfRepo
from megalfs.hub.outage import Outage
from megalfs.hub.proxy import lists
from megalfs.hub.proxy.loaded import LoadedModels

NAME = "datasets/acme/images"


@pytest.mark.parametrize("is_cached", [False, True])
def test_a_later_page_is_not_made_from_other_answers(tmp_path, monkeypatch, is_cached):
    async def scene(hub):
        images = hub.add(NAME, {f"{number}.bin": b"%d" % number for number in range(4)})
        first = list_path(HfRepo.parse(NAME), images.commit)
        if is_cached:
            fill_cache(tmp_path / "other", NAME, images)
        async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "other"),)) as node:
            await get(node, f"/api/{NAME}/revision/{images.commit}")
            pages = [await get(node, first)]
            hub.is_down = True
            assert (await get(node, f"{first}&cursor=2")).status >= 500
            hub.is_down = False
            pages.append(await get(node, f"{first}&cursor=2"))
        assert [entry["path"] for page in pages for entry in json.loads(page.body)] == list(images.files)

    monkeypatch.setattr(Outage, "check_here", lambda *_: None)  # no backoff
    monkeypatch.setattr(LoadedModels, "was_asked_for", lambda *_: None)  # it would read all pages
    with StandInHub(page=2).running() as hub:
        asyncio.run(scene(hub))


@pytest.mark.parametrize("is_gated", [False, True])
def test_a_file_does_not_wait_for_a_long_list(tmp_path, monkeypatch, is_gated):
    files, may_list, read = {"a.bin": b"large", "b.txt": b"small", "c.bin": b"more"}, Event(), Hub.files
    monkeypatch.setattr(lists, "LONG_FILES_MIN", len(files))
    monkeypatch.setattr(Hub, "files", lambda *args: may_list.wait(60) and read(*args))

    async def scene(hub):
        commit, url = hub.add(NAME, files, is_gated=is_gated).commit, f"/{NAME}/resolve/main/"
        async with hub_node(tmp_path, hub.url) as node:
            for name in ("a.bin", "b.txt"):
                assert (await get(node, url + name, token=READER)).body == files[name]
            assert node.store.holds(oid_of(b"large"))
            assert node.may_read(None, oid_of(b"large")) != is_gated
            missing = await get(node, url + "none", token=READER)
            assert (missing.status, missing.headers["x-repo-commit"]) == (404, commit)
            may_list.set()
            await asyncio.to_thread(wait_until, lambda: later_pages(hub), "the list is read")
            assert (await get(node, url + "a.bin")).status == (401 if is_gated else 200)

    with StandInHub(page=2).running() as hub:
        asyncio.run(scene(hub))


def test_pulls_reuse_the_later_pages_while_a_commit_is_public(megalfs):
    with StandInHub(page=2).running() as hub:
        images = hub.add_data_set(NAME, 6, 10)
        megalfs.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
        for number in (3, 4):
            megalfs.ok("pull", f"hf://{NAME}/data/{number}.bin")
            assert later_pages(hub) == 2
        images.is_private = True
        assert megalfs.run("pull", f"hf://{NAME}/data/5.bin").code != 0
        megalfs.environ["HF_TOKEN"] = OWNER
        megalfs.ok("pull", f"hf://{NAME}/data/5.bin")
        assert later_pages(hub) > 2


def later_pages(hub):
    return sum("cursor=" in path for _, path, _ in hub.requests)
