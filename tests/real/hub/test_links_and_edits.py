"""Links and edited caches that work with the Hub's plain clients also work with megalfs."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hf_clients import HfClient, hf_client
from processes import Megalfs, ask, wait_until
from stand_in_hub import StandInHub

from megalfs.hub.core.values import MASK, HfFile
from megalfs.hub.proxy.llama_cpp import chosen_gguf

WEIGHTS = Random(3).randbytes(2 << 20)
FILES = {"config.json": b"{}", "unet/model.gguf": WEIGHTS}


@pytest.fixture
def upstream() -> Iterator[StandInHub]:
    with StandInHub().running() as hub:
        hub.add("acme/minilm", FILES)
        yield hub


@pytest.fixture
def client(tmp_path: Path, upstream: StandInHub) -> HfClient:
    return hf_client(tmp_path / "ann", upstream.url, environ={"HF_HUB_DISABLE_XET": "1"})


@pytest.fixture
def ann(client: HfClient, upstream: StandInHub) -> Iterator[Megalfs]:
    environ = {"MEGALFS_HUB_UPSTREAM": upstream.url, "HF_ENDPOINT": upstream.url}
    with closing(Megalfs(client.home, environ={**environ, "HF_HUB_CACHE": str(client.cache)})) as machine:
        yield machine


def edit(path: Path) -> None:
    """In place, as `gguf-set-metadata` does."""
    with path.open("r+b") as file:
        file.write(b"edit")


def test_a_node_does_not_link_an_edited_blob_into_a_new_snapshot(
    ann: Megalfs, client: HfClient, upstream: StandInHub
) -> None:
    client.ok("hf", "download", "acme/minilm")
    ann.ok("pull", "hf://acme/minilm", "-o", "copy")
    edit(next(client.cache.rglob("model.gguf")))
    upstream.add("acme/minilm", {**FILES, "README.md": b"new"})
    node = ann.serve("node", "start")
    for name, url in {"plain": upstream.url, "node": f"http://{node.address}"}.items():
        client.ok("hf", "download", "acme/minilm", "unet/model.gguf", "--local-dir", name, HF_ENDPOINT=url)
        assert (client.home / name / "unet/model.gguf").read_bytes()[:4] == WEIGHTS[:4], name


@pytest.mark.parametrize("moved", ["unet", "unet/model.gguf", "config.json"])
def test_a_whole_local_dir_with_a_linked_part_is_pulled_again(
    tmp_path: Path, ann: Megalfs, client: HfClient, moved: str
) -> None:
    client.ok("hf", "download", "acme/minilm", "--local-dir", "out")
    place = client.home / "out" / moved
    place.symlink_to(place.rename(tmp_path / "larger"))
    client.ok("hf", "download", "acme/minilm", "--local-dir", "out")
    ann.ok("pull", "hf://acme/minilm", "-o", "out")
    assert place.is_symlink()


def test_a_local_dir_that_an_old_client_made_of_links_is_pulled_again(
    ann: Megalfs, upstream: StandInHub
) -> None:
    old = hf_client(ann.directory, upstream.url, "0.20")
    old.ok("hf", "download", "acme/minilm", "--local-dir", "out", "--local-dir-use-symlinks", "True")
    ann.ok("pull", "hf://acme/minilm", "-o", "out", "--force")
    assert all((ann.directory / "out" / name).read_bytes() == content for name, content in FILES.items())


def test_a_linked_snapshot_is_completed(tmp_path: Path, ann: Megalfs, client: HfClient) -> None:
    client.ok("hf", "download", "acme/minilm", "config.json")
    (snapshot,) = client.cache.glob("*/snapshots/*")
    shutil.copytree(snapshot, tmp_path / "larger")
    shutil.rmtree(snapshot)
    snapshot.symlink_to(tmp_path / "larger")
    ann.ok("pull", "hf://acme/minilm")
    assert (snapshot / "unet/model.gguf").read_bytes() == WEIGHTS


@pytest.mark.parametrize(("asked", "cached"), [("F16", "BF16"), ("Q6_K", "Q6_K_L")])
def test_an_outage_does_not_give_llama_cpp_another_quantization(
    ann: Megalfs, upstream: StandInHub, tmp_path: Path, asked: str, cached: str
) -> None:
    upstream.add("acme/gguf", {f"m-{tag}.gguf": tag.encode() for tag in (asked, cached)})
    bob = hf_client(tmp_path / "bob", upstream.url, "0.36")
    bob.ok("hf", "download", "acme/gguf", f"m-{cached}.gguf")
    ann.environ["MEGALFS_HUB_CACHES"] = str(bob.cache)
    upstream.is_down = True
    reply = ask(ann.serve("node", "start").address, f"/v2/acme/gguf/manifests/{asked}")
    assert reply.status != 200, reply.body


@pytest.mark.parametrize("status", [400, 422, 451])
def test_the_hubs_reason_for_any_refusal_reaches_the_client(
    ann: Megalfs, upstream: StandInHub, status: int
) -> None:
    node = ann.serve("node", "start")
    upstream.refuses, upstream.refusal = 100, status
    plain, passed = (ask(each, "/api/models?sort=x") for each in (f"127.0.0.1:{upstream.port}", node.address))
    assert plain.json()["error"] in passed.json()["error"]
    assert passed.status == ask(node.address, "/acme/minilm/resolve/main/config.json").status == status


def test_a_partial_list_finds_a_quantization_with_a_suffix() -> None:
    file = HfFile("m-Q4_K_M_imat.gguf", 1, "0" * 40, xet_hash=MASK)
    assert chosen_gguf([file], "Q4_K_M")["ggufFile"]["rfilename"] == file.path


def test_a_node_links_its_download_into_a_moved_cache(tmp_path: Path, ann: Megalfs) -> None:
    (larger := tmp_path / "larger").mkdir()
    (tmp_path / "hub").symlink_to(larger)
    ann.environ["HF_HUB_CACHE"] = str(tmp_path / "hub")
    node = ann.serve("node", "start")
    assert ask(node.address, "/acme/minilm/resolve/main/unet/model.gguf").body == WEIGHTS
    wait_until(lambda: any(larger.rglob("model.gguf")), "the snapshot has the file")
