"""The Hub fails between two pages of a list. The client gets an error, and later each file once."""

import asyncio
import json

import pytest
from hub_nodes import fill_cache, get, hub_node
from stand_in_hub import StandInHub

from megalfs.core.hf import HfRepo
from megalfs.net.hf import list_path
from megalfs.node.hf.loaded import LoadedModels
from megalfs.node.hf.outage import Outage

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
