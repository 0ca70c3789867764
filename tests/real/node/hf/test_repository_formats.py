"""The Hub's newer kinds of repositories, as huggingface_hub 2.9 reads them."""

from dataclasses import replace
from pathlib import Path

import pytest
from hf_clients import hf_client
from hub_nodes import fill_cache, fill_directory
from processes import ask
from real.node import test_users_files
from real.node.test_users_files import MODEL, NAME, NEW, OLD, SMALL, start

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
