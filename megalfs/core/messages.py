"""What nodes say to each other, as values; `codec` turns them into bytes and back.

Piece numbers mean nothing without the manifest they count in, so every message about pieces names it. The
control connection of a session carries all of these but `Data`; a lane carries, in one direction, `Data` headers each
followed by the bytes of its pieces.
"""

from __future__ import annotations

from enum import IntEnum

from msgspec import Struct

from megalfs.core.bitfield import Run
from megalfs.core.topology import Labels
from megalfs.formats.ids import ManifestId, Oid


class RejectReason(IntEnum):
    """Why a request is not served."""

    NOT_HELD = 1
    BUSY = 2
    RECALLED = 4  # not a refusal: the requester cancelled it, and it had not begun


class Hello(Struct, frozen=True, gc=False):
    """The first frame of a control connection, both ways. Whose it is TLS has proven, so it names no key.

    Attributes:
        instance: tells the processes of one key apart, as a pull and the node of one root.
        port, advertise: where others may dial the sender; 0 and nothing where they cannot.
        machine: shows on loopback that both ends are on one machine; random elsewhere.
        path: the addresses of the sender and of the receiver, as the sender sees them, where it would send bulk in the
            clear between the two; else nothing.
        cluster: shows to nodes of our cluster that we are one too (`net/cluster.py`).
        number, secret: of who answered: what the tickets of lanes are made from (`net/sealed.py`).
        decodes: weights may come in fewer bytes (`net/encoded.py`).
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


class Join(Struct, frozen=True, gc=False):
    """The sender takes part in the swarm of this manifest."""

    manifest: ManifestId
    oid: Oid
    piece_count: int
    is_seeder: bool


class Leave(Struct, frozen=True, gc=False):
    """The sender takes part no longer."""

    manifest: ManifestId


class HaveRuns(Struct, frozen=True, gc=False):
    """The sender holds these pieces, verified. Empty as first word of one who holds nothing."""

    manifest: ManifestId
    runs: tuple[Run, ...]


class HaveAll(Struct, frozen=True, gc=False):
    """The sender holds every piece and may be asked for any."""

    manifest: ManifestId


class Granting(Struct, frozen=True, gc=False):
    """The sender holds every piece but chooses itself what it sends: give it `Credit`, do not ask.

    So does whoever reads a growing blob from its origin, which will hold every piece.
    Ends with `HaveAll`. Requests sent before it was seen are still served.
    """

    manifest: ManifestId


class Expecting(Struct, frozen=True, gc=False):
    """The sender has asked a dear source for these pieces: wait for it rather than ask too."""

    manifest: ManifestId
    runs: tuple[Run, ...]


class OriginState(IntEnum):
    """What a node of a growing swarm has to do with the blob's origin."""

    CLOSED = 0  # it knows none, or may not read it, or cannot just now
    OPEN = 1  # it may read it
    READS = 2  # it does, for all


class OriginReport(Struct, frozen=True, gc=False):
    """Who may read the blob from its origin, and who does.

    Attributes:
        rate: what comes from there, in bytes per second.
        turn: the last one that the sender had or wanted: whoever takes over from another has a later one.
    """

    manifest: ManifestId
    state: OriginState
    rate: int
    turn: int = 0


class Request(Struct, frozen=True, gc=False):
    """Send me this run."""

    manifest: ManifestId
    first: int
    count: int


class CancelRequest(Struct, frozen=True, gc=False):
    """What of this run you have not begun to send is no longer wanted."""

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
    """You may send me `count` more runs of your choice."""

    manifest: ManifestId
    count: int


class OpenData(Struct, frozen=True, gc=False):
    """Dial me `count` lanes on which you send: I cannot reach you."""

    count: int


class PeerAddress(Struct, frozen=True, gc=False):
    """Where a node listens; `instance` tells nodes behind one address apart."""

    host: str
    port: int
    instance: bytes


class Peers(Struct, frozen=True, gc=False):
    """Peer exchange: nodes of this manifest's swarm that the sender has lately been connected to."""

    manifest: ManifestId
    peers: tuple[PeerAddress, ...]


class HaveBases(Struct, frozen=True, gc=False):
    """The sender has these other versions of the blob too: what it is sent may be the difference to one of them.

    The last such word counts.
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
    """A question to a service of the other node, which answers with `Answer` or `Refuse` of the same number."""

    number: int
    service: str
    body: bytes


class Answer(Struct, frozen=True, gc=False):
    """Answer to `Call`."""

    number: int
    body: bytes


class Refuse(Struct, frozen=True, gc=False):
    """No answer to `Call`, and why not (`core/refusals.py`)."""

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
"""What `Swarm.received` takes and `Send` carries; the driver answers the rest itself."""

Message = (
    SwarmMessage
    | Hello
    | Join
    | Leave
    | OpenData
    | Peers
    | HaveBases
    | Ping
    | Pong
    | Data
    | Call
    | Answer
    | Refuse
)
