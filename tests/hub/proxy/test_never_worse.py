"""Any download that works directly from the Hub also works through a node."""

import asyncio
import errno
import json
import shutil
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from threading import Event, Thread
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from hub_nodes import block_cache, fill_cache, get, hub_node, oid_of
from processes import CURRENT_CLIENT, wait_until
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.engine.disk.os_errors import mapped_error
from megalfs.engine.disk.quota import Quotas, Room
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.node.node import PeerNode
from megalfs.engine.store.records import Records
from megalfs.engine.writing.partial import Partial
from megalfs.errors import SpaceError, TemporaryError
from megalfs.hub.answers import KnownHub
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.core.values import Commit, HfFile, HfRepo
from megalfs.hub.proxy import room, sending, xet
from megalfs.hub.proxy.stream import HubStream
from megalfs.hub.wanted import WantedFile
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

WEIGHTS = Random(6).randbytes(3 << 20)
FILE = "/acme/minilm/resolve/main/model.safetensors"


@pytest.fixture
def upstream() -> Iterator[StandInHub]:
    with StandInHub().running() as hub:
        hub.add("acme/minilm", {"config.json": b"{}", "model.safetensors": WEIGHTS})
        yield hub


def play(
    tmp_path: Path, upstream: StandInHub, scene: Callable[[PeerNode], Awaitable[None]], **settings: object
) -> None:
    async def run() -> None:
        async with hub_node(tmp_path / "ann", upstream.url, **settings) as node:
            await scene(node)

    asyncio.run(run())


def test_a_cache_that_cannot_be_written(tmp_path: Path, upstream: StandInHub) -> None:
    """Also when a file is in the cache's place. The node forwards the Hub's bytes to the client."""
    block_cache(tmp_path / "ann")

    async def scene(node: PeerNode) -> None:
        assert (await get(node, "/acme/minilm/resolve/main/config.json")).body == b"{}"
        assert (await get(node, FILE)).body == WEIGHTS
        assert (await get(node, FILE, Range="bytes=100-")).body == WEIGHTS[100:]
        upstream.flips = 2 << 20
        with pytest.raises(Exception, match="IncompleteRead"):
            await get(node, FILE)
        resumed = await get(node, FILE, Range=f"bytes={len(WEIGHTS) - 9}-")
        assert (resumed.status, resumed.body) == (200, WEIGHTS), "the download must restart"
        assert (await get(node, FILE)).body == WEIGHTS

    play(tmp_path, upstream, scene)


@pytest.mark.parametrize("fault", ["index", "permission", "repos.sqlite", "disk"])
def test_a_root_that_cannot_be_used(tmp_path, upstream, monkeypatch, fault):
    fill_cache(tmp_path / "ann/hub", "acme/minilm", upstream.repositories["models/acme/minilm"])
    upstream.add("acme/gated", {"model.safetensors": b"gated"}, is_gated=True)
    gated = FILE.replace("minilm", "gated")

    async def scene(node):
        with monkeypatch.context() as patch:
            if fault == "index":
                patch.setattr(node.store.index.file, "_current", Mock(side_effect=SpaceError("no space")))
            elif fault == "permission":
                refused = mapped_error(OSError(errno.EACCES, ""), "cannot open the index")
                patch.setattr(node.store.index.file, "_current", Mock(side_effect=refused))
            elif fault == "disk":
                broken = Mock(side_effect=OSError(errno.EIO, ""))
                patch.setattr("megalfs.hub.others.on_disk", Mock(exists=broken))
                patch.setattr("megalfs.hub.answers.HubAnswers._withdraw", broken)
            else:
                assert node.store.access.rules
                (node.store.root.path / fault).write_bytes(b"x" * 9999)
            assert (await get(node, FILE, method="HEAD")).status == 200
            assert (await get(node, FILE)).body == WEIGHTS
            assert (await get(node, "/api/models/acme/gated", token=READER)).status == 200
            assert (await get(node, gated, token=READER)).body == b"gated"
            assert (await get(node, gated)).status == 401
            assert (await get(node, FILE + ".index.json")).status == 404

    play(tmp_path, upstream, scene)


def test_a_disk_that_fills_in_the_middle(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = Partial.write

    def full(self: Partial, offset: int, buffer: bytes) -> None:
        if offset > len(WEIGHTS) // 2:
            raise SpaceError("the disk is full")
        write(self, offset, buffer)

    monkeypatch.setattr(Partial, "write", full)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE)).body == WEIGHTS
        stored = upstream.repositories["models/acme/minilm"].files["model.safetensors"]
        vars(stored)["content"] = WEIGHTS[:-9] + bytes(9)  # under the same hashes
        with pytest.raises(Exception, match="IncompleteRead"):
            await get(node, FILE)

    play(tmp_path, upstream, scene)


def test_a_model_list_depends_on_the_callers_token(tmp_path: Path, upstream: StandInHub) -> None:
    """A list of models includes the caller's private ones."""

    async def scene(node: PeerNode) -> None:
        lists = [
            (await get(node, "/api/models?author=acme", token=token)).json() for token in ("", OWNER, "")
        ]
        assert [[each["id"] for each in found] for found in lists] == [
            ["acme/minilm"],
            ["acme/minilm", "acme/own"],
            ["acme/minilm"],
        ]

    upstream.add("acme/own", {"config.json": b"{}"}, is_private=True)
    play(tmp_path, upstream, scene)


def test_kinds_of_repositories_and_clients(tmp_path: Path, upstream: StandInHub) -> None:
    """Covers kernel repositories, Xet version 2 at a node with `allow_keys`, and llama.cpp of 2025."""
    names = {"build/lib.so": b"1", "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645.txt": b"2", "a\nb": b"3"}
    upstream.add("kernels/acme/rot", names)
    upstream.add("acme/gguf", {"m-Q4_K_M.gguf": b"4", "m-Q8_0.gguf": b"8", "mmproj-f16.gguf": b"p"})

    async def scene(node: PeerNode) -> None:
        for name, content in names.items():
            assert (await get(node, f"/kernels/acme/rot/resolve/main/{quote(name)}")).body == content
        assert (await get(node, f"/v2/reconstructions/{'0' * 64}", token="word")).status == 404
        found = (await get(node, "/v2/acme/gguf/manifests/latest")).json()
        assert found["ggufFile"]["rfilename"] == "m-Q4_K_M.gguf"
        upstream.is_down = True
        found = (await get(node, "/v2/acme/gguf/manifests/Q8_0")).json()
        assert (found["ggufFile"]["rfilename"], found["mmprojFile"]["rfilename"]) == (
            "m-Q8_0.gguf",
            "mmproj-f16.gguf",
        )

    play(tmp_path, upstream, scene, allow_keys=frozenset({NodeKey(bytes(32))}))


def test_a_mirror_sends_its_clients_to_its_storage(tmp_path: Path, upstream: StandInHub) -> None:
    """The user named the mirror, so it may redirect to this machine. No other server may."""
    tokens = []

    class Storage(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            tokens.append(self.headers.get("Authorization"))
            self.send_response(200)
            self.send_header("Content-Length", str(len(WEIGHTS)))
            self.end_headers()
            self.wfile.write(WEIGHTS)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Storage) as storage:
        Thread(target=storage.serve_forever, args=(0.05,), daemon=True).start()
        upstream.storage = f"http://localhost:{storage.server_port}/x"

        async def scene(node: PeerNode) -> None:
            found = await get(node, FILE, token=READER)
            assert found.body == WEIGHTS, found.headers

        play(tmp_path, upstream, scene)
        storage.shutdown()
    assert set(tokens) == {None}


def test_a_mirror_with_a_path_prefix_sends_long_lists(tmp_path: Path, upstream: StandInHub) -> None:
    upstream.prefix, upstream.page = "/artifactory/api/huggingfaceml/hub", 1

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE)).body == WEIGHTS
        tree = "/api/models/acme/minilm/tree/main?recursive=true"
        link = (await get(node, tree)).headers["link"]
        assert link == f'<http://127.0.0.1:{node.port}{tree}&cursor=1>; rel="next"'

    play(tmp_path, upstream, scene)


def test_a_public_answer_is_served_while_the_hub_is_down(tmp_path: Path, upstream: StandInHub) -> None:
    """While the Hub is down, other users get only the answers that it gave without a token."""

    async def scene(node: PeerNode) -> None:
        path = "/api/models/acme/minilm"
        assert json.loads((await get(node, path, token=OWNER)).body)["sha"]
        upstream.is_down = True
        assert (await get(node, path)).status == 200

    play(tmp_path, upstream, scene)


@pytest.mark.parametrize("has_peer", [False, True])
def test_a_client_with_wrong_bytes_starts_again(
    tmp_path: Path, upstream: StandInHub, *, has_peer: bool
) -> None:
    """Clients resume a broken download and check only its size."""
    content = WEIGHTS + WEIGHTS[::-1]
    upstream.add("acme/minilm", {"model.safetensors": content})
    upstream.flips, upstream.limiter = 1000, RateLimiter(20 << 20)

    async def run() -> None:
        async with hub_node(tmp_path / "bob") as bob:
            peers = (HostPort("127.0.0.1", bob.port),) if has_peer else ()
            async with hub_node(tmp_path / "ann", upstream.url, peers=peers) as node:
                with pytest.raises(Exception, match="IncompleteRead"):
                    await get(node, FILE)
                resumed = await get(node, FILE, Range=f"bytes={len(content) - 1}-")
                assert (resumed.status, resumed.body == content) == (200, True)

    asyncio.run(run())


@pytest.mark.parametrize("has_peer", [False, True])
def test_a_client_gets_bytes_while_it_waits_for_the_proof(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, *, has_peer: bool
) -> None:
    """Clients time out after 10 s of silence. Here the download cannot end until three single bytes are sent."""
    commit, write, sizes, may_end = Partial.commit, sending._write, list[int](), Event()
    content = WEIGHTS[:200_000]
    upstream.add("acme/minilm", {"model.safetensors": content})

    def commit_late(partial: Partial, **options: bool) -> object:
        assert may_end.wait(60)
        return commit(partial, **options)

    async def write_and_count(request: object, response: object, block: bytes) -> None:
        sizes.append(len(block))
        if sizes[-3:] == [1, 1, 1]:
            may_end.set()
        await write(request, response, block)

    monkeypatch.setattr(Partial, "commit", commit_late)
    monkeypatch.setattr(sending, "_write", write_and_count)
    monkeypatch.setattr("megalfs.hub.proxy.feed.SILENCE_S", 0.05)

    async def run() -> None:
        async with hub_node(tmp_path / "bob") as bob:
            peers = (HostPort("127.0.0.1", bob.port),) if has_peer else ()
            async with hub_node(tmp_path / "ann", upstream.url, peers=peers) as node:
                assert (await get(node, FILE)).body == content

    asyncio.run(run())
    assert may_end.is_set()


@pytest.mark.parametrize("has_peer", [False, True])
def test_a_client_does_not_wait_for_a_busy_index(tmp_path, upstream, monkeypatch, has_peer) -> None:
    """The node records its copy only after the client has finished, and has put its own copy into the cache."""
    adopt, may_record, content = Records.adopt, Event(), WEIGHTS * 2
    upstream.add("acme/minilm", {"model.safetensors": content})
    blob = tmp_path / "ann/hub/models--acme--minilm/blobs" / str(oid_of(content))
    monkeypatch.setattr(Records, "adopt", lambda *args, **more: may_record.wait(60) and adopt(*args, **more))
    monkeypatch.setattr("megalfs.engine.pull.blob.reading.LARGE_BYTES", len(content))
    monkeypatch.setattr("megalfs.engine.pull.blob.reading.RECORD_S", 0)
    monkeypatch.setattr("megalfs.hub.proxy.kept_copy.LAG_BYTES", 0)

    async def run() -> None:
        async with hub_node(tmp_path / "bob") as bob:
            peers = (HostPort("127.0.0.1", bob.port),) if has_peer else ()
            async with hub_node(tmp_path / "ann", upstream.url, peers=peers) as node:
                blob.parent.mkdir(parents=True)
                (copy := blob.with_suffix(".incomplete")).write_bytes(content)
                assert (await get(node, FILE)).body == content
                copy.replace(blob)
                may_record.set()
                await asyncio.to_thread(
                    wait_until, lambda: node.store.holds(oid_of(content)), "it is recorded"
                )
                sent = upstream.bytes_sent
                assert (await get(node, FILE)).body == content
                assert upstream.bytes_sent == sent

    asyncio.run(run())


@pytest.mark.parametrize("is_wrong", [False, True])
def test_passed_xet_ranges_are_hashed_in_order(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, *, is_wrong: bool
) -> None:
    monkeypatch.setattr(xet, "UNIT_BYTES", 1 << 20)
    block_cache(tmp_path / "ann")
    upstream.flips = 1000 if is_wrong else None
    name = upstream.repositories["models/acme/minilm"].files["model.safetensors"].xet

    async def scene(node: PeerNode) -> None:
        grant = (await get(node, "/api/models/acme/minilm/xet-read-token/main")).json()["accessToken"]
        units = [f"/api/xet/{grant}/{name}/{unit}" for unit in (2, 1, 0)]
        replies = await asyncio.gather(
            *(get(node, unit, Range="bytes=0-9999999") for unit in units), return_exceptions=True
        )
        assert [isinstance(each, Exception) for each in replies] == [is_wrong, False, False]
        assert (await get(node, units[0], Range="bytes=0-9999999")).status == (409 if is_wrong else 206)

    play(tmp_path, upstream, scene)


def test_passed_xet_ranges_wait_once_for_a_start_that_never_comes(tmp_path, upstream, monkeypatch, caplog):
    """The client got the start of the file before the node restarted."""
    monkeypatch.setattr(xet, "UNIT_BYTES", 1 << 20)
    block_cache(tmp_path / "ann")

    async def scene(node):
        grant = (await get(node, "/api/models/acme/minilm/xet-read-token/main")).json()["accessToken"]
        for unit, turn_s in ((1, 0.01), (2, 3600)):
            monkeypatch.setattr("megalfs.hub.proxy.passing.TURN_S", turn_s)
            reply = await get(node, f"/api/xet/{grant}/{oid_of(WEIGHTS)}/{unit}", Range="bytes=0-9999999")
            assert reply.body.endswith(WEIGHTS[: unit + 1 << 20][-100:])

    play(tmp_path, upstream, scene)
    assert caplog.text.count("cannot be verified") == 1


def test_the_card_of_a_gated_model_does_not_open_its_other_files(
    tmp_path: Path, upstream: StandInHub
) -> None:
    upstream.add("acme/minilm", {"README.md": b"card", "model.safetensors": WEIGHTS}, is_gated=True)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, "/acme/minilm/resolve/main/README.md")).body == b"card"
        assert (await get(node, FILE, token=READER)).body == WEIGHTS
        assert (await get(node, FILE)).status == 401

    play(tmp_path, upstream, scene)


def test_many_shards_do_not_stall_the_node(tmp_path: Path, upstream: StandInHub) -> None:
    """More downloads run at once than the event loop's pool has threads."""
    shards = {f"{number}.safetensors": WEIGHTS[number:] for number in range(3)}
    upstream.add("acme/minilm", shards)
    upstream.limiter = RateLimiter(200_000)

    async def scene(node: PeerNode) -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
        for name in shards:
            reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
            head = f"HTTP/1.0\r\nHost: localhost\r\nUser-Agent: {CURRENT_CLIENT}\r\n\r\n"
            writer.write(f"GET /acme/minilm/resolve/main/{name} {head}".encode())
            assert b" 200 " in await reader.readline()
            writer.close()
        assert upstream.bytes_sent < len(WEIGHTS)

    play(tmp_path, upstream, scene)


def test_raw_files_are_passed_on_with_the_clients_token(tmp_path: Path, upstream: StandInHub) -> None:
    files = {"raw/a/notes.txt": "Grüße".encode(), "model.safetensors": WEIGHTS}
    upstream.add("acme/gated", files).is_gated = True

    async def scene(node: PeerNode) -> None:
        notes = await get(node, "/acme/gated/raw/main/raw/a/notes.txt", token=READER)
        assert (notes.body.decode(), notes.headers["content-type"]) == ("Grüße", "text/plain; charset=utf-8")
        assert (await get(node, "/acme/gated/resolve/main/raw/a/notes.txt", token=READER)).body == notes.body
        pointer = await get(node, "/acme/gated/raw/main/model.safetensors", token=READER)
        assert f"oid sha256:{oid_of(WEIGHTS)}" in pointer.body.decode()
        assert (await get(node, "/acme/gated/raw/main/raw/a/notes.txt")).status == 401
        assert (await get(node, "/acme/minilm/raw/main/missing.json")).status == 404

    play(tmp_path, upstream, scene)


def test_room_for_one_copy_is_left_to_the_client(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=len(WEIGHTS) * 3 // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE)).body == WEIGHTS

    play(tmp_path, upstream, scene)
    assert not list(tmp_path.glob("ann/hub/*/blobs/*"))


def test_a_tag_of_llama_cpp_selects_its_own_quantization(tmp_path: Path, upstream: StandInHub) -> None:
    tags = ["BF16", "F16", "Q4_0_4_4", "Q4_0", "Q6_K_L", "Q6_K"]
    upstream.add("acme/gguf", {f"m-{tag}.gguf": tag.encode() for tag in tags})

    async def scene(node: PeerNode) -> None:
        for asked, tag in {**{tag.lower(): tag for tag in tags}, "latest": "Q4_0"}.items():
            found = (await get(node, f"/v2/acme/gguf/manifests/{asked}")).json()
            assert found["ggufFile"]["rfilename"] == f"m-{tag}.gguf"

    play(tmp_path, upstream, scene)


def test_bytes_keep_coming_while_a_piece_is_late_and_the_hub_is_away(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second half of the file arrives only after the client has got three single bytes."""
    half, may_go_on, sizes = len(WEIGHTS) // 2, asyncio.Event(), []
    wait, write = HubStream.wait, sending._write

    async def wait_long(stream: HubStream, offset: int) -> int:
        await stream.ended()
        if offset < half:
            return min(await wait(stream, offset), half - offset)
        await may_go_on.wait()
        return await wait(stream, offset)

    async def write_and_count(request: object, response: object, block: bytes) -> None:
        sizes.append(len(block))
        if sizes[-3:] == [1, 1, 1]:
            may_go_on.set()
        await write(request, response, block)

    monkeypatch.setattr(HubStream, "wait", wait_long)
    monkeypatch.setattr(sending, "_write", write_and_count)
    monkeypatch.setattr("megalfs.hub.proxy.feed.SILENCE_S", 0.02)

    def away(*_: object) -> None:
        raise TemporaryError("the Hub is away")

    async def scene(node: PeerNode) -> None:
        assert (await get(node, FILE, method="HEAD")).status == 200
        monkeypatch.setattr(KnownHub, "check_here", away)
        assert (await get(node, FILE)).body == WEIGHTS

    play(tmp_path, upstream, scene)


@pytest.mark.parametrize("has_peer", [False, True])
def test_a_slow_start_costs_the_hub_no_second_request(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch, *, has_peer: bool
) -> None:
    """The Hub limits the rate of requests. The node sends another one only for a client that would soon give up."""
    monkeypatch.setattr("megalfs.hub.proxy.feed.SILENCE_S", 600.0)
    upstream.before_block = lambda offset: offset or Event().wait(0.6)

    async def run() -> None:
        async with hub_node(tmp_path / "bob") as bob:
            peers = (HostPort("127.0.0.1", bob.port),) if has_peer else ()
            async with hub_node(tmp_path / "ann", upstream.url, peers=peers) as node:
                assert (await get(node, FILE)).body == WEIGHTS

    asyncio.run(run())
    assert (len(upstream.file_requests()), upstream.bytes_sent) == (1, len(WEIGHTS))


def test_a_short_read_does_not_wait_for_a_running_download(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The download stands still until the read has ended."""
    monkeypatch.setattr("megalfs.hub.proxy.feed.SILENCE_S", 600.0)
    start, has_begun, has_read = 2 << 20, Event(), Event()

    def before_block(offset: int) -> None:
        if offset < start:
            has_begun.set()
            has_read.wait(600)

    upstream.before_block = before_block

    async def scene(node: PeerNode) -> None:
        whole = asyncio.create_task(get(node, FILE))
        try:
            assert await asyncio.to_thread(has_begun.wait, 60)
            assert (await get(node, FILE, Range=f"bytes={start}-{start + 99}")).body == WEIGHTS[start:][:100]
        finally:
            has_read.set()
        assert (await whole).body == WEIGHTS

    play(tmp_path, upstream, scene)


# A node leaves room for its client, however late that client writes. tests/real has real clients on small disks.


REPO, COMMIT = HfRepo.parse("acme/model"), Commit("c" * 40, is_restricted=False)


class Disk:
    """A disk that counts its free bytes, and a node that stores a model's shards on it."""

    def __init__(self, tmp_path, monkeypatch, sizes, free):
        self.free, self.cache = free, HfCache(tmp_path)
        self.files = [
            HfFile(f"model-{at:05}-of-{len(sizes):05}.bin", size, "0" * 40, Oid(bytes([at]) * 32))
            for at, size in enumerate(sizes, 1)
        ]
        self.room = room.ClientRoom(self.cache)
        monkeypatch.setattr(Quotas, "room", lambda *_, **__: Room(self.free, self.free))

    def admits(self, file):
        wanted = WantedFile(None, REPO, COMMIT, file, listed=self.files)
        return self.room.admits(wanted, self.room.measure(wanted, self.blob(file).parent, 0), {})

    def blob(self, file):
        return self.cache.make_blob(REPO, file)


@pytest.mark.parametrize("reuse_share", [0, 1 << 30], ids=["counted again", "reused count"])
@pytest.mark.parametrize("seed", range(12))
def test_a_client_elsewhere_may_hold_stored_files_in_memory(tmp_path, monkeypatch, seed, reuse_share):
    """Each of the client's threads writes only after 10 MiB, so the disk looks emptier than it will be."""
    monkeypatch.setattr(room, "REUSE_SHARE", reuse_share)
    random = Random(seed)
    sizes = [random.randrange(2 << 20, 10 << 20) for _ in range(80)]
    disk, unwritten = Disk(tmp_path, monkeypatch, sizes, int(sum(sizes) * random.uniform(1.5, 1.9))), []
    for file in disk.files:
        if disk.admits(file):
            disk.blob(file).touch()
            disk.free -= file.size
        unwritten.append(file.size)
        if len(unwritten) == 8:
            disk.free -= unwritten.pop(0)
    assert 0 <= disk.free - sum(unwritten) < 2 * room.UNWRITTEN_BYTES_MAX


def test_a_shard_that_a_client_has_just_finished_still_counts(tmp_path, monkeypatch):
    """The node's last count still lacks that shard, so the model seems not to fit at all."""
    monkeypatch.setattr(room, "REUSE_SHARE", 1 << 30)
    disk = Disk(tmp_path, monkeypatch, [5 << 30] * 4, 21 << 30)
    for file in disk.files:
        unfinished = disk.blob(file).with_suffix(".incomplete")
        unfinished.touch()
        assert not disk.admits(file)
        unfinished.rename(disk.blob(file))
        disk.free -= file.size
