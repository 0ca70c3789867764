"""The names of a repository: an id that is bound to its creator's key, a short name, and a URL.

    did:repo:z...    base58btc(0x16 0x20 + SHA3-256(root commit id + creator's public key)), a sha3-256 multihash
    p2p://<peer>/<repo>.git               also /pack/<repo>.git; `mega://` and `megalfs::` for `p2p://`
    p2p://<own key>@<peer>/<repo>.git?addr=HOST:PORT
    p2p://<name>/<repo>                   a name that the user gave to a key, or the SHA-1 of a key

URLs are untrusted input (submodules, READMEs), so the parsers refuse anything outside this grammar.
"""

import hashlib
import re
from collections.abc import Mapping
from typing import Literal
from urllib.parse import unquote

from msgspec import Struct

from megalfs.engine.protocol.pathrules import unbroken
from megalfs.errors import UsageError
from megalfs.forge.repos.core.refs import parse_commit
from megalfs.syntax import base58
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

_DID = "did:repo:z"
_MULTIHASH = bytes((0x16, 0x20))  # sha3-256, 32 bytes
_DIGEST_BYTES = 32
# First parts of the paths of our HTTP routes and URLs.
RESERVED_NAMES = frozenset({"file", "object", "pack", "peers", "names"})
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}\Z")
SCHEMES = ("p2p://", "mega://", "megalfs:")  # the prefixes of our URLs
_TOKEN = re.compile(r"[0-9a-f]{64}\Z")
_SCHEME = re.compile(r"(?:p2p|mega|megalfs)://|megalfs::|")
_KEY_HASH = re.compile(r"(?:megalfs::)?(?:\w+://)?(?:[^/@]*@)?([0-9A-Fa-f]{40})/")
URL_CHARS_MAX = 2048
ADDRESSES_MAX = 16

_NO_NAMES: Mapping[str, NodeKey] = {}

Kind = Literal["pack", "object"]
Via = Literal["tls", "quic"]


class RepoId(Struct, frozen=True, order=True):
    """The multihash; `str()` is `did:repo:z...`."""

    digest: bytes

    def __post_init__(self) -> None:
        assert len(self.digest) == _DIGEST_BYTES

    @classmethod
    def of(cls, root_commit: str, creator: NodeKey) -> RepoId:
        """The id of the repository of `creator` whose history begins at `root_commit`."""
        content = bytes.fromhex(parse_commit(root_commit)) + creator.raw
        return cls(hashlib.sha3_256(content).digest())

    @classmethod
    def parse(cls, text: str) -> RepoId:
        """Reads `did:repo:z...`.

        Raises:
            UsageError: anything else.
        """
        raw = base58.decode(text.removeprefix(_DID)) if text.startswith(_DID) else b""
        if len(raw) != len(_MULTIHASH) + _DIGEST_BYTES or not raw.startswith(_MULTIHASH):
            raise UsageError(f"not a repository id: {text[:100]!r}", hint="did:repo:z... is expected")
        return cls(raw[len(_MULTIHASH) :])

    def __str__(self) -> str:
        return _DID + base58.encode(_MULTIHASH + self.digest)


def parse_repo_name(text: str) -> str:
    """Checks a short name: letters, digits, `.`, `_`, `-`; at most 100; none of the reserved words.

    Raises:
        UsageError: it is refused.
    """
    if not _NAME.match(text) or text.lower().endswith((".git", ".lock")) or ".." in text:
        raise UsageError(
            f"not a repository name: {text[:80]!r}", hint="letters, digits, '.', '_' and '-' are expected"
        )
    if text.lower() in RESERVED_NAMES:
        raise UsageError(f"the name {text!r} is reserved", hint="choose another one with --name")
    return text


class RepoUrl(Struct, frozen=True, kw_only=True):
    """A parsed URL: the peer, its addresses, the repository, and the key to connect with (`me`).

    `invite` is a token that lets its first user read a private repository. `str()` leaves it out.
    """

    peer: NodeKey
    repo: str
    kind: Kind = "pack"
    me: NodeKey | None = None
    addresses: tuple[HostPort, ...] = ()
    via: Via | None = None
    invite: bytes = b""

    @classmethod
    def parse(cls, text: str, *, names: Mapping[str, NodeKey] = _NO_NAMES) -> RepoUrl:
        """Parses a URL. `repo` becomes a name, a repository id, or for kind `object` an object name.

        Args:
            names: the names that the user gave to keys.

        Raises:
            UsageError: the URL is invalid. The message omits any part that may be a password.
        """
        if len(text) > URL_CHARS_MAX:
            raise UsageError(f"the URL is too long: {len(text)} characters")
        rest = unbroken(text)
        for _ in range(2):  # megalfs::p2p://... has two
            found = _SCHEME.match(rest)
            rest = rest[found.end() :] if found else rest
        rest, _, query = rest.partition("?")
        authority, _, path = rest.partition("/")
        me, at, host = authority.rpartition("@")
        addresses, via, invite = _query(query)
        kind, repo = _path(path)
        return cls(
            peer=names.get(host) or _key(host, "the host of the URL"),
            me=_key(me, "the part before the @ (no password is needed or accepted)") if at else None,
            kind=kind,
            repo=repo,
            addresses=addresses,
            via=via,
            invite=invite,
        )

    @classmethod
    def of_repository(cls, text: str, *, names: Mapping[str, NodeKey] = _NO_NAMES) -> RepoUrl:
        """Like `parse`, but refuses the URL of a single object."""
        url = cls.parse(text, names=names)
        if url.kind == "object":
            raise UsageError("a URL of one object, not of a repository", hint=f"megalfs repo object {url}")
        return url

    def __str__(self) -> str:
        me = f"{self.me.peer_id}@" if self.me else ""
        path = f"object/{self.repo}" if self.kind == "object" else f"{self.repo}.git"
        pairs = [f"addr={address}" for address in self.addresses] + ([f"via={self.via}"] if self.via else [])
        return f"p2p://{me}{self.peer.peer_id}/{path}" + (f"?{'&'.join(pairs)}" if pairs else "")


def key_hash_in(url: str) -> str:
    """The 40 hex digits that a URL has in place of its key; empty if it has none."""
    found = _KEY_HASH.match(url)
    return found[1] if found else ""


def _key(text: str, what: str) -> NodeKey:
    try:
        return NodeKey.parse(text)
    except UsageError:
        raise UsageError(
            f"{what} is not a node's key",
            hint="p2p://12D3KooW.../name.git or did:key:z6Mk...; megalfs name set NAME KEY gives a key a name",
        ) from None


def _path(path: str) -> tuple[Kind, str]:
    parts = path.removesuffix("/").split("/")
    match parts:
        case ["object", name]:
            if name.endswith(".git"):
                raise UsageError(f"{name[:80]!r} is not an object", hint=f"the repository is at /{name[:80]}")
            return "object", parse_commit(name)
        case ["pack", name] | [name]:
            return "pack", _repo(name.removesuffix(".git"))
        case _:
            raise UsageError(
                f"not a repository's path: {path[:80]!r}", hint="/name.git, /pack/name.git or /object/NAME"
            )


def _repo(text: str) -> str:
    return str(RepoId.parse(text)) if text.startswith(_DID) else parse_repo_name(text)


def _query(query: str) -> tuple[tuple[HostPort, ...], Via | None, bytes]:
    addresses: list[HostPort] = []
    via: Via | None = None
    invite = b""
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        match name, unquote(value):
            case "addr", address if len(addresses) < ADDRESSES_MAX:
                addresses.append(HostPort.parse(address))
            case "via", ("tls" | "quic") as carrier:
                via = carrier
            case "invite", token if _TOKEN.match(token):
                invite = bytes.fromhex(token)
            case "invite", _:
                raise UsageError("the invitation in this URL is incomplete: copy all of it")
            case _:
                raise UsageError(
                    f"unknown parameter in a p2p URL: {pair[:80]!r}", hint="addr=HOST:PORT and via=tls|quic"
                )
    return tuple(addresses), via, invite
