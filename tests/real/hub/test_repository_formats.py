"""The Hub's newer kinds of repositories, as huggingface_hub 2.9 reads them."""

from dataclasses import replace
from pathlib import Path

import pytest
from hf_clients import hf_client
from hub_nodes import fill_cache, fill_directory
from processes import ask
from real.engine import test_users_files
from real.engine.test_users_files import LARGE, MODEL, NAME, NEW, OLD, SMALL, start
from stand_in_hub import OWNER, READER

ann, hub = test_users_files.ann, test_users_files.hub


def add(hub, files, **form):
    repository = hub.add(NAME, files)
    repository.files = {path: replace(file, **form) for path, file in repository.files.items()}
    return repository


def content(directory):
    return {path.name: path.read_bytes() for path in Path(directory).iterdir() if path.is_file()}


def test_a_sha256_repository_loads_through_a_node_and_is_kept(ann, hub):
    add(hub, OLD, git_hash="sha256")
    for name, endpoint in (("plain", hub.url), ("through", f"http://{start(ann).address}")):
        client = hf_client(ann.directory / name, endpoint)
        client.ok("hf", "download", NAME, "--local-dir", "here", HF_HUB_DISABLE_XET="1")
        assert content(client.home / "here") == OLD
    assert content(ann.ok("keep", MODEL).out.strip()) == OLD
    ann.ok("verify")


def test_a_sha256_repository_is_pulled_and_updated(ann, hub):
    for files in (OLD | {"dropped.txt": b"1"}, NEW):
        add(hub, files, git_hash="sha256")
        ann.ok("pull", MODEL, "-o", "here")
        assert content(ann.directory / "here") == files
    ann.ok("verify", "here")


@pytest.mark.parametrize("name", OLD)
def test_a_file_of_a_sha256_repository_needs_no_api(ann, hub, name):
    add(hub, OLD, git_hash="sha256")
    hub.refuses, hub.refusal, hub.refuses_below = 10**6, 404, "/api/models/"
    assert ask(start(ann).address, f"/{NAME}/resolve/main/{name}").body == OLD[name]
    assert Path(ann.ok("pull", f"{MODEL}/{name}").out.strip()).read_bytes() == OLD[name]


def test_verify_knows_the_git_ids_of_a_sha256_repository(ann, hub):
    repository = add(hub, OLD, git_hash="sha256")
    fill_directory(here := ann.directory / "here", repository)
    for place in (here, fill_cache(ann.directory / "hub", NAME, repository)):
        assert len(ann.ok("verify", place, "--json").records) == 2
        (place / SMALL).write_bytes(NEW[SMALL])
        assert ann.run("verify", place).code == 4


def test_a_xet_v2_repository_loads_through_a_node(ann, hub):
    add(hub, OLD, is_xet_v2=True).is_gated = True
    address = start(ann).address
    for name, endpoint in (("plain", hub.url), ("through", f"http://{address}")):
        client = hf_client(ann.directory / name, endpoint, environ={"HF_TOKEN": OWNER})
        client.ok("hf", "download", NAME, "--local-dir", "here")
        assert content(client.home / "here") == OLD
    token = ask(address, f"/api/models/{NAME}/xet-read-token/main", {"Authorization": f"Bearer {OWNER}"})
    assert token.headers["x-xet-cas-url"] == hub.url
    assert ask(address, f"/{NAME}/resolve/main/{LARGE}").status == 401
    hub.refuses, hub.refusal, hub.refuses_below = 10**6, 404, "/api/models/"
    assert ask(address, f"/{NAME}/resolve/main/{LARGE}", {"Authorization": f"Bearer {READER}"}).status == 302


def test_the_client_finds_a_pulled_xet_v2_file_in_its_cache(ann, hub):
    add(hub, OLD, is_xet_v2=True)
    ann.ok("pull", MODEL)
    hub.bytes_sent, client = (
        0,
        hf_client(ann.directory, hub.url, environ={"HF_HUB_CACHE": ann.environ["HF_HUB_CACHE"]}),
    )
    client.ok("hf", "download", NAME)
    client.ok("hf", "download", NAME, "--local-dir", "here")
    assert content(client.home / "here") == OLD
    assert hub.bytes_sent == 0
    hub.is_down = True
    ann.environ["HF_HUB_OFFLINE"] = "1"
    assert content(Path(ann.ok("pull", MODEL).out.split()[0]).parent) == OLD


@pytest.mark.parametrize("flag", ["--cache-dir", "--local-dir"])
def test_verify_does_not_call_a_xet_v2_file_damaged(ann, hub, flag):
    add(hub, OLD, is_xet_v2=True)
    hf_client(ann.directory, hub.url).ok("hf", "download", NAME, flag, "hub")
    done = ann.run("verify", "hub")
    assert (done.code, "is not checked" in done.err) == (3, True), done.err
    ann.ok("verify")
