"""A key's card: its signed item in the DHT, stored at the SHA-1 of the key.

    {"at":["203.0.113.7:9000"],"name":"Alice","repos":{"tiny":{"main":"4b9d..."}},"v":1}

The card is canonical JSON. Repositories that do not fit stand in immutable items, each named by `"more":"<40 hex>"` in
the item before it. Readers skip unknown fields.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress

from msgspec import Struct, field

from megalfs.engine.formats import strict_json
from megalfs.engine.formats.strict_json import JsonFault, JsonValue
from megalfs.engine.protocol.endpoints import is_public
from megalfs.engine.protocol.relaying import split_relayed
from megalfs.errors import UsageError
from megalfs.forge.dht.core.dht import TARGET_BYTES, VALUE_BYTES_MAX, DhtItem
from megalfs.forge.repos.core.repo_state import RepoState
from megalfs.syntax.hostport import HostPort

MORE_MAX = 8  # items that follow a card
ADDRESSES_MAX = 8
BRANCHES_BYTES_MAX = 400  # of one repository; the signed state has all branches
_HEADS = "refs/heads/"
_ID = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")

_Page = dict[str, JsonValue]


class Card(Struct, frozen=True):
    """A key's description of itself. `repos` maps names to branches, and these to commits."""

    name: str = ""
    email: str = ""
    addresses: tuple[HostPort, ...] = ()
    repos: dict[str, dict[str, str]] = field(default_factory=dict)

    @classmethod
    def of(cls, name: str, email: str, addresses: Iterable[HostPort], states: Iterable[RepoState]) -> Card:
        """Builds our card, with only global and relayed addresses. Recently changed repositories come first."""
        shown = tuple(each for each in addresses if is_public(each.host) or split_relayed(each))
        newest_first = sorted(states, key=lambda state: (-state.created, state.name))
        return cls(name, email, shown, {state.name: _branches(state) for state in newest_first})

    def encode(self) -> list[bytes]:
        """The card's value, then those of the items that follow. Repositories beyond the last item are left out."""
        at: list[JsonValue] = [str(each) for each in self.addresses[:ADDRESSES_MAX]]
        repos: _Page = {}
        pages: list[_Page] = [{"at": at, "name": self.name, "repos": repos, "v": 1}]
        if self.email:
            pages[0]["email"] = self.email
        while at and not _fits(pages[0]):
            at.pop()
        for name, branches in self.repos.items():
            repos[name] = dict(branches)
            if not _fits(pages[-1]):
                repos = {name: repos.pop(name)}
                pages.append({"repos": repos})
        values: list[bytes] = []
        for page in reversed(pages[: 1 + MORE_MAX]):
            if values:
                page["more"] = DhtItem(values[0]).target.hex()
            values.insert(0, strict_json.encode(page))
        return values

    @classmethod
    def parse(cls, values: Sequence[bytes]) -> Card:
        """Reads `encode`, and skips what is malformed."""
        pages = [_page(value) for value in values]
        at, addresses = pages[0].get("at"), []
        for text in at[:ADDRESSES_MAX] if isinstance(at, list) else ():
            with suppress(UsageError):
                addresses.append(HostPort.parse(str(text)))
        repos = {
            name: {
                branch: tip
                for branch, tip in _fields(branches).items()
                if isinstance(tip, str) and _ID.fullmatch(tip)
            }
            for page in pages
            for name, branches in _fields(page.get("repos")).items()
        }
        return cls(_text(pages[0].get("name")), _text(pages[0].get("email")), tuple(addresses), repos)


def next_target(value: bytes) -> bytes | None:
    """The target of the item that follows this part of a card."""
    more = _text(_page(value).get("more"))
    return bytes.fromhex(more) if len(more) == 2 * TARGET_BYTES and _ID.fullmatch(more) else None


def _branches(state: RepoState) -> dict[str, str]:
    """The default branch, and as many others as fit."""
    found: dict[str, str] = {}
    size = 0
    for ref in sorted(state.refs, key=lambda ref: (ref != state.branch, ref)):
        size += len(strict_json.encode(ref)) + len(state.refs[ref])
        if size > BRANCHES_BYTES_MAX or not ref.startswith(_HEADS):
            break
        found[ref.removeprefix(_HEADS)] = state.refs[ref]
    return found


def _fits(page: _Page) -> bool:
    return len(strict_json.encode({**page, "more": "00" * TARGET_BYTES})) <= VALUE_BYTES_MAX


def _page(value: bytes) -> _Page:
    try:
        return _fields(strict_json.parse(value))
    except JsonFault:
        return {}


def _fields(value: JsonValue) -> _Page:
    return value if isinstance(value, dict) else {}


def _text(value: JsonValue) -> str:
    return value[:100] if isinstance(value, str) and value.isprintable() else ""
