"""A client that would survive a hang, a reset or a rate limit of the Hub survives it through a node."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from random import Random
from threading import Event
from typing import Any

import pytest
from hub_nodes import block_cache, fill_cache, get, has, hub_node, oid_of
from nodes import AT_ONCE, until
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.engine.chunk.growing import SIZE_MIN
from megalfs.engine.net.retries import NONE
from megalfs.engine.net.web import webseed
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.node.node import PeerNode
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.request import Located, PullRequest
from megalfs.errors import OriginRefusedError
from megalfs.hub.proxy import clients, feed, retries, sending
from megalfs.hub.proxy.stream import HubStream
from megalfs.syntax.hostport import HostPort

WEIGHTS = Random(6).randbytes(SIZE_MIN + 1)  # large enough for a swarm
HALF = len(WEIGHTS) // 2
FILE = "/acme/minilm/resolve/main/model.safetensors"
ALWAYS = 10**6  # requests to refuse

Scene = Callable[[PeerNode], Awaitable[None]]
Play = Callable[..., None]


@pytest.fixture
def upstream(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """The Hub, and nodes that do not wait long for it."""
    for name, value in {
        "hub.client.BRIEF": NONE,
        "engine.net.web.webseed.BUSY_MAX": 0,
        "hub.wanted.BRIEF": AT_ONCE,
        "hub.proxy.retries.RETRY_S": 0.01,
        "hub.proxy.feed.BRIEF_S": 0.02,
        "hub.proxy.feed.SILENCE_S": 0.05,
        "hub.proxy.feed.PEERS_S": 0.1,
    }.items():
        monkeypatch.setattr(f"megalfs.{name}", value)
    with StandInHub().running() as hub:
        hub.add("acme/minilm", {"config.json": b"{}", "model.safetensors": WEIGHTS})
        yield hub


@pytest.fixture
def play(tmp_path: Path, upstream: StandInHub) -> Play:
    """Runs a scene with a node. With a peer, the node downloads through a swarm."""

    async def run(scene: Scene, *, has_peer: bool) -> None:
        async with AsyncExitStack() as stack:
            others = [await stack.enter_async_context(hub_node(tmp_path / "bob"))] if has_peer else []
            peers = tuple(HostPort("127.0.0.1", each.port) for each in others)
            async with hub_node(tmp_path / "ann", upstream.url, peers=peers) as node:
                await scene(node)

    return lambda scene, *, has_peer=False: asyncio.run(run(scene, has_peer=has_peer))


def use_only_the_swarm(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node fetches no bytes beside its download to keep a client waiting."""
    monkeypatch.setattr(feed, "BRIEF_S", 60.0)
    monkeypatch.setattr(feed, "SILENCE_S", 60.0)


async def break_in_the_middle(node: PeerNode, upstream: StandInHub, refusal: int | None) -> None:
    """Lets a download break once its client has bytes. From then on, the Hub refuses."""
    has_begun, write = Event(), sending._write

    async def noted(*args: Any) -> None:
        await write(*args)
        has_begun.set()

    def before_block(offset: int) -> None:
        if offset >= HALF and has_begun.wait(60):
            upstream.refuses, upstream.refusal = ALWAYS, refusal
            raise ConnectionResetError

    upstream.before_block = before_block
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sending, "_write", noted)
        with pytest.raises(Exception, match="IncompleteRead"):
            await get(node, FILE)
    upstream.before_block = lambda _: None


async def get_after_outage(node: PeerNode, upstream: StandInHub, path: str) -> bytes:
    """Gets a file. The Hub recovers only when the node has failed to send it."""
    send = sending.Sender._send_once

    async def once(*args: Any) -> object:
        try:
            return await send(*args)
        finally:
            upstream.refuses = 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sending.Sender, "_send_once", once)
        return (await get(node, path)).body


def test_a_client_that_resumes_during_an_outage_waits_for_its_end(play: Play, upstream: StandInHub) -> None:
    async def scene(node: PeerNode) -> None:
        await break_in_the_middle(node, upstream, None)
        assert await get_after_outage(node, upstream, FILE) == WEIGHTS

    play(scene)


def test_a_download_makes_no_client_of_another_model_wait(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "asyncio", None)  # a pause would raise
    upstream.add("acme/other", {"config.json": b"1"})
    path = "/acme/other/resolve/main/config.json"

    async def scene(node: PeerNode) -> None:
        await get(node, path, method="HEAD")
        await get(node, FILE)
        upstream.refuses, upstream.refusal = ALWAYS, None
        await get(node, "/api/models/acme/unknown")  # the node learns that the Hub is away
        assert (await get(node, path)).status == 523

    play(scene)


@pytest.mark.parametrize("kind", ["alone", "has peer", "small file"])
def test_a_client_waits_while_only_the_storage_fails(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    storage, name, content = "/cdn/", "model.safetensors", WEIGHTS
    if kind == "small file":
        storage, name, content = "/api/resolve-cache/", "config.json", b"{}"
    upstream.refuses, upstream.refusal, upstream.refuses_below = ALWAYS, None, storage
    path = f"/acme/minilm/resolve/main/{name}"

    async def scene(node: PeerNode) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(retries, "OUTAGE_S", 0.0)
            assert (await get(node, path)).status == 523, "the wait has an end"
        assert await get_after_outage(node, upstream, path) == content

    play(scene, has_peer=kind == "has peer")


def test_a_hub_that_hangs_does_not_hold_back_bytes_that_have_arrived(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The download's bytes become readable only when the node has asked the Hub for some, which never come."""
    is_asking, wait = asyncio.Event(), HubStream.wait

    async def hang(*_: object) -> None:
        is_asking.set()
        await asyncio.Future()

    async def wait_long(stream: HubStream, offset: int) -> int:
        await is_asking.wait()
        return await wait(stream, offset)

    monkeypatch.setattr("megalfs.hub.proxy.files.from_hub", hang)
    monkeypatch.setattr(HubStream, "wait", wait_long)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE)).body == WEIGHTS

    play(scene)


@pytest.mark.parametrize("place", ["/", "/cdn/"])
@pytest.mark.parametrize("kind", ["alone", "has peer", "cannot store"])
def test_a_rate_limit_on_a_large_file_reaches_the_client(
    tmp_path: Path, play: Play, upstream: StandInHub, kind: str, place: str
) -> None:
    """Clients wait after a 429 for as long as its header says, and give up after a 500."""
    if kind == "cannot store":
        block_cache(tmp_path / "ann")

    async def scene(node: PeerNode) -> None:
        await get(node, FILE, method="HEAD")
        upstream.refuses, upstream.refuses_below = ALWAYS, place
        limited = await get(node, FILE)
        assert (limited.status, limited.headers.get("ratelimit")) == (429, '"api";r=0;t=2')
        upstream.refuses = 0
        assert (await get(node, FILE)).body == WEIGHTS

    play(scene, has_peer=kind == "has peer")


@pytest.mark.parametrize("place", ["/", "/cdn/"])
def test_a_rate_limit_in_the_middle_reaches_the_next_request(
    play: Play, upstream: StandInHub, place: str
) -> None:
    """A client drops its last megabytes after a break. If it got them again, it would use up its retries."""
    upstream.refuses_below = place

    async def scene(node: PeerNode) -> None:
        await break_in_the_middle(node, upstream, 429)
        assert (await get(node, FILE)).status == 429
        upstream.refuses = 0
        assert (await get(node, FILE)).body == WEIGHTS

    play(scene)


def test_two_nodes_take_one_copy_after_a_rate_limit(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    use_only_the_swarm(monkeypatch)
    upstream.refuses, upstream.refuses_below = ALWAYS, "/cdn/"
    (secret := tmp_path / "secret").write_text("5" * 64)
    secret.chmod(0o600)
    member = partial(hub_node, upstream=upstream.url, cluster_secret=str(secret))

    async def run() -> None:
        async with (
            member(tmp_path / "head") as head,
            member(tmp_path / "ann", trackers=(f"http://127.0.0.1:{head.port}",)) as ann,
            member(tmp_path / "bob", peers=(HostPort("127.0.0.1", ann.port),)) as bob,
        ):
            first = asyncio.create_task(get(ann, FILE))
            await until(lambda: "refused (429)" in caplog.text)
            second = asyncio.create_task(get(bob, FILE))
            await until(lambda: any(each.session_count for each in bob.swarms.drivers()) or second.done())
            upstream.refuses = 0
            assert [(await each).body for each in (first, second)] == [WEIGHTS] * 2

    asyncio.run(run())
    assert upstream.bytes_sent < 1.5 * len(WEIGHTS)


@pytest.fixture
def limiting(upstream: StandInHub, monkeypatch: pytest.MonkeyPatch) -> StandInHub:
    """A Hub whose storage asks for pauses, which are too long for a lane or a stream."""
    monkeypatch.setattr(webseed, "BUSY_MAX", 3)
    monkeypatch.setattr(webseed, "SHORT_PAUSE_S", 0.0)
    monkeypatch.setattr(webseed, "RETRY_AFTER_S_MAX", 0.0)
    monkeypatch.setattr(webseed, "wanted_pause_s", lambda _: 0.1)
    monkeypatch.setattr("megalfs.engine.pull.blob.blob.TICK_S", 0.02)
    upstream.refuses_below = "/cdn/"
    return upstream


def pull_of(node: PeerNode, upstream: StandInHub, target: Path) -> Pull:
    """A pull of the weights, as `megalfs pull hf://` makes it."""
    request = PullRequest(
        oid=oid_of(WEIGHTS),
        target=target,
        name=target.name,
        size=len(WEIGHTS),
        sources=node.settings.sources,
        located=Located(origins={upstream.url + FILE: {}}),
    )
    return Pull(node, request)


def test_two_pulls_sit_out_a_long_rate_limit_in_their_swarm(
    tmp_path: Path, limiting: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(webseed, "BUSY_MAX", ALWAYS)
    monkeypatch.setattr("megalfs.engine.pull.core.plan.ORIGIN_FAILURES_MAX", ALWAYS)
    monkeypatch.setattr(Pull, "_stream", None)  # with streams, each pull would take its own copy
    limiting.refuses = ALWAYS
    (secret := tmp_path / "secret").write_text("5" * 64)
    secret.chmod(0o600)
    member = partial(hub_node, cluster_secret=str(secret))

    async def run() -> None:
        async with (
            member(tmp_path / "ann") as ann,
            member(tmp_path / "bob", peers=(HostPort("127.0.0.1", ann.port),)) as bob,
        ):
            pulls = [pull_of(ann, limiting, tmp_path / "first"), pull_of(bob, limiting, tmp_path / "second")]
            both = asyncio.gather(*(pull.run() for pull in pulls))

            def have_waited_together() -> bool:
                drivers = [*ann.swarms.drivers(), *bob.swarms.drivers()]
                return sum(bool(each.session_count and each.origins.failures) for each in drivers) == 2

            await until(lambda: have_waited_together() or both.done())
            limiting.refuses = 0
            assert [path.read_bytes() for path in await both] == [WEIGHTS] * 2

    asyncio.run(run())


def test_a_pull_gives_up_if_the_pauses_do_not_end(tmp_path: Path, play: Play, limiting: StandInHub) -> None:
    limiting.refuses = ALWAYS

    async def scene(node: PeerNode) -> None:
        with pytest.raises(OriginRefusedError):
            await pull_of(node, limiting, tmp_path / "weights").run()

    play(scene, has_peer=True)


def test_no_request_waits_for_the_end_of_a_rate_limit(
    play: Play, limiting: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The swarm would repeat it meanwhile, on each node. After the pause, all copies would be sent."""
    monkeypatch.setattr(webseed, "RETRY_AFTER_S_MAX", 30.0)
    use_only_the_swarm(monkeypatch)
    limiting.refuses = 1
    follow, refused, repeated = Origin._follow, [], []

    def noted(origin: Origin, headers: Any) -> Any:
        repeated.append((origin, headers) in refused)
        if (response := follow(origin, headers)).status == 429:
            refused.append((origin, headers))
        return response

    monkeypatch.setattr(Origin, "_follow", noted)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE)).body == WEIGHTS

    play(scene, has_peer=True)
    assert refused
    assert not any(repeated)


def test_a_hub_that_is_back_is_asked_before_a_client_is_refused(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.0)

    async def scene(node: PeerNode) -> None:
        upstream.is_down = True
        assert (await get(node, FILE)).status == 523
        upstream.is_down, upstream.refuses, upstream.refusal = False, 100, 500
        assert (await get(node, FILE)).status == 523
        upstream.refuses = 0
        replies = await asyncio.gather(*(get(node, FILE) for _ in range(4)))
        assert [reply.body for reply in replies] == [WEIGHTS] * 4

    play(scene)


def test_a_token_gets_the_new_commit_while_others_are_limited(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("megalfs.hub.answers.FRESH_S", -1.0)
    config = "/acme/minilm/resolve/main/config.json"

    async def scene(node: PeerNode) -> None:
        await get(node, config)
        upstream.refuses = ALWAYS
        assert (await get(node, config, token=READER)).body == b"{}"
        commit = upstream.add("acme/minilm", {"config.json": b"new"}).commit
        upstream.spares_tokens = True
        assert (await get(node, "/api/models/acme/minilm/revision/main", token=READER)).json()[
            "sha"
        ] == commit
        assert (await get(node, config, token=READER)).body == b"new"
        assert (await get(node, config)).body == b"{}"
        upstream.refuses = 0
        upstream.add("acme/minilm", {"config.json": b"newest"})
        await get(node, config)
        upstream.is_down = True
        assert (await get(node, config, token=READER)).body == b"newest"

    play(scene)


@pytest.mark.parametrize("then", ["public", "gated", "private"])
def test_a_model_that_only_a_token_could_fetch_opens_when_the_hub_calls_it_public(
    tmp_path: Path, play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    """No client asks again, and the node restarts meanwhile."""
    monkeypatch.setattr("megalfs.hub.proxy.loaded.CONFIRM_S", 0.01)
    upstream.refuses, upstream.refuses_below, upstream.spares_tokens = ALWAYS, "/api/", True
    repository, oid = upstream.repositories["models/acme/minilm"], oid_of(WEIGHTS)
    marks = tmp_path / "ann" / "root"

    async def load(node: PeerNode) -> None:
        assert (await get(node, FILE, token=OWNER)).body == WEIGHTS

    async def scene(node: PeerNode) -> None:
        refuses = upstream.refuses
        await until(lambda: upstream.refuses < refuses - 1)
        assert not node.may_read(None, oid)
        repository.is_gated, repository.is_private, upstream.refuses = then == "gated", then == "private", 0
        await until(lambda: not any(marks.rglob("unconfirmed/*")))
        async with hub_node(tmp_path / "stranger") as stranger:
            assert await has(stranger, node, WEIGHTS) == (then == "public")

    play(load)
    play(scene)


def test_a_client_gets_signs_of_life_between_quick_failures(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("megalfs.engine.node.http.signs_of_life.LIFE_S", 600.0)
    monkeypatch.setattr(retries, "OUTAGE_S", 15.0)
    upstream.refuses, upstream.refusal, upstream.refuses_below = ALWAYS, None, "/api/resolve-cache/"

    async def scene(node: PeerNode) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        with closing(writer):
            writer.write(b"GET /acme/minilm/resolve/main/config.json HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 100 Continue\r\n"

    play(scene)


def test_a_node_that_stops_cuts_off_a_waiting_client(play: Play, upstream: StandInHub) -> None:
    """Another try would begin a download that nothing ends."""
    upstream.refuses, upstream.refusal, upstream.refuses_below = ALWAYS, None, "/cdn/"

    async def scene(node: PeerNode) -> None:
        waiting = asyncio.create_task(get(node, FILE))
        await until(lambda: upstream.refuses < ALWAYS)
        node.is_draining = True
        with pytest.raises(ConnectionError):
            await waiting

    play(scene)


def test_a_swarm_that_a_long_pause_has_ended_is_not_followed_by_a_stream(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Hub counts its pause down. If streams sat out the rest, each node would fetch its own copy."""
    use_only_the_swarm(monkeypatch)
    monkeypatch.setattr("megalfs.engine.net.web.webseed.BUSY_MAX", 1)
    upstream.refuses, upstream.refuses_below = ALWAYS, "/cdn/"
    upstream.limit_headers = {"Retry-After": "31"}
    stream = Pull._stream

    class RefusedOnce(Origin):
        """The limit ends after the stream's own request. Late requests of the swarm must not end it."""

        def _follow(self, headers: Any) -> Any:
            response = super()._follow(headers)
            upstream.refuses = 0
            return response

    async def near_the_end(pull: Pull) -> bool:
        upstream.limit_headers = {"Retry-After": "0"}
        monkeypatch.setattr("megalfs.engine.pull.blob.stream.Origin", RefusedOnce)
        return await stream(pull)

    monkeypatch.setattr(Pull, "_stream", near_the_end)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE)).status == 429

    play(scene, has_peer=True)


@pytest.mark.parametrize("refusal", [None, 429])
def test_a_client_stays_at_its_cached_commit_during_an_outage(
    tmp_path: Path, play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, refusal: int | None
) -> None:
    """The node has heard of a newer commit, but has none of its files."""
    monkeypatch.setattr("megalfs.hub.answers.FRESH_S", -1.0)
    info, cached = "/api/models/acme/other/revision/main", upstream.add("acme/other", {"config.json": b"1"})
    fill_cache(tmp_path / "ann" / "hub", "acme/other", cached)

    async def scene(node: PeerNode) -> None:
        await get(node, info)
        newer = upstream.add("acme/other", {"config.json": b"2"})
        assert (await get(node, info)).json()["sha"] == newer.commit
        upstream.refuses, upstream.refusal = ALWAYS, refusal
        assert (await get(node, info)).json()["sha"] == cached.commit
        monkeypatch.setattr(clients, "uid_of", lambda _: os.getuid() + 1)  # has another cache
        assert (await get(node, info)).json()["sha"] == newer.commit

    play(scene)


@pytest.fixture
def hanging(upstream: StandInHub, monkeypatch: pytest.MonkeyPatch) -> StandInHub:
    """A Hub that hangs instead of refusing."""
    monkeypatch.setattr("megalfs.hub.client.TIMEOUT_S", 0.2)
    monkeypatch.setattr("megalfs.hub.outage.PROBE_TIMEOUT_S", 0.2)
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.01)
    upstream.hangs = True
    return upstream


@pytest.mark.parametrize(
    "place", ["/api/models/acme/minilm/revision/", "/api/models/acme/minilm/tree/", "/acme/"]
)
def test_a_client_waits_for_a_hub_that_hangs(play: Play, hanging: StandInHub, place: str) -> None:
    hanging.refuses, hanging.refuses_below = 3, place

    async def scene(node: PeerNode) -> None:
        assert (await get(node, "/acme/minilm/resolve/main/config.json")).body == b"{}"

    play(scene)


def test_a_hub_that_hangs_for_good_makes_no_client_wait(
    play: Play, hanging: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A firewall that drops packets looks like that."""
    monkeypatch.setattr("megalfs.hub.outage.HANG_S", 0.0)
    monkeypatch.setattr(retries, "asyncio", None)  # a pause would raise
    hanging.refuses = ALWAYS

    async def scene(node: PeerNode) -> None:
        refused = await get(node, FILE)
        assert (refused.status, "did not answer within" in refused.json()["error"]) == (523, True)
        monkeypatch.setattr("megalfs.hub.outage.HANG_S", 600.0)
        assert (await get(node, FILE)).status == 523

    play(scene)


@pytest.mark.parametrize("first", ["/api/models/acme/minilm/revision/main", FILE])
def test_another_user_stays_at_the_commit_that_the_node_told_them(
    play: Play, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    """The node cannot read that user's cache. It restarts before the outage."""
    monkeypatch.setattr("megalfs.hub.answers.FRESH_S", -1.0)
    info, older = "/api/models/acme/minilm/revision/main", upstream.repositories["models/acme/minilm"].commit

    def become(user: int) -> None:
        monkeypatch.setattr(clients, "uid_of", lambda _: os.getuid() + user)

    async def before(node: PeerNode) -> None:
        await get(node, FILE, method="HEAD")  # the node keeps the list of files
        become(1)
        await get(node, first)
        upstream.add("acme/minilm", {"config.json": b"2"})
        become(2)
        await get(node, info)

    async def during(node: PeerNode) -> None:
        upstream.is_down = True
        assert (await get(node, info)).json()["sha"] == upstream.repositories["models/acme/minilm"].commit
        become(1)
        assert (await get(node, info)).json()["sha"] == older
        assert (await get(node, FILE, method="HEAD")).headers["x-repo-commit"] == older

    play(before)
    play(during)
