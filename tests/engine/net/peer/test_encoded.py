"""Lanes with encoded blocks: bytes arrive unchanged, and a sender stops encoding when that is slower."""

import io
import os
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.peer.encoded import (
    ALWAYS_BYTES_S,
    TRIAL_BYTES,
    TRIALS_OF_BETTER,
    UNTRIED_BYTES,
    EncodedLane,
    Trials,
)
from megalfs.engine.net.peer.lanes import Lane, ReceiveLane, SendLane
from megalfs.engine.net.peer.sinks import LaneReporter
from megalfs.errors import RemoteProtocolError

MIB = 1 << 20


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, EncodedLane]]:
    """A socket to write to, and the lane that reads it."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours, EncodedLane(Lane(theirs), encodes=False)


def weights(size: int) -> bytes:
    values = np.random.default_rng(4).normal(0, 0.05, size // 2).astype("<f4")
    return (values.view("<u4") >> 16).astype("<u2").tobytes()


def test_bytes_arrive_unchanged(ends: tuple[socket.socket, EncodedLane], tmp_path: Path) -> None:
    """Weights and other bytes, read in portions that ignore block boundaries."""
    ours, receiver = ends
    content = weights(MIB) + os.urandom(300_001) + weights(70_000)
    path = tmp_path / "file"
    path.write_bytes(content)
    sender = EncodedLane(Lane(ours), encodes=True)

    def send() -> None:
        with path.open("rb") as file:
            at = 0
            sender.send(b"head")
            while at < len(content):
                at += sender.send_file(file.fileno(), at, len(content) - at)
            assert sender.send_file(file.fileno(), at, 1) == 0

    thread = threading.Thread(target=send)
    thread.start()
    got = bytearray(4 + len(content))
    at, portions = 0, iter((4, 1, 192 << 10, 5, 400_000, 7, len(got)))
    while at < len(got):
        part = memoryview(got)[at:][: next(portions)]
        receiver.fill(part)
        at += len(part)
    thread.join()
    assert got == b"head" + content
    assert receiver.bytes_saved == sender.bytes_saved
    assert 0.3 * MIB < sender.bytes_saved < 0.4 * MIB


class SameOffsets:
    """One base, with every byte at its offset in the blob."""

    def __init__(self, content: bytes, *, is_public: bool = True) -> None:
        self.content, self.is_public, self.bytes_read = content, is_public, 0

    def find(self, _fd: int, offset: int, size: int) -> tuple[int, tuple[Oid, int] | None]:
        return size, (Oid(bytes(32)), offset)

    def read(self, _oid: Oid, offset: int, view: memoryview) -> bool:
        view[:] = self.content[offset : offset + len(view)]
        self.bytes_read += len(view)
        return True


def on_the_wire(
    path: Path, content: bytes, bases: SameOffsets | None, *, is_exposed: bool, is_long: bool = False
) -> bytes:
    """What a lane sends for a file. Checks that the file arrives."""
    path.write_bytes(content)

    class Recorded(Lane):
        def send(self, octets: bytes | memoryview, **_: bool) -> None:
            wire.write(octets)

        def send_file(self, fd: int, offset: int, size: int) -> int:
            return wire.write(os.pread(fd, min(size, 99_999), offset))

        def fill(self, view: memoryview, _progressed: object = None) -> None:
            assert wire.readinto(view) == len(view)

    with socket.socket() as unused, path.open("rb") as file:
        wire, at = io.BytesIO(), 0
        lane = EncodedLane(Recorded(unused, is_exposed=is_exposed), encodes=True)
        lane.is_long = is_long
        while at < len(content):
            at += lane.send_file(file.fileno(), at, len(content) - at, bases)
        wire.seek(0)
        lane.bases = bases and SameOffsets(bases.content)
        lane.fill(memoryview(arrived := bytearray(len(content))))
    assert arrived == content
    return wire.getvalue()


def stepped(content: bytes) -> bytes:
    moved = np.frombuffer(content, "<u2").copy()
    moved[::100] ^= 1
    return moved.tobytes()


@pytest.mark.parametrize("is_public", [True, False])
def test_an_exposed_lane_uses_only_public_bases(tmp_path: Path, is_public: bool) -> None:
    bases = SameOffsets(old := weights(5 * MIB), is_public=is_public)
    sent = on_the_wire(tmp_path / "f", stepped(old), bases, is_exposed=True)
    assert len(sent) < 0.02 * len(old) if is_public else (len(sent), bases.bytes_read) == (len(old) + 16, 0)


def test_a_sender_stops_trying_a_useless_base_until_it_helps_again(tmp_path: Path) -> None:
    """A checkpoint has an optimizer's states before its weights."""
    old = weights(13 * MIB)
    states, bases = old[MIB:], SameOffsets(old)
    sent = on_the_wire(tmp_path / "f", states + stepped(old[-MIB:]), bases, is_exposed=False)
    assert bases.bytes_read < 3 * MIB
    assert len(sent) < 0.67 * len(states) + 0.1 * MIB


def test_a_long_run_has_long_differences(tmp_path: Path) -> None:
    bases = SameOffsets(old := weights(2 * MIB))
    sent = on_the_wire(tmp_path / "f", stepped(old), bases, is_exposed=False, is_long=True)
    assert struct.unpack_from(">I", sent) == (1 << 31 | MIB,)
    assert len(sent) < 0.02 * len(old)


@pytest.mark.parametrize(("is_long", "encoded_mib"), [(True, 2), (False, 10)])
def test_only_a_long_run_skips_bytes_after_an_incompressible_block(
    tmp_path: Path, is_long: bool, encoded_mib: int
) -> None:
    content = os.urandom(MIB) + weights(MIB) * (UNTRIED_BYTES // MIB + 2)
    sent = on_the_wire(tmp_path / "f", content, None, is_exposed=False, is_long=is_long)
    assert 0.3 < (len(content) - len(sent)) / (encoded_mib * MIB) < 0.4


@pytest.mark.parametrize(
    ("size", "sent"),
    [(5, 6), (1 << 30, 9), (9, 0), (9, 3)],
    ids=["more than its size", "too much", "nothing", "no encoding"],
)
def test_a_malformed_block_is_a_protocol_error(
    ends: tuple[socket.socket, EncodedLane], size: int, sent: int
) -> None:
    ours, receiver = ends
    ours.sendall(struct.pack(">II", size, sent) + b"\x0f" * 100)
    with pytest.raises(RemoteProtocolError):
        receiver.fill(memoryview(bytearray(9)))


def test_limits_count_what_the_link_carries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Encoding saved a third of one second's bytes."""
    monkeypatch.setattr("megalfs.engine.net.limiter.time", SimpleNamespace(monotonic=lambda: 0.0))
    limiter = RateLimiter(3e6)
    limiter.debt_s(3_000_000)
    limiter.give_back(1_000_000)
    assert 0.5 < limiter.debt_s(0) <= 2 / 3


@pytest.mark.parametrize("is_similar", [True, False])
def test_a_limited_difference_waits_as_long_as_its_bytes_on_the_link_take(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_similar: bool
) -> None:
    """At both ends, on a clock that only their waits advance."""
    rate, waits = 200_000, list[float]()
    monkeypatch.setattr("megalfs.engine.net.limiter.time", SimpleNamespace(monotonic=lambda: sum(waits)))
    bases = SameOffsets(old := weights(8 * MIB))
    (tmp_path / "f").write_bytes(content := stepped(old) if is_similar else os.urandom(len(old)))
    wire = io.BytesIO()
    link = Mock(is_exposed=False, send=lambda octets, **_: wire.write(octets))
    link.fill = lambda view, _: wire.readinto(view)
    link.read = lambda view, _: view[: wire.readinto(view)]
    link.send_file = lambda fd, offset, size: wire.write(os.pread(fd, size, offset))

    sender = SendLane(EncodedLane(link, encodes=True), Mock(), limiter=RateLimiter(rate), closed=Mock())
    sender._stopping = Mock(wait=waits.append)
    with (tmp_path / "f").open("rb") as file:
        sender._send_file(Mock(offset=0, size=len(content), bases=bases), file.fileno())
    due_s = pytest.approx(wire.tell() / rate, rel=0.15, abs=0.2)
    assert sum(waits) == due_s

    waits.clear()
    wire.seek(0)
    lane = EncodedLane(link, encodes=False)
    lane.bases = bases
    calls = dict.fromkeys(("sink_of", "bases_of", "arriving", "saved", "misled", "closed"), Mock())
    progress = LaneReporter(**dict.fromkeys(LaneReporter.__struct_fields__, Mock()))
    receiver = ReceiveLane(lane, progress=progress, limiter=RateLimiter(rate), **calls)
    receiver._stopping = sender._stopping
    for _ in range(len(content) // MIB):
        receiver._fill(Mock(), memoryview(bytearray(MIB)), Mock())
    assert sum(waits) == due_s


def play(trials: Trials, encoded_s: float, plain_s: float, count: int, *, share: float = 0.66) -> list[bool]:
    """Runs `count` trials on a lane with the given durations. Returns whether each was encoded."""
    said = []
    for _ in range(count):
        said.append(trials.is_on)
        sent = round(TRIAL_BYTES * share) if trials.is_on else TRIAL_BYTES
        trials.took(encoded_s if trials.is_on else plain_s, size=TRIAL_BYTES, sent=sent)
    return said


def test_a_sender_encodes_where_the_link_is_the_limit() -> None:
    slow_s = TRIAL_BYTES / ALWAYS_BYTES_S
    assert all(play(Trials(), slow_s, slow_s, 50)), "always up to 2.5 Gbit/s"
    is_core = play(Trials(), slow_s / 4, slow_s / 5, 64)
    assert is_core.count(True) == 1 + 64 // (TRIALS_OF_BETTER + 1) - 1, "tried now and then"
    is_link = play(Trials(), slow_s / 5, slow_s / 4, 64)
    assert is_link.count(False) == 64 // (TRIALS_OF_BETTER + 1)
    trials = Trials()
    play(trials, slow_s / 4, slow_s / 5, 5)
    assert not trials.is_on
    play(trials, slow_s, 2 * slow_s, 1)
    assert trials.is_on, "the link has become slow"


def test_a_trial_without_the_base_costs_little() -> None:
    assert all(play(Trials(always_bytes_s=0), 0.01, 1.0, 50, share=0.01)), "a training step needs no trial"
    trials = Trials(always_bytes_s=0)
    play(trials, 0.1, 1.0, 1, share=0.1)
    assert not trials.is_on
    trials.took(0.11, size=4 * MIB, sent=3 * MIB)
    assert trials.is_on, "the trial has lost already"
