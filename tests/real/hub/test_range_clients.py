"""Real programs that request files in ranges: `datasets` and pyarrow read parts, and hf_transfer joins them."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from hf_clients import hf_client
from hub_nodes import oid_of
from stand_in_hub import StandInHub, StoredFile

from megalfs.engine.net.limiter import RateLimiter

WRITE = """
import random, pyarrow, pyarrow.parquet
table = pyarrow.table({"id": range(2000), "image": [random.Random(row).randbytes(10_000) for row in range(2000)]})
pyarrow.parquet.write_table(table, "train.parquet", row_group_size=100)
"""
FOOTER = """
import huggingface_hub, pyarrow.parquet
print(pyarrow.parquet.read_metadata(huggingface_hub.HfFileSystem().open("datasets/acme/data/train.parquet")).num_rows)
"""
# Without `data_files`, the library also asks a second server of the Hub. pyarrow's threads can abort a normal exit.
STREAM = """
import os, random, datasets
files = "hf://datasets/acme/data/*.parquet"
rows = datasets.load_dataset("parquet", data_files=files, split="train", streaming=True)
print(sum(row["image"] == random.Random(row["id"]).randbytes(10_000) for row in rows), flush=True)
os._exit(0)
"""


@pytest.fixture
def hub():
    with StandInHub().running() as running:
        yield running


@pytest.fixture
def endpoint(megalfs, hub):
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
    return f"http://{megalfs.serve('node', 'start').address}"


def test_streaming_a_data_set_stores_nothing(megalfs, hub, endpoint):
    client = hf_client(megalfs.directory, endpoint, "datasets", environ={"HF_UPDATE_DOWNLOAD_COUNTS": "0"})
    client.ok("python", "-c", WRITE)
    content = (client.home / "train.parquet").read_bytes()
    hub.add("datasets/acme/data", {}).files["train.parquet"] = StoredFile(content, True)
    assert "2000" in client.ok("python", "-c", FOOTER).split()
    assert hub.bytes_sent < len(content) / 20
    assert "2000" in client.ok("python", "-c", STREAM).split()
    assert not list(client.cache.glob("*/blobs/*"))


@pytest.mark.parametrize("wrong_at", [None, 1 << 20])
def test_hf_transfer_gets_only_proven_bytes(megalfs, hub, endpoint, tmp_path, wrong_at):
    weights = Random(1).randbytes(55 << 20)  # the client uses hf_transfer above 50 MiB
    hub.add("acme/large", {"model.safetensors": weights})
    hub.flips, hub.limiter = wrong_at, RateLimiter(20 << 20)
    client = hf_client(tmp_path / "bob", endpoint, "hf_transfer", environ={"HF_HUB_ENABLE_HF_TRANSFER": "1"})
    path = client.ok("hf", "download", "acme/large", "model.safetensors").splitlines()[-1]
    assert oid_of(Path(path).read_bytes()) == oid_of(weights)
    assert hub.flips is None
    assert hub.bytes_sent < len(weights) * (2.1 if wrong_at else 1.1)
    assert megalfs.started[0].err.count("model.safetensors") > 6, "one request for each range"
