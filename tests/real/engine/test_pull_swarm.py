"""Leechers help each other, through trackers and even when unreachable. Also covers a pull's progress output."""

import itertools
import re
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from adversaries import MIB, Stage, litter, make_model
from processes import Done, Megalfs, Running, free_port, wait_until
from proxy import proxy

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.pull.job import Job, Jobs
from megalfs.engine.pull.targets import Wanted
from megalfs.errors import NotFoundError

RATE = "1500K"  # slow enough that a second process starts while the first still pulls, on a busy machine too
PROGRESS_KEYS = {"event", "bytes_total", "bytes_verified", "bytes_fetched", "bytes_reused"}
DONE_KEYS = {
    "event", "files", "bytes_fetched", "bytes_reused", "bytes_origin", "bytes_by_peer", "seconds", "rejected",
}  # fmt: skip


@dataclass(frozen=True)
class Scene:
    """A model on a limited seeder that a tracker knows."""

    stage: Stage
    content: bytes
    oid: str
    link: str
    seeder: Running
    quick: Running


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    directory = tmp_path_factory.mktemp("swarm")
    stage = Stage(directory)
    model = make_model(directory, size=8 * MIB)
    tracker = f"http://{stage.node('tracker').serve('tracker').address}"
    seeder = stage.node("seeder").serve("seed", model, "--limit-up", RATE, "--tracker", tracker)
    quick = stage.node("quick").seed(model)
    yield Scene(stage, model.read_bytes(), str(seeder.records[0]["oid"]), seeder.link, seeder, quick)
    stage.close()


def start(scene: Scene, node: Megalfs, *argv: object) -> Running:
    """A pull that runs beside others."""
    return node.start("pull", *argv, "-o", "got.bin", "--no-discover", "--json")


def finished(scene: Scene, node: Megalfs, pulling: Running) -> Done:
    """Waits for the pull, which must succeed."""
    done = pulling.wait()
    assert done.code == 0, done.err
    assert (node.directory / "got.bin").read_bytes() == scene.content
    assert litter(node.directory) == []
    return done


def check_help(scene: Scene, *, giver_argv: Sequence[object], taker_argv: Sequence[object]) -> None:
    """Runs two pulls. The taker must get over 1 MiB from the giver, while both still pull.

    Until then, the seeder's bytes stop at 5 MiB for the giver and at 2 MiB for the taker. Neither can end first.
    """
    nodes = [scene.stage.node(name) for name in ("giver", "taker")]
    with (
        proxy(scene.seeder.address, stall_after=5 * MIB) as wide,
        proxy(scene.seeder.address, stall_after=2 * MIB) as narrow,
    ):
        giver = start(scene, nodes[0], scene.oid, "--peer", wide.address, *giver_argv)
        taker = start(scene, nodes[1], scene.oid, "--peer", narrow.address, *taker_argv)
        wait_until(lambda: verified(taker) > narrow.passed + MIB, "the taker has pieces from the giver")
        wide.stall_after = narrow.stall_after = None
        finished(scene, nodes[0], giver)
        done = finished(scene, nodes[1], taker)
    by_peer: dict[str, int] = done.records[-1]["bytes_by_peer"]  # type: ignore[assignment]
    assert sum(count for name, count in by_peer.items() if name != narrow.address) > MIB


def test_leechers_that_meet_at_a_tracker_help_each_other(scene: Scene) -> None:
    tracker = scene.stage.node("meeting place").serve("tracker")  # the other one would reveal the seeder
    argv = ["--tracker", f"http://{tracker.address}", "--listen", "127.0.0.1:0", "--linger", "1"]
    check_help(scene, giver_argv=argv, taker_argv=argv)


def test_a_second_leecher_gets_pieces_from_the_first(scene: Scene) -> None:
    """The first still pulls; the second names it beside the seeder."""
    first = f"127.0.0.1:{free_port()}"
    check_help(scene, giver_argv=["--listen", first], taker_argv=["--peer", first])


def test_an_unreachable_leecher_serves_over_its_outgoing_connection(scene: Scene) -> None:
    """The first advertises a closed port. It dials the second, which gets pieces over that connection."""
    second = f"127.0.0.1:{free_port()}"
    hidden = ["--peer", second, "--advertise", f"127.0.0.1:{free_port()}"]
    check_help(scene, giver_argv=hidden, taker_argv=["--listen", second])


def test_two_leechers_that_never_meet(scene: Scene) -> None:
    """A run granted to one leecher cannot spread. The seeder must send it to the other, not the same one."""
    nodes = [scene.stage.node(f"apart {number}") for number in range(2)]
    pulls = [start(scene, node, scene.link, "--listen", "127.0.0.1:0") for node in nodes]
    for node, pulling in zip(nodes, pulls, strict=True):
        done = finished(scene, node, pulling)
        fetched = int(str(done.records[-1]["bytes_fetched"]))
        assert fetched < 1.5 * len(scene.content)


def verified(pulling: Running) -> int:
    """The verified bytes in the last complete progress object."""
    return max((int(str(r.get("bytes_verified", 0))) for r in pulling.records), default=0)


# The output of a pull.


def test_json_output_has_progress_and_a_summary(scene: Scene) -> None:
    """`cli/test_cli_ui.py` checks the pace and the flushes on a simulated clock."""
    node = scene.stage.node("json")
    done = finished(scene, node, start(scene, node, scene.link))
    progress = [record for record in done.records if record["event"] == "progress"]
    assert all(record.keys() >= PROGRESS_KEYS for record in progress)
    totals = [record["bytes_total"] for record in progress]
    assert set(itertools.dropwhile(lambda total: total == 0, totals)) == {len(scene.content)}
    last = done.records[-1]
    assert last.keys() >= DONE_KEYS
    by_peer: dict[str, int] = last["bytes_by_peer"]  # type: ignore[assignment]
    assert sum(by_peer.values()) == last["bytes_fetched"]
    assert set(by_peer) == {scene.seeder.address}


def test_piped_output_is_plain_lines_with_a_final_summary(scene: Scene) -> None:
    node = scene.stage.node("lines")
    done = node.ok("pull", scene.quick.link, "-o", "got.bin", "--no-discover")
    assert done.out == f"{node.directory / 'got.bin'}\n"
    lines = done.err.splitlines()
    assert all(line.startswith("megalfs: ") for line in lines)
    assert re.search(r"pulled 1 file, 8\.0 MiB in .*1 source, 0% origin, 0% reused", lines[-1])
    assert "\r" not in done.err
    assert "\x1b" not in done.err


def test_quiet_prints_nothing_to_stderr(scene: Scene) -> None:
    node = scene.stage.node("quiet")
    assert node.ok("pull", scene.quick.link, "-o", "got.bin", "--no-discover", "-q").err == ""


def test_a_pull_with_no_share_does_not_listen(scene: Scene) -> None:
    node, port = scene.stage.node("no share"), free_port()
    pulling = start(scene, node, scene.link, "--no-share", "--listen", f"127.0.0.1:{port}")
    wait_until(lambda: verified(pulling) > 0, "the pull has begun")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port)).close()
    finished(scene, node, pulling)


# The progress of a pull costs nothing for files that wait or have ended.


def test_a_snapshot_visits_only_running_jobs() -> None:
    each = [
        Job(Wanted(oid=Oid(bytes(32)), name=f"{n}", size=10), Path(), is_pointer=False) for n in range(1000)
    ]
    jobs = Jobs()
    each[0].done(10, Tally(bytes_reused=10))
    jobs.extend(each)
    for job in each[1:500]:
        job.done(10, Tally(by_peer={"peer": 10}))
    each[700].pull = Mock(snapshot=lambda: Snapshot(phase="fetching", bytes_total=10, bytes_verified=3))
    jobs.watch(each[700])
    now = jobs.snapshot()
    assert (now.name, now.phase, now.bytes_total, now.bytes_verified) == ("700", "fetching", 10_000, 5003)
    assert (now.bytes_fetched, now.bytes_reused) == (4990, 10)
    with patch.object(Job, "snapshot", autospec=True, side_effect=Job.snapshot) as visits:
        assert jobs.snapshot() == now
    assert visits.call_count == 1

    each[500].error = NotFoundError("gone")
    for job in each[501:]:
        job.done(10, Tally())
    now = jobs.snapshot()
    assert (now.phase, now.bytes_total, now.bytes_verified) == ("done", 10_000, 9990)
