"""`keep` and a Hub client that need a file at the same time share one download."""

from concurrent.futures import ThreadPoolExecutor
from http.client import IncompleteRead
from random import Random
from urllib.request import Request, urlopen

import pytest
from hf_clients import hf_client
from processes import wait_until
from real.node import test_users_files
from real.node.test_users_files import LARGE, MODEL, NAME, start

from megalfs.net.limiter import RateLimiter

ann, hub = test_users_files.ann, test_users_files.hub
WEIGHTS = Random(1).randbytes(48_000_000)
EARLY = 1000  # an offset


@pytest.fixture
def node(ann, hub):
    hub.add(NAME, {LARGE: WEIGHTS})
    hub.limiter = RateLimiter(8_000_000)
    return start(ann)


def get(node, offset=0):
    url = f"http://{node.address}/{NAME}/resolve/main/{LARGE}"
    return urlopen(Request(url, headers={"Range": f"bytes={offset}-"} if offset else {}), timeout=30)


def begin_keep(ann, hub):
    ann.ok("keep", MODEL, "--wait", "0")
    wait_until(lambda: hub.bytes_sent, "the download")


@pytest.mark.parametrize("first", ["keep", "client"])
def test_one_download_and_one_copy(ann, hub, node, first):
    cache = ann.directory / "hub"
    client = hf_client(ann.directory / "c", f"http://{node.address}", environ={"HF_HUB_CACHE": str(cache)})
    steps = {"keep": lambda: ann.ok("keep", MODEL), "client": lambda: client.ok("hf", "download", NAME)}
    with ThreadPoolExecutor() as pool:
        earlier = pool.submit(steps.pop(first))
        wait_until(lambda: hub.bytes_sent, "the download")
        steps.popitem()[1]()
        earlier.result()
    [cached], kept = cache.glob(f"*/snapshots/*/{LARGE}"), ann.directory / "models" / "hf" / NAME / LARGE
    assert cached.read_bytes() == WEIGHTS
    assert hub.bytes_sent < 1.1 * len(WEIGHTS)
    wait_until(lambda: cached.samefile(kept), "one copy")


def test_a_client_gets_bytes_while_they_arrive(ann, hub, node):
    begin_keep(ann, hub)
    with get(node) as response:
        head = response.read(1 << 20)
        assert hub.bytes_sent < len(WEIGHTS)
        hub.limiter = RateLimiter(None)
        assert head + response.read() == WEIGHTS
    assert hub.bytes_sent < 1.1 * len(WEIGHTS)


def test_a_client_goes_on_after_a_drop(ann, hub, node):
    begin_keep(ann, hub)
    with get(node) as response:
        head = response.read(1 << 20)
        ann.ok("drop", MODEL)
        assert head + response.read() == WEIGHTS


@pytest.mark.parametrize("is_dropped", [False, True])
def test_wrong_bytes_of_the_kept_pull_never_complete(ann, hub, node, is_dropped):
    hub.flips = EARLY
    begin_keep(ann, hub)
    with get(node) as response:
        assert response.read(1 << 20)[EARLY] != WEIGHTS[EARLY]
        if is_dropped:
            ann.ok("drop", MODEL)
        with pytest.raises((IncompleteRead, ConnectionError)):
            response.read()
    hub.limiter = RateLimiter(None)
    with get(node, 1 << 20) as response:
        assert (response.status, response.read() == WEIGHTS) == (200, True)
