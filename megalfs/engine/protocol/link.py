"""A link names a blob and its possible sources. `publish` prints links, and `pull` takes them.

    megalfs:<oid>,name=...,size=...,manifest=<id>,kind=tree,key=did:key:...,peer=host:port,tracker=URL,origin=URL

Only the oid is required. Peers, trackers and origins may repeat. A link has no shell metacharacters, because people
paste links without quotes. The form of a URL query (`?`, then `&`) is accepted too.

Unknown parameters are ignored, so that later versions can add some. A known single parameter that occurs twice is
refused, because two parsers might choose different values. Links are untrusted: nothing in a link may reach a shell, a
header, a path or a scheme other than HTTP.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal
from urllib.parse import quote, unquote

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats.ids import SIZE_MAX, ManifestId, Oid
from megalfs.engine.protocol.pathrules import name_fault
from megalfs.errors import UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources
from megalfs.syntax.urls import parse_http_url

LINK_SCHEME: Final = "megalfs:"
HF_SCHEME = "hf://"  # hub/ pulls such a TARGET; the hints of the engine only name it
LINK_CHARS_MAX = 16 << 10  # shells and chat programs still pass on this length
REPEATS_MAX = 64  # applies separately to peers, trackers and origins

Kind = Literal["blob", "tree"]
_CUT_OFF = re.compile(r"[0-9a-fA-F]{0,63}\Z")


class Link(Struct, frozen=True, kw_only=True):
    """A parsed link; `str()` writes it, the parameters in the order above."""

    oid: Oid
    name: str | None = None
    size: int | None = None
    manifest: ManifestId | None = None
    kind: Kind = "blob"
    key: NodeKey | None = None
    peers: tuple[HostPort, ...] = ()
    trackers: tuple[str, ...] = ()
    origins: tuple[str, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Link:
        """Reads a link.

        Raises:
            UsageError: the text is not a link, or a parameter is malformed, unsafe, or given too often.
        """
        if not text.lower().startswith(LINK_SCHEME) or len(text) > LINK_CHARS_MAX:
            raise UsageError(f"not a link: {text[:80]!r}", hint="megalfs:<oid>,name=... is expected")
        rest = text[len(LINK_SCHEME) :]
        oid, _, query = rest.partition("?" if "?" in rest else ",")
        if _CUT_OFF.match(oid):
            raise UsageError(
                f"the link is cut off: it has only {len(oid)} of the oid's 64 digits",
                hint="if the link spans two lines, join them without a space",
            )
        values = _values(query.split("&" if "?" in rest else ","))
        return cls(
            oid=Oid.parse(oid),
            name=_one(values, "name", _name),
            size=_one(values, "size", _size),
            manifest=_one(values, "manifest", ManifestId.parse),
            kind=_one(values, "kind", _kind) or "blob",
            key=_one(values, "key", NodeKey.parse),
            peers=_many(values, "peer", HostPort.parse),
            trackers=_many(values, "tracker", parse_http_url),
            origins=_many(values, "origin", parse_http_url),
        )

    @property
    def sources(self) -> Sources:
        """The peers, trackers, origins and trusted key that the link names."""
        keys = frozenset() if self.key is None else frozenset({self.key})
        return Sources(peers=self.peers, trackers=self.trackers, origins=self.origins, keys=keys)

    def short(self) -> Link:
        """Omits the size and manifest id. A pull learns both as quickly from peers, and proves them anyway."""
        return replace(self, size=None, manifest=None)

    def __str__(self) -> str:
        single = {
            "name": self.name,
            "size": self.size,
            "manifest": self.manifest,
            "kind": None if self.kind == "blob" else self.kind,
            "key": self.key,
        }
        pairs = [(name, str(value)) for name, value in single.items() if value is not None]
        pairs += [("peer", str(peer)) for peer in self.peers]
        pairs += [("tracker", url) for url in self.trackers]
        pairs += [("origin", url) for url in self.origins]
        # `quote` leaves the tilde, which shells may take for a home directory.
        texts = [f"{name}={quote(value, safe=':/').replace('~', '%7E')}" for name, value in pairs]
        return LINK_SCHEME + ",".join([str(self.oid), *texts])


def _values(pairs: Sequence[str]) -> Mapping[str, Sequence[str]]:
    values: defaultdict[str, list[str]] = defaultdict(list)
    for pair in pairs:
        name, _, value = pair.partition("=")
        try:
            values[name].append(unquote(value, errors="strict"))
        except UnicodeDecodeError as e:
            raise UsageError(f"not UTF-8 in a link: {value[:80]!r}") from e
    return values


def _one[T](values: Mapping[str, Sequence[str]], name: str, parse: Callable[[str], T]) -> T | None:
    given = values.get(name, ())
    if len(given) > 1:
        raise UsageError(f"{name!r} occurs {len(given)} times in a link")
    return parse(given[0]) if given else None


def _many[T](values: Mapping[str, Sequence[str]], name: str, parse: Callable[[str], T]) -> tuple[T, ...]:
    given = values.get(name, ())
    if len(given) > REPEATS_MAX:
        raise UsageError(f"{name!r} occurs {len(given)} times in a link; the limit is {REPEATS_MAX}")
    return tuple(dict.fromkeys(parse(value) for value in given))


def _name(text: str) -> str:
    fault = name_fault(text)
    if fault is not None:
        raise UsageError(f"the name {text[:80]!r} in a link is refused: {fault}")
    return text


def _size(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or len(text) > 19 or int(text) > SIZE_MAX:
        raise UsageError(f"not a size: {text[:80]!r}")
    return int(text)


def _kind(text: str) -> Kind:
    match text:
        case "blob" | "tree":
            return text
        case _:
            raise UsageError(
                f"unknown kind {text[:80]!r} in a link", hint="is the link cut off? If not, upgrade megalfs"
            )
