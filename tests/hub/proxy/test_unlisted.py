"""A Hub serves files while its API fails. A plain client gets single files then, and so does the client of a node."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from random import Random

import pytest
import stand_in_hub
from hub_nodes import fill_cache, get, hub_node, oid_of
from stand_in_hub import READER, StandInHub

from megalfs.engine.net.retries import NONE
from megalfs.engine.node.node import PeerNode
from megalfs.hub.client import Hub

WEIGHTS = Random(2).randbytes(300_000)
FILES = {"config.json": b"{}", "empty.txt": b"", "model.bin": WEIGHTS}
FILE = "/acme/minilm/resolve/main/"
ALWAYS = 10**6  # requests to refuse

Scene = Callable[[PeerNode], Awaitable[None]]
Play = Callable[[Scene], None]


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """A mirror that forbids its API."""
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    with StandInHub(refuses=ALWAYS, refusal=403, refuses_below="/api/models/").running() as stand_in:
        stand_in.add("acme/minilm", FILES)
        yield stand_in


@pytest.fixture
def play(tmp_path: Path, hub: StandInHub) -> Play:
    async def run(scene: Scene) -> None:
        async with hub_node(tmp_path / "ann", hub.url, hub_caches=(str(tmp_path),)) as node:
            await scene(node)

    return lambda scene: asyncio.run(run(scene))


@pytest.mark.parametrize("refusal", [200, 401, 403, 404, 429, 451, 501, 503, None])
def test_the_answers_for_files_are_passed_on(play: Play, hub: StandInHub, refusal: int | None) -> None:
    hub.refusal, commit = refusal, hub.repositories["models/acme/minilm"].commit

    async def scene(node: PeerNode) -> None:
        for name, file in hub.repositories["models/acme/minilm"].files.items():
            told = (await get(node, FILE + name, method="HEAD")).headers
            assert (told["x-repo-commit"], told["etag"]) == (commit, f'"{file.etag}"')
            assert int(told["content-length"]) == file.size
            assert (await get(node, FILE + name)).body == file.content
        part = await get(node, FILE + "model.bin", Range="bytes=5-9")
        assert (part.status, part.body) == (206, WEIGHTS[5:10])
        absent = await get(node, FILE + "optional.json", method="HEAD")
        assert (absent.status, absent.headers["x-error-code"]) == (404, "EntryNotFound")
        assert absent.headers["x-repo-commit"] == commit
        assert not node.store.holds(oid_of(WEIGHTS))

    play(scene)


def test_each_client_needs_its_own_token(play: Play, hub: StandInHub) -> None:
    hub.add("acme/minilm", FILES, is_gated=True)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE + "model.bin", token=READER)).body == WEIGHTS
        refused = await get(node, FILE + "model.bin")
        assert (refused.status, refused.headers["x-error-code"]) == (401, "GatedRepo")

    play(scene)
    assert {token for _, path, token in hub.requests if path.startswith("/cdn/")} == {""}


def test_wrong_bytes_never_end_a_download(play: Play, hub: StandInHub) -> None:
    hub.flips = 100_000

    async def scene(node: PeerNode) -> None:
        with pytest.raises(Exception, match="IncompleteRead"):
            await get(node, FILE + "model.bin")
        again = await get(node, FILE + "model.bin", Range="bytes=200000-")
        assert (again.status, again.body) == (200, WEIGHTS)

    play(scene)


def test_a_mirror_may_send_few_headers(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its redirects name neither size nor hash. They are followed, and the stand-in's storage refuses a token."""
    begin = stand_in_hub._Handler._begin

    def terse(handler: stand_in_hub._Handler, status: int, headers: Mapping[str, str]) -> None:
        begin(handler, status, {name: value for name, value in headers.items() if name[:2] != "X-"})

    monkeypatch.setattr(stand_in_hub._Handler, "_begin", terse)

    async def scene(node: PeerNode) -> None:
        for name, content in FILES.items():
            assert (await get(node, FILE + name, token=READER)).body == content

    play(scene)


def test_a_part_of_a_list_hides_neither_files_nor_a_new_commit(
    tmp_path: Path, play: Play, hub: StandInHub
) -> None:
    """A cache without a stored list knows only the files that it has."""
    hub.refusal = None
    fill_cache(tmp_path / "hub", "acme/minilm", hub.add("acme/minilm", {"config.json": b"old"}))

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE + "config.json")).body == b"old"
        assert not hub.file_requests()
        hub.add("acme/minilm", FILES)
        for name, content in FILES.items():
            assert (await get(node, FILE + name)).body == content

    play(scene)


def test_a_known_list_comes_first(play: Play, hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its files are stored as always, the small ones too."""
    monkeypatch.setattr("megalfs.hub.answers.FRESH_S", -1.0)
    monkeypatch.setattr("megalfs.hub.proxy.retries.OUTAGE_S", 0.0)
    hub.refuses = 0

    async def scene(node: PeerNode) -> None:
        await get(node, FILE + "model.bin", method="HEAD")
        hub.refuses, hub.refusal = ALWAYS, 503
        for _ in range(2):
            for name, content in FILES.items():
                assert (await get(node, FILE + name)).body == content
        assert hub.bytes_sent < 2 * len(WEIGHTS)

    play(scene)


def test_a_download_after_a_brief_failure_is_stored(
    play: Play, hub: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.0)
    hub.refuses, hub.refusal = 1, 503

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE + "model.bin")).body == WEIGHTS
        assert node.store.holds(oid_of(WEIGHTS))

    play(scene)


@pytest.mark.parametrize(("kind", "probes_max"), [("unreachable", 0), ("hangs", 1), ("no such model", 0)])
def test_a_hub_that_cannot_help_is_not_asked_for_each_file(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, kind: str, probes_max: int
) -> None:
    for name, value in {"PROBE_TIMEOUT_S": 0.05, "PROBE_S": 600.0, "HANG_S": 0.0}.items():
        monkeypatch.setattr(f"megalfs.hub.outage.{name}", value)
    asked: list[str] = []
    probe = Hub.probe
    monkeypatch.setattr(Hub, "head", None)  # a call would raise
    monkeypatch.setattr(Hub, "probe", lambda *args: (asked.append(args[1]), probe(*args)))
    hub.refuses, hub.refuses_below, hub.hangs = ALWAYS * (kind == "hangs"), "/", True
    if kind == "hangs":
        monkeypatch.setattr("megalfs.hub.client.TIMEOUT_S", 0.05)
    with StandInHub().running() as gone:
        pass

    async def run() -> None:
        async with hub_node(tmp_path, gone.url if kind == "unreachable" else hub.url) as node:
            for name in FILES:
                refused = await get(node, f"/acme/other/resolve/main/{name}")
                assert refused.status == (401 if kind == "no such model" else 523)

    asyncio.run(run())
    assert len(asked) <= probes_max
