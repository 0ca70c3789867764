"""Clients that download through Xet get their files from a node, whatever fails on the way."""

import asyncio
import errno
import shutil
from contextlib import ExitStack, closing
from random import Random
from unittest.mock import Mock

import pytest
from hf_clients import RUN_S_MAX, hf_client
from hub_nodes import fill_cache, hub_node
from processes import Megalfs, wait_until
from stand_in_hub import READER, StandInHub

from megalfs.engine.net.limiter import RateLimiter
from megalfs.errors import SpaceError
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.proxy import xet

NAME, FILE, WEIGHTS = "acme/huge", "Q8 0/model+1.gguf", Random(1).randbytes(3 << 20)
LOAD = f"from huggingface_hub import *; hf_hub_download({NAME!r}, {FILE!r}, local_dir='here')"


@pytest.fixture
def hub():
    with StandInHub().running() as hub:
        hub.add(NAME, {"config.json": b"{}", FILE: WEIGHTS}, is_gated=True)
        yield hub


def break_node(fault, node, hub, patch):
    if fault == "index":
        patch.setattr(node.store.index.file, "_current", Mock(side_effect=SpaceError("no space")))
    elif fault == "root":
        broken = Mock(side_effect=OSError(errno.EIO, ""))
        patch.setattr("megalfs.hub.others.on_disk", Mock(exists=broken))
        patch.setattr("megalfs.hub.answers.HubAnswers._withdraw", broken)
    elif fault == "hanging cache":
        patch.setattr("megalfs.hub.proxy.files.outages", lambda: 1)
        patch.setattr(FoundModels, "would_wait", lambda *_: True)
    elif fault == "wrong byte":
        hub.flips = 1000
    else:
        hub.refuses, hub.refusal, hub.refuses_below = 10**6, 404, "/api/models/"


def through_a_node(tmp_path, hub, fault, use, version="2.x"):
    """Calls `use` with a client. Returns whether a node that has this fault sent bytes through Xet."""

    async def run():
        async with hub_node(tmp_path / "node", hub.url) as node:
            client = hf_client(
                tmp_path / "client", f"http://127.0.0.1:{node.port}", version, environ={"HF_TOKEN": READER}
            )
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(xet, "tell", told := Mock())
                break_node(fault, node, hub, patch)
                await asyncio.to_thread(use, client)
            return told.called

    return asyncio.run(run())


@pytest.mark.parametrize(("fault", "version"), [("root", "2.x"), ("api", "2.x"), ("index", "0.36")])
def test_a_file_that_is_too_large_for_http(tmp_path, hub, monkeypatch, fault, version):
    monkeypatch.setattr(xet, "HTTP_BYTES_MAX", 1 << 20)
    assert through_a_node(tmp_path, hub, fault, lambda client: client.ok("python", "-c", LOAD), version)
    assert (tmp_path / "client/here" / FILE).read_bytes() == WEIGHTS


def test_an_old_client_keeps_no_wrong_bytes_in_its_chunk_cache(tmp_path, hub, monkeypatch):
    monkeypatch.setattr(xet, "HTTP_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(xet, "UNIT_BYTES", 1 << 20)

    def use(client):
        assert "409" in client.run("python", "-c", LOAD).out
        client.ok("python", "-c", LOAD)

    assert through_a_node(tmp_path, hub, "wrong byte", use, "old xet")
    assert (tmp_path / "client/here" / FILE).read_bytes() == WEIGHTS


@pytest.mark.parametrize("fault", ["root", "index", "hanging cache"])
def test_a_commit_that_the_client_listed_at_the_hub(tmp_path, hub, fault):
    def use(client):
        client.ok("hf", "download", NAME, "--include", "config.json", HF_ENDPOINT=hub.url)
        client.ok("hf", "download", NAME)

    assert through_a_node(tmp_path, hub, fault, use)
    assert [path.read_bytes() for path in (tmp_path / "client").rglob("*.gguf")] == [WEIGHTS]
    assert not list((tmp_path / "node").glob("hub/*/blobs/*"))


def test_a_download_outlasts_a_restart_of_the_node(tmp_path, hub):
    hub.limiter = RateLimiter(1 << 20)
    with closing(Megalfs(tmp_path / "ann", environ={"MEGALFS_HUB_UPSTREAM": hub.url})) as ann:
        node = ann.serve("node", "start")
        client = hf_client(ann.directory, f"http://{node.address}", environ={"HF_TOKEN": READER})
        client.ok("hf", "download", NAME, "--include", "config.json", HF_ENDPOINT=hub.url)
        with client.start("hf", "download", NAME) as running:
            wait_until(lambda: hub.bytes_sent > 1 << 20, "a part has arrived")
            node.kill()
            hub.limiter = RateLimiter(None)
            node = ann.serve("node", "start", "--addr", node.address)
            assert running.wait(RUN_S_MAX) == 0
        assert '"via": "xet"' in node.err
    assert [path.read_bytes() for path in client.cache.rglob("*.gguf")] == [WEIGHTS]


@pytest.mark.parametrize("lister", ["ann", "bob", "bob, and ann without hashes"])
def test_a_neighbour_sends_the_file_while_the_hub_is_away(tmp_path, lister):
    """Only the stored list of a client names the file's Xet hash."""
    with ExitStack() as stack:
        with StandInHub().running() as hub:
            model = hub.add(NAME, {"config.json": b"{}", FILE: WEIGHTS})
            ann, bob = (stack.enter_context(closing(Megalfs(tmp_path / each))) for each in ("ann", "bob"))
            fill_cache(bob.directory / ".cache/huggingface/hub", NAME, model)
            client = hf_client(tmp_path / "ann", hub.url)
            client.ok("hf", "download", NAME, "--include", "config.json")
        if lister != "ann":  # the client is another user's, so its node does not read its cache
            [tree] = client.cache.glob("*/trees")
            shutil.copytree(tree, bob.directory / tree.relative_to(client.home))
            ann.environ["HF_HUB_CACHE"] = str(tmp_path / "other")
        if "without" in lister:
            [listed] = shutil.copytree(tree.parent, tmp_path / "other" / tree.parent.name).glob("trees/*")
            listed.write_text(listed.read_text().replace('"xet_hash"', '"unknown"'))
        ann.ok("auth", "new-cluster", "secret")
        for each in (ann, bob):
            each.environ["MEGALFS_CLUSTER_SECRET"] = str(ann.directory / "secret")
            each.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
        bob.environ["MEGALFS_HUB_CACHES"] = str(bob.directory / ".cache/huggingface/hub")
        ann.environ["MEGALFS_PEERS"] = bob.serve("node", "start").address
        node = ann.serve("node", "start")
        client.ok("hf", "download", NAME, HF_ENDPOINT=f"http://{node.address}")
        assert '"via": "xet"' in node.err
    assert [path.read_bytes() for path in client.cache.rglob("*.gguf")] == [WEIGHTS]
