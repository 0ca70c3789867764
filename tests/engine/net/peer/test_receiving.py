"""When a lane wakes, and when it reports what it has verified."""

import io
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest
from blake3 import blake3

from megalfs.engine.chunk.growing import PIECE_BYTES_SMALL, Growing
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import sockets
from megalfs.engine.net.peer import sinks
from megalfs.engine.net.peer.lanes import SealedLane
from megalfs.engine.net.peer.sealed import Bulk, Mode, Ticket
from megalfs.engine.net.peer.sinks import GranuleBuffer, LaneReporter, Receiver
from megalfs.engine.net.sockets import (
    NOTSENT_LOWAT_BYTES,
    TCP_NOTSENT_LOWAT,
    SocketOptions,
    longer_send_queue,
    tune,
)
from megalfs.engine.net.web import transports
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import TemporaryError

NEVER_S = 600.0


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        yield sender, receiver


def test_a_wait_ends_only_when_all_bytes_are_there(ends) -> None:
    sender, receiver = ends
    sender.sendall(bytes(1000))
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(sockets.wait_for_bytes, receiver, 20_000, NEVER_S)
        with pytest.raises(TimeoutError):
            waiting.result(0.1)
        sender.sendall(bytes(19_000))
        waiting.result(60)
    assert receiver.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1


@pytest.mark.parametrize("end", ["peer", "abort"])
def test_a_wait_ends_with_the_connection(ends, end: str) -> None:
    sender, receiver = ends
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(sockets.wait_for_bytes, receiver, 20_000, NEVER_S)
        sender.close() if end == "peer" else sockets.abort(receiver)
        waiting.result(60)


def test_a_read_from_a_slow_server_returns_the_bytes_that_have_come(ends, monkeypatch) -> None:
    sender, receiver = ends
    monkeypatch.setattr(transports, "GATHER_S", 0.01)
    receiver.settimeout(60)
    sender.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 9000000\r\n\r\n")
    with transports._Response(receiver) as response:
        response.begin()
        sender.sendall(b"abc")
        assert sockets.wait_for_bytes(receiver, 3, NEVER_S)
        block = bytearray(4 << 20)
        assert block[: response.readinto(block)] == b"abc"


def test_a_silent_peer_is_reported_as_no_progress(ends, monkeypatch) -> None:
    sender, receiver = ends
    monkeypatch.setattr(sockets, "RECEIVE_TIMEOUT_S", 0.01)
    sockets.set_receive_timeout(receiver)
    heard, view = [], memoryview(bytearray(2))
    sockets.receive_exactly(receiver, view, lambda count: (heard.append(count), sender.send(b"ok")))
    assert (heard[0], bytes(view)) == (0, b"ok")


def test_a_sealed_lane_reads_across_its_blocks(ends) -> None:
    ticket = Ticket(Bulk.FROM_DIALLER, Mode.SEALED, 1, 1)
    sender, receiver = (SealedLane(end, bytes(32), ticket, sends=end is ends[0]) for end in ends)
    sender.open()
    receiver.open()
    for block in (b"abcde", b"fg", b"hijkl", b"mno", b""):
        sender.send(block, is_last=True)
    read = [bytes(receiver.read(memoryview(bytearray(size)))) for size in (2, 3, 4, 5, 1)]
    assert read == [b"ab", b"cde", b"fghi", b"jklmn", b"o"]
    with pytest.raises(TemporaryError, match="ended a lane"):
        receiver.read(memoryview(bytearray(1)))


def reports_of(
    count: int, monkeypatch, *, piece_s: float, at_third=lambda progressed: None, is_alone=False
) -> list[tuple]:
    """Receives a run of pieces from an origin, each of which takes `piece_s`."""
    clock, heard, filled = [0.0], [], []
    monkeypatch.setattr(sinks, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    growing = Growing.of(Oid(bytes(32)), 64 * PIECE_BYTES_SMALL, SigningKey(bytes(32)))
    sink = SimpleNamespace(manifest=growing, write_pieces=lambda *_: None)

    def fill(view, progressed) -> None:
        clock[0] += piece_s * len(view) / PIECE_BYTES_SMALL
        filled.append(view.nbytes)
        if len(filled) == 3:
            at_third(progressed)

    def hear(kind: str):
        return lambda _, *what: heard.append((kind, *what))

    buffer = GranuleBuffer()
    receiver = Receiver(
        buffer, LaneReporter(hear("last"), hear("corrupt"), hear("bytes"), hear("early"), lambda: is_alone)
    )
    try:
        receiver.receive(fill, sink, 10, count, has_proofs=False)
    except TemporaryError:
        heard.append(("broke",))
    finally:
        buffer.close()
    return heard


def test_a_short_run_is_reported_whole(monkeypatch) -> None:
    assert reports_of(4, monkeypatch, piece_s=0.1) == [("last", 10, 4)]


def test_a_slow_run_is_reported_in_parts(monkeypatch) -> None:
    assert reports_of(4, monkeypatch, piece_s=0.3) == [("early", 10, 2), ("last", 12, 2)]


def test_a_long_run_is_reported_while_it_arrives(monkeypatch) -> None:
    early = [("early", piece, 1) for piece in range(10, 19)]
    assert reports_of(10, monkeypatch, piece_s=0.1) == [*early, ("last", 19, 1)]


def test_pieces_arrive_in_larger_granules_on_a_fast_link(monkeypatch) -> None:
    assert [count for _, _, count in reports_of(23, monkeypatch, piece_s=0.004)] == [3, 4, 8, 8]


@pytest.mark.parametrize(("lanes", "pieces"), [(1, 16), (4, 16), (8, 8), (16, 4), (64, 4)])
def test_granules_grow_further_while_no_peer_waits_and_few_lanes_read(monkeypatch, lanes, pieces) -> None:
    monkeypatch.setattr(sinks, "_lone_buffers", others := set(range(lanes - 1)))
    heard = reports_of(47, monkeypatch, piece_s=0.004, is_alone=True)
    assert max(count for _, _, count in heard) == pieces
    assert len(others) == lanes - 1


def test_granules_shrink_again_when_they_take_too_long(monkeypatch) -> None:
    assert [count for _, _, count in reports_of(15, monkeypatch, piece_s=0.015)] == [1, 2, 4, 2, 4, 2]


@pytest.mark.parametrize("wrong", [None, 1, 2, 5])
def test_each_piece_of_a_granule_must_match_its_own_claim(monkeypatch, wrong) -> None:
    monkeypatch.setattr(sinks, "GRANULE_S", NEVER_S)
    pieces = [bytes([number]) * PIECE_BYTES_SMALL for number in range(6)] + [b"the short last piece"]
    theirs, ours = (
        Growing.of(Oid(bytes(32)), sum(map(len, pieces)), SigningKey(bytes([k]) * 32)) for k in (1, 2)
    )
    claims = [theirs.sign(number, blake3(piece).digest()) for number, piece in enumerate(pieces)]
    sent = [piece[:-1] + b"!" if number == wrong else piece for number, piece in enumerate(pieces)]
    stream, file, corrupt = io.BytesIO(b"".join(claims + sent)), io.BytesIO(), []
    sink = SimpleNamespace(
        manifest=ours,
        write_pieces=lambda run, view, _: (file.seek(run.first * PIECE_BYTES_SMALL), file.write(view)),
    )
    reporter = LaneReporter(lambda *_: None, lambda _, bad: corrupt.extend(bad), lambda *_: None)
    with closing(GranuleBuffer()) as buffer:
        is_whole = Receiver(buffer, reporter).receive(lambda view, _: stream.readinto(view), sink, 0, 7)
    assert (is_whole, corrupt) == ((True, []) if wrong is None else (False, [wrong]))
    assert file.getvalue() == b"".join(pieces[: {None: 7, 1: 1, 2: 1, 5: 3}[wrong]])


def test_pieces_are_reported_when_their_peer_stalls(monkeypatch) -> None:
    heard = reports_of(4, monkeypatch, piece_s=0.1, at_third=lambda progressed: progressed(0))
    assert heard == [("early", 10, 2), ("last", 12, 2)]


def test_pieces_are_reported_when_their_lane_breaks(monkeypatch) -> None:
    def break_(_) -> None:
        raise TemporaryError("cut")

    assert reports_of(4, monkeypatch, piece_s=0.1, at_third=break_) == [("last", 10, 2), ("broke",)]


# The unsent queue of a lane grows for long runs only.


@pytest.mark.parametrize(
    ("run_bytes", "unsent_bytes"), [(1 << 20, NOTSENT_LOWAT_BYTES), (16 << 20, 2 << 20), (1 << 40, 4 << 20)]
)
def test_the_queue_follows_the_run_and_shrinks_afterwards(run_bytes, unsent_bytes):
    with socket.socket() as sock:
        tune(sock, SocketOptions())
        with longer_send_queue(sock, run_bytes):
            assert sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == unsent_bytes
        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == NOTSENT_LOWAT_BYTES
