"""Transfers bundles and states over links, as client and as server.

The service `bundle` uses the protocol of forge/repos/core/bundle_protocol.py. The service `state` returns a
repository's states after the number in the subject (`did:repo:z...#7`), the oldest first. So a node that was offline
can verify the chain.

An interrupted bundle transfer leaves its chunks in a partial file, from which the next transfer resumes. Only the
SHA-256 of the complete bundle verifies them. The file has a single writer: its name includes the repository, and only
one task at a time fetches a repository's bundles.
"""

import asyncio
import logging
import os
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from megalfs import on_disk
from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.stream import FRAME_BYTES_MAX, Stream
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
    PolicyError,
    RemoteProtocolError,
    TemporaryError,
    UsageError,
)
from megalfs.forge.repos.bundle_access import adopt_bundle, may_use, named_bundles
from megalfs.forge.repos.bundles_again import remake_bundle
from megalfs.forge.repos.core.bundle_protocol import (
    CHUNK_BYTES,
    BundleReceiver,
    BundleRequest,
    Chunk,
    Done,
    Start,
    decode,
    encode,
)
from megalfs.forge.repos.core.repo_state import STATE_BYTES_MAX, BundleRef, SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.core.sync import GAP_MAX
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.open_blob import OpenBlob
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos

log = logging.getLogger(__name__)

READ_BYTES = 16 * CHUNK_BYTES


class BundlePartial:
    """The partial file of a bundle, next to its final `path`."""

    def __init__(self, path: Path, repo: RepoId) -> None:
        self._path = path.with_name(f".{path.stem}{_suffix(repo)}")
        self._target = path
        self._fd = -1
        self._end = 0

    def open(self, receiver: BundleReceiver, size: int) -> BundlePartial:
        """Passes the stored full chunks to the receiver, and truncates the rest. `size` is the bundle's. Blocks.

        Raises:
            StoreError, SpaceError: the disk failed.
        """
        with map_os_errors("cannot store a bundle"):
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            whole = min(os.fstat(self._fd).st_size, size) // CHUNK_BYTES * CHUNK_BYTES
            os.ftruncate(self._fd, whole)
            for start in range(0, whole, READ_BYTES):
                receiver.resume(os.pread(self._fd, READ_BYTES, start))
        self._end = whole
        return self

    def append(self, content: bytes) -> None:
        """Appends bytes to the file."""
        with map_os_errors("cannot store a bundle"):
            write_all(self._fd, content, self._end)
        self._end += len(content)

    def close(self) -> None:
        """Closes the file and keeps it."""
        os.close(self._fd)

    def finish(self) -> None:
        """Renames the complete, verified file to its final path."""
        with map_os_errors("cannot store a bundle"):
            sync_files([self._path])
            self._path.rename(self._target)

    def discard(self) -> None:
        """Deletes the file."""
        self._path.unlink(missing_ok=True)


def forget_partials(directory: Path, repo: RepoId) -> None:
    """Deletes the partial bundles of a repository that has reached its newest state."""
    for path in on_disk.glob(directory, f".*{_suffix(repo)}"):
        path.unlink(missing_ok=True)


def _suffix(repo: RepoId) -> str:
    return f"-{repo.digest.hex()}.partial"


STATES = RemoteStream("state", Callers.ANYONE)
BUNDLES = RemoteStream("bundle", Callers.ANYONE)
# Like `BUNDLES`, but the dialling node lists its bundles and the peer requests them.
OFFER_BUNDLES = RemoteStream("lend", Callers.ANYONE)
STATES_MAX = 65  # per answer; a node keeps no more
ANSWER_S_MAX = 30.0
_END = b"\n"


class BundleTransfer:
    """Client and server of the services `bundle` and `state`."""

    def __init__(self, store: Store, repos: Repos, p2p: P2p) -> None:
        self._store = store
        self._repos = repos
        self._p2p = p2p
        self._turns: WeakValueDictionary[Path, asyncio.Lock] = WeakValueDictionary()  # one writer per file
        p2p.register(STATES, self._answer_states)
        p2p.register(BUNDLES, self._answer_bundle)

    # --- asking ----------------------------------------------------------------------------------------------

    async def ask_states(self, peer: NodeKey, repo: RepoId | str, after: int) -> list[SignedState]:
        """Requests a repository's states with numbers above `after` from `peer`, the oldest first.

        Args:
            repo: its id, or its name at `peer`.

        Raises:
            PolicyError: a state is not signed by its creator.
            RemoteProtocolError: the answer is malformed.
            MegalfsError: the peer cannot be reached, or has no state.
        """
        remote = await self._p2p.open(peer, STATES.name, f"{repo}#{after}")
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                return await read_states(remote.stream, repo if isinstance(repo, RepoId) else None)
        except TimeoutError as error:
            raise TemporaryError(f"{peer.peer_id} timed out") from error
        except UsageError as error:
            raise RemoteProtocolError(f"{peer.peer_id} sent no state: {error}") from error
        finally:
            await remote.stream.finish()
            await remote.close()

    async def fetch_bundle(self, peer: NodeKey, repo: RepoId, bundle: BundleRef, path: Path) -> None:
        """Dials a peer and runs `take_bundle` until the bundle is complete."""
        is_whole = False
        while not is_whole:
            remote = await self._p2p.open(peer, BUNDLES.name, str(repo))
            try:
                is_whole = await self.take_bundle(remote.stream, repo, bundle, path)
                await remote.stream.finish()
            finally:
                await remote.close()

    async def take_bundle(self, stream: Stream, repo: RepoId, bundle: BundleRef, path: Path) -> bool:
        """Downloads a bundle to `path`. The file appears only when it is complete and verified.

        After an interruption the next call resumes, with any peer. If a resumed bundle has the wrong hash, no single
        peer can be blamed. Then this returns False, and the next call requests the whole bundle.

        Raises:
            IntegrityError: the peer sent wrong bytes.
            MegalfsError: the peer lacks the bundle, or disconnected.
        """
        async with self._turns.setdefault(path, asyncio.Lock()):
            return await self._take(stream, repo, bundle, path)

    async def _take(self, stream: Stream, repo: RepoId, bundle: BundleRef, path: Path) -> bool:
        partial, is_resumed = BundlePartial(path, repo), False
        receiver = BundleReceiver(bundle.oid, bundle.size)
        try:
            with closing(await asyncio.to_thread(partial.open, receiver, bundle.size)):
                is_resumed = receiver.received > 0
                await stream.send(encode(receiver.request))
                while not receiver.is_done:
                    async with asyncio.timeout(ANSWER_S_MAX):
                        frame = await stream.receive()
                    if not frame:
                        raise TemporaryError(f"{stream.peer.peer_id} stopped after {receiver.received} bytes")
                    if content := receiver.feed(decode(frame)):
                        await asyncio.to_thread(partial.append, content)
        except IntegrityError:
            partial.discard()
            if not is_resumed:
                raise
            return False
        except TimeoutError as error:
            raise TemporaryError(f"{stream.peer.peer_id} timed out") from error
        await asyncio.to_thread(partial.finish)
        return True

    async def offer_bundles(self, peer: NodeKey, repo: RepoId, held: set[Oid]) -> None:
        """Offers bundles to a peer that may be unable to dial us, and sends those that it requests.

        Raises:
            MegalfsError: the peer cannot be reached, or refuses the offer.
        """
        remote = await self._p2p.open(peer, OFFER_BUNDLES.name, str(repo))
        try:
            await remote.stream.send(b"".join(oid.raw for oid in held)[:FRAME_BYTES_MAX])
            while frame := await remote.stream.receive():
                await self._send_bundle(remote.stream, repo, held, frame)
            await remote.stream.finish()
        finally:
            await remote.close()

    # --- answering -------------------------------------------------------------------------------------------

    async def _answer_states(self, stream: Stream) -> None:
        try:
            repo, after = await for_asker(self._asked_for, stream)
            states = await for_asker(self._states, repo, after)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept()
        for signed in states:
            text = signed.encode()
            for start in range(0, len(text), FRAME_BYTES_MAX):
                await stream.send(text[start : start + FRAME_BYTES_MAX])
            await stream.send(_END)
        await stream.finish()

    def _asked_for(self, stream: Stream) -> tuple[RepoId, int]:
        """Parses the subject. It may have a name instead of an id, since a client with a URL knows only that."""
        name, _, after = stream.subject.partition("#")
        if not name.startswith("did:"):
            return self._repos.served_to(stream.peer, name).id, _number(after)
        repo = RepoId.parse(name)
        self._repos.check_reader(stream.peer, repo)
        return repo, _number(after)

    def _states(self, repo: RepoId, after: int) -> list[SignedState]:
        newest = self._repos.states.newest(repo)
        if not newest:
            raise NotFoundError(f"no state of {repo} here")
        top = min(each.state.seq for each in newest)
        before = [
            each
            for seq in range(max(after + 1, top - GAP_MAX + 1), top)
            for each in self._repos.states.at(repo, seq)
        ]
        return [*before, *newest][-STATES_MAX:]

    async def _answer_bundle(self, stream: Stream) -> None:
        try:
            repo = RepoId.parse(stream.subject)
            await for_asker(self._repos.check_reader, stream.peer, repo)
            offered = await for_asker(self._offered, repo)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept(lambda: for_asker(self._repos.check_reader, stream.peer, repo))
        await self._send_bundle(stream, repo, offered, await stream.receive())
        await stream.finish()

    def _offered(self, repo: RepoId) -> set[Oid]:
        """The bundles of a repository's history and patches."""
        row = self._repos.find(repo)
        return named_bundles(self._repos, row) if row else set()

    def _open(self, repo: RepoId, oid: Oid) -> OpenBlob:
        """Opens a bundle. A damaged or missing file is rebuilt from our copy of the repository. Blocks."""
        try:
            return self._store.open(oid)
        except ChangedError, NotFoundError:
            states = [each.state for each in self._repos.states.newest(repo)]
            found = [
                (bundle, state.root) for state in states for bundle in state.bundles if bundle.oid == oid
            ]
            if not found:  # a patch's bundle cannot be rebuilt
                raise
        path = self._repos.bundle_path(str(oid))
        remake_bundle(self._repos.mirror(repo), *found[0], path)
        log.info("rebuilt the bundle %s of %s", oid, repo)
        adopt_bundle(self._store, self._repos, repo, oid)
        return self._store.open(oid)

    async def _send_bundle(self, stream: Stream, repo: RepoId, offered: set[Oid], frame: bytes) -> None:
        request = decode(frame)
        if not (
            isinstance(request, BundleRequest)
            and request.oid in offered
            and await for_asker(may_use, self._store, self._repos, repo, request.oid)
        ):
            raise RemoteProtocolError("the request is not for a bundle of this repository")
        with await for_asker(self._open, repo, request.oid) as blob:
            size = os.fstat(blob.fileno()).st_size
            await stream.send(encode(Start(size, f"{request.oid}.bundle")))
            for start in range(request.first * CHUNK_BYTES, size, READ_BYTES):
                block = await for_asker(os.pread, blob.fileno(), READ_BYTES, start)
                for at in range(0, len(block), CHUNK_BYTES):
                    await stream.send(
                        encode(Chunk((start + at) // CHUNK_BYTES, block[at : at + CHUNK_BYTES]))
                    )
            blob.check()  # it still is the file that was hashed
        await stream.send(encode(Done(request.oid)))


async def read_states(stream: Stream, repo: RepoId | None) -> list[SignedState]:
    """The answer of `state`; raises PolicyError, RemoteProtocolError, UsageError."""
    states: list[SignedState] = []
    text = b""
    while frame := await stream.receive():
        if frame != _END:
            text += frame
        elif len(states) < STATES_MAX:
            states.append(SignedState.parse(text, repo=repo))
            text = b""
        else:
            raise RemoteProtocolError("too many states")
        if len(text) > STATE_BYTES_MAX:
            raise RemoteProtocolError("a state is too long")
    if text or not states:
        raise PolicyError("the answer has no complete state")
    return states


def _number(after: str) -> int:
    if not (after.isascii() and after.isdecimal() and len(after) < 19):
        raise UsageError(f"not a state's sequence number: {after[:32]!r}")
    return int(after)
