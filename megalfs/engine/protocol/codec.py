"""Encodes messages as frames: u32 length of the rest, u8 type, payload. All numbers are big-endian.

A `Decoder` turns arbitrarily split bytes into messages. It checks every length before use, and requires that each
payload is consumed exactly. Hostile input raises only `RemoteProtocolError`, and the decoder then stays in error.
Unknown types are skipped, so a later version may add types.
"""

import struct
from collections.abc import Callable
from functools import lru_cache
from typing import assert_never

from msgspec.structs import replace

from megalfs.engine.formats.ids import DIGEST_BYTES, ManifestId, Oid
from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.messages import (
    Answer,
    Call,
    CancelRequest,
    Credit,
    Data,
    EndLane,
    Expecting,
    Granting,
    HaveAll,
    HaveBases,
    HaveRuns,
    Hello,
    Join,
    Leave,
    Message,
    OpenData,
    OriginReport,
    OriginState,
    PeerAddress,
    PeerExchange,
    Ping,
    Pong,
    Refuse,
    Reject,
    RejectReason,
    Request,
    Widen,
)
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.width import LANES_MAX, WIDTH_MAX
from megalfs.errors import LocalProtocolError, RemoteProtocolError

FRAME_BYTES_MAX = 1 << 20
CALL_BYTES_MAX = FRAME_BYTES_MAX - 512  # of the body of a call or an answer
HAVE_RUNS_MAX = 8192  # 64 KiB; 140 GB in runs of 16 MiB are 8,400
PEERS_MAX = 50  # as many as one tracker answer
OPEN_DATA_MAX = 16
BASES_MAX = 256
TEXT_BYTES_MAX = 253  # the longest DNS name
CREDIT_MAX = 1024
INSTANCE_BYTES = 16
MACHINE_BYTES = 32
SECRET_BYTES = 32
PIECES_MAX = (1 << 32) - 1

_HEAD = struct.Struct(">IB")
_RUN = struct.Struct(">II")
_U16 = struct.Struct(">H")
_U32 = struct.Struct(">I")
_U64 = struct.Struct(">Q")
_DATA = struct.Struct(">IIQ")
_REJECT = struct.Struct(">IIB")
_ORIGIN = struct.Struct(">BQ")
_RATE_BITS = 40  # the higher bits hold the turn

DATA_FRAME_BYTES = _HEAD.size + DIGEST_BYTES + _DATA.size
"""Length of a whole `Data` frame: a data connection may read exactly this much, then the raw bytes."""

_HELLO, _JOIN, _LEAVE, _HAVE_RUNS, _HAVE_ALL, _GRANTING = range(1, 7)
_REQUEST, _CANCEL, _REJECT_TYPE, _CREDIT, _OPEN_DATA, _PEERS, _PING, _PONG, _DATA_TYPE, _EXPECTING = range(
    8, 18
)
_ORIGIN_TYPE, _CALL, _ANSWER, _REFUSE, _HAVE_BASES, _WIDEN, _END_LANE = range(18, 25)


def encode(message: Message) -> bytes:
    """One whole frame.

    Raises:
        LocalProtocolError: the message is longer than the protocol allows.
    """
    kind, payload = _payload(message)
    if 1 + len(payload) > FRAME_BYTES_MAX:
        raise LocalProtocolError(f"{type(message).__name__} of {len(payload)} bytes does not fit in a frame")
    return _HEAD.pack(1 + len(payload), kind) + payload


def _payload(message: Message) -> tuple[int, bytes]:  # noqa: PLR0911, PLR0912 - one arm per message reads best
    match message:
        case HaveRuns(manifest, runs):
            return _HAVE_RUNS, manifest.raw + _pack_runs(runs)
        case Request(manifest, first, count):
            return _REQUEST, manifest.raw + _RUN.pack(first, count)
        case Data(manifest, first, count, size):
            return _DATA_TYPE, manifest.raw + _DATA.pack(first, count, size)
        case Credit(manifest, count):
            return _CREDIT, manifest.raw + _U32.pack(count)
        case CancelRequest(manifest, first, count):
            return _CANCEL, manifest.raw + _RUN.pack(first, count)
        case Reject(manifest, first, count, reason):
            return _REJECT_TYPE, manifest.raw + _REJECT.pack(first, count, reason)
        case HaveAll(manifest):
            return _HAVE_ALL, manifest.raw
        case Granting(manifest):
            return _GRANTING, manifest.raw
        case Expecting(manifest, runs):
            return _EXPECTING, manifest.raw + _pack_runs(runs)
        case OriginReport(manifest, state, rate, turn):
            return _ORIGIN_TYPE, manifest.raw + _ORIGIN.pack(state, turn << _RATE_BITS | rate)
        case Join(manifest, oid, piece_count, is_seeder):
            return _JOIN, manifest.raw + oid.raw + _U32.pack(piece_count) + bytes([is_seeder])
        case Leave(manifest):
            return _LEAVE, manifest.raw
        case Hello():
            return _HELLO, _pack_hello(message)
        case OpenData(count):
            return _OPEN_DATA, bytes([count])
        case Widen(lanes, width, grant_width):
            return _WIDEN, bytes([lanes, width, grant_width])
        case EndLane(count, is_broken):
            return _END_LANE, _U64.pack(count) + bytes([is_broken])
        case PeerExchange(manifest, peers):
            return _PEERS, manifest.raw + _pack_peers(peers)
        case HaveBases(manifest, oids):
            return _HAVE_BASES, manifest.raw + b"".join([oid.raw for oid in oids])
        case Ping(nonce):
            return _PING, _U64.pack(nonce)
        case Pong(nonce):
            return _PONG, _U64.pack(nonce)
        case Call(number, service, body):
            return _CALL, _U32.pack(number) + _pack_text(service) + body
        case Answer(number, body):
            return _ANSWER, _U32.pack(number) + body
        case Refuse(number, reason_kind, text):
            return _REFUSE, _U32.pack(number) + bytes([reason_kind]) + _pack_text(text)
        case _:
            assert_never(message)


def _pack_runs(runs: tuple[Run, ...]) -> bytes:
    if len(runs) > HAVE_RUNS_MAX:
        raise LocalProtocolError(f"too many runs in one frame: {len(runs)}")
    return b"".join([_RUN.pack(first, count) for first, count in runs])


def _pack_text(text: str) -> bytes:
    raw = text.encode()
    if len(raw) > TEXT_BYTES_MAX or not (text.isprintable() or not text):
        raise LocalProtocolError(f"text cannot be sent: {text[:80]!r}")
    return bytes([len(raw)]) + raw


def _pack_hello(hello: Hello) -> bytes:
    fixed = (
        (hello.instance, INSTANCE_BYTES),
        (hello.machine, MACHINE_BYTES),
        (hello.cluster[:SECRET_BYTES], SECRET_BYTES),
        (hello.secret, SECRET_BYTES),
    )
    if any(len(raw) != size for raw, size in fixed):
        raise LocalProtocolError("a field of hello has the wrong length")
    labels, more = hello.labels, hello.cluster[SECRET_BYTES:]
    texts = [_pack_text(text) for text in (hello.advertise, labels.host, labels.rack, labels.zone)]
    return b"".join(
        [
            hello.instance,
            _U16.pack(hello.port),
            *texts,
            hello.machine,
            _U32.pack(hello.number),
            hello.secret,
            bytes([hello.decodes]),
            hello.cluster[:SECRET_BYTES],
            _pack_text(hello.path),
            bytes([hello.decodes, 1, hello.lanes_max]),
            bytes([len(more) // SECRET_BYTES]) + more if more else b"",
        ]
    )


def _pack_peers(peers: tuple[PeerAddress, ...]) -> bytes:
    if len(peers) > PEERS_MAX:
        raise LocalProtocolError(f"too many peers in one frame: {len(peers)}")
    return b"".join([_pack_text(peer.host) + _U16.pack(peer.port) + peer.instance for peer in peers])


class _Payload:
    """Reads the bytes of one frame in order. Reading past the end raises RemoteProtocolError."""

    __slots__ = ("_at", "_raw")

    def __init__(self, raw: bytes) -> None:
        self._raw = raw
        self._at = 0

    @property
    def left(self) -> int:
        return len(self._raw) - self._at

    def take(self, size: int) -> bytes:
        if size > self.left:
            raise RemoteProtocolError(f"frame ends early: {size} bytes are needed, {self.left} are left")
        part = self._raw[self._at : self._at + size]
        self._at += size
        return part

    def end(self) -> None:
        if self.left:
            raise RemoteProtocolError(f"{self.left} bytes too many in a frame")

    def u8(self) -> int:
        return self.take(1)[0]

    def number(self, form: struct.Struct) -> int:
        value: int = form.unpack(self.take(form.size))[0]
        return value

    def manifest(self) -> ManifestId:
        return _manifest_id(self.take(DIGEST_BYTES))

    def rest(self) -> bytes:
        return self.take(self.left)

    def run(self) -> Run:
        first, count = _RUN.unpack(self.take(_RUN.size))
        return _checked_run(first, count)

    def runs(self) -> tuple[Run, ...]:
        size = self.left
        if size % _RUN.size or size > HAVE_RUNS_MAX * _RUN.size:
            raise RemoteProtocolError(f"a list of runs has an invalid length: {size} bytes")
        return tuple(_checked_run(first, count) for first, count in _RUN.iter_unpack(self.take(size)))

    def text(self) -> str:
        size = self.u8()
        if size > TEXT_BYTES_MAX:
            raise RemoteProtocolError(f"text is too long: {size} bytes")
        raw = self.take(size)
        try:
            text = raw.decode()
        except UnicodeDecodeError as error:
            raise RemoteProtocolError(f"text is not UTF-8: {raw[:80]!r}") from error
        if text and not text.isprintable():
            raise RemoteProtocolError(f"text is not printable: {text[:80]!r}")
        return text

    def boolean(self) -> bool:
        value = self.u8()
        if value > 1:
            raise RemoteProtocolError(f"neither true nor false: {value}")
        return value == 1


# Nearly every frame of a session names the same manifest.
_manifest_id = lru_cache(maxsize=64)(ManifestId)


def _checked_run(first: int, count: int) -> Run:
    if count < 1 or first > PIECES_MAX - count:
        raise RemoteProtocolError(f"invalid run: {count} pieces from {first}")
    return Run(first, count)


def _read_hello(payload: _Payload) -> Hello:
    hello = Hello(
        instance=payload.take(INSTANCE_BYTES),
        port=payload.number(_U16),
        advertise=payload.text(),
        labels=Labels(host=payload.text(), rack=payload.text(), zone=payload.text()),
        machine=payload.take(MACHINE_BYTES),
        number=payload.number(_U32),
        secret=payload.take(SECRET_BYTES),
        decodes=payload.boolean(),
        cluster=payload.take(SECRET_BYTES),
        path=payload.text(),
    )
    payload.take(2)  # `decodes` again, and a 1
    lanes_max = payload.u8()
    further_proofs = payload.take(payload.u8() * SECRET_BYTES) if payload.left else b""
    payload.rest()  # a later version may add fields
    return replace(hello, lanes_max=lanes_max, cluster=hello.cluster + further_proofs)


def _read_join(payload: _Payload) -> Join:
    manifest, oid = payload.manifest(), Oid(payload.take(DIGEST_BYTES))
    return Join(manifest, oid, payload.number(_U32), payload.boolean())


def _read_reject(payload: _Payload) -> Reject:
    manifest, run, reason = payload.manifest(), payload.run(), payload.u8()
    if reason not in set(RejectReason):
        raise RemoteProtocolError(f"unknown reason to reject: {reason}")
    return Reject(manifest, run.first, run.count, RejectReason(reason))


def _read_origin(payload: _Payload) -> OriginReport:
    manifest, number = payload.manifest(), payload.u8()
    # Do not reuse `number`: compiled code would store the state as a plain integer, and `is` would fail.
    state = OriginState(_within(number, 0, 2, "state of an origin"))
    turn, rate = divmod(payload.number(_U64), 1 << _RATE_BITS)
    return OriginReport(manifest, state, rate, turn)


def _read_credit(payload: _Payload) -> Credit:
    manifest, count = payload.manifest(), payload.number(_U32)
    return Credit(manifest, _within(count, 1, CREDIT_MAX, "credit"))


def _read_widen(payload: _Payload) -> Widen:
    lanes = _within(payload.u8(), 0, LANES_MAX, "lanes")
    return Widen(
        lanes, _within(payload.u8(), 1, WIDTH_MAX, "width"), _within(payload.u8(), 1, WIDTH_MAX, "width")
    )


def _read_peers(payload: _Payload) -> PeerExchange:
    manifest = payload.manifest()
    peers: list[PeerAddress] = []
    while payload.left:
        _within(len(peers) + 1, 1, PEERS_MAX, "number of peers")
        peers.append(PeerAddress(payload.text(), payload.number(_U16), payload.take(INSTANCE_BYTES)))
    return PeerExchange(manifest, tuple(peers))


def _read_bases(payload: _Payload) -> HaveBases:
    manifest, count = payload.manifest(), payload.left // DIGEST_BYTES
    _within(count, 0, BASES_MAX, "number of bases")
    return HaveBases(manifest, tuple(Oid(payload.take(DIGEST_BYTES)) for _ in range(count)))


def _read_data(payload: _Payload) -> Data:
    manifest, run, size = payload.manifest(), payload.run(), payload.number(_U64)
    return Data(manifest, run.first, run.count, size)


def _within(value: int, low: int, high: int, what: str) -> int:
    if not low <= value <= high:
        raise RemoteProtocolError(f"{what} out of range: {value}")
    return value


_READERS: dict[int, Callable[[_Payload], Message]] = {
    _HELLO: _read_hello,
    _JOIN: _read_join,
    _LEAVE: lambda payload: Leave(payload.manifest()),
    _HAVE_RUNS: lambda payload: HaveRuns(payload.manifest(), payload.runs()),
    _HAVE_ALL: lambda payload: HaveAll(payload.manifest()),
    _GRANTING: lambda payload: Granting(payload.manifest()),
    _EXPECTING: lambda payload: Expecting(payload.manifest(), payload.runs()),
    _ORIGIN_TYPE: _read_origin,
    _REQUEST: lambda payload: Request(payload.manifest(), *payload.run()),
    _CANCEL: lambda payload: CancelRequest(payload.manifest(), *payload.run()),
    _REJECT_TYPE: _read_reject,
    _CREDIT: _read_credit,
    _OPEN_DATA: lambda payload: OpenData(_within(payload.u8(), 1, OPEN_DATA_MAX, "data connections")),
    _WIDEN: _read_widen,
    _END_LANE: lambda payload: EndLane(payload.number(_U64), payload.boolean()),
    _PEERS: _read_peers,
    _HAVE_BASES: _read_bases,
    _PING: lambda payload: Ping(payload.number(_U64)),
    _PONG: lambda payload: Pong(payload.number(_U64)),
    _DATA_TYPE: _read_data,
    _CALL: lambda payload: Call(payload.number(_U32), payload.text(), payload.rest()),
    _ANSWER: lambda payload: Answer(payload.number(_U32), payload.rest()),
    _REFUSE: lambda payload: Refuse(payload.number(_U32), payload.u8(), payload.text()),
}


class Decoder:
    """Turns arbitrarily split bytes into messages.

    It stops after a `Data` header, because what follows is not a frame.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._error: RemoteProtocolError | None = None

    def feed(self, received: bytes | bytearray | memoryview) -> list[Message]:
        """Takes bytes and returns the messages that are complete.

        Raises:
            RemoteProtocolError: the bytes break the protocol, now or in an earlier call.
        """
        if self._error is not None:
            raise self._error
        self._buffer += received
        try:
            return self._messages()
        except RemoteProtocolError as error:
            self._error = error
            self._buffer.clear()
            raise

    def _messages(self) -> list[Message]:
        messages: list[Message] = []
        at = 0
        while len(self._buffer) - at >= _HEAD.size:
            length, kind = _HEAD.unpack_from(self._buffer, at)
            if not 1 <= length <= FRAME_BYTES_MAX:
                raise RemoteProtocolError(f"invalid frame length: {length} bytes")
            end = at + _U32.size + length
            if len(self._buffer) < end:
                break
            message = _decode(kind, bytes(self._buffer[at + _HEAD.size : end]))
            at = end
            if message is not None:
                messages.append(message)
            if isinstance(message, Data):
                break
        del self._buffer[:at]
        return messages


def _decode(kind: int, raw: bytes) -> Message | None:
    reader = _READERS.get(kind)
    if reader is None:
        return None
    payload = _Payload(raw)
    message = reader(payload)
    payload.end()
    return message
