"""Kept models with common files, and commands that meet in one node."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest
from processes import wait_until
from real.engine import test_users_files
from real.engine.test_users_files import LARGE, MODEL, NAME, SMALL, start

from megalfs.engine.net.limiter import RateLimiter
from megalfs.errors import SpaceError

ann, hub = test_users_files.ann, test_users_files.hub
WEIGHTS = Random(1).randbytes(12_000_000)
TWIN = "acme/twin"


@pytest.fixture(autouse=True)
def models(hub):
    for name in (NAME, TWIN):
        hub.add(name, {LARGE: WEIGHTS, SMALL: name.encode()})


def test_common_weights_count_once_for_the_quota(ann, hub):
    hub.limiter = RateLimiter(6_000_000)
    ann.environ["MEGALFS_KEEP_QUOTA"] = "18M"
    start(ann)
    first, second = ann.ok("keep", MODEL, f"hf://{TWIN}", "--as", "job").out.split()
    assert Path(first, LARGE).samefile(Path(second, LARGE))


@pytest.mark.parametrize(("size", "code"), [(3_000_000, 0), (9_000_000, SpaceError.exit_code)])
def test_an_unfinished_file_counts_once_for_the_quota(ann, hub, size, code):
    hub.add(TWIN, {LARGE: Random(2).randbytes(size)})
    hub.limiter = RateLimiter(1_500_000)
    ann.environ["MEGALFS_KEEP_QUOTA"] = "18M"
    start(ann)
    ann.ok("keep", MODEL, "--wait", "0")
    wait_until(lambda: hub.bytes_sent > 1000, "the download")
    assert ann.run("keep", f"hf://{TWIN}").code == code


def test_a_repair_does_not_use_the_url_of_a_deleted_model(ann, hub):
    start(ann)
    kept, twin = (Path(ann.ok("keep", f"hf://{name}").out.strip()).resolve() for name in (NAME, TWIN))
    ann.ok("drop", f"hf://{TWIN}")
    wait_until(lambda: not twin.exists(), "the removal")
    del hub.repositories[f"models/{TWIN}"]
    (kept / LARGE).unlink()
    ann.ok("keep", MODEL)
    assert (kept / LARGE).read_bytes() == WEIGHTS


@pytest.mark.parametrize("who", [(), ("--as", "job")])
def test_a_waiting_keep_does_not_undo_a_drop(ann, hub, who):
    hub.limiter = RateLimiter(500_000)
    start(ann)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(ann.run, "keep", MODEL, *who)
        wait_until(lambda: hub.bytes_sent > 1000, "the download")
        ann.ok("drop", MODEL, *who)
        assert (waiting.result().code, "was dropped" in waiting.result().err) == (3, True)
    assert NAME not in ann.ok("keep").out
