"""A Xet token outlasts a restart of its node, and opens nothing that the Hub's token does not."""

import asyncio
from base64 import urlsafe_b64decode
from random import Random

import pytest
import stand_in_hub
from hub_nodes import fill_cache, get, has, hub_node, oid_of
from stand_in_hub import OWNER, StandInHub

from megalfs.hub.proxy import xet_grants

NAME, WEIGHTS = "acme/own", Random(1).randbytes(60_000)


@pytest.fixture
def hub():
    with StandInHub().running() as hub:
        hub.add(NAME, {"model.bin": WEIGHTS}, is_private=True)
        yield hub


def ask(directory, hub, path, **more):
    """Starts a node for one request."""

    async def run():
        async with hub_node(directory, hub.url) as node:
            return await get(node, path, **more)

    return asyncio.run(run())


def issue(directory, hub, query=""):
    return ask(directory, hub, f"/api/models/{NAME}/xet-read-token/main{query}", token=OWNER).json()[
        "accessToken"
    ]


def read(directory, hub, grant, name=None):
    name = name or hub.repositories[f"models/{NAME}"].files["model.bin"].xet
    return ask(directory, hub, f"/api/xet/{grant}/{name}/0", Range="bytes=0-65543")


def test_a_grant_outlasts_restarts_and_hides_the_hubs_token(tmp_path, hub):
    grant = issue(tmp_path, hub)
    assert read(tmp_path, hub, grant).body[8:] == WEIGHTS
    assert OWNER.encode() not in urlsafe_b64decode(grant)


@pytest.mark.parametrize("route", ["reconstruction", "reconstructions", "v1/reconstructions"])
def test_each_hf_xet_finds_the_layout_of_a_file(tmp_path, hub, route):
    """These are the routes of hf_xet 1.0, 1.1.10 and 1.3."""
    found = ask(tmp_path, hub, f"/{route}/{oid_of(WEIGHTS)}", token=issue(tmp_path, hub)).json()
    assert [term["unpacked_length"] for term in found["terms"]] == [len(WEIGHTS)]


def test_a_grant_for_one_file_outlasts_restarts(tmp_path, hub):
    hub.refuses, hub.refusal, hub.refuses_below = 10**6, 404, "/api/models/"
    oid = hub.repositories[f"models/{NAME}"].files["model.bin"].oid
    assert read(tmp_path, hub, issue(tmp_path, hub, "?path=model.bin"), oid).body[8:] == WEIGHTS


def test_changed_foreign_and_old_grants_are_refused(tmp_path, hub, monkeypatch):
    grant = issue(tmp_path / "ann", hub)
    assert read(tmp_path / "bob", hub, grant).status == 401
    for changed in (grant[:40] + grant[40:].swapcase(), "-", "%C3%A4"):
        assert read(tmp_path / "ann", hub, changed).status == 401
    monkeypatch.setattr(xet_grants, "VALID_S", -1)
    assert read(tmp_path / "ann", hub, grant).status == 401


def test_a_grant_ends_with_the_hubs_token(tmp_path, hub, monkeypatch):
    grant = issue(tmp_path, hub)
    assert read(tmp_path, hub, grant).status == 206
    monkeypatch.setattr(stand_in_hub, "OWNER", "hf_new")
    assert read(tmp_path, hub, grant).headers["x-error-code"] == "RepoNotFound"


def test_a_client_cannot_keep_wrong_bytes_across_a_restart(tmp_path, hub):
    grant, hub.flips = issue(tmp_path, hub), 1000
    with pytest.raises(Exception, match="IncompleteRead"):
        read(tmp_path, hub, grant)
    assert read(tmp_path, hub, grant).status == 409


def test_a_file_has_its_sha256_as_a_second_name(tmp_path, hub):
    """A client got that name if no list had the Xet hash at that time."""
    assert read(tmp_path, hub, issue(tmp_path, hub), oid_of(WEIGHTS)).body[8:] == WEIGHTS


def test_a_found_model_counts_as_pulled_once_a_client_asks_for_a_token(tmp_path, hub):
    """With a stored list and a pinned commit, a client asks for nothing else."""
    model = hub.add(NAME, {"model.bin": WEIGHTS})
    fill_cache(tmp_path / "ann/hub", NAME, model)

    async def run():
        async with hub_node(tmp_path / "ann", hub.url) as ann, hub_node(tmp_path / "eve") as eve:
            assert not await has(eve, ann, WEIGHTS)
            await get(ann, f"/api/models/{NAME}/xet-read-token/{model.commit}")
            async with asyncio.timeout(20):
                while not await has(eve, ann, WEIGHTS):  # noqa: ASYNC110 - no event tells
                    await asyncio.sleep(0.05)

    asyncio.run(run())
