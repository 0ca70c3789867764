"""Our state about one connected peer: its control connection, and the data lanes that belong to it.

The dialling side opens every connection of a session, in both data directions, so a peer behind NAT serves as
well as any: it is asked by OpenData to dial the lanes on which it sends. Control frames are written by the
event loop only and are small; a peer that does not read them is dropped when its queue is full.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from msgspec import Struct, field

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.peer.connection import HANDSHAKE_S_MAX, Connection
from megalfs.engine.net.peer.lanes import Lane, LaneUpload, ReceiveLane, SendLane
from megalfs.engine.net.peer.paths import Path
from megalfs.engine.net.peer.sealed import Bulk, Counts, Ticket
from megalfs.engine.net.peer.upload_queue import UploadQueue
from megalfs.engine.net.sockets import round_trip_s
from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.protocol.codec import Decoder, encode
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.messages import Call, Hello, Message, Refuse, Widen
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.refusals import error_of, refusal_of
from megalfs.engine.protocol.width import LANES_MAX
from megalfs.errors import MegalfsError, RemoteProtocolError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

# Haves of a large pull are some hundred bytes a second; a megabyte unread means that the peer is gone.
CONTROL_QUEUE_BYTES_MAX = 4 << 20


class SessionTotals(Struct):
    """Bytes of pieces: received and verified, saved on the link while receiving, and sent."""

    bytes_in: int = 0
    bytes_saved: int = 0
    bytes_out: int = 0


class LaneState(Struct, eq=False):
    """What the event loop knows of a lane.

    Attributes:
        bytes_moved: its count at the last look.
        is_ending: we have asked it to end, so it counts as gone.
        is_shut: it ends at once, and may lose runs.
    """

    wire: Lane
    ticket: Ticket
    path: Path
    opened_at: float
    bytes_moved: int = 0
    is_ending: bool = False
    is_shut: bool = False


class Control:
    """The frames of a control connection.

    They are handled in the event loop's read callback, without a task in between, because a node with fifteen peers
    receives hundreds of small frames a second.
    """

    def __init__(self, connection: Connection) -> None:
        assert connection.peer is not None
        self.connection = connection
        self.peer = connection.peer
        self._decoder = Decoder()
        self._early: list[Message] = []  # messages that arrive before `read` is called
        self._received: Callable[[Message], None] = self._early.append
        self._came = asyncio.Event()
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        connection.attach(self._take, self._end)

    def greet(self, hello: Hello, *calls: Call) -> None:
        """Sends our hello, and the calls that do not wait for the peer's."""
        self.connection.write(b"".join([encode(hello), *map(encode, calls)]))

    def refuse(self, error: MegalfsError) -> None:
        """Sends a refusal with its reason instead of a hello, and closes the connection."""
        self.connection.write(encode(Refuse(0, *refusal_of(error))))
        self.connection.close()

    async def greeting(self) -> Hello:
        """Waits for the peer's hello, which must be its first message.

        Raises:
            MegalfsError: the peer refused, with this kind of error.
            RemoteProtocolError: the peer sent another message.
            TemporaryError: the peer disconnected or timed out.
        """
        if not await wait_at_most(HANDSHAKE_S_MAX, self._came):
            raise TemporaryError("the peer sent no hello in time")
        if not self._early:
            raise TemporaryError("the peer disconnected before its hello")
        hello = self._early.pop(0)
        if isinstance(hello, Refuse):
            raise error_of(hello.kind, hello.reason)
        if not isinstance(hello, Hello):
            raise RemoteProtocolError("the first message is not a hello")
        return hello

    async def read(self, received: Callable[[Message], None]) -> None:
        """Feeds every message to `received` until the connection ends.

        Raises:
            OSError: the connection broke.
            MegalfsError: the decoder or `received` raised it. Reading then stops.
        """
        early, self._early = self._early, []
        for message in early:
            received(message)
        self._received = received
        await self._ended

    def _take(self, octets: bytes) -> None:
        for message in self._decoder.feed(octets):
            if self.connection.is_closing:
                return
            self._received(message)
        self._came.set()

    def _end(self, error: Exception | None) -> None:
        self._came.set()
        if self._ended.done():
            return
        if error is None:
            self._ended.set_result(None)
        else:
            self._ended.set_exception(error)
            self._ended.exception()  # marks it as retrieved, since `read` may not be running yet


class Session(Struct, eq=False):
    """One peer. Created after the handshake; owned by the event loop.

    Attributes:
        id: the number by which the core knows this session.
        root: the secret from which the lanes derive their keys.
        number, counts: the number and replay window for the peer's tickets, if it dialled us.
        tickets_made: how many tickets we made, if we dialled.
        paths: where the peer has proven its key. The first is the control connection's.
        is_sealed: all further lanes are encrypted, even on a plain path.
        lanes_wanted, lanes_asked: the lanes on each path towards us and towards the peer, at width 1.
        lanes_dialling: the lanes that we are opening.
        lanes_unneeded: the ticket counts of lanes that the peer has ended before we accepted them.
        lanes_failed: how often lanes have broken since a whole piece was last received or sent.
        name: the peer's `host:port` for display: the dialled address, or its advertised one.
        is_dialer: whether we opened the connections.
        dialled: the addresses at which we reached the peer.
        source: the peer's source host with its advertised port, if it dialled us.
        down: the rate of verified pieces from the peer, over all swarms.
        pipe: the round trip, and the number of lanes.
        is_direct: whether TCP ends at the peer, and not at a relay, a proxy or a tunnel.
        joins_sent: the swarms that we told the peer we joined. Each event is set once the peer is not in that swarm.
        addresses: the peer's known addresses, for others to dial. The first is the observed or advertised one.
    """

    id: int
    name: str
    hello: Hello
    is_dialer: bool
    control: Control
    root: bytes
    paths: list[Path]
    is_sealed: bool = False
    number: int = 0
    counts: Counts = field(default_factory=Counts)
    tickets_made: int = 0
    dialled: set[tuple[str, int]] = field(default_factory=set)
    source: tuple[str, int] | None = None
    addresses: list[HostPort] = field(default_factory=list)
    totals: SessionTotals = field(default_factory=SessionTotals)
    down: Meter = field(default_factory=lambda: Meter(asyncio.get_running_loop().time()))
    pipe: Pipe = field(default_factory=Pipe)
    is_direct: bool = True
    uploads: UploadQueue[LaneUpload] = field(default_factory=UploadQueue)
    receive_lanes: dict[ReceiveLane, LaneState] = field(default_factory=dict)
    send_lanes: dict[SendLane, LaneState] = field(default_factory=dict)
    lanes_wanted: int = 0
    lanes_asked: int = 0
    lanes_dialling: Counter[tuple[Bulk, Path]] = field(default_factory=Counter)
    lanes_unneeded: deque[int] = field(default_factory=lambda: deque(maxlen=LANES_MAX))
    lanes_failed: int = 0
    lanes_failed_at: float = 0.0
    widen_sent: Widen = Widen()
    widen_heard: Widen = Widen()
    joins_sent: dict[ManifestId, asyncio.Event] = field(default_factory=dict)
    joined: set[ManifestId] = field(default_factory=set)
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    closing_reason: str = ""

    @property
    def key(self) -> NodeKey:
        """The peer's key, as proven by TLS."""
        return self.control.peer

    @property
    def host(self) -> str:
        """The peer's IP address. Empty with a relay or a proxy."""
        return self.control.connection.remote[0]

    @property
    def is_exposed(self) -> bool:
        """Whether an attacker could be on the path, because the peer is on another machine."""
        return not is_loopback(self.host)

    @property
    def takes_paths(self) -> bool:
        """Whether lanes may use other paths than the control connection's."""
        return self.is_direct and self.is_exposed

    def is_plain_on(self, path: Path) -> bool:
        """Whether a new lane on a path is unencrypted."""
        return path.is_plain and not self.is_sealed

    @property
    def is_closed(self) -> bool:
        """Whether the session has ended."""
        return self.closed.is_set()

    def measure(self) -> None:
        """Updates the round trip. The first one may have included a full queue."""
        if self.is_direct and not self.is_closed:
            self.pipe.measured(round_trip_s(self.control.connection.socket))

    def send(self, message: Message) -> None:
        """Queues one control message; a peer that reads nothing is closed."""
        self.send_encoded(encode(message))

    def send_encoded(self, frame: bytes) -> None:
        """Like `send`, for a message that is encoded once for many peers."""
        if self.is_closed:
            return
        connection = self.control.connection
        connection.write(frame)
        if connection.unsent_bytes > CONTROL_QUEUE_BYTES_MAX:
            self.close("does not read what it is sent")

    def upload(self, upload: LaneUpload) -> None:
        """Queues one run for the sending lanes."""
        if self.is_closed:
            upload.served(False, 0)
        else:
            self.uploads.put(upload)

    async def read(self, received: Callable[[Session, Message], None]) -> None:
        """Feeds every control message to `received` until the connection ends.

        Raises:
            RemoteProtocolError: the peer broke the protocol.
            TemporaryError: the connection broke.
        """
        try:
            await self.control.read(partial(received, self))
        except OSError as error:
            raise TemporaryError(f"the connection broke: {error.strerror or error}") from error

    def close(self, reason: str) -> None:
        """Ends the session and all its lanes at once."""
        if self.is_closed:
            return
        self.closed.set()
        self.closing_reason = reason
        self.control.connection.abort()
        for lane in self.receive_lanes:
            lane.shut()
        for sender in self.send_lanes:
            sender.shut()
        self.drop_uploads()

    def drop_uploads(self) -> None:
        """Fails all queued uploads, after the session has ended."""
        for upload in self.uploads.take_all():
            upload.served(False, 0)
