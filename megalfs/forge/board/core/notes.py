"""Notes: signed, immutable remarks about a repository, such as issues, comments, patches and "closed".

A repository's notes are a set, not a log. Any user can add to it. Two copies merge by union in any order, so they never
conflict. A note is a Nostr event (NIP-01) of a kind that NIP-34 or NIP-22 defines for git. It has one encoding, which
relays and other Nostr clients accept unchanged:

    {"id": SHA-256 of the rest, "pubkey", "created_at", "kind", "tags", "content", "sig": BIP-340}

Our own notes have three more tags, which other clients pass on:

    ["repo", did:repo:z...]                the repository, even if it has no address on Nostr
    ["did", did:key:z..., signature, name] the author's node, whose Ed25519 key signed the Nostr key
    ["prev", id]                           that node's previous note, which reveals withheld notes
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from megalfs.engine.protocol.signing import SigningKey, decode_signature, encode_signature, verify
from megalfs.errors import PolicyError, UsageError
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.syntax.node_key import NodeKey

ISSUE, PATCH, UPDATE, COMMENT = 1621, 1618, 1619, 1111
MAIL = 1617  # a patch from another client, as `git format-patch` writes it
OPEN, MERGED, CLOSED, DRAFT = 1630, 1631, 1632, 1633
LABEL = 1985
BROADCAST = 111  # broadcasts.py
ANNOUNCEMENT = 30617  # the owner's event that gives the repository its address on Nostr
KINDS = frozenset(
    {ISSUE, PATCH, UPDATE, MAIL, COMMENT, OPEN, MERGED, CLOSED, DRAFT, LABEL, BROADCAST, ANNOUNCEMENT}
)
COPY = "copy"  # the tag with which a copy names its original; see copies.py
NOTE_BYTES_MAX = 64 << 10
EARLY_S_MAX = 600  # how far the author's clock may be ahead of ours
# The quota per author and repository. Authors who may push are exempt.
AUTHOR_NOTES_MAX, AUTHOR_BYTES_MAX = (1000, 1 << 20)
NAME_CHARS_MAX = 80

Tag = tuple[str, ...]  # its name first; never empty
_Hex32 = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}$")]
_Hex64 = Annotated[str, Meta(pattern=r"^[0-9a-f]{128}$")]


class Note(Struct, frozen=True):
    """One event. `created_at` in seconds since 1970, by the author's clock."""

    id: _Hex32
    pubkey: _Hex32
    created_at: Annotated[int, Meta(ge=0, lt=1 << 53)]
    kind: Annotated[int, Meta(ge=0, lt=1 << 16)]
    tags: tuple[Annotated[Tag, Meta(min_length=1)], ...]
    content: str
    sig: _Hex64

    @classmethod
    def parse(cls, text: bytes) -> Note:
        """Parses and verifies an untrusted event.

        Raises:
            UsageError: it is malformed or too long, or its kind is not in `KINDS`.
            PolicyError: its id or one of its signatures is wrong.
        """
        note = cls.read(text)
        if note.kind not in KINDS:
            raise UsageError(f"an event of kind {note.kind} is not a note about a repository")
        if _id(note.pubkey, note.created_at, note.kind, note.tags, note.content).hex() != note.id:
            raise PolicyError(f"the content of the note {note.id} does not match its id")
        if not _is_signed(bytes.fromhex(note.pubkey), bytes.fromhex(note.id), bytes.fromhex(note.sig)):
            raise PolicyError(f"the signature of the note {note.id} is invalid")
        if did := note.tag("did"):
            _check_binding(did, note.pubkey)
        return note

    @classmethod
    def read(cls, text: bytes) -> Note:
        """Parses without verifying, for notes that were verified when stored. Raises UsageError."""
        if len(text) > NOTE_BYTES_MAX:
            raise UsageError(f"a note of {len(text)} bytes; the limit is {NOTE_BYTES_MAX}")
        try:
            return _reader.decode(text)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise UsageError(f"not a Nostr event: {error}") from error

    def encode(self) -> bytes:
        """The event in its canonical encoding."""
        return msgspec.json.encode(self)

    def tag(self, name: str) -> Tag:
        """The values of the first tag with this name; empty if there is none."""
        return next((tag[1:] for tag in self.tags if tag[0] == name), ())

    def first(self, name: str) -> str:
        """The first value of the first tag of that name, or an empty text."""
        return next(iter(self.tag(name)), "")

    def all(self, name: str) -> list[str]:
        """The first value of every tag of that name."""
        return [tag[1] for tag in self.tags if len(tag) > 1 and tag[0] == name]

    def marked(self, mark: str) -> str:
        """The id in the `e` tag with a mark of NIP-10: `root`, or `reply`."""
        return next((tag[1] for tag in self.tags if tag[0] == "e" and tag[3:4] == (mark,)), "")

    @property
    def root(self) -> str:
        """The id of the issue or patch that this note is about; empty if the note starts one."""
        return self.first("E") or self.marked("root") or self.first("e")

    @property
    def node(self) -> NodeKey | None:
        """The node that wrote the note; None if another Nostr client wrote it."""
        did = self.first("did")
        return _node(did) if did else None

    def is_about(self, repo: RepoId, place: Iterable[str], is_here: Callable[[str], bool]) -> bool:
        """Whether the note belongs to a repository.

        Args:
            place: the repository's addresses in `a` tags, from its owner's announcements.
            is_here: whether the repository has the note with an id.
        """
        copied = self.first(COPY)
        if copied and is_here(copied):
            return True
        named = "" if copied else self.first("repo")
        if named:
            return named == str(repo)
        return bool(set(place) & set(self.all("a"))) or (self.root != "" and is_here(self.root))


_reader = msgspec.json.Decoder(Note)
_node = lru_cache(maxsize=1024)(NodeKey.parse)  # all notes of an author name the same key


class NoteAuthor(Struct, frozen=True):
    """Signs notes. It has a Nostr key, and the tag that binds this key to a node."""

    secret: bytes
    did: Tag

    @classmethod
    def of(cls, private: SigningKey, *, name: str = "", secret: bytes | None = None) -> NoteAuthor:
        """The note author of a node. The Nostr key is derived from the node key, to avoid a second secret.

        Args:
            name: the user's display name.
            secret: a Nostr key to use instead of the derived one.
        """
        secret = secret or nostr_secret(private)
        signature = private.sign(_BINDING, _public(secret))
        return cls(secret, ("did", str(private.public), encode_signature(signature), name[:NAME_CHARS_MAX]))

    @property
    def pubkey(self) -> str:
        """The Nostr key as events name it: 64 hex digits."""
        return _public(self.secret).hex()

    def write(self, *, kind: int, tags: Sequence[Tag], content: str, now: int) -> Note:
        """Signs a note.

        Raises:
            UsageError: it is too long, or is not valid Unicode.
        """
        every = (*tags, self.did)
        try:
            identity = _id(self.pubkey, now, kind, every, content)
        except UnicodeEncodeError as error:
            raise UsageError("the text is not valid Unicode") from error
        note = Note(
            identity.hex(), self.pubkey, now, kind, every, content, _sign(self.secret, identity).hex()
        )
        if (size := len(note.encode())) > NOTE_BYTES_MAX:
            raise UsageError(f"a note of {size} bytes; the limit is {NOTE_BYTES_MAX}")
        return note


_BINDING = "persona"  # the kind of signature that binds a Nostr key to a node key; part of the format


def nostr_secret(private: SigningKey) -> bytes:
    """The node's Nostr key."""
    return private.derive("nostr")


def _id(pubkey: str, created_at: int, kind: int, tags: Sequence[Tag], content: str) -> bytes:
    return hashlib.sha256(msgspec.json.encode([0, pubkey, created_at, kind, tags, content])).digest()


@lru_cache(maxsize=4)
def _public(secret: bytes) -> bytes:
    """The x coordinate, as BIP-340 has it."""
    from btclib_libsecp256k1 import mult, xonly

    return xonly.from_pubkey(mult.mult_(secret))[0]


def _sign(secret: bytes, message: bytes) -> bytes:
    from btclib_libsecp256k1 import ssa

    return ssa.sign(message, secret)


def _is_signed(public: bytes, message: bytes, signature: bytes) -> bool:
    from btclib_libsecp256k1 import ssa

    try:
        return ssa.verify(message, public, signature)
    except ValueError:  # not a point on the curve
        return False


def _check_binding(did: Tag, pubkey: str) -> None:
    """Raises PolicyError when the node's key did not sign the Nostr key, UsageError when the tag is malformed."""
    if len(did) != 3 or len(did[2]) > NAME_CHARS_MAX:
        raise UsageError("a did tag must have a key, a signature and a name")
    _verify_binding(did[0], did[1], pubkey)


@lru_cache(maxsize=1024)  # one signature for all notes of an author
def _verify_binding(key: str, signature: str, pubkey: str) -> None:
    verify(NodeKey.parse(key), _BINDING, bytes.fromhex(pubkey), decode_signature(signature))


def over_quota(sizes: Iterable[tuple[int, str, int]]) -> list[str]:
    """The ids of an untrusted author's latest notes, as far as they exceed the quota.

    The result depends only on that author's notes. Trimming two sets before merging them does not change the trimmed
    union. So nodes keep the same notes, in whatever order they sync.

    Args:
        sizes: created_at, id and bytes of each of the author's notes.
    """
    dropped: list[str] = []
    before = 0
    for count, (_, identity, size) in enumerate(sorted(sizes)):
        if count >= AUTHOR_NOTES_MAX or before >= AUTHOR_BYTES_MAX:
            dropped.append(identity)
        before += size
    return dropped
