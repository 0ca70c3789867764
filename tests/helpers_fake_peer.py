"""A peer whose states, announcements and bundles a test chooses."""

import asyncio
import hashlib
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from helpers_p2p import Listener, P2pNode, TlsPeer
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.stream import PeerLink, Stream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError
from megalfs.forge.repos.core.announcements import FileBody, NodeBody, announce
from megalfs.forge.repos.core.bundle_protocol import (
    CHUNK_BYTES,
    BundleRequest,
    Chunk,
    Done,
    Start,
    decode,
    encode,
)
from megalfs.forge.repos.core.gossip_frames import Announce
from megalfs.forge.repos.core.gossip_frames import decode as decode_frame
from megalfs.forge.repos.core.gossip_frames import encode as encode_frame
from megalfs.forge.repos.core.repo_state import BundleRef, RepoState, SignedState
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

WAIT_S = 60.0


class FakePeer:
    """Speaks the protocols of a node, truthfully or not; the test sets the answers."""

    def __init__(self, directory: Path, seed: bytes) -> None:
        self.private = SigningKey(hashlib.sha256(seed).digest())
        self.key = self.private.public
        self.states: list[bytes] = []
        self.bundle = b""
        self.cut_at: int | None = None
        self.flip_at: int | None = None
        self.pause_s = 0.0  # before each chunk of a bundle
        self.asked: list[str] = []
        self.firsts: list[int] = []  # the chunks at which bundles were asked for
        self._gossip: Stream | None = None
        self._links: list[PeerLink] = []
        self._carrier = TlsPeer(self.private)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        listener = self._do(self._carrier.listen(HostPort("127.0.0.1", 0), self._handle))
        assert isinstance(listener, Listener)
        self._listener = listener

    @property
    def addr(self) -> HostPort:
        return self._listener.address

    def _do(self, work: Awaitable[object]) -> object:
        async def run() -> object:
            return await work

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(WAIT_S)

    def join(self, node: P2pNode) -> None:
        """Becomes a neighbour, and announces its address."""
        self._do(self._join(node))
        body = NodeBody("fake", (self.addr,), (), "full", "0", "0" * 64)
        self.say(announce(self.private, int(time.time() * 1000), body))

    async def _join(self, node: P2pNode) -> None:
        host, _, port = node.addr.rpartition(":")
        link = await self._carrier.dial(HostPort(host, int(port)), NodeKey.parse(str(node.key)))
        self._links.append(link)
        self._gossip = await link.open("gossip")

    def hear(self, count: int) -> list[object]:
        """The next frames that the neighbour sends."""

        async def receive() -> list[object]:
            assert self._gossip is not None
            return [decode_frame(await self._gossip.receive()) for _ in range(count)]

        heard = self._do(receive())
        assert isinstance(heard, list)
        return heard

    def say(self, announcement: object) -> None:
        frame = Announce(16, announcement.signature, announcement.payload)  # type: ignore[attr-defined]
        assert self._gossip is not None
        self._do(self._gossip.send(encode_frame(frame)))

    def claim(self, signed: SignedState, *, seq: int = 99) -> None:
        """Announces that it holds a bundle of the repository."""
        body = FileBody(Oid(b"x" * 32), 1, signed.state.repo, seq)
        self.say(announce(self.private, int(time.time() * 1000), body))

    async def _handle(self, stream: Stream) -> None:
        self.asked.append(stream.service)
        await stream.accept()
        if stream.service == "state":
            for text in self.states:
                await stream.send(text)
                await stream.send(b"\n")
        elif stream.service == "bundle":
            request = decode(await stream.receive())
            assert isinstance(request, BundleRequest)
            self.firsts.append(request.first)
            await self._send_bundle(stream, request.first)
        await stream.finish()

    async def _send_bundle(self, stream: Stream, first: int) -> None:
        content = bytearray(self.bundle)
        if self.flip_at is not None:
            content[self.flip_at] ^= 1
        await stream.send(encode(Start(len(content), "../../evil")))
        for index, start in enumerate(range(first * CHUNK_BYTES, len(content), CHUNK_BYTES), first):
            if self.cut_at is not None and start >= self.cut_at:
                raise MegalfsError("cut")
            await asyncio.sleep(self.pause_s)
            await stream.send(encode(Chunk(index, bytes(content[start : start + CHUNK_BYTES]))))
        await stream.send(encode(Done(Oid(hashlib.sha256(content).digest()))))

    async def _close(self) -> None:
        for link in self._links:
            await link.close()
        await self._listener.close()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)
        for transport in list(self._loop._transports.values()):  # type: ignore[attr-defined]
            transport.abort()  # or it waits for a busy neighbour to read the rest
        await asyncio.sleep(0)

    def close(self) -> None:
        self._do(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@pytest.fixture
def victim(tmp_path: Path) -> Iterator[P2pNode]:
    node = P2pNode(tmp_path / "victim")
    yield node
    node.close()


@pytest.fixture
def make_peer(tmp_path: Path) -> Iterator[Callable[[str], FakePeer]]:
    made: list[FakePeer] = []

    def make(name: str) -> FakePeer:
        made.append(FakePeer(tmp_path / name, name.encode()))
        return made[-1]

    yield make
    for peer in made:
        peer.close()


def signed_repo(owner: FakePeer, node: P2pNode, **changes: object) -> SignedState:
    """A repository of the fake owner, with its one bundle."""
    path = node.directory / "theirs"
    if not path.exists():
        node.repository("theirs")
        (path / "big.bin").write_bytes(Random(1).randbytes(300_000))
        node.commit(path, "last.txt", "x")
        node.git("bundle", "create", "-q", node.directory / "theirs.bundle", "--branches", "--tags", cwd=path)
    owner.bundle = (node.directory / "theirs.bundle").read_bytes()
    refs = dict(
        reversed(line.split())
        for line in node.git("for-each-ref", "--format=%(objectname) %(refname)", cwd=path).out.splitlines()
    )
    state = RepoState(
        name="theirs",
        root=node.git("rev-list", "--max-parents=0", "HEAD", cwd=path).out.strip(),
        creator=owner.key,
        seq=1,
        previous=None,
        created=int(time.time()),
        expires=int(time.time()) + 86400,
        branch="refs/heads/main",
        refs=refs,  # type: ignore[arg-type]
        bundles=(BundleRef(Oid(hashlib.sha256(owner.bundle).digest()), len(owner.bundle)),),
    )
    return SignedState.sign(owner.private, replace(state, **changes))  # type: ignore[arg-type]
