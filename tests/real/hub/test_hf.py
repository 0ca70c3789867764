"""`megalfs pull hf://...`: files of a model from a Hub and from neighbours, where clients of the Hub look for them."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from adversaries import MIB, model_bytes
from hf_clients import TRANSFORMERS, hf_client
from processes import Megalfs
from stand_in_hub import StandInHub

WEIGHTS = model_bytes(6 * MIB)
FILES = {
    "config.json": b"{}",
    "model.safetensors": WEIGHTS,
    "onnx/model.bin": b"small, and large to the Hub",
    "onnx/notes.txt": b"",
}


@pytest.fixture
def hub() -> Iterator[StandInHub]:
    with StandInHub().running() as stand_in:
        stand_in.add("acme/minilm", FILES)
        stand_in.add("acme/gated", {"model.safetensors": WEIGHTS}, is_gated=True)
        stand_in.add("acme/open", {"other.safetensors": WEIGHTS})
        yield stand_in


def test_hub_clients_accept_a_pulled_model_in_their_cache(tmp_path: Path, hub: StandInHub) -> None:
    home = tmp_path / "cia"
    config = {"config.json": b'{"model_type": "bert", "hidden_size": 24}'}
    hub.add("acme/tiny", config | {"model.safetensors": WEIGHTS})
    machine = Megalfs(home, environ={"HF_ENDPOINT": hub.url})
    machine.ok("pull", "hf://acme/tiny", "--no-discover")
    sent = hub.bytes_sent
    client = hf_client(home, hub.url)
    assert "2 file(s)" in client.ok("hf", "cache", "verify", "acme/tiny")
    client.ok("hf", "download", "acme/tiny", HF_HUB_OFFLINE="1")
    load = 'import transformers; print(transformers.AutoConfig.from_pretrained("acme/tiny").hidden_size)'
    said = hf_client(home, hub.url, TRANSFORMERS).ok("python", "-c", load, HF_HUB_OFFLINE="1")
    assert (said.split()[-1], hub.bytes_sent) == ("24", sent)
