"""A node and a pull wait for the Hub as long as its clients do. The Hub's delays pass on a clock of the test."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from hub_nodes import fill_cache, get, hub_node
from nodes import AT_ONCE
from processes import environment
from stand_in_hub import Repository, StandInHub, example

import megalfs
from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.net.retries import NoConnectionError, Retries
from megalfs.engine.net.web.http import HttpClient, Reply
from megalfs.engine.node.node import PeerNode
from megalfs.engine.pull.blob.stream import PlainPull
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub import outage
from megalfs.hub.client import HubHangError
from megalfs.hub.proxy import retries
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess
from megalfs.syntax.hostport import HostPort

FILES = {"config.json": b"{}", "tiny.bin": b"large to the Hub", "model.bin": Random(1).randbytes(100_000)}
FILE, INFO = "/acme/minilm/resolve/main/", "/api/models/acme/minilm/revision/main"
CLIENT = "unknown/None; hf_hub/2.8.0; python/3.11.7"
ALWAYS = 10**6  # requests to refuse

Scene = Callable[[PeerNode], Awaitable[None]]


@dataclass
class Clock:
    """Stands in for the module `time`. The Hub recovers at `ends_s`. A late request delays only its own thread."""

    hub: StandInHub
    skipped_s: float = 0.0
    ends_s: float = float("inf")
    api_s: float = 0.0  # for each answer of the API
    drops: bool = False  # no connection comes about
    late_s: dict[threading.Thread, float] = field(default_factory=dict)
    earlier: list[threading.Thread] = field(default_factory=threading.enumerate)

    def monotonic(self) -> float:
        return time.monotonic() + self.skipped_s + self.late_s.get(threading.current_thread(), 0.0)

    def sleep(self, seconds: float) -> None:
        for thread in threading.enumerate():
            if thread.name == "megalfs-late" and thread not in self.earlier:
                thread.join()
        self.skip(seconds)

    def skip(self, seconds: float) -> None:
        if (thread := threading.current_thread()).name == "megalfs-late":
            self.late_s[thread] = seconds
            return
        self.skipped_s += seconds
        if self.skipped_s >= self.ends_s:
            self.hub.refuses, self.drops = 0, False

    def delay(self, url: str, timeout_s: float) -> None:
        """Lets a request take its time, or time out."""
        if self.drops:
            self.skip(timeout_s)
            raise NoConnectionError("timed out")
        if "/api/models/" in url:
            self.skip(min(self.api_s, timeout_s))
            if self.api_s > timeout_s:
                raise TemporaryError("timed out")


@pytest.fixture
def hub() -> Iterator[StandInHub]:
    with StandInHub().running() as stand_in:
        stand_in.add("acme/minilm", FILES)
        yield stand_in


@pytest.fixture(autouse=True)
def clock(hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> Clock:
    made, exchange = Clock(hub), HttpClient._exchange

    def delayed(client: HttpClient, method: str, url: str, **more: Any) -> Reply:
        if url.startswith(hub.url):
            made.delay(url, client.timeout_s)
        return exchange(client, method, url, **more)

    monkeypatch.setattr(HttpClient, "_exchange", delayed)
    for module in (
        "hub.client",
        "hub.answers",
        "hub.outage",
        "hub.proxy.retries",
        "hub.proxy.resolve",
        "engine.pull.blob.stream",
        "engine.net.retries",
    ):
        monkeypatch.setattr(f"megalfs.{module}.time", made)
    monkeypatch.setattr(retries, "RETRY_S", 0.01)
    monkeypatch.setattr("megalfs.hub.wanted.BRIEF", AT_ONCE)
    streaming = SimpleNamespace(**vars(asyncio) | {"sleep": partial(asyncio.to_thread, made.skip)})
    monkeypatch.setattr("megalfs.engine.pull.blob.stream.asyncio", streaming)

    def wait(own: Retries, error: MegalfsError, _stop: object = None) -> None:
        if (pause_s := own.pause_after(error)) is None:
            raise error
        made.sleep(pause_s)

    monkeypatch.setattr(Retries, "wait", wait)
    return made


def play(tmp_path: Path, hub: StandInHub, scene: Scene) -> None:
    async def run() -> None:
        async with hub_node(tmp_path / "ann", hub.url, hub_caches=(str(tmp_path),)) as node:
            await scene(node)

    asyncio.run(run())


async def pull(home: Path, hub: StandInHub, pattern: str = "*", **more: Any) -> dict[str, bytes]:
    """Pulls files of the model into the cache, and returns them."""
    home.mkdir(exist_ok=True)
    settings = Settings(**{"discover": False, "share": False, "hub_upstream": hub.url, **more})
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HF_HOME": str(home)}, None, proxies={})
    with Store(Root.open(home / "root", create=True)) as store:
        done = await run_pull(
            [f"hf://acme/minilm/{pattern}"],
            PullOptions(schemes=[HfScheme(access)], sources=settings.sources),
            store=store,
            settings=settings,
            cwd=home,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )
    return {file.path.name: file.path.read_bytes() for file in done.files}


def cache_the_config(home: Path, hub: StandInHub) -> None:
    """Leaves a cache without a list, as the download of one file does."""
    whole = hub.repositories["models/acme/minilm"]
    snapshot = fill_cache(
        home / "hub", "acme/minilm", Repository({"config.json": whole.files["config.json"]})
    )
    snapshot.rename(snapshot.with_name(whole.commit))
    (snapshot.parents[1] / "refs" / "main").write_text(whole.commit)


# --- server errors and lost connections -------------------------------------------------------------------------


@pytest.mark.parametrize(("status", "has_config"), [(408, False), (503, False), (500, True)])
def test_a_server_error_reaches_the_client(
    tmp_path: Path, hub: StandInHub, clock: Clock, status: int, *, has_config: bool
) -> None:
    """Clients try again after it. A cache without a list cannot tell that the file is missing."""
    hub.refuses, hub.refusal, hub.limit_headers = ALWAYS, status, {"Retry-After": "12"}
    if has_config:
        cache_the_config(tmp_path, hub)

    async def scene(node: PeerNode) -> None:
        for _ in ("before the backoff", "during it"):
            refused = await get(node, FILE + "model.bin", method="HEAD")
            assert (refused.status, refused.headers.get("retry-after")) == (
                status,
                "12" if status == 503 else None,
            )
        hub.refuses = 0
        clock.skip(13)
        assert (await get(node, FILE + "model.bin")).body == FILES["model.bin"]

    play(tmp_path, hub, scene)


def test_a_cache_without_a_list_denies_files_before_a_clients_retries_end(
    tmp_path: Path, hub: StandInHub, clock: Clock
) -> None:
    hub.refuses, hub.refusal = ALWAYS, 503
    cache_the_config(tmp_path, hub)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE + "config.json")).body == b"{}"
        assert (await get(node, FILE + "optional.json", method="HEAD")).status == 503
        clock.skip(31)
        assert (await get(node, FILE + "optional.json", method="HEAD")).status == 404

    play(tmp_path, hub, scene)


def test_a_client_is_told_to_try_again_while_the_outage_is_brief(
    tmp_path: Path, hub: StandInHub, clock: Clock
) -> None:
    async def scene(node: PeerNode) -> None:
        for _ in range(2):
            hub.is_down = True
            assert (await get(node, FILE + "model.bin", method="HEAD", User_Agent=CLIENT)).status == 502
            assert (await get(node, FILE + "model.bin", method="HEAD")).status == 523
            clock.skip(31)
            assert (await get(node, FILE + "model.bin", method="HEAD", User_Agent=CLIENT)).status == 523
            hub.is_down = False
            clock.skip(31)
            assert (await get(node, "/api/models")).status == 200

    play(tmp_path, hub, scene)


@pytest.mark.parametrize(
    ("refusal", "name", "age_s"),
    [(503, "config.json", 0), (503, "model.bin", 61), (None, "config.json", 61), (None, "model.bin", 0)],
)
def test_a_client_that_has_got_its_head_waits_for_the_file(
    tmp_path: Path,
    hub: StandInHub,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
    refusal: int | None,
    name: str,
    age_s: int,
) -> None:
    """The node knows the list, so the client's retries are not used. New clients do not repeat the GET."""

    def on_retry(_: object) -> None:
        hub.refuses = 0
        clock.skip(2)

    monkeypatch.setattr(retries, "send_sign_of_life", on_retry)
    monkeypatch.setattr("megalfs.engine.node.http.signs_of_life.LIFE_S", 600.0)

    async def scene(node: PeerNode) -> None:
        await get(node, FILE + name, method="HEAD")
        clock.skip(age_s)
        hub.refuses, hub.refusal = ALWAYS, refusal
        assert (await get(node, FILE + name, User_Agent=CLIENT)).body == FILES[name]

    play(tmp_path, hub, scene)


@pytest.mark.parametrize(
    ("place", "refusal", "headers", "ends_s"),
    [
        ("/api/", 429, {"RateLimit": '"api";r=0;t=200'}, 200),
        ("/api/", 429, {"Retry-After": "4"}, 25),
        ("/api/", 429, {}, 23),
        ("/api/", 503, {"Retry-After": "100"}, 100),
        ("/api/", 500, {}, 23),
        ("/acme/", 502, {}, 23),
        ("/api/", None, {}, 23),
        ("/cdn/", 500, {}, 23),
    ],
)
@pytest.mark.parametrize("does_end", [True, False])
def test_a_pull_outlasts_what_clients_outlast(
    tmp_path: Path,
    hub: StandInHub,
    clock: Clock,
    place: str,
    refusal: int | None,
    headers: dict[str, str],
    ends_s: float,
    *,
    does_end: bool,
) -> None:
    hub.refuses, hub.refuses_below, hub.refusal, hub.limit_headers = ALWAYS, place, refusal, headers
    clock.ends_s = ends_s if does_end else 10 * ends_s
    name = "tiny.bin" if place == "/cdn/" else "config.json"
    with nullcontext() if does_end else pytest.raises(MegalfsError):
        assert asyncio.run(pull(tmp_path, hub, name)) == {name: FILES[name]}


@pytest.mark.parametrize("refusal", [429, 503])
def test_a_pull_waits_for_a_file_that_a_cache_without_a_list_lacks(
    tmp_path: Path, hub: StandInHub, clock: Clock, refusal: int
) -> None:
    cache_the_config(tmp_path, hub)
    hub.refuses, hub.refusal, clock.ends_s = ALWAYS, refusal, 12
    assert asyncio.run(pull(tmp_path, hub, "tiny.bin")) == {"tiny.bin": FILES["tiny.bin"]}


@pytest.mark.parametrize("name", ["tiny.bin", "model.bin"])
def test_a_pull_sits_out_a_long_pause_in_a_file_without_a_swarm(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("megalfs.engine.net.web.webseed.RETRY_AFTER_S_MAX", -1.0)  # every pause is long
    hub.refuses, hub.refuses_below, hub.limit_headers = 2, "/cdn/", {"Retry-After": "0"}
    assert asyncio.run(pull(tmp_path, hub, name)) == {name: FILES[name]}


@pytest.mark.parametrize(
    ("function", "place", "refusal"),
    [
        *((function, "/api/", refusal) for function in ("dry_run", "safe_open") for refusal in (429, 500, 0)),
        ("safe_open", "/api/resolve-cache/", 500),  # the index
        ("safe_open", "/cdn/", 500),
    ],
)
def test_python_functions_wait_as_a_pull_does(
    tmp_path: Path,
    hub: StandInHub,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
    function: str,
    place: str,
    refusal: int,
) -> None:
    """The refusal 0 is a slow API."""
    index = b'{"weight_map": {"model.norm.weight": "model.safetensors"}}'
    hub.add("acme/minilm", {**example(), "model.safetensors.index.json": index})
    more = {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf"), "MEGALFS_DISCOVER": "no"}
    for name, value in environment(tmp_path, more).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("megalfs.engine.pull.blob.stream.PAUSE_S_MAX", 0.01)
    hub.refuses, hub.refuses_below, hub.refusal = 8 * bool(refusal), place, refusal
    clock.api_s = 0 if refusal else 50
    if function == "dry_run":
        assert len(megalfs.snapshot_download("acme/minilm", dry_run=True)) == 3
    else:
        with megalfs.safe_open("hf://acme/minilm") as model:
            assert model.get_tensor("model.norm.weight").shape == (500, 500)


# --- a slow Hub -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("api_s", "has_config"), [(9, False), (50, False), (12, True)])
def test_a_client_gets_the_answers_of_a_slow_hub(
    tmp_path: Path, hub: StandInHub, clock: Clock, api_s: float, *, has_config: bool
) -> None:
    clock.api_s = api_s
    if has_config:
        cache_the_config(tmp_path, hub)

    async def scene(node: PeerNode) -> None:
        assert len((await get(node, INFO)).json()["siblings"]) == len(FILES)
        assert (await get(node, FILE + "model.bin")).body == FILES["model.bin"]
        newer = hub.add("acme/minilm", {"config.json": b"2"})
        clock.skip(61 + api_s)
        assert (await get(node, INFO)).json()["sha"] == newer.commit

    play(tmp_path, hub, scene)


@pytest.mark.parametrize("serves_files", [True, False])
def test_a_client_is_served_only_if_the_hub_would_have_served_it(
    tmp_path: Path, hub: StandInHub, clock: Clock, monkeypatch: pytest.MonkeyPatch, *, serves_files: bool
) -> None:
    """The API hangs. If the files do too, the client gets no signs of life, so that it turns to its cache."""
    signs: list[object] = []
    monkeypatch.setattr(retries, "send_sign_of_life", signs.append)
    monkeypatch.setattr("megalfs.engine.node.http.signs_of_life.LIFE_S", 600.0)
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.0)
    monkeypatch.setattr("megalfs.hub.outage.PROBE_TIMEOUT_S", 40.0)  # two probes use up the wait
    clock.api_s, hub.is_down = 1000, not serves_files

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE + "model.bin", method="HEAD")).status == (200 if serves_files else 523)
        assert not signs

    monkeypatch.setattr("megalfs.hub.outage.AWAY_S", 100.0)
    play(tmp_path, hub, scene)


def test_a_waiting_client_is_served_as_soon_as_files_are_back(
    tmp_path: Path, hub: StandInHub, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The API goes on hanging."""
    monkeypatch.setattr("megalfs.hub.outage.PROBE_TIMEOUT_S", 0.3)
    clock.api_s, hub.refuses, hub.refuses_below, hub.hangs = 1000, 1, "/acme/", True

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE + "model.bin")).body == FILES["model.bin"]

    play(tmp_path, hub, scene)


@pytest.mark.parametrize("is_upstream", [True, False])
def test_a_pull_gets_the_answers_of_a_slow_hub(
    tmp_path: Path, hub: StandInHub, clock: Clock, *, is_upstream: bool
) -> None:
    clock.api_s, hub.page = 50, 1
    assert asyncio.run(pull(tmp_path, hub, hub_upstream=hub.url if is_upstream else None)) == FILES


def test_a_slow_hub_does_not_hide_a_new_commit(tmp_path: Path, hub: StandInHub, clock: Clock) -> None:
    assert asyncio.run(pull(tmp_path, hub)) == FILES
    hub.add("acme/minilm", newer := FILES | {"config.json": b"[]"})
    clock.api_s = 12
    assert asyncio.run(pull(tmp_path, hub)) == newer

    async def scene(node: PeerNode) -> None:
        assert (await get(node, INFO)).status == 200
        newest = hub.add("acme/minilm", FILES | {"config.json": b"3"})
        clock.skip(61)
        clock.api_s = 12
        assert (await get(node, INFO)).json()["sha"] == newest.commit

    clock.api_s = 0
    play(tmp_path, hub, scene)


# --- dropped packets --------------------------------------------------------------------------------------------


def test_a_node_behind_a_firewall_does_not_wait(
    tmp_path: Path, hub: StandInHub, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "asyncio", None)  # a pause would raise
    clock.drops = True

    async def scene(node: PeerNode) -> None:
        assert (await get(node, INFO)).status == 523

    play(tmp_path, hub, scene)


def test_a_pull_behind_a_firewall_waits_only_briefly(tmp_path: Path, hub: StandInHub, clock: Clock) -> None:
    clock.drops = True
    with pytest.raises(TemporaryError, match="did not answer"):
        asyncio.run(pull(tmp_path, hub))
    assert clock.skipped_s <= 52


def test_a_pull_outlasts_a_brief_loss_of_packets(tmp_path: Path, hub: StandInHub, clock: Clock) -> None:
    clock.drops, clock.ends_s = True, 25
    asyncio.run(pull(tmp_path, hub))
    assert len(hub.file_requests()) == len(FILES)


def test_a_node_that_has_reached_the_hub_waits_while_packets_are_dropped(
    tmp_path: Path, hub: StandInHub, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.0)

    async def scene(node: PeerNode) -> None:
        await get(node, "/api/models")
        clock.drops, clock.ends_s = True, 25
        assert (await get(node, INFO)).status == 200

    play(tmp_path, hub, scene)


@pytest.mark.parametrize("is_thread_late", [False, True])
@pytest.mark.parametrize("hangs", [True, False], ids=["hang", "pause"])
def test_a_neighbour_replaces_a_silent_hub_for_a_tiny_file(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, *, hangs: bool, is_thread_late: bool
) -> None:
    """The pull asks the Hub for such a file before any peer has answered. A late thread starts after the offer."""
    append = PlainPull._append
    monkeypatch.setattr("megalfs.engine.pull.core.plan.IDLE_S", 0.0)
    monkeypatch.setattr("megalfs.engine.pull.blob.blob.TICK_S", 0.02)

    async def run() -> None:
        async with hub_node(tmp_path / "ann", hub.url) as ann:
            await get(ann, FILE + "tiny.bin")
            if is_thread_late:
                monkeypatch.setattr(
                    PlainPull, "_append", lambda own, it: own.stop.wait(20) and append(own, it)
                )
            hub.refuses, hub.refuses_below, hub.hangs = ALWAYS, "/acme/", hangs
            hub.limit_headers = {"Retry-After": "25"}
            async with asyncio.timeout(20):
                pulled = await pull(
                    tmp_path / "bob", hub, "tiny.bin", peers=(HostPort("127.0.0.1", ann.port),)
                )
            assert pulled == {"tiny.bin": FILES["tiny.bin"]}

    asyncio.run(run())


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_failing_search_does_not_hide_a_new_commit(tmp_path, hub, clock, is_slow):
    def delay(url: str, timeout_s: float) -> None:
        if "search=" in url:
            clock.skip(timeout_s)
            raise TemporaryError("timed out")

    async def scene(node: PeerNode) -> None:
        for path in (INFO, search := "/api/models?search=mini"):
            assert (await get(node, path)).status == 200
        commit = hub.add("acme/minilm", {"config.json": b"[]"}).commit
        clock.skip(100)
        if is_slow:
            clock.delay = delay
            assert (await get(node, search)).status == 200
        else:
            hub.refuses, hub.refusal, hub.refuses_below = ALWAYS, 500, "/api/quicksearch"
            assert (await get(node, "/api/quicksearch?q=mini")).status == 500
        assert commit.encode() in (await get(node, INFO)).body

    play(tmp_path, hub, scene)


def test_a_slow_search_gets_its_answer(tmp_path, hub, clock):
    def delay(url: str, timeout_s: float) -> None:
        if "search=" in url and timeout_s < 20:
            clock.skip(timeout_s)
            raise TemporaryError("timed out")

    async def scene(node: PeerNode) -> None:
        assert b"acme/minilm" in (await get(node, "/api/models?search=mini")).body

    clock.delay = delay
    play(tmp_path, hub, scene)


def test_a_request_that_meets_a_beginning_outage_waits_for_the_late_answer(monkeypatch):
    slow, answered = outage.Outage(), []
    other = threading.Thread(target=lambda: answered.append(slow.awaits_late_answer()))

    def let_the_other_ask(*_):
        assert slow.is_away
        other.start()
        other.join(0.1)

    monkeypatch.setattr(outage.log, "warning", let_the_other_ask)
    slow.begin(INFO, HubHangError("timed out"), lambda _: slow.end(took_s=12))
    other.join()
    assert answered == [True]
