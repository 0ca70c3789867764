"""Hostile requests: the node trusts none of them, and keeps answering other clients."""

import asyncio
import contextlib
import hashlib
import json
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from adversaries import Stage, adopt
from machines import Lan, lan
from manifests import publish
from msgspec.structs import replace
from nodes import get, place, running
from processes import Running, ask
from strangers import EVIL, call

from megalfs.engine.disk import libc
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.profile import Profile
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.tracker import TrackerAnnouncement
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.engine.swarm.announcer import ANNOUNCE

__all__ = ["lan"]

SMALL = bytes(1_000_000)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    stage = Stage(tmp_path_factory.mktemp("strangers"))
    yield stage
    stage.close()


@pytest.fixture(scope="module")
def node(stage: Stage) -> Running:
    """A node that published the name `llama`."""
    seeder = stage.node("seeder")
    (seeder.directory / "model.bin").write_bytes(b"good" * 1000)
    (seeder.directory / "small.bin").write_bytes(SMALL)
    seeder.ok("publish", "model.bin", "--name", "llama", "--reader", "all")
    seeder.ok("publish", "small.bin")
    return seeder.serve("node", "start")


@pytest.fixture(scope="module")
def tracker(stage: Stage) -> Running:
    return stage.node("tracker").serve("tracker")


def record_of(name: str) -> bytes:
    """A stranger's record, validly signed."""
    record = NameRecord(
        name=name, oid=Oid(bytes(32)), size=4, manifest=None, kind="blob", seq=1 << 40, expires=1 << 41
    )
    return SignedName.sign(EVIL, record).encode()


def announce(address: str, names: list[bytes]) -> None:
    said = TrackerAnnouncement(host="", port=5555, labels=Labels(), names=names)
    call(address, ANNOUNCE, said)


def test_a_name_announced_by_a_stranger_is_not_trusted(stage: Stage, node: Running, tracker: Running) -> None:
    for each in (node, tracker):
        announce(each.address, [record_of("llama"), record_of("new")])
    (own,) = ask(node.address, "/v1/names?name=llama").json()
    assert own["key"] != str(EVIL.public)
    assert ask(tracker.address, "/v1/names?name=llama").json() == []
    for path in ("/v1/names?name=new", "/v1/names?name=new&key=any", f"/v1/names/{EVIL.public}/new"):
        assert ask(node.address, path).body in {b"[]", b"megalfs: no such name here\n"}
    (told,) = ask(tracker.address, "/v1/names?name=new&key=any").json()  # on request for other keys' records
    assert told["key"] == str(EVIL.public)
    puller = stage.node("puller")
    argv = ["--peer", node.address, "--tracker", f"http://{tracker.address}", "--no-discover"]
    puller.ok("pull", "llama", *argv)
    assert (puller.directory / "llama").read_bytes() == b"good" * 1000
    assert puller.run("pull", "new", *argv, "--wait-peers", "1").code == 10
    assert not (puller.directory / "new").exists()


@pytest.mark.parametrize(
    "path",
    ["/x.git/info/lfs/objects/batch", "/x.git/info/lfs/locks", "/x.git/info/lfs/verify"],
)
@pytest.mark.parametrize("bomb", [b"[" * 2_000_000, b'{"a":' * 500_000, b"[" + b"[]," * 1_000_000 + b"1]"])
def test_json_bombs_are_rejected(node: Running, path: str, bomb: bytes) -> None:
    assert ask(node.address, path, method="POST", body=bomb).status == 400


def test_clients_that_never_read_do_not_block_others(node: Running) -> None:
    """Sixteen clients request small files and never read the response. Then one client does read."""
    oid = hashlib.sha256(SMALL).digest()
    body = oid * 256
    head = f"POST /v1/files HTTP/1.1\r\nHost: {node.address}\r\nContent-Length: {len(body)}\r\n\r\n"
    host, _, port = node.address.partition(":")
    with contextlib.ExitStack() as silent:
        for _ in range(16):
            connection = silent.enter_context(socket.create_connection((host, int(port))))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.sendall(head.encode() + body)
            connection.recv(1)
        answer = ask(node.address, "/v1/files", method="POST", body=oid).body
    assert answer == len(SMALL).to_bytes(4, "big") + SMALL


def test_requests_for_a_large_json_manifest_do_not_block_the_node(stage: Stage) -> None:
    """A 100-byte request asks for megabytes. Sixty at once neither block other clients nor fill the memory."""
    seeder = stage.node("many chunks")
    with (seeder.directory / "sparse.bin").open("wb") as file:
        file.truncate(400 << 20)
    # The manifest of 4 MiB of zeros is repeated. No client asks for the bytes, so nothing checks the oid.
    unit = publish(bytes(4 << 20), Profile.around(64 << 10))
    manifest = replace(
        unit,
        size=100 * unit.size,
        lengths=np.tile(unit.lengths, 100),
        blake3=np.tile(unit.blake3, (100, 1)),
        sha256=np.tile(unit.sha256, (100, 1)),
        states=np.resize(unit.states, (len(unit.states) + 396, 32)),
    )
    adopt(seeder.root, seeder.directory / "sparse.bin", manifest)
    server = seeder.serve("node", "start")
    path = f"/v1/file/{manifest.oid}/chunks"
    one = ask(server.address, path).body
    assert len(json.loads(one)["chunks"]) >= 1600
    asking = [threading.Thread(target=ask, args=(server.address, path)) for _ in range(60)]
    for thread in asking:
        thread.start()
    answers = 0
    while any(thread.is_alive() for thread in asking):
        answers += ask(server.address, "/healthz").status == 200
    assert answers >= 5


@pytest.mark.parametrize("cached_bytes", [0, len(SMALL) // 2, len(SMALL)])
def test_bytes_that_are_not_in_memory_are_read_in_a_thread(tmp_path, monkeypatch, cached_bytes) -> None:
    """The page cache is a mock. A quick disk would make a real file seem cached."""
    read, readers = OpenBlob.read, []

    def noted_read(blob, size, offset):
        readers.append(threading.current_thread())
        return read(blob, size, offset)

    async def run() -> None:
        async with running(tmp_path / "root") as node:
            (path := tmp_path / "file").write_bytes(SMALL)
            publish_link(node.store, path)
            monkeypatch.setattr(libc, "is_cached", lambda _, offset: offset < cached_bytes)
            monkeypatch.setattr(OpenBlob, "read", noted_read)
            assert (await get(node, f"/v1/file/{hashlib.sha256(SMALL).hexdigest()}")).body == SMALL

    asyncio.run(run())
    assert bool(readers) == (cached_bytes < len(SMALL))
    assert threading.current_thread() not in readers


def test_a_node_answers_while_a_thousand_signatures_are_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Five of the checks wait for an answer of the node. None would come if they ran on its event loop."""
    names = [record_of(f"n{number}") for number in range(1000)]
    parse, answers = SignedName.parse, list[int]()

    async def run() -> None:
        async with running(tmp_path, is_tracker=True) as tracker:
            address = str(place(tracker))

            def ask_and_parse(record: bytes) -> SignedName:
                if record in names[::200]:
                    answers.append(ask(address, "/healthz").status)
                return parse(record)

            monkeypatch.setattr(SignedName, "parse", ask_and_parse)
            await asyncio.to_thread(announce, address, names)

    asyncio.run(run())
    assert answers == [200] * 5


def test_a_dead_resolver_does_not_block_other_clients(lan: Lan) -> None:
    """Resolving `evil.example`, to see if it is local, takes a minute. Other clients are served meanwhile."""
    ann = lan["ann"]
    etc = Path("/etc/netns") / ann.host.name
    (etc / "hosts").write_text("127.0.0.1 localhost\n")
    (etc / "resolv.conf").write_text("nameserver 127.0.0.9\noptions timeout:30\n")
    deaf = "s = socket.socket(2, 2); s.bind(('127.0.0.9', 53)); print('up', flush=True); time.sleep(99)"
    ann.start(f'python -c "import socket, time; {deaf}"', until="up")
    ann.start("megalfs tracker", until="tracker on")
    asking = ann.start("curl -s -H 'Host: evil.example' http://127.0.0.1:7427/v1/status")
    for _ in range(20):
        assert ann.ok("curl -s http://127.0.0.1:7427/healthz").out == "ok\n"
    assert asking.process.poll() is None
    assert "403" not in asking.out


def test_status_routes_answer_only_local_clients(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    ann.start("megalfs tracker", until="tracker on")
    ask = "curl -s -o /dev/null -w '%{http_code}' "
    for path in ("/", "/metrics", "/v1/checkpoints", "/v1/fleet", "/v1/served", "/v1/status"):
        assert bob.ok(f"{ask} http://ann:7427{path}").out == "401", path
        assert ann.ok(f"{ask} http://127.0.0.1:7427{path}").out == "200", path
    assert bob.ok(f"{ask} http://ann:7427/healthz").out == "200"


def test_a_stranger_does_not_learn_the_name_that_a_puller_gave(stage: Stage, node: Running) -> None:
    puller, oid = stage.node("discreet"), hashlib.sha256(SMALL).hexdigest()
    puller.ok("pull", oid, "--peer", node.address, "--no-discover", "-o", "for-acme.bin")
    server = puller.serve("node", "start")
    assert ask(node.address, f"/v1/file/{oid[:12]}/manifests").json()["name"] == "small.bin"
    assert ask(server.address, f"/v1/file/{oid[:12]}/manifests").json()["name"] == oid
