"""Gossip announcements: a node's presence, the repositories it owns, the files it holds, and states.

    payload    canonical JSON {"body": {...}, "key": did, "kind": "node", "time": milliseconds since 1970}
    signature  over `megalfs:gossip:v1` NUL payload, by `key`, so a node can announce only itself

A repository's state is an announcement too. Its payload is the state's signed text, and its key is the creator's.
States are ordered by sequence number and kept. The other kinds are ordered by time and expire.
"""

import hashlib
from collections.abc import Mapping
from typing import Literal, cast

from msgspec import Struct

from megalfs.engine.formats import strict_json
from megalfs.engine.formats.ids import SIZE_MAX, Oid
from megalfs.engine.formats.strict_json import JsonFault, JsonValue
from megalfs.engine.protocol.signing import SIGNATURE_BYTES, SigningKey, verify
from megalfs.errors import PolicyError, UsageError
from megalfs.forge.repos.core.refs import parse_commit
from megalfs.forge.repos.core.repo_state import SignedState, check_description
from megalfs.forge.repos.core.repoid import RepoId, parse_repo_name
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

PAYLOAD_BYTES_MAX = 48 << 10  # a state of some 400 refs; larger ones are fetched over a link of their own
ADDRESSES_MAX = 16
ALIAS_CHARS_MAX = 64
WORD_CHARS_MAX = 64
TIME_MAX = 1 << 53  # every JSON parser keeps integers exact up to here
_KIND = "gossip"
_STATE_MAGIC = b"megalfs-state-v1\n"

Kind = Literal["node", "repo", "file", "state"]


class NodeBody(Struct, frozen=True):
    """A node's presence. `digest` covers all other announcements of the node."""

    alias: str
    addresses: tuple[HostPort, ...]
    http: tuple[HostPort, ...]
    node_type: str
    version: str
    digest: str


class RepoBody(Struct, frozen=True):
    """A repository that the node owns; `seq` and `state` name its newest state."""

    repo: RepoId
    name: str
    description: str
    root: str
    seq: int
    state: str
    is_removed: bool = False


class FileBody(Struct, frozen=True):
    """A blob that the node holds, such as a bundle of a repository."""

    oid: Oid
    size: int
    repo: RepoId | None
    seq: int


Body = NodeBody | RepoBody | FileBody | SignedState


class Announcement(Struct, frozen=True):
    """One announcement whose signature was checked."""

    kind: Kind
    key: NodeKey
    time: int
    body: Body
    payload: bytes
    signature: bytes

    @property
    def id(self) -> bytes:
        """SHA-256 of the payload."""
        return hashlib.sha256(self.payload).digest()

    @property
    def subject(self) -> str:
        """The repository or blob that is announced. Only the newest per key, kind and subject counts."""
        match self.body:
            case NodeBody():
                return ""
            case RepoBody(repo=repo):
                return str(repo)
            case FileBody(oid=oid):
                return str(oid)
            case SignedState(state=state):
                return str(state.repo)

    @property
    def order(self) -> int:
        """Sequence number of a state, time of everything else."""
        return self.time


def announce(private: SigningKey, time_ms: int, body: NodeBody | RepoBody | FileBody) -> Announcement:
    """Signs an announcement."""
    kind, fields = _fields(body)
    document: dict[str, JsonValue] = {
        "body": fields,
        "key": str(private.public),
        "kind": kind,
        "time": time_ms,
    }
    payload = strict_json.encode(document)
    return Announcement(kind, private.public, time_ms, body, payload, private.sign(_KIND, payload))


def announce_state(signed: SignedState) -> Announcement:
    """Wraps a state as an announcement. The payload already contains the creator's signature."""
    payload = signed.encode()
    return Announcement(
        "state", signed.state.creator, signed.state.seq, signed, payload, bytes(SIGNATURE_BYTES)
    )


def parse_announcement(payload: bytes, signature: bytes) -> Announcement:
    """Parses and verifies an announcement.

    Raises:
        UsageError: it is malformed.
        PolicyError: its key did not sign it, or it announces a repository of another key.
    """
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise UsageError(f"an announcement is too long: {len(payload)} bytes")
    if payload.startswith(_STATE_MAGIC):
        if signature != bytes(SIGNATURE_BYTES):
            raise UsageError("the announcement of a state must not have a second signature")
        return announce_state(SignedState.parse(payload))
    try:
        document = strict_json.parse_canonical(payload)
    except JsonFault as fault:
        raise UsageError(f"an announcement that is not canonical: {fault}") from fault
    match document:
        case {"body": dict() as fields, "key": str(text), "kind": str(kind), "time": int(time), **rest} if (
            not rest
        ):
            key = NodeKey.parse(text)
        case _:
            raise UsageError("not an announcement")
    if isinstance(time, bool) or not 0 <= time <= TIME_MAX or str(key) != text:
        raise UsageError("an announcement with a non-canonical key or time")
    body = _body(kind, fields)
    if isinstance(body, RepoBody) and body.repo != RepoId.of(body.root, key):
        raise PolicyError(f"{key} announces {body.repo}, which it does not own")
    verify(key, _KIND, payload, signature)
    return Announcement(cast(Kind, kind), key, time, body, payload, signature)


def _fields(body: NodeBody | RepoBody | FileBody) -> tuple[Kind, dict[str, JsonValue]]:
    match body:
        case NodeBody():
            return "node", {
                "addresses": [str(each) for each in body.addresses],
                "alias": body.alias,
                "digest": body.digest,
                "http": [str(each) for each in body.http],
                "node_type": body.node_type,
                "version": body.version,
            }
        case RepoBody():
            return "repo", {
                "description": body.description,
                "name": body.name,
                "removed": body.is_removed,
                "repo": str(body.repo),
                "root": body.root,
                "seq": body.seq,
                "state": body.state,
            }
        case FileBody():
            return "file", {
                "oid": str(body.oid),
                "repo": None if body.repo is None else str(body.repo),
                "seq": body.seq,
                "size": body.size,
            }


def _body(kind: str, fields: Mapping[str, JsonValue]) -> NodeBody | RepoBody | FileBody:
    match kind, fields:
        case "node", {
            "addresses": list(addresses),
            "alias": str(alias),
            "digest": str(digest),
            "http": list(http),
            "node_type": str(node_type),
            "version": str(version),
            **rest,
        } if not rest:
            return NodeBody(
                _word(alias, ALIAS_CHARS_MAX),
                _addresses(addresses),
                _addresses(http),
                _word(node_type, WORD_CHARS_MAX),
                _word(version, WORD_CHARS_MAX),
                str(Oid.parse(digest)),
            )
        case "repo", {
            "description": str(description),
            "name": str(name),
            "removed": bool(is_removed),
            "repo": str(repo),
            "root": str(root),
            "seq": seq,
            "state": str(state),
            **rest,
        } if not rest:
            return RepoBody(
                RepoId.parse(repo),
                parse_repo_name(name),
                check_description(description),
                parse_commit(root),
                _number(seq),
                str(Oid.parse(state)),
                is_removed,
            )
        case "file", {"oid": str(oid), "repo": None | str() as of, "seq": seq, "size": size, **rest} if (
            not rest
        ):
            repo_id = None if of is None else RepoId.parse(of)
            return FileBody(Oid.parse(oid), _number(size), repo_id, _number(seq))
        case _:
            raise UsageError(f"not an announcement of kind {kind[:32]!r}")


def _addresses(texts: list[JsonValue]) -> tuple[HostPort, ...]:
    if len(texts) > ADDRESSES_MAX:
        raise UsageError(f"too many addresses in an announcement: {len(texts)}")
    return tuple(HostPort.parse(text) for text in texts if isinstance(text, str))


def _word(text: str, chars_max: int) -> str:
    if len(text) > chars_max or not (text.isprintable() or not text):
        raise UsageError(f"overlong or unprintable text in an announcement: {text[:80]!r}")
    return text


def _number(value: JsonValue) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= SIZE_MAX:
        raise UsageError(f"not a number in an announcement: {str(value)[:80]!r}")
    return value
