"""Lanes carry bulk data in one direction. Each lane has one blocking thread.

A lane carries only DATA headers and raw bytes. Control messages have their own connection, so they never queue behind
bulk data. A receiving lane reads a header, then passes the bytes through a `Receiver` to disk. A sending lane takes
runs from a queue and uses `sendfile`, or encrypted blocks if it is sealed. Both run until their socket is shut down,
which is also how the event loop ends a stalled lane. An unneeded lane ends with `LAST_FRAME`, between two runs.
"""

import errno
import os
import secrets
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

import megalfs_ext
from megalfs.buffers import copy, read_buffer
from megalfs.engine.chunk.chunk_proofs import ChunkProofs
from megalfs.engine.chunk.growing import Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.peer.sealed import (
    BLOCK_BYTES,
    BLOCK_BYTES_MAX,
    HEAD_BYTES,
    SALT_BYTES,
    TAG_BYTES,
    Seal,
    Ticket,
)
from megalfs.engine.net.peer.sinks import (
    GRANULE_BYTES,
    BaseReader,
    GranuleBuffer,
    LaneReporter,
    Receiver,
    Sink,
)
from megalfs.engine.net.peer.upload_queue import UploadQueue
from megalfs.engine.net.sockets import (
    LONG_RUN_BYTES,
    abort,
    longer_send_queue,
    receive_exactly,
    set_receive_timeout,
)
from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.codec import DATA_FRAME_BYTES, Decoder, encode
from megalfs.engine.protocol.messages import Data
from megalfs.errors import MegalfsError, RemoteProtocolError, StoreError, TemporaryError, shortage

MORE = socket.MSG_MORE
LAST_FRAME = encode(Data(ManifestId(bytes(32)), 0, 1, 0))


def proof_of_run(manifest: Manifest, proofs: ChunkProofs, first: int, count: int, fd: int) -> bytes:
    """The proofs of the chunks that a run covers only partly. For a growing blob, the claims of its pieces.

    Args:
        proofs: the known proofs. Proofs computed from the file are added.
        fd: a file that contains, in full, every chunk whose proof is unknown.

    Raises:
        StoreError: the file does not contain such a chunk.
    """
    if isinstance(manifest, Growing):
        if not manifest.claim_deferred(Run(first, count), partial(os.pread, fd)):
            raise StoreError(f"a piece of {manifest.oid} changed on disk")
        return b"".join([_claim_of(manifest, piece, fd) for piece in range(first, first + count)])
    stretches = manifest.parts.stretches(first, count)
    return b"".join(_proof_of(manifest, proofs, each.chunk, fd) for each in stretches if not each.chunks)


def _claim_of(growing: Growing, piece: int, fd: int) -> bytes:
    if growing.claim(piece) is None:  # the file was here before the swarm began
        offset, length = growing.run_extent(piece, 1)
        [digest] = growing.digests_of(Run(piece, 1), os.pread(fd, length, offset))
        growing.accept(piece, growing.own_claim(digest))
    return growing.signed_claim(piece)


def _proof_of(manifest: Manifest, proofs: ChunkProofs, chunk: int, fd: int) -> bytes:
    proof = proofs.get(chunk)
    if proof is None:
        offset, length = manifest.run_extent(chunk, 1)
        proof = megalfs_ext.blake3_groups(os.pread(fd, length, offset))
        if not proofs.put(chunk, proof):
            raise StoreError(f"chunk {chunk} of {manifest.oid} changed on disk")
    return proof


class Lane:
    """An unencrypted lane, and the base class of sealed lanes.

    Attributes:
        bytes_saved: file bytes minus bytes on the link.
        bases: the bases, if any, of the blob whose bytes come next.
        is_difference: whether the result of the last `fill` depends on a base.
        is_exposed: whether an on-path attacker could have changed the bytes.
        is_long: whether the current run travels in long blocks. They cost the interpreter less, and take more memory.
    """

    def __init__(self, sock: socket.socket, *, is_exposed: bool = False) -> None:
        self.is_exposed = is_exposed
        self.sock = sock
        self.bytes_saved = 0
        self.bases: BaseReader | None = None
        self.is_difference = False
        self.is_long = False

    def open(self) -> None:
        """Makes the socket blocking. The lane's thread calls this."""
        self.sock.setblocking(True)

    def fill(self, view: memoryview, progressed: Callable[[int], None] | None = None) -> None:
        """Fills `view` with the next bytes. Raises TemporaryError if the lane ends first."""
        receive_exactly(self.sock, view, progressed)

    def read(self, view: memoryview, progressed: Callable[[int], None] | None = None) -> memoryview:
        """Returns the next `len(view)` bytes, in `view` or in a buffer that the next call may overwrite."""
        self.fill(view, progressed)
        return view

    def is_cut(self) -> bool:
        """Whether the receiver is gone. It never sends data, so a read can only find the end of the connection."""
        try:
            return not self.sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def send(self, octets: bytes | memoryview, *, is_last: bool = False) -> None:
        """Sends bytes. Unless `is_last` is set, more must follow at once."""
        self.sock.sendall(octets, 0 if is_last else MORE)

    def send_file(self, fd: int, offset: int, size: int, bases: BaseReader | None = None) -> int:  # noqa: ARG002
        """Sends up to `size` bytes of a file, perhaps as a difference to a base. Returns the count, 0 at EOF."""
        return os.sendfile(self.sock.fileno(), fd, offset, size)


class SealedLane(Lane):
    """An encrypted and authenticated lane.

    A block that fails authentication was changed in transit. That is a temporary error, not the peer's fault.
    """

    def __init__(self, sock: socket.socket, root: bytes, ticket: Ticket, *, sends: bool) -> None:
        super().__init__(sock)
        self._root = root
        self._ticket = ticket
        self._sends = sends
        self._seal: Seal
        self._head = memoryview(bytearray(HEAD_BYTES))
        self._block = read_buffer(HEAD_BYTES + BLOCK_BYTES_MAX + TAG_BYTES)
        self._plain = read_buffer(BLOCK_BYTES_MAX)
        self._left = self._plain[:0]  # the unread rest of the last block

    def open(self) -> None:
        """Sends or receives the salt, which the sender chooses."""
        super().open()
        salt = secrets.token_bytes(SALT_BYTES)
        if self._sends:
            self.sock.sendall(salt)
        else:
            received = bytearray(SALT_BYTES)
            receive_exactly(self.sock, memoryview(received))
            salt = bytes(received)
        self._seal = Seal(self._root, self._ticket, salt, sends=self._sends)

    def fill(self, view: memoryview, progressed: Callable[[int], None] | None = None) -> None:
        """Fills `view`. Blocks that fit are decrypted directly into it."""
        while view:
            if self._left:
                count = min(len(view), len(self._left))
                copy(view[:count], self._left[:count])
                view, self._left = view[count:], self._left[count:]
            else:
                view = view[self._read_block(view, progressed) :]

    def read(self, view: memoryview, progressed: Callable[[int], None] | None = None) -> memoryview:
        if not self._left:
            self._read_block(self._left, progressed)
        count, left = len(view), self._left
        if count > len(left):
            return super().read(view, progressed)
        self._left = left[count:]
        return left[:count]

    def _read_block(self, view: memoryview, progressed: Callable[[int], None] | None) -> int:
        """Decrypts the next block into `view`, or into `_left` if it is longer. Returns the bytes in `view`."""
        receive_exactly(self.sock, self._head, progressed)
        head = bytes(self._head)
        try:
            size = Seal.size_of(head)
            sealed, fits = self._block[: size + TAG_BYTES], size <= len(view)
            octets = (view if fits else self._plain)[:size]
            receive_exactly(self.sock, sealed, progressed)
            self._seal.open(head, sealed, octets)
        except RemoteProtocolError as error:
            raise TemporaryError(str(error)) from error
        if not size:
            raise TemporaryError("the peer ended a lane")
        if fits:
            return size
        self._left = octets
        return 0

    def send(self, octets: bytes | memoryview, *, is_last: bool = False) -> None:
        self.sock.sendall(self._seal.seal(memoryview(octets), self._block), 0 if is_last else MORE)

    def send_file(self, fd: int, offset: int, size: int, bases: BaseReader | None = None) -> int:  # noqa: ARG002
        count = os.preadv(
            fd, [self._plain[: min(size, BLOCK_BYTES_MAX if self.is_long else BLOCK_BYTES)]], offset
        )
        if count:
            self.sock.sendall(self._seal.seal(self._plain[:count], self._block))
        return count


SEND_BLOCK_BYTES = 4 << 20
DISK_ERRORS = frozenset({errno.EIO, errno.ESTALE})  # sockets never report these


class UploadFile(Protocol):
    """An open file that pieces are served from."""

    def reading(self) -> AbstractContextManager[int]:
        """Keeps the descriptor open for the `with` block. Raises OSError if the file is closed."""

    def check(self) -> None:
        """Raises StoreError when the file is no longer the one whose chunks were verified."""

    def spoil(self) -> None:
        """Marks the file as unreadable or corrupt. Every later `check` raises."""


class LaneUpload(Struct, frozen=True):
    """One run to send: its position in the file, the proof that precedes it, and a completion callback.

    Attributes:
        served: called with whether the whole run was sent, and the bytes saved on the link.
        bases: the other versions that the receiver has too.
    """

    manifest_id: ManifestId
    first: int
    count: int
    offset: int
    size: int
    source: UploadFile
    proof: Callable[[int], bytes]
    served: Callable[[bool, int], None]
    bases: BaseReader | None = None


class ReceiveLane(threading.Thread):
    """Receives runs from one peer over one data connection until the socket ends."""

    def __init__(
        self,
        lane: Lane,
        *,
        sink_of: Callable[[ManifestId], Sink | None],
        bases_of: Callable[[ManifestId], BaseReader | None],
        arriving: Callable[[ManifestId, int, int], None],
        saved: Callable[[ManifestId, int], None],
        misled: Callable[[ManifestId], None],
        progress: LaneReporter,
        limiter: Limiter,
        closed: Callable[[ReceiveLane, MegalfsError | None], None],
    ) -> None:
        """
        Args:
            bases_of: returns the bases against which the sender may send differences.
            saved: called with the number of bytes saved on the link.
            misled: called when a difference gave wrong bytes. The lane then ends.
        """
        super().__init__(name="megalfs-receive", daemon=True)
        self.is_finished = False  # the sender has ended it in order
        self._lane = lane
        self._sink_of = sink_of
        self._bases_of = bases_of
        self._arriving = arriving
        self._saved = saved
        self._last_saved = 0
        self._misled = misled
        self._progress = replace(progress, corrupt=self._corrupt)
        self._blame = progress.corrupt
        self._limiter = limiter
        self._closed = closed
        self._stopping = threading.Event()

    def run(self) -> None:
        buffer = GranuleBuffer()
        receiver = Receiver(buffer, self._progress)
        error: MegalfsError | None = None
        try:
            set_receive_timeout(self._lane.sock)
            self._lane.open()
            while self._receive_run(receiver, buffer):
                pass
        except MegalfsError as caught:
            error = TemporaryError(str(caught)) if self._lane.is_exposed else caught
        finally:
            self._lane.sock.close()
            buffer.close()
            self._closed(self, error)

    def shut(self) -> None:
        """Ends the lane from another thread."""
        self._stopping.set()
        abort(self._lane.sock)

    def _receive_run(self, receiver: Receiver, buffer: GranuleBuffer) -> bool:
        head = memoryview(bytearray(DATA_FRAME_BYTES))
        self._lane.fill(head)
        if head == LAST_FRAME:
            self.is_finished = True
            return False
        (message,) = Decoder().feed(head) or (None,)
        if not isinstance(message, Data):
            raise RemoteProtocolError("a lane carried a message that is not data")
        sink = self._sink_of(message.manifest)
        if sink is None or sink.is_closed():
            self._discard(message, buffer)
            return True
        parts = sink.manifest.parts
        if message.first + message.count > parts.count:
            raise RemoteProtocolError(f"data for piece {message.first + message.count} of {parts.count}")
        proof_bytes = parts.proof_bytes(message.first, message.count)
        if message.size != parts.extent(message.first, message.count)[1] + proof_bytes:
            raise RemoteProtocolError("the length of the data does not match its pieces")
        self._lane.bases = self._bases_of(message.manifest)
        # Report even small runs at once. Until a run has begun, the scheduler may give it to another peer.
        self._arriving(message.manifest, message.first, message.count)
        receiver.is_long = (
            message.size >= LONG_RUN_BYTES and type(self._lane) is not Lane and self._limiter.rate is None
        )
        return receiver.receive(partial(self._fill, message.manifest), sink, message.first, message.count)

    def _fill(self, manifest_id: ManifestId, view: memoryview, progressed: Callable[[int], None]) -> None:
        reserved = _to_reserve(len(view), self._lane.bases)
        self._limiter.wait(reserved, self._stopping)
        before = self._lane.bytes_saved
        self._lane.fill(view, progressed)
        self._last_saved = self._lane.bytes_saved - before
        self._limiter.give_back(reserved - len(view) + self._last_saved)
        if self._last_saved:
            self._saved(manifest_id, self._last_saved)

    def _reject(self, manifest_id: ManifestId) -> None:
        """Subtracts the compression savings of the last `_fill`, since its bytes do not count as fetched."""
        if self._last_saved:
            self._saved(manifest_id, -self._last_saved)

    def _corrupt(self, manifest_id: ManifestId, pieces: Sequence[int]) -> None:
        """Blames the sender for corrupt pieces, unless they depend on a base, which may have changed at either end.

        The sender is not blamed for unencrypted pieces either. They are requested again over a sealed lane.
        """
        self._reject(manifest_id)
        if self._lane.is_exposed:
            raise TemporaryError(f"piece {pieces[0]} arrived corrupt on an unencrypted lane")
        if not self._lane.is_difference:
            self._blame(manifest_id, pieces)
            return
        self._misled(manifest_id)
        raise TemporaryError(f"piece {pieces[0]} arrived corrupt as a difference to another version")

    def _discard(self, message: Data, buffer: GranuleBuffer) -> None:
        self._lane.bases = None
        size = message.size
        while size:
            count = min(size, len(buffer.view))
            self._fill(message.manifest, buffer.view[:count], ignore)
            self._reject(message.manifest)
            size -= count


class SendLane(threading.Thread):
    """Sends the runs of one session's queue over one data connection."""

    def __init__(
        self,
        lane: Lane,
        uploads: UploadQueue[LaneUpload],
        *,
        limiter: Limiter,
        closed: Callable[[SendLane, MegalfsError | None], None],
    ) -> None:
        super().__init__(name="megalfs-send", daemon=True)
        self.is_finished = False  # it has ended in order
        self._takes_no_more = threading.Event()
        self._lane = lane
        self._uploads = uploads
        self._limiter = limiter
        self._closed = closed
        self._stopping = threading.Event()

    def run(self) -> None:
        error: MegalfsError | None = None
        try:
            self._lane.open()
            while (upload := self._uploads.take(unless=self._takes_no_more.is_set)) is not None:
                if self._lane.is_cut():
                    self._uploads.put(upload)  # for the lane that replaces this one
                    raise TemporaryError("the connection was closed")
                self._send(upload)
            if not self._stopping.is_set():
                self._lane.send(LAST_FRAME, is_last=True)
                self.is_finished = True
        except MegalfsError as caught:
            error = caught
        except OSError as caught:
            error = TemporaryError(f"the connection broke: {caught.strerror or caught}")
        finally:
            self._lane.sock.close()
            self._closed(self, error)

    def finish(self) -> None:
        """Ends the lane after its current run, from another thread."""
        self._takes_no_more.set()
        self._uploads.wake()

    def shut(self) -> None:
        """Ends the lane at once, from another thread."""
        self._stopping.set()
        abort(self._lane.sock)
        self.finish()

    def _send(self, upload: LaneUpload) -> None:
        is_sent, saved = False, self._lane.bytes_saved
        try:
            with upload.source.reading() as fd:
                upload.source.check()
                proof = upload.proof(fd)
                header = encode(
                    Data(upload.manifest_id, upload.first, upload.count, len(proof) + upload.size)
                )
                self._lane.send(header + proof)
                with longer_send_queue(self._lane.sock, upload.size):
                    self._send_file(upload, fd)
                upload.source.check()
            is_sent = True
        except StoreError:
            # The file changed during the upload, or was corrupt. Reset the connection, so that the peer discards the
            # run instead of blaming us for bytes that the user edited.
            upload.source.spoil()
            abort(self._lane.sock)
            raise
        except OSError as error:
            is_of_socket = self._stopping.is_set() or error.errno in {errno.EPIPE, errno.ECONNRESET}
            if error.errno in DISK_ERRORS or not (is_of_socket or _can_read(upload)):
                upload.source.spoil()
            raise TemporaryError(f"the connection broke: {error.strerror or error}") from error
        finally:
            upload.served(is_sent, self._lane.bytes_saved - saved)

    def _send_file(self, upload: LaneUpload, fd: int) -> None:
        offset, end = upload.offset, upload.offset + upload.size
        block_bytes = SEND_BLOCK_BYTES if self._limiter.rate is None else GRANULE_BYTES // 8
        self._lane.is_long = upload.size >= LONG_RUN_BYTES
        while offset < end:
            wanted = min(block_bytes, end - offset)
            if offset + wanted == end:
                upload.source.check()  # while we can still withhold the last block
            reserved = _to_reserve(wanted, upload.bases)
            self._limiter.wait(reserved, self._stopping)
            before = self._lane.bytes_saved
            sent = self._lane.send_file(fd, offset, wanted, upload.bases)
            self._limiter.give_back(reserved - sent + self._lane.bytes_saved - before)
            if sent == 0:
                raise StoreError("the file ends before the requested pieces")
            offset += sent


def _to_reserve(size: int, bases: BaseReader | None) -> int:
    """What a block takes from a limit in advance. A difference is charged afterwards, when its length is known.

    A refund could not give back the time of waiting for bytes that never travel.
    """
    return size if bases is None else 0


def _can_read(upload: LaneUpload) -> bool:
    """False if the disk refuses a run. `sendfile` does not say which end failed, and NFS uses a socket's codes."""
    stop = upload.offset + upload.size
    try:
        with upload.source.reading() as fd:
            for at in range(upload.offset, stop, SEND_BLOCK_BYTES):
                os.pread(fd, min(SEND_BLOCK_BYTES, stop - at), at)
    except OSError as error:
        return error.errno == errno.EBADF or bool(shortage(error))
    return True


def ignore(_: int) -> None:
    """Ignores the progress of discarded bytes."""
