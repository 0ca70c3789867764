"""Lanes with encoded blocks: bytes arrive unchanged, and a sender stops encoding when that is slower."""

from __future__ import annotations

import os
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.peer.encoded import ALWAYS_BYTES_S, TRIAL_BYTES, TRIALS_OF_BETTER, EncodedLane, Trials
from megalfs.engine.net.peer.lanes import Lane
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
