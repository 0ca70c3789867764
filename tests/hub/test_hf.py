"""The Hub client: a repository's commits and files, and which hosts get the token."""

import socket
from collections.abc import Iterator
from contextlib import closing, nullcontext
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from nodes import AT_ONCE
from scripted_server import serving
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.engine.net import reach
from megalfs.engine.net.retries import NONE
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    PolicyError,
    TemporaryError,
    UsageError,
)
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import Hub, HubDropError, HubHangError, HubRefusalError
from megalfs.hub.core.values import HfRepo
from megalfs.hub.login import hf_token

WEIGHTS = bytes(range(256)) * 100
MODEL = HfRepo("models", "acme/tiny")


@pytest.fixture
def upstream() -> Iterator[StandInHub]:
    with StandInHub(page=2).running() as hub:
        hub.add(
            "acme/tiny", {"config.json": b"{}", "model.safetensors": WEIGHTS, "a/b c.txt": b"x", "z": b""}
        )
        hub.add("acme/gated", {"model.safetensors": WEIGHTS}, is_gated=True)
        hub.add("acme/own", {"config.json": b"{}"}, is_private=True)
        reach.name([hub.url])
        yield hub


def test_a_branch_resolves_to_a_commit_with_a_paginated_file_list(upstream: StandInHub) -> None:
    hub = Hub(upstream.url)
    commit = hub.commit(MODEL, "refs/pr/1")
    assert (commit.id, commit.is_restricted) == (upstream.repositories["models/acme/tiny"].commit, False)
    files = {file.path: file for file in hub.files(MODEL, commit.id)}
    assert list(files) == ["config.json", "model.safetensors", "a/b c.txt", "z"]
    large = files["model.safetensors"]
    assert large.size == len(WEIGHTS)
    assert large.has_content(WEIGHTS)
    assert large.etag == str(large.oid)
    assert files["z"].oid is None
    assert hub.read_small(MODEL, commit.id, files["a/b c.txt"]) == b"x"


def test_a_cache_that_cannot_be_written(upstream: StandInHub, tmp_path: Path) -> None:
    """The client that requests a file gets this error, not an internal one."""
    (tmp_path / "file").touch()
    hub = Hub(upstream.url)
    (file, *_) = hub.files(MODEL, hub.commit(MODEL, "main").id)
    with pytest.raises(MegalfsError, match="cannot make"):
        HfCache(tmp_path / "file" / "hub").make_blob(MODEL, file)


def test_refusals_are_told_apart(upstream: StandInHub) -> None:
    with pytest.raises(NotFoundError) as absent:
        Hub(upstream.url, READER).commit(HfRepo("models", "acme/own"), "main")
    assert isinstance(absent.value, HubRefusalError)
    assert absent.value.reply.headers["X-Error-Code"] == "RepoNotFound"
    with pytest.raises(NotAuthorisedError, match="Repository not found"):
        Hub(upstream.url).commit(HfRepo("models", "acme/own"), "main")
    assert Hub(upstream.url, OWNER).commit(HfRepo("models", "acme/own"), "main").is_restricted
    with pytest.raises(NotFoundError, match="Invalid rev id"):
        Hub(upstream.url).commit(MODEL, "nope")


@pytest.mark.parametrize("refusal", [429, 502, 503, None])
def test_a_briefly_unavailable_hub_is_retried(
    upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, refusal: int | None
) -> None:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", AT_ONCE)
    upstream.refuses, upstream.refusal = 1, refusal
    assert Hub(upstream.url).commit(MODEL, "main").id == upstream.repositories["models/acme/tiny"].commit
    upstream.refuses = 100
    with pytest.raises(OriginRefusedError if refusal == 429 else TemporaryError):
        Hub(upstream.url).commit(MODEL, "main")


@pytest.mark.parametrize("is_dropped", [True, False])
def test_dropped_packets_are_told_from_a_hang(monkeypatch: pytest.MonkeyPatch, *, is_dropped: bool) -> None:
    """A socket with a full backlog drops each SYN."""
    monkeypatch.setattr("megalfs.hub.client.TIMEOUT_S", 0.1)
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        reach.name([url := f"http://127.0.0.1:{server.getsockname()[1]}"])
        filler = socket.create_connection(server.getsockname()) if is_dropped else nullcontext()
        with filler, pytest.raises(HubHangError) as raised:
            Hub(url).commit(MODEL, "main")
    assert isinstance(raised.value, HubDropError) == is_dropped


def test_the_token_is_sent_only_to_the_hub(upstream: StandInHub) -> None:
    """The stand-in's CDN refuses requests with a token."""
    gated = HfRepo("models", "acme/gated")
    hub = Hub(upstream.url, READER)
    commit = hub.commit(gated, "main")
    assert hub.ask(gated.file_path(commit.id, "model.safetensors")).body == WEIGHTS
    assert [token for _, path, token in upstream.requests if path.startswith("/cdn/")] == [""]


def test_names_of_repositories() -> None:
    assert HfRepo.parse("gpt2") == HfRepo("models", "gpt2")
    assert HfRepo.parse("datasets/acme/rows").folder == "datasets--acme--rows"
    assert HfRepo.parse("datasets/rows").path == "datasets/rows"
    for wrong in ("", "a/b/c", "../x", "acme/..", "a--b", "acme/ti ny", "/acme/tiny"):
        with pytest.raises(UsageError):
            HfRepo.parse(wrong)


def test_the_cache_of_the_clients(upstream: StandInHub, tmp_path: Path) -> None:
    cache = HfCache.of({"HF_HOME": str(tmp_path)})
    hub = Hub(upstream.url)
    commit = hub.commit(MODEL, "main").id
    config, *_, nested, _ = hub.files(MODEL, commit)
    cache.make_blob(MODEL, config).write_bytes(b"{}")
    shown = cache.show(MODEL, commit, config)
    assert shown == tmp_path / "hub" / "models--acme--tiny" / "snapshots" / commit / "config.json"
    assert shown.read_bytes() == b"{}"
    assert str(shown.readlink()) == f"../../blobs/{config.etag}"
    cache.set_ref(MODEL, "refs/pr/1", commit)
    assert (cache.directory / "models--acme--tiny" / "refs" / "refs" / "pr" / "1").read_text() == commit
    (cache.snapshot(MODEL, commit) / "a").symlink_to(tmp_path)
    with pytest.raises(PolicyError):
        cache.show(MODEL, commit, nested)


def test_where_clients_have_their_cache_and_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("hf_x\n")
    assert hf_token({"HF_HOME": str(tmp_path)}) == "hf_x"
    assert hf_token({"HF_HOME": str(tmp_path), "HF_TOKEN": "hf_y"}) == "hf_y"
    assert hf_token({"HF_HOME": "/nowhere"}) == ""
    assert HfCache.of({"HOME": "/h"}).directory == Path("/h/.cache/huggingface/hub")
    assert HfCache.of({"HOME": "/h", "HF_HUB_CACHE": "/c"}).directory == Path("/c")


@pytest.mark.parametrize("is_public_hub", [True, False])
def test_the_token_follows_a_mirrors_redirect_only_to_the_public_hub(upstream, monkeypatch, is_public_hub):
    """As `_is_same_or_hub_host` in utils/_http.py of huggingface_hub 2.9."""

    class Mirror(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(308)
            self.send_header("Location", upstream.url + self.path)
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_HEAD = do_GET  # noqa: N815 - a name of the standard library

    monkeypatch.setattr("megalfs.hub.client.PUBLIC_HUBS", (f"{upstream.url}/",) * is_public_hub)
    own = HfRepo("models", "acme/own")
    commit = Hub(upstream.url, OWNER).commit(own, "main").id
    with serving(Mirror) as url:
        hub = Hub(url, OWNER)
        origin = Origin(hub.url_of(own, commit, "config.json"), proxies={}, headers=hub.pull_headers())
        path = own.file_path(commit, "config.json")
        with closing(origin):
            for ask in (lambda: hub.commit(own, "main"), lambda: hub.head(path), origin.size):
                with nullcontext() if is_public_hub else pytest.raises(NotAuthorisedError):
                    assert ask()
