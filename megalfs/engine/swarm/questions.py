"""The requests and responses that nodes exchange about their files. `calls.py` transports them."""

from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.protocol.bulk import OIDS_MAX
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.swarm.calls import Digest32

NAMES_PER_QUESTION_MAX = 512
MARK_BYTES = 8
MARKS_MAX = 4096
NEWS_BYTES_MAX = 512 << 10  # a record has some 600 bytes
AVOIDED_MAX = 256
READERS_MAX = 1000  # readers listed in a response; further readers must be admitted by the owner


class WantedBlob(Struct):
    """`offers`: requests the manifests under which the peer has pieces of a blob."""

    oid: Digest32
    wants_manifest: bool = False


class HeldManifest(Struct):
    """One offered manifest, with the signatures that vouch for it."""

    manifest: str
    size: Annotated[int, Meta(ge=0)]
    has_states: bool
    is_complete: bool
    signatures: list[str]


class Held(Struct):
    """All offered manifests. If the blob is still being hashed, `ready_s` gives the seconds until a retry.

    `readers` is the access list of a restricted blob. The caller is a reader, and serves the blob only to readers.
    `encoded` is the first manifest itself, if the caller wants it and the blob is short. That saves a round trip.
    """

    manifests: list[HeldManifest]
    ready_s: float = 0.0
    readers: Annotated[list[Digest32], Meta(max_length=READERS_MAX)] | None = None
    encoded: bytes = b""


class WantedManifest(Struct):
    """`manifest`: requests the encoded manifest from `offset` on."""

    oid: Digest32
    manifest: Digest32
    offset: Annotated[int, Meta(ge=0)]


class ManifestPart(Struct):
    """One part of an encoded manifest, and the total size."""

    octets: bytes
    size: int


class WantedReferrals(Struct):
    """`referrals`: names the small blobs that the caller is about to request.

    Attributes:
        shares: the caller serves these blobs once it has them.
        direct_max: the caller requests at most this many from the peer itself. Later blobs get no referral.
        avoided: the addresses of leechers that the caller cannot use.
    """

    oids: Annotated[list[Digest32], Meta(max_length=OIDS_MAX)]
    shares: bool
    direct_max: Annotated[int, Meta(ge=1)] = OIDS_MAX
    avoided: Annotated[list[str], Meta(max_length=AVOIDED_MAX)] = []


class Referrals(Struct):
    """For each blob, the address of a leecher that has it or is about to; empty where the caller should request it.

    `is_public` says that no referred blob has an access list.
    """

    leechers: Annotated[list[str], Meta(max_length=OIDS_MAX)]
    is_public: bool = False


class WantedName(Struct):
    """`names`: requests the peer's records of a name.

    The response also includes announced records of `keys` and, with `is_any`, of other keys. With `of_members`,
    only what members have announced counts.
    """

    name: str
    keys: Annotated[list[Digest32], Meta(max_length=NAMES_PER_ANSWER_MAX)] = []
    is_any: bool = False
    of_members: bool = False


class Records(Struct):
    """Signed name records."""

    records: Annotated[list[bytes], Meta(max_length=NAMES_PER_ANSWER_MAX)]


class WantedNews(Struct):
    """`news`: as `WantedName` for several names, but omits the records whose marks are in `known`.

    A mark is a prefix of a record's SHA-256.
    """

    names: Annotated[list[str], Meta(max_length=NAMES_PER_QUESTION_MAX)]
    known: Annotated[bytes, Meta(max_length=MARKS_MAX * MARK_BYTES)] = b""
    keys: Annotated[list[Digest32], Meta(max_length=NAMES_PER_ANSWER_MAX)] = []
    is_any: bool = False
    of_members: bool = False


class NameUpdates(Struct):
    """Signed records of the first `count` requested names, each with its name's index in the request."""

    records: list[tuple[int, bytes]]
    count: int


class WantedMeaning(Struct):
    """`meaning`: resolves an oid prefix. The minimum length prevents finding a file by guessing."""

    digits: Annotated[str, Meta(pattern="^[0-9a-f]{12,63}$")]


class Meant(Struct):
    """The only blob with that prefix, and its file name."""

    oid: str
    name: str
    kind: str
    size: Annotated[int, Meta(ge=0)] = 0  # of all its files


OFFERS = RemoteCall("offers", WantedBlob, Held, Callers.ANYONE)
MANIFEST = RemoteCall("manifest", WantedManifest, ManifestPart, Callers.ANYONE)
REFERRALS = RemoteCall("referrals", WantedReferrals, Referrals, Callers.ANYONE)
NAMES = RemoteCall("names", WantedName, Records, Callers.ANYONE)
NEWS = RemoteCall("news", WantedNews, NameUpdates, Callers.ANYONE)
MEANING = RemoteCall("meaning", WantedMeaning, Meant, Callers.ANYONE)
