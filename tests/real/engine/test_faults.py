"""Peer faults, disk faults and interrupts: each pull succeeds, or ends with one clear line and its code."""

import asyncio
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from adversaries import (
    MIB,
    Stage,
    error_of,
    litter,
    make_model,
    manifest_of,
    oid_of,
    plain_origin,
    pull,
    pulled,
    serve_bad_disk,
    serve_liar,
    serve_odd,
)
from nodes import publish, running, url
from processes import RUN_S_MAX, Megalfs, Running, wait_until
from proxy import proxy

import megalfs
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.net import reach
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.pull.blob.ranges import Ranges
from megalfs.engine.swarm import peers
from megalfs.errors import TemporaryError


@dataclass(frozen=True)
class Scene:
    """A model with an honest seeder, a rate-limited seeder, and a peer that sends only wrong bytes."""

    stage: Stage
    model: Path
    content: bytes
    true: Manifest
    oid: str
    seeder: Running
    slow: Running
    liar: Running


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    directory = tmp_path_factory.mktemp("faults")
    stage = Stage(directory)
    model = make_model(directory, size=12 * MIB)
    content, true = model.read_bytes(), manifest_of(model)
    seeder = stage.node("seeder").seed(model)
    slow = stage.node("slow").serve("seed", model, "--limit-up", "2M")
    liar = serve_liar(stage.node("liar"), model, true)
    yield Scene(stage, model, content, true, str(true.oid), seeder, slow, liar)
    stage.close()


def bytes_of(pulling: Running, field: str = "bytes_fetched") -> int:
    """A byte count from the last progress object of a running pull."""
    found = [int(str(record.get(field, 0))) for record in pulling.records]
    return found[-1] if found else 0


def start_pull(node: Megalfs, *argv: object) -> Running:
    """Starts a pull in the background."""
    return node.start("pull", *argv, "-o", "got.bin", "--no-discover", "--json")


def test_a_pull_survives_a_killed_a_lying_and_a_stalled_peer(scene: Scene) -> None:
    """`engine/swarm/core/test_sim_scenes.py` bounds the time that a stalled peer costs."""
    mortal = scene.stage.node("mortal").serve("seed", scene.model, "--limit-up", "2M")
    leecher = scene.stage.node("leecher", MEGALFS_MANIFEST_SWITCH_S="600")  # a stall would outlast the test
    with (
        proxy(scene.seeder.address, stall_after=MIB) as stalled,
        proxy(mortal.address, stall_after=4 * MIB) as dying,  # the pull cannot end before the liar has sent
        proxy(scene.slow.address, stall_after=4 * MIB) as lasting,
    ):
        addresses = [dying.address, scene.liar.address, stalled.address, lasting.address]
        pulling = start_pull(leecher, scene.oid, *(part for each in addresses for part in ("--peer", each)))
        wait_until(lambda: bytes_of(pulling) > MIB, "some bytes")
        mortal.kill()
        dying.cut_after = 0
        wait_until(lambda: f"{scene.liar.address} sent wrong bytes" in pulling.err, "the liar is caught")
        lasting.stall_after = None
        done = pulling.wait()
    assert done.code == 0, done.err
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    rejected = done.records[-1]["rejected"]
    assert set(rejected) == {scene.liar.address}  # type: ignore[call-overload]
    assert f"{scene.liar.address} sent" in done.err
    assert litter(leecher.directory) == []


@pytest.mark.parametrize("spoil", ["cut", "flip", "refused"])
def test_tampered_lanes_cost_time_and_no_peer_is_blamed(
    scene: Scene, spoil: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An on-path attacker. Lanes are sealed, since the two ends do not see each other as local.

    In the third case one end does, and opens a plain lane. That lane is refused, and the next one is sealed.
    """
    monkeypatch.setattr(peers, "machine_proof", lambda *_: os.urandom(32))
    if spoil == "refused":
        monkeypatch.setattr(peers.Peers, "_is_local", lambda *_: True)
    leecher = scene.stage.node("leecher")
    with proxy(scene.seeder.address) as between:
        between.spoil_lanes = spoil if spoil != "refused" else ""
        pulled_here = megalfs.pull(
            scene.oid, dest=leecher.directory / "got.bin", peer=between.address, root=leecher.root
        )
        assert (between.spoilt_count > 1) is (spoil != "refused")
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    assert pulled_here.tally.rejected == {}
    assert "is dropped" not in caplog.text


def test_a_peer_that_is_stalled_from_the_first_byte(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its handshake would outlast the test, so the pull ends only if it does not wait for this peer."""
    monkeypatch.setattr("megalfs.engine.net.peer.connection.HANDSHAKE_S_MAX", 3600.0)
    leecher = scene.stage.node("leecher")
    target = leecher.directory / "got.bin"

    async def run(*peers: str) -> None:
        async with asyncio.timeout(RUN_S_MAX):
            summary = await megalfs.pull_async(
                scene.oid, target, peer=peers, root=leecher.root, discover=False, wait_peers=3600
            )
        assert summary.tally.rejected == {}

    with proxy(scene.seeder.address, stall_after=0) as stalled:
        asyncio.run(run(stalled.address, scene.seeder.address))
    assert target.read_bytes() == scene.content


def test_only_liars(scene: Scene) -> None:
    leecher = scene.stage.node("leecher")
    other = serve_liar(scene.stage.node("liar too"), scene.model, scene.true)
    done = pull(leecher, scene.oid, "--peer", scene.liar.address, "--peer", other.address)
    error = error_of(done, 4)
    assert set(error["rejected"]) == {scene.liar.address, other.address}
    assert scene.liar.address in done.err
    assert not (leecher.directory / "got.bin").exists()


def test_a_peer_whose_proofs_are_false(scene: Scene) -> None:
    """The peer's bytes are right. If no other peer has them, they are streamed and proven as a whole."""
    liar = serve_odd(scene.stage.node("prover"), scene.model, scene.true, "send_false_proofs")
    for others in ((), ("--peer", scene.slow.address)):
        leecher = scene.stage.node("leecher")
        summary = pulled(leecher, scene.oid, "--peer", liar.address, *others)
        assert set(summary["rejected"]) == {liar.address}
        assert (leecher.directory / "got.bin").read_bytes() == scene.content


def test_disk_corruption_is_detected_by_the_seeder_or_the_leecher(scene: Scene) -> None:
    bad = serve_bad_disk(scene.stage.node("bad disk"), scene.model, scene.true)
    leecher = scene.stage.node("leecher")
    summary = pulled(leecher, scene.oid, "--peer", bad.address, "--peer", scene.slow.address)
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    # Both can happen: the seeder sends a short chunk unread, and then hashes a long one for its proof.
    assert set(summary["rejected"]) <= {bad.address}
    wait_until(lambda: bool(summary["rejected"]) or "is not served" in bad.err, "the damage is reported")


def test_a_peer_that_counts_in_chunks(scene: Scene) -> None:
    """It breaks the protocol, and is dropped."""
    old = serve_odd(scene.stage.node("old"), scene.model, scene.true, "count_chunks")
    leecher = scene.stage.node("leecher")
    done = pull(leecher, scene.oid, "--peer", old.address, "--peer", scene.slow.address)
    assert done.code == 0, done.err
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    (line,) = [line for line in done.err.splitlines() if "is dropped" in line]
    assert f"peer {old.address} is dropped" in line
    assert f"it counts {scene.true.chunk_count} pieces of {scene.oid}, not {scene.true.parts.count}" in line


def test_a_peer_that_takes_no_part_is_not_waited_for(scene: Scene) -> None:
    stage = scene.stage
    declining = serve_odd(stage.node("declining"), scene.model, scene.true, "decline")
    leecher = stage.node("leecher", MEGALFS_MANIFEST_SWITCH_S="600")  # a stall would outlast the test
    summary = pulled(leecher, scene.oid, "--peer", declining.address)
    assert (leecher.directory / "got.bin").read_bytes() == scene.content  # by HTTP, as a whole
    assert summary["rejected"] == {}


def test_no_peer(scene: Scene) -> None:
    leecher = scene.stage.node("leecher")
    error = error_of(pull(leecher, scene.oid, "--peer", "127.0.0.1:9", wait_s=3), 5)
    assert error["rejected"] == {}
    assert not (leecher.directory / "got.bin").exists()
    assert litter(leecher.directory) == []


@pytest.mark.parametrize("size", ["", ",size=5"])
def test_a_silent_peer_is_dialled_once(scene: Scene, size: str) -> None:
    """Each further request would cost another timeout."""
    with socket.create_server(("127.0.0.1", 0)) as mute:
        link = f"megalfs:{scene.oid}{size}"
        place = "{}:{}".format(*mute.getsockname())
        done = pull(scene.stage.node("leecher"), link, "--peer", place, wait_s=3)
        assert done.code == 5
        mute.setblocking(False)
        mute.accept()[0].close()
        with pytest.raises(BlockingIOError):
            mute.accept()


def test_a_blob_that_no_source_has_is_not_found(scene: Scene) -> None:
    leecher = scene.stage.node("leecher")
    with plain_origin({}) as origin:
        argv = ["1" * 64, "--peer", scene.seeder.address, "--origin", origin.url("/{oid}")]
        error_of(pull(leecher, *argv), 3)
    assert litter(leecher.directory) == []


def test_wrong_bytes_do_not_survive_a_resume(scene: Scene) -> None:
    """The first pull exits with 4. The second adds an honest peer, and its file has none of the wrong bytes."""
    leecher = scene.stage.node("leecher")
    error_of(pull(leecher, scene.oid, "--peer", scene.liar.address), 4)
    pulled(leecher, scene.oid, "--peer", scene.liar.address, "--peer", scene.seeder.address)
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    assert litter(leecher.directory) == []


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_a_signal_loses_nothing(scene: Scene, number: signal.Signals, code: int) -> None:
    leecher = scene.stage.node("leecher")
    with proxy(scene.slow.address, stall_after=8 * MIB) as held:  # the pull cannot end before the signal
        pulling = start_pull(leecher, scene.oid, "--peer", held.address)
        wait_until(lambda: bytes_of(pulling, "bytes_verified") > 2 * MIB, "some bytes")
        done = pulling.stop(number)
    assert done.code == code
    assert "Traceback" not in done.err
    assert len([line for line in done.err.splitlines() if line]) == 1, done.err
    assert not (leecher.directory / "got.bin").exists()
    verified = bytes_of(pulling, "bytes_verified")
    summary = pulled(leecher, scene.oid, "--peer", scene.seeder.address)
    assert summary["bytes_fetched"] <= len(scene.content) - 0.95 * verified
    assert (leecher.directory / "got.bin").read_bytes() == scene.content


# Disk full.


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 8 MiB."""
    where = tmp_path / "small"
    where.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(where)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("only root may mount a small file system here")
    yield where
    subprocess.run(["umount", "-l", str(where)], check=True)


def test_no_room_from_the_start(scene: Scene, small_disk: Path) -> None:
    leecher = scene.stage.node("leecher")
    argv = [scene.oid, "--peer", scene.seeder.address]
    error_of(pull(leecher, *argv, target=str(small_disk / "got.bin")), 6)
    assert not (small_disk / "got.bin").exists()
    subprocess.run(["mount", "-o", "remount,size=64m", str(small_disk)], check=True)
    pulled(leecher, *argv, target=str(small_disk / "got.bin"))
    assert (small_disk / "got.bin").read_bytes() == scene.content
    assert litter(small_disk) == []


def test_the_disk_fills_in_the_middle(scene: Scene, small_disk: Path) -> None:
    """The server sends no size, so the disk fills during the pull. The next pull resumes where it stopped."""
    leecher = scene.stage.node("leecher")
    target = str(small_disk / "got.bin")
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = "no size"
        argv = [scene.oid, "--origin", origin.url("/model")]
        error_of(pull(leecher, *argv, target=target), 6)
        assert not (small_disk / "got.bin").exists()
        subprocess.run(["mount", "-o", "remount,size=64m", str(small_disk)], check=True)
        summary = pulled(leecher, *argv, target=target)
    assert summary["bytes_fetched"] < len(scene.content) - 6 * MIB
    assert (small_disk / "got.bin").read_bytes() == scene.content
    assert litter(small_disk) == []


def test_a_directory_that_does_not_fit(scene: Scene, small_disk: Path) -> None:
    """Each file alone would fit. The directory is refused before the first byte, and nothing is left behind."""
    shards = scene.stage.node("publisher").directory / "shards"
    shards.mkdir()
    for number in range(3):
        (shards / f"{number}.bin").write_bytes(scene.content[: 7 * MIB // 2 + number])
    seeder = scene.stage.node("shards").seed(shards)
    done = pull(scene.stage.node("leecher"), seeder.link, "--peer", seeder.address, target=f"{small_disk}/")
    assert "no space for" in error_of(done, 6)["message"]
    assert {record["event"] for record in done.records} <= {"progress", "error"}
    assert list(small_disk.iterdir()) == []


def test_a_directory_that_cannot_be_made(scene: Scene) -> None:
    leecher = scene.stage.node("leecher")
    argv = [scene.oid, "--peer", scene.seeder.address]
    (leecher.directory / "nowhere").write_text("a file")
    assert "nowhere" in error_of(pull(leecher, *argv, target="nowhere/sub/got.bin"), 3)["message"]


def test_three_seeders_share_the_work_and_a_limit_is_kept(scene: Scene) -> None:
    """All three send, and the most limited peer stays within its limit.

    `engine/swarm/core/test_sim_scenes.py` shows that each peer's share follows its capacity.
    """
    limits = {"quick": "4M", "as quick": "4M", "narrow": "1M"}
    seeders = {
        name: scene.stage.node(name).serve("seed", scene.model, "--limit-up", limit)
        for name, limit in limits.items()
    }
    leecher = scene.stage.node("leecher")
    with ExitStack() as stack:
        # Two seeders cannot finish the pull while the third waits for a CPU.
        paths = {
            name: stack.enter_context(proxy(each.address, stall_after=5 * MIB))
            for name, each in seeders.items()
        }
        argv = [part for each in paths.values() for part in ("--peer", each.address)]
        pulling = start_pull(leecher, scene.oid, *argv)
        wait_until(lambda: all(each.passed > MIB // 2 for each in paths.values()), "all three send")
        for each in paths.values():
            each.stall_after = None
        done = pulling.wait()
    assert done.code == 0, done.err
    summary = done.records[-1]
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    given: dict[str, int] = summary["bytes_by_peer"]  # type: ignore[assignment]
    shares = {name: given.get(path.address, 0) for name, path in paths.items()}
    assert all(shares.values()), shares
    seconds = float(str(summary["seconds"]))
    assert shares["narrow"] <= 1e6 * (seconds + 1), "an idle limiter allows a burst of one second"


# A stop also works if it comes before there is a connection to cut.


@pytest.mark.parametrize("is_cut", [False, True])
def test_ranges_that_were_cut_send_no_request(tmp_path, is_cut):
    async def run():
        async with running(tmp_path / "root") as node:
            publish(node, tmp_path / "model", b"weights")
            reach.name([origin := f"{url(node)}/v1/file/{oid_of(b'weights')}"])
            with closing(Ranges(node, oid_of(b"weights"), 7, {origin: {}})) as ranges:
                if not is_cut:
                    assert await in_daemon_thread(ranges.read, 1, 5) == b"eight"
                    return
                ranges.cut()
                with pytest.raises(TemporaryError, match="the pull has ended"):
                    await in_daemon_thread(ranges.read, 1, 5)

    asyncio.run(run())
