"""A root's cache of the DHT: the nodes that replied last, and the newest card of each key.

A lost or damaged file only empties the cache.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct, field

from megalfs.engine.disk.files import write_atomic
from megalfs.errors import MegalfsError
from megalfs.forge.dht.core.dht import DhtItem
from megalfs.syntax.hostport import HostPort

FILE_NAME = "dht.json"
CARDS_MAX = 2000


class _Content(Struct):
    start: list[HostPort] = field(default_factory=list)
    nodes: list[tuple[HostPort, bytes]] = field(default_factory=list)
    cards: dict[str, list[DhtItem]] = field(default_factory=dict)


class DhtCache:
    """The file `dht.json` in a host's directory."""

    def __init__(self, directory: Path, start: Sequence[HostPort], own: bytes = b"") -> None:
        """
        Args:
            own: the target of this node's card.
        """
        self._path = directory / FILE_NAME
        self._content = _Content()
        self._written = b""
        with suppress(OSError, msgspec.MsgspecError, MegalfsError):
            self._content = msgspec.json.decode(self._path.read_bytes(), type=_Content)
        if not set(self._content.start) <= set(start):  # the user may have left that DHT for a private one
            self._content.nodes = []
            # Cards are renewed from here, which would carry those of a private DHT into the public one.
            self._content.cards = {
                name: items for name, items in self._content.cards.items() if name == own.hex()
            }
        self._content.start = list(start)

    @property
    def nodes(self) -> dict[HostPort, bytes]:
        """Nodes of the DHT, with their ids."""
        return dict(self._content.nodes)

    def card(self, target: bytes) -> list[DhtItem]:
        """The items of a card; empty if none is known."""
        return self._content.cards.get(target.hex(), [])

    def put_card(self, items: list[DhtItem]) -> None:
        """Remembers a card, unless a newer one is known. Above CARDS_MAX the least recently used is dropped."""
        cards, name = self._content.cards, items[0].target.hex()
        known = cards.pop(name, None)
        cards[name] = known if known and known[0].seq > items[0].seq else items
        if len(cards) > CARDS_MAX:
            del cards[next(iter(cards))]

    def save(self, nodes: Mapping[HostPort, bytes]) -> None:
        """Writes the file, if it changed and the disk allows it. Blocks."""
        self._content.nodes = sorted(nodes.items())
        text = msgspec.json.encode(self._content)
        if text != self._written:
            with suppress(OSError, MegalfsError):
                write_atomic(self._path, text)
                self._written = text
