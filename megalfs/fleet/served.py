"""What one node serves, for its page: files, their readers, and running transfers.

A viewer may only watch. So the document has no path, and no SHA-256, with which a public file could be fetched.
"""

import asyncio
import math
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.config import KEYS
from megalfs.config.parts.access import CLUSTER
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.store.holdings import Holding, holdings
from megalfs.keep.core.keep import VERSIONS

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

ROWS_MAX = 100
UNNAMED = "(hidden)"
REST_SHARE = (
    20  # the list is reused for this multiple of the time that it took; 50,000 files take half a second
)


class _File(Struct):
    """A file or directory. `readers` is None for anyone, and leaves out this node and its cluster."""

    name: str
    size: int
    files: int
    state: str
    readers: list[str] | None


class _Transfer(Struct):
    """One file and one peer. `share` is the part of the file that the receiver has."""

    name: str
    peer: str
    is_upload: bool
    rate: int
    share: float


class _Served(Struct):
    name: str
    has_cluster: bool
    files: list[_File]
    file_count: int
    transfers: list[_Transfer]
    transfer_count: int
    bytes_out: int


class Served:
    """Makes the document of `GET /v1/served`."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self._listing = asyncio.Lock()
        self._listed: tuple[list[_File], int] = [], 0
        self._fresh_until = -math.inf

    async def document(self, *, with_names: bool) -> Struct:
        """The newest files and the fastest transfers. Without `with_names`, it shows no file's name or readers."""
        node = self._node
        async with self._listing:
            if (began := node.now()) >= self._fresh_until and not node.is_tracker:
                self._listed = await for_asker(self._files)
                self._fresh_until = node.now() + REST_SHARE * (node.now() - began)
        running = sorted(self._transfers(), key=lambda each: -each[1].rate)
        transfers = await for_asker(self._named, running[:ROWS_MAX])
        sent = node.swarms.bytes_sent() + node.swarms.totals.bytes_served_http
        files, count = self._listed
        if not with_names:
            files = [replace(each, name=UNNAMED, readers=each.readers and []) for each in files]
            transfers = [replace(each, name=UNNAMED) for each in transfers]
        return _Served(host_name(), not node.cluster.is_alone, files, count, transfers, len(running), sent)

    def _files(self) -> tuple[list[_File], int]:
        held = holdings(self._node.store)
        return [self._file(each) for each in reversed(held[-ROWS_MAX:])], len(held)

    def _file(self, held: Holding) -> _File:
        node = self._node
        kept = (str(path.parent).partition(f"/{VERSIONS}/")[2] for path in held.paths)
        name = " ".join(
            filter(None, [next(filter(None, kept), ""), held.name])
        )  # a version is named by its digits
        name = _shown(name, held.oid) + ("/" if held.is_directory else "")
        return _File(name, held.size, held.files, held.state.value, _readers(node, held.oid))

    def _transfers(self) -> list[tuple[Oid, _Transfer]]:
        found, now = [], self._node.now()
        for driver in self._node.swarms.drivers():
            swarm, count = driver.swarm, max(driver.parts.count, 1)
            for peer in swarm.peers(now):
                address = driver.names.get(peer.peer, "?").split("://")[-1].partition("/")[0]
                ways = (True, peer.rate_out, peer.pieces), (False, peer.rate_in, swarm.have.count)
                found += [
                    (driver.manifest.oid, _Transfer("", address, is_upload, round(rate), pieces / count))
                    for is_upload, rate, pieces in ways
                    if rate >= 1 and pieces < count
                ]
        return found

    def _named(self, transfers: list[tuple[Oid, _Transfer]]) -> list[_Transfer]:
        for oid, transfer in transfers:
            place = next(self._node.store.index.each_place(oid), None)
            transfer.name = _shown(place.path.name if place else "", oid)
        return [transfer for _, transfer in transfers]


def _shown(name: str, oid: Oid) -> str:
    """Caches and kept versions name their files by the SHA-256. Six digits are too few to request one."""
    return (
        escape_for_terminal(name.replace(str(oid), str(oid)[:6]).replace(str(oid)[:12], str(oid)[:6])) or "-"
    )


def _readers(node: PeerNode, oid: Oid) -> list[str] | None:
    keys = node.access.readers_of(oid)
    if allowed := node.settings.allow_keys:
        keys = (allowed if keys is None else keys & allowed) - KEYS["allow_keys"].read(
            [CLUSTER], where="allow_keys"
        )
    return None if keys is None else sorted(str(key) for key in keys if not node.cluster.has(key))
