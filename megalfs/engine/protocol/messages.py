"""The messages between nodes. `codec` encodes and decodes them.

Piece numbers are relative to a manifest, so every message about pieces names the manifest. The control connection of a
session carries all messages except `Data`. A lane carries `Data` headers in one direction, each followed by the bytes
of its pieces.
"""

from enum import IntEnum

from msgspec import Struct

from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.topology import Labels


class RejectReason(IntEnum):
    """Why a request is not served."""

    NOT_HELD = 1
    BUSY = 2
    RECALLED = 4  # not a refusal: the requester cancelled it before sending began


class Hello(Struct, frozen=True, gc=False):
    """The first frame of a control connection in each direction. It has no key, since TLS proves the key.

    Attributes:
        instance: distinguishes processes that share a key, such as a pull and the node of the same root.
        port, advertise: where peers can dial the sender; 0 and empty if they cannot.
        machine: shows on loopback that both ends are on one machine; random elsewhere.
        path: the addresses of sender and receiver, as the sender sees them. It is empty unless the sender would send
            bulk data unencrypted between them.
        cluster: proves membership, by 32 bytes for each secret (`engine/net/peer/cluster.py`).
        number, secret: set by the accepting node. Lane tickets are derived from them (`engine/net/peer/sealed.py`).
        decodes: the sender accepts compressed weights (`engine/net/peer/encoded.py`).
        lanes_max: the lanes that the sender can afford.
    """

    instance: bytes
    port: int
    advertise: str
    labels: Labels
    machine: bytes
    path: str = ""
    cluster: bytes = bytes(32)
    number: int = 0
    secret: bytes = bytes(32)
    decodes: bool = False
    lanes_max: int = 1


class Join(Struct, frozen=True, gc=False):
    """The sender takes part in the swarm of this manifest."""

    manifest: ManifestId
    oid: Oid
    piece_count: int
    is_seeder: bool


class Leave(Struct, frozen=True, gc=False):
    """The sender leaves the swarm."""

    manifest: ManifestId


class HaveRuns(Struct, frozen=True, gc=False):
    """The sender holds these verified pieces. A node without pieces starts with an empty list."""

    manifest: ManifestId
    runs: tuple[Run, ...]


class HaveAll(Struct, frozen=True, gc=False):
    """The sender holds every piece and may be asked for any."""

    manifest: ManifestId


class Granting(Struct, frozen=True, gc=False):
    """The sender holds every piece but chooses which to send. It expects `Credit` instead of requests.

    A node that reads a growing blob from its origin also sends this, since it will hold every piece. `HaveAll` ends
    granting. Requests that were sent before `Granting` arrived are still served.
    """

    manifest: ManifestId


class Expecting(Struct, frozen=True, gc=False):
    """The sender has requested these pieces from an expensive source.

    The receiver should wait until the sender has them, instead of asking that source too.
    """

    manifest: ManifestId
    runs: tuple[Run, ...]


class OriginState(IntEnum):
    """A node's access to the origin of a growing blob."""

    CLOSED = 0  # the node knows no origin, may not read it, or cannot at present
    OPEN = 1  # the node may read the origin
    READS = 2  # the node reads the origin for the whole swarm


class OriginReport(Struct, frozen=True, gc=False):
    """Tells whether the sender may read the blob from its origin, and whether it is doing so.

    Attributes:
        rate: the download rate from the origin, in bytes per second.
        turn: the last turn that the sender held or requested. A node that takes over uses a higher turn.
    """

    manifest: ManifestId
    state: OriginState
    rate: int
    turn: int = 0


class Request(Struct, frozen=True, gc=False):
    """Requests a run."""

    manifest: ManifestId
    first: int
    count: int


class CancelRequest(Struct, frozen=True, gc=False):
    """Cancels the pieces of this run that the receiver has not begun to send."""

    manifest: ManifestId
    first: int
    count: int


class Reject(Struct, frozen=True, gc=False):
    """This run will not be sent."""

    manifest: ManifestId
    first: int
    count: int
    reason: RejectReason


class Credit(Struct, frozen=True, gc=False):
    """Allows the receiver to send `count` more runs of its choice."""

    manifest: ManifestId
    count: int


class OpenData(Struct, frozen=True, gc=False):
    """Asks the receiver to dial `count` lanes and send on them, because the sender cannot reach it."""

    count: int


class Widen(Struct, frozen=True, gc=False):
    """The sender's widths (`engine/protocol/width.py`). Each message replaces the previous one.

    Attributes:
        lanes: the lanes that it wants to receive on, on each path, if they are more than it has asked for otherwise.
        width: its width as a receiver. Upload slots follow it.
        grant_width: its width as a granting seeder. Its leechers adopt it.
    """

    lanes: int = 0
    width: int = 1
    grant_width: int = 1


class EndLane(Struct, frozen=True, gc=False):
    """Asks the receiver to end the lane with this ticket count: after its run, or at once if it is broken."""

    count: int
    is_broken: bool


class PeerAddress(Struct, frozen=True, gc=False):
    """Where a node listens; `instance` tells nodes behind one address apart."""

    host: str
    port: int
    instance: bytes


class PeerExchange(Struct, frozen=True, gc=False):
    """Peer exchange: nodes of this manifest's swarm that the sender has lately been connected to."""

    manifest: ManifestId
    peers: tuple[PeerAddress, ...]


class HaveBases(Struct, frozen=True, gc=False):
    """The sender has these other versions of the blob, and accepts differences against them.

    Each message replaces the previous list.
    """

    manifest: ManifestId
    oids: tuple[Oid, ...]


class Ping(Struct, frozen=True, gc=False):
    """Answer with `Pong` of the same nonce."""

    nonce: int


class Pong(Struct, frozen=True, gc=False):
    """Answer to `Ping`."""

    nonce: int


class Call(Struct, frozen=True, gc=False):
    """A request to a service of the peer. The reply is an `Answer` or `Refuse` with the same number."""

    number: int
    service: str
    body: bytes


class Answer(Struct, frozen=True, gc=False):
    """Answer to `Call`."""

    number: int
    body: bytes


class Refuse(Struct, frozen=True, gc=False):
    """Refuses a `Call`, with the reason (`engine/protocol/refusals.py`)."""

    number: int
    kind: int
    reason: str


class Data(Struct, frozen=True, gc=False):
    """Header on a lane; exactly `size` raw bytes follow."""

    manifest: ManifestId
    first: int
    count: int
    size: int


SwarmMessage = (
    HaveRuns | HaveAll | Granting | Expecting | OriginReport | Request | CancelRequest | Reject | Credit
)
"""The messages of `Swarm.received` and `Send`. The driver handles all others itself."""

Message = (
    SwarmMessage
    | Hello
    | Join
    | Leave
    | OpenData
    | Widen
    | EndLane
    | PeerExchange
    | HaveBases
    | Ping
    | Pong
    | Data
    | Call
    | Answer
    | Refuse
)
