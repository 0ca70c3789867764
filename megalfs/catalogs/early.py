"""Passes a large file on to other members while one member still reads it at its source.

Its oid is unknown until then, so no swarm can begin. Instead, the waiting members form a chain: the reader tells each
one who came before it, and each reads a range from its predecessor. Nothing trusts these *early bytes*. They
only become the partial of the ordinary pull, which checks them against the manifest and fetches the rest.
So a chain that breaks costs only time. Only members may ask, and a chain stays within one zone.
"""

import asyncio
import logging
import os
from contextlib import closing, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from megalfs.catalogs.core.leases import Id
from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.write_behind import WriteBehind
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.tasks import to_the_end
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.node.unnamed import UNNAMED_PATH, UnnamedFile
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.topology import Tier, tier_between
from megalfs.engine.pull.blob.offers import node_url
from megalfs.errors import MegalfsError, NotFoundError, PolicyError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker

log = logging.getLogger(__name__)

BLOCK_BYTES = 1 << 20
POLL_S = 0.05
FOLLOWING = Patience(60.0, pause_s_max=0.1)  # a predecessor is silent while its own source is
JOINING = Patience(5.0, pause_s_max=0.1)  # a member has its lease a moment before it reads
_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC

Port = Annotated[int, Meta(ge=0, lt=1 << 16)]


class _Join(Struct, frozen=True):
    id: Id
    port: Port  # 0 if the member passes nothing on


class _Predecessor(Struct, frozen=True):
    host: str = ""
    port: Port = 0  # 0 for the reader itself


_JOIN = RemoteCall("early-join", _Join, _Predecessor, Callers.MEMBERS)


class EarlyBytes:
    """One node's part in all chains. Use it on the event loop."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self._ends: dict[UnnamedFile, _Predecessor] = {}  # the last member of each chain that begins here
        node.calls.serve(_JOIN, self._join)

    @property
    def _serves(self) -> bool:
        """A node with a limit of its rate takes no part, and saves its bytes for the swarm."""
        node = self._node
        is_limited = any(node.limits.up(tier).rate is not None for tier in (Tier.HOST, Tier.RACK, Tier.ZONE))
        return node.settings.share and bool(node.port) and not is_limited

    @contextmanager
    def offering(self, foreign_id: bytes, file: UnnamedFile) -> Iterator[None]:
        """Context in which members may join the chain of a file, unless this node takes no part."""
        try:
            with self._node.unnamed.offering(foreign_id, file) if self._serves else nullcontext():
                yield
        finally:
            self._ends.pop(file, None)

    async def _join(self, asker: Asker, join: _Join) -> _Predecessor:
        if (file := self._node.unnamed.get(join.id)) is None:
            raise NotFoundError("no such file arrives here")
        before = self._ends.get(file, _Predecessor())
        if join.port:
            self._ends[file] = _Predecessor(asker.host, join.port)
        return before

    async def copy(self, foreign_id: bytes, reader: HostPort, copy: EarlyCopy) -> None:
        """Joins the chain of a file, and fills `copy` until the chain ends or breaks."""
        node = self._node
        if any(node.limits.down(tier).rate is not None for tier in (Tier.HOST, Tier.RACK, Tier.ZONE)):
            return
        try:
            with self.offering(foreign_id, UnnamedFile(copy.path, copy.size, lambda: copy.arrived)):
                session = await self._member_at(reader)
                join = _Join(foreign_id, node.port if self._serves else 0)
                retries = Retries(JOINING, is_passing=lambda error: isinstance(error, NotFoundError))
                before = await retries.run_async(lambda: node.calls.ask_session(session, _JOIN, join))
                if before.port:
                    reader = HostPort(host_named_by(session.host, before.host), before.port)
                copy.source = str(reader)
                await self._member_at(reader)  # the session also shows it that this node is a member
                await self._fill(reader, foreign_id, copy)
        except MegalfsError as error:
            log.info("early bytes from %s: %s", reader, error)

    async def _member_at(self, endpoint: HostPort) -> Session:
        node = self._node
        session = await node.peers.connect(endpoint.host, endpoint.port)
        if (
            not node.cluster.has(session.key)
            or tier_between(node.swarms.labels, session.hello.labels) is Tier.FAR
        ):
            raise PolicyError("it is no member in this zone")
        return session

    async def _fill(self, peer: HostPort, foreign_id: bytes, copy: EarlyCopy) -> None:
        node = self._node
        origin = Origin(node_url(peer, UNNAMED_PATH + foreign_id.hex()), proxies={}, private=node.key)
        reader = Reader(origin, copy.size, node.limits.down(Tier.ZONE), patience=FOLLOWING)

        def read() -> None:
            with map_os_errors(f"cannot write {str(copy.path)!r}"), copy.writing() as write, closing(reader):
                for block in reader.blocks(bytes_max=BLOCK_BYTES):
                    write(block)
                    while copy.is_paused() and not origin.is_cut.wait(POLL_S):
                        pass

        try:
            await to_the_end(in_daemon_thread(read), hurry=reader.cut)
        finally:
            node.swarms.totals.bytes_received += copy.arrived


class EarlyCopy:
    """The early bytes of one file on this disk.

    Attributes:
        source: the member that has sent them.
        is_paused: whether the link has better work. A swarm sends fewer bytes, since it compresses them.
    """

    def __init__(self, path: Path, size: int, is_paused: Callable[[], bool]) -> None:
        self.path = path
        self.size = size
        self.arrived = 0
        self.source = ""
        self.is_paused = is_paused

    @contextmanager
    def writing(self) -> Iterator[Callable[[memoryview], None]]:
        """Yields a blocking function that appends a block."""
        self.remove()
        fd = os.open(self.path, _FLAGS, 0o666)

        def write(block: memoryview) -> None:
            write_all(fd, block, self.arrived)
            disk.wrote(self.arrived, len(block))
            self.arrived += len(block)

        try:
            with closing(WriteBehind(fd)) as disk:
                yield write
        finally:
            os.close(fd)

    async def pace(self) -> None:
        """Waits while `is_paused`."""
        while self.is_paused():  # noqa: ASYNC110 - a rare state, which has no event
            await asyncio.sleep(POLL_S)

    def remove(self) -> None:
        """Removes the file, unless a pull has taken it."""
        with suppress(OSError):
            self.path.unlink()
