"""Several machines pull a blob that no node has yet, and its origin sends one copy."""

import asyncio
import os
import random
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from adversaries import MIB, Origin, Stage, oid_of, plain_origin
from machines import Lan, lan
from processes import Running, wait_until

import megalfs
from megalfs.config import load
from megalfs.engine.net import reach
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.ingest import publish
from megalfs.engine.pull.blob.reading import Reading
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.syntax.sources import Sources

IS_LONG = "SIM_SEEDS" in os.environ  # `make sim` sets it
__all__ = ["lan"]  # a fixture

SIZE = (256 if IS_LONG else 16) * MIB
RATE = 12 * MIB  # the origin's total, to all nodes
RATE_FIRST = RATE / 24
# Counted once all nodes have met. A reader that gets no CPU for 2 s is replaced, and its bytes in transit are sent
# again. `test_sim_growing.py` has tighter limits.
COPIES_MAX = 1.1 if IS_LONG else 1.25


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    made = Stage(tmp_path)
    yield made
    made.close()


def begin(stage: Stage, origin: Origin, content: bytes, count: int) -> list[Running]:
    """Starts `count` pulls at once, which meet through a tracker. Most bytes come after they have met.

    Earlier bytes from the origin are not counted: each node reads for itself until then, and that takes long on a busy
    machine.
    """
    origin.limiter = RateLimiter(RATE_FIRST)
    tracker = stage.node("tracker").serve("tracker")
    argv = [
        "pull",
        oid_of(content),
        "--origin",
        origin.url("/model"),
        "--tracker",
        f"http://{tracker.address}",
    ]
    nodes = [stage.node(f"node {number}") for number in range(count)]
    pulls = [node.start(*argv, "-o", "got.bin", "--json", "--listen", "127.0.0.1:0") for node in nodes]
    # Each node has the other nodes and the origin as its sources.
    wait_until(lambda: all(sources_of(each) >= count for each in pulls), "all have met")
    origin.sent, origin.limiter.rate = 0, RATE
    return pulls


def sources_of(pulling: Running) -> int:
    """How many sources it has now, including origins."""
    return max((int(str(each.get("peers", 0))) for each in pulling.records[-1:]), default=0)


def told(pulling: Running, what: str) -> int:
    """The highest value of a count in its progress so far."""
    return max((int(str(each.get(what, 0))) for each in pulling.records), default=0)


def check_done(pulls: list[Running], content: bytes) -> list[int]:
    """Checks that all pulls succeeded. Returns how much each read from the origin."""
    read = []
    for pulling in pulls:
        done = pulling.wait()
        assert done.code == 0, done.err
        assert (pulling.out_path.parent / "got.bin").read_bytes() == content
        read.append(int(str(done.records[-1]["bytes_origin"])))
    return read


def test_four_nodes_take_one_copy(stage: Stage) -> None:
    content = np.random.default_rng(1).bytes(SIZE)
    with plain_origin({"/model": content}) as origin:
        check_done(begin(stage, origin, content, 4), content)
        assert origin.sent <= COPIES_MAX * len(content)


def test_another_node_takes_over_when_the_origin_reader_is_killed(stage: Stage) -> None:
    """Another node continues with the bytes that no node has. The killed node recovers what it had."""
    content = np.random.default_rng(2).bytes(SIZE)
    with plain_origin({"/model": content}) as origin:
        pulls = begin(stage, origin, content, 3)

        wait_until(lambda: origin.sent > 0.4 * SIZE, "a good part was read")
        assert origin.limiter is not None
        origin.limiter.rate = RATE_FIRST  # bytes that only the reader has are fetched again
        wait_until(lambda: all(told(each, "bytes_verified") > 0.3 * SIZE for each in pulls), "all have most")
        reader = max(pulls, key=lambda each: told(each, "bytes_origin"))
        reader.kill()
        origin.limiter.rate = RATE
        pulls.remove(reader)
        check_done(pulls, content)
        assert origin.sent <= COPIES_MAX * len(content)


# This program runs the `python -m megalfs` command in its arguments, as a node that lets another one read first.
# An ordinary node reads the origin itself if its peers take 0.1 s to answer, or if their reader stalls for 2 s.
PATIENT = """
import functools, sys
from megalfs.cli.main import entry
from megalfs.engine.pull.blob import attempt
def has_met_peers(self, *args, has_met=attempt.Attempt._has_met_peers):
    return has_met(self, *args) and (self.manifest.round > 0 or self.driver.totals.bytes_fetched > 1 << 20)
attempt.Attempt._has_met_peers = has_met_peers
attempt.SwarmParams = functools.partial(attempt.SwarmParams, import_s=20.0)
del sys.argv[:3]
entry()
"""


def test_an_origin_reader_with_wrong_bytes_is_reported_and_replaced(stage: Stage) -> None:
    """No byte is proven before the end. The liar is then logged, and the other nodes read the origin again."""
    content = random.Random(3).randbytes(6 * MIB)
    wrong = bytearray(content)
    wrong[0] ^= 1
    with plain_origin({"/model": bytes(wrong)}) as false, plain_origin({"/model": content}) as true:
        false.limiter, true.limiter = RateLimiter(MIB / 4), RateLimiter(4 * MIB)
        tracker = f"http://{stage.node('tracker').serve('tracker').address}"
        link = f"megalfs:{oid_of(content)},name=model,size={len(content)}"

        def pull(name: str, origin: Origin, *more: str) -> Running:
            argv = [link, "--origin", origin.url("/model"), "--tracker", tracker, "-o", "got.bin", "--json"]
            node = stage.node(name)
            node.prefix = [sys.executable, "-c", PATIENT] if origin is true else []
            return node.start("pull", *argv, *more, "--listen", "127.0.0.1:0")

        liar = pull("liar", false, "--wait-peers", "1")
        wait_until(lambda: bool(false.sent), "the liar reads")
        honest = [pull(f"honest {number}", true) for number in range(2)]

        def have_come() -> bool:
            assert false.limiter is not None
            false.limiter.rate = (len(content) - false.sent) / 20  # no slower, or other nodes would help
            return all(told(each, "bytes_fetched") > MIB for each in honest)

        wait_until(have_come, "the others join before the liar is done")
        false.limiter.rate = MIB
        check_done(honest, content)
        assert any("were signed by did:key:" in each.err for each in honest)
        assert true.sent <= 2.1 * len(content)
        liar.wait()
        target = liar.out_path.parent / "got.bin"
        assert not target.exists() or target.read_bytes() == content


@pytest.mark.parametrize("had_it", [False, True])
def test_a_client_reads_a_file_while_it_arrives_from_its_origin(tmp_path: Path, *, had_it: bool) -> None:
    """The bytes are readable in order and before the proof, since this node reads the origin itself."""
    content = random.Random(4).randbytes(6 * MIB + 5)
    target = tmp_path / "got.bin"

    async def read(url: str) -> tuple[bytes, bool]:
        node = PeerNode(
            Store(Root.open(tmp_path / "root", create=True)),
            load(flags={}, environ={}),
            SigningKey(bytes(32)),
        )
        if had_it:
            target.write_bytes(content)
            publish(node.store, target)
            target.unlink()
        request = PullRequest(
            oid=oid_of(content),
            target=target,
            name="model",
            size=len(content),
            sources=Sources(origins=(url,)),
        )
        reading, came, was_early = Reading(node, request), bytearray(), False
        while size := await reading.wait(len(came)):
            was_early = was_early or not target.exists()
            came += reading.read(len(came), size)
        await reading.close()
        await node.close()
        return bytes(came), was_early

    with plain_origin({"/model": content}) as origin:
        origin.limiter = RateLimiter(8 * MIB)
        reach.name([origin.url("/model")])
        assert asyncio.run(read(origin.url("/model"))) == (content, True)


SERVER = """
import sys, time
sys.path[:0] = {path!r}
from adversaries import plain_origin
from megalfs.engine.net.limiter import RateLimiter
with plain_origin({{"/model": open("model", "rb").read()}}, host="0.0.0.0", port=8000) as origin:
    origin.limiter = RateLimiter({rate})
    print("serves", flush=True)
    while True:
        time.sleep(0.1)
        print("sent", origin.sent, flush=True)
"""


def test_machines_of_a_lan_find_each_other_at_an_origin(lan: Lan) -> None:
    """The web server is the only source that the pulls name."""
    content = random.Random(5).randbytes(16 * MIB)
    web = lan["web"]
    (web.home / "model").write_bytes(content)
    (web.home / "serve.py").write_text(SERVER.format(path=sys.path, rate=RATE / 3))
    machines = [lan["ann"], lan["bob"]]
    serving = web.start("python serve.py", until="serves")
    link = f"megalfs:{oid_of(content)},name=model,size={len(content)}"
    pulls = [each.start(f"megalfs pull {link} --origin http://web:8000/model") for each in machines]
    for machine, pulling in zip(machines, pulls, strict=True):
        assert pulling.wait().code == 0, pulling.err
        assert (machine.home / "model").read_bytes() == content
    sent = int(serving.out.split()[-1])
    assert sent <= 1.6 * len(content)  # LAN discovery takes a second or two


def test_a_closing_pull_offers_only_written_pieces(tmp_path: Path) -> None:
    """Pieces that arrive while a pull ends are not written, and must not be marked as held."""
    content = random.Random(6).randbytes(48 * MIB)

    async def leave(origin: Origin) -> None:
        url = origin.url("/model")
        node = PeerNode(
            Store(Root.open(tmp_path / "root", create=True)),
            load(flags={}, environ={}),
            SigningKey(bytes(32)),
        )
        sources = Sources(origins=(url,))
        request = PullRequest(
            oid=oid_of(content), target=tmp_path / "got.bin", name="model", size=len(content), sources=sources
        )
        reading = Reading(node, request)
        await reading.wait(0)
        attempt = reading._pull._attempt
        assert attempt is not None
        closing = asyncio.create_task(reading.close())
        while not attempt._sink.is_closed():  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(0)
        sent = origin.sent

        def has_come() -> bool:
            threads = {thread.name for thread in threading.enumerate()}
            return origin.sent > sent + MIB or "megalfs-origin" not in threads

        wait_until(has_come, "more bytes or the reader's end")  # the loop stands still, as on a busy machine
        await closing
        written = attempt.partial.path.read_bytes()
        for run in attempt.driver.swarm.have.runs():
            start, length = attempt.manifest.run_extent(*run)
            assert written[start : start + length] == content[start : start + length]
        await node.close()

    with plain_origin({"/model": content}) as origin:
        origin.limiter = RateLimiter(40 * MIB)
        reach.name([origin.url("/model")])
        asyncio.run(leave(origin))


@pytest.mark.parametrize(("size", "is_one_range"), [(16 * MIB, True), (16 * MIB + 1, False)])
def test_a_lone_node_reads_a_short_blob_with_one_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, is_one_range: bool
) -> None:
    """No neighbour appears. The pull waits neither for its next tick, nor for late answers, nor for other pulls."""
    monkeypatch.setattr("megalfs.engine.net.lan.FIRST_ANSWER_S", 3600.0)
    monkeypatch.setattr("megalfs.engine.pull.blob.attempt.ORIGIN_PATIENCE_S", 3600.0)
    monkeypatch.setattr("megalfs.engine.pull.blob.attempt.FIND_BYTES_PER_S", 1)
    monkeypatch.setattr("megalfs.engine.pull.blob.blob.TICK_S", 3600.0)
    monkeypatch.setattr("megalfs.engine.net.lan.Neighbours.announce", Mock())
    monkeypatch.setattr("megalfs.engine.net.lan.Lan.browse", AsyncMock())
    content = random.Random(1).randbytes(size)
    link, options = (
        f"megalfs:{oid_of(content)},size={size}",
        {"listen": "127.0.0.1:0", "root": tmp_path / "root"},
    )

    async def run(url: str) -> None:
        async with asyncio.timeout(60):
            await megalfs.pull_async(link, tmp_path / "got", origin=url, discover=True, **options)

    with plain_origin({"/model": content}) as origin:
        asyncio.run(run(origin.url("/model")))
    assert (tmp_path / "got").read_bytes() == content
    assert (len(origin.asked) == 1) is is_one_range
