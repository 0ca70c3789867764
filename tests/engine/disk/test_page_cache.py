"""With the setting `drop_pages`, pulled and served files leave the page cache."""

import shutil
import subprocess
from contextlib import closing
from hashlib import sha256
from http.client import HTTPConnection
from random import Random

import pytest
from processes import ask, wait_until
from stand_in_hub import StandInHub

from megalfs.engine.disk.syncs import drop_cached

CONTENT = Random(1).randbytes(3 << 20)
OID = sha256(CONTENT).hexdigest()


def cached_pages(path):
    return int(subprocess.check_output(["fincore", "--noheadings", "--output", "PAGES", path]))


@pytest.fixture
def original(tmp_path):
    (path := tmp_path / "original").write_bytes(CONTENT)
    with path.open("rb") as file:
        drop_cached(file.fileno())
    if not shutil.which("fincore") or cached_pages(path):
        pytest.skip("needs fincore, and a temporary directory on a disk")
    return path


@pytest.mark.parametrize("drops", [False, True])
def test_a_pulled_file_leaves_the_cache_only_with_the_setting(new_node, original, drops):
    peer, puller = new_node("seeder").seed(original).address, new_node("puller")
    puller.environ["MEGALFS_DROP_PAGES"] = str(drops)
    for name in ("from-a-peer", "from-this-disk"):
        puller.ok("pull", f"megalfs:{OID},name=a", "--peer", peer, "-o", name, "--link", "copy")
        assert (cached_pages(puller.directory / name) == 0) == drops
    assert (cached_pages(puller.directory / "from-a-peer") == 0) == drops
    assert (puller.directory / "from-a-peer").read_bytes() == CONTENT


def test_a_served_file_leaves_the_cache(new_node, original):
    seeder = new_node("seeder")
    seeder.environ["MEGALFS_DROP_PAGES"] = "true"
    peer = seeder.seed(original).address
    assert ask(peer, f"/v1/file/{OID}").body == CONTENT
    wait_until(lambda: not cached_pages(original), "the pages are dropped after HTTP")
    new_node("puller").ok("pull", OID, "--peer", peer, "-o", "copy")
    wait_until(lambda: not cached_pages(original), "the pages are dropped after a swarm", timeout_s=50)


@pytest.mark.usefixtures("original")
def test_a_download_for_a_client_of_the_hub_leaves_the_cache(megalfs):
    """The client reads only after the download has ended, as on a busy machine."""
    with StandInHub().running() as hub:
        hub.add("acme/model", {"model.safetensors": CONTENT})
        megalfs.environ |= {"MEGALFS_DROP_PAGES": "true", "MEGALFS_HUB_UPSTREAM": hub.url}
        node = megalfs.serve("node", "start")

        def is_dropped():
            return [cached_pages(each) for each in megalfs.directory.rglob(f"blobs/{OID}")] == [0]

        with closing(HTTPConnection(node.address)) as client:
            client.request("GET", "/acme/model/resolve/main/model.safetensors")
            answer = client.getresponse()
            wait_until(lambda: any(megalfs.directory.rglob(f"blobs/{OID}")), "the download has ended")
            assert answer.read() == CONTENT
        wait_until(is_dropped, "the pages are dropped")
