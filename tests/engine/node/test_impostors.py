"""An attacker gains nothing by impersonation, as a man in the middle, or by exhausting connections."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from adversaries import MIB, Stage, make_model, manifest_of
from machines import Lan, lan
from processes import Megalfs, ask, free_port, wait_until
from proxy import proxy
from strangers import as_stranger, call
from warm import pid_of

import megalfs
from megalfs.engine.net import reach
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.tracker import TrackerAnnouncement
from megalfs.engine.swarm import peers
from megalfs.engine.swarm.announcer import ANNOUNCE
from megalfs.engine.swarm.questions import OFFERS, WantedBlob
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort

__all__ = ["lan"]

SILENT = """
import select, socket, time
held = [socket.create_connection(("{address}", 7427)) for _ in range(1200)]
ends = select.poll()
for each in held:
    ends.register(each, select.POLLIN)
open_count = len(held)
while open_count > 300:
    for number, _ in ends.poll():
        ends.unregister(number)
        open_count -= 1
print("most are closed", flush=True)
time.sleep(99)
"""


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    stage = Stage(tmp_path_factory.mktemp("impostors"))
    yield stage
    stage.close()


@pytest.fixture(scope="module")
def model(stage: Stage) -> Path:
    return make_model(stage.directory, size=8 * MIB)


def test_a_man_in_the_middle_reads_nothing(
    stage: Stage, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node allows one key. The machine with that key dials an attacker, which forwards every byte to the node."""
    monkeypatch.setattr(peers, "machine_proof", lambda *_: os.urandom(32))  # as between two machines
    listed = stage.node("listed")
    closed = Megalfs(
        stage.directory / "closed", environ={"MEGALFS_ALLOW_KEYS": listed.ok("auth", "init").out.strip()}
    )
    stage.nodes.append(closed)
    server, true = closed.seed(model), manifest_of(model)
    with proxy(server.address) as stranger:
        stranger.heard = bytearray()
        megalfs.pull(str(true.oid), listed.directory / "got.bin", peer=stranger.address, root=listed.root)
        assert (listed.directory / "got.bin").read_bytes() == model.read_bytes()
        assert len(stranger.heard) > true.size
        blocks = (model.read_bytes()[at : at + 64] for at in range(0, true.size, MIB))
        assert not any(block in stranger.heard for block in blocks)
        assert true.oid.raw not in stranger.heard
    with pytest.raises(MegalfsError):  # nor with the stranger's own key
        call(server.address, OFFERS, WantedBlob(true.oid.raw))
    assert ask(server.address, f"/v1/file/{true.oid}").status == 401


def test_a_forged_announcement_does_not_remove_a_seeder(stage: Stage, model: Path) -> None:
    """Any client can learn a node's instance. The attacker uses it to announce that the seeder leaves."""
    tracker = stage.node("tracker").serve("tracker")
    seeder = stage.node("seeder").serve("seed", model, "--tracker", f"http://{tracker.address}")
    oid = manifest_of(model).oid

    def known() -> list[dict[str, object]]:
        return list(ask(tracker.address, f"/v1/peers/{oid}").json()["peers"])

    wait_until(known, "the tracker knows the seeder")
    instance = bytes.fromhex(str(known()[0]["instance"]))
    for said in (
        TrackerAnnouncement(host="", port=6666, labels=Labels(), whole=oid.raw),
        TrackerAnnouncement(host="", port=6666, labels=Labels(), is_leaving=True),
    ):
        call(tracker.address, ANNOUNCE, said, instance=instance)
        assert seeder.ready["port"] in {each["port"] for each in known()}


def test_a_seeder_is_not_banned_for_an_impostors_errors(stage: Stage, model: Path) -> None:
    seeder, leecher, port = stage.node("honest").seed(model), stage.node("leecher"), free_port()
    places = [HostPort("127.0.0.1", each) for each in (int(str(seeder.ready["port"])), port)]
    reach.name(places)

    async def instance_of(node: PeerNode) -> bytes:
        return (await node.peers.connect(places[0].host, places[0].port)).hello.instance

    async def break_the_protocol(node: PeerNode) -> None:
        session = await node.peers.connect(places[1].host, places[1].port)
        session.control.connection.write(b"\xff" * 9)
        await session.closed.wait()

    instance = as_stranger(instance_of)
    pulling = leecher.start(
        "pull", manifest_of(model).oid, "--peer", seeder.address, "--listen", places[1], "--limit-down", "4M",
        "-o", "got.bin", "--no-discover", "--json",
    )  # fmt: skip
    wait_until(lambda: any(record.get("bytes_fetched") for record in pulling.records), "some bytes")
    os.kill(pid_of(seeder.process), signal.SIGSTOP)  # or the pull may end before the impostors reach it
    for number in range(2):
        as_stranger(break_the_protocol, key=SigningKey(bytes([number]) * 32), instance=instance)
    os.kill(pid_of(seeder.process), signal.SIGCONT)
    done = pulling.wait()
    assert done.code == 0, done.err
    dropped = [line for line in done.err.splitlines() if "is dropped" in line]
    assert len(dropped) == 2
    assert not any(seeder.address in line for line in dropped)


def test_a_thousand_idle_connections_do_not_block_other_clients(lan: Lan) -> None:
    """One machine opens more connections than the node has descriptors. The node keeps a share, briefly."""
    ann, bob, eve = lan["ann"], lan["bob"], lan["eve"]
    (ann.home / "model.bin").write_bytes(os.urandom(5_000_000))
    seeding = ann.start("prlimit --nofile=1024 megalfs seed model.bin", until="megalfs pull")
    (eve.home / "silent.py").write_text(SILENT.format(address=ann.address))
    eve.start("prlimit --nofile=4096 python silent.py", until="most are closed")
    bob.ok(seeding.err[seeding.err.rindex("megalfs pull ") :].splitlines()[0])
    assert (bob.home / "model.bin").read_bytes() == (ann.home / "model.bin").read_bytes()
