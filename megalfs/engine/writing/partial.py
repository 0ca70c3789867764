"""A file being pulled. It is preallocated beside its target, and a sidecar lists its verified chunks.

The write order makes `kill -9` safe: data first, then the sidecar, then the rename. Each pull has a uniquely named
partial, because Lustre, GPFS and NFS grant file locks to every process. A partial is abandoned if its owner is dead, or
runs on another machine and was silent for 30 s. A pull takes it over by renaming the sidecar, which only one process
can do. The chunks that the sidecar lists are checked again before they count.

The whole size is allocated first, so a full disk is detected before the first byte. If space runs out anyway (a quota),
the partial and its allocation stay, and the next run resumes.
"""

import errno
import hashlib
import os
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Self

import numpy as np
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.buffers import is_hole
from megalfs.engine.chunk.chunk_proofs import ChunkProofs
from megalfs.engine.chunk.growing import Growing
from megalfs.engine.disk.file_systems import is_on_fuse
from megalfs.engine.disk.files import write_all, write_atomic
from megalfs.engine.disk.libc import call_libc
from megalfs.engine.disk.modes import make_executable
from megalfs.engine.disk.nfs import is_on_nfs
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.partial_state import (
    PartialState,
    append_records,
    decode_records,
    encode_record,
    overwrite,
    read_state,
    save_bits,
    write_state,
)
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.syncs import fsync_dir
from megalfs.engine.disk.takeover import (
    OwnedPartial,
    hide_from_git,
    part_names,
    state_name_of,
    take_abandoned,
)
from megalfs.engine.disk.target import check_target, give_name, held_path
from megalfs.engine.disk.write_behind import WriteBehind
from megalfs.engine.disk.written import mark_written
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.bitfield import Bitfield, Run, runs_of
from megalfs.engine.store.verify import ChunkReader
from megalfs.errors import BusyError, SpaceError, TemporaryError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.chunk.parts import Stretch
    from megalfs.engine.disk.target import Directory
    from megalfs.engine.store.root import Root

_PUNCH_HOLE = 0x01 | 0x02  # <linux/falloc.h>: FALLOC_FL_PUNCH_HOLE requires FALLOC_FL_KEEP_SIZE
BEAT_S = 1.0  # the interval of the heartbeat without a manifest
RESERVE_BYTES = 64 << 20  # left free for others; a disk filled to the last block breaks more than one pull


class Partial:
    """One pull's file. `write` and `mark` may be called from any thread; the rest from the driver's."""

    def __init__(
        self, target: Path, manifest: Manifest | None, directory_fd: int, owned: OwnedPartial
    ) -> None:
        """Use `create_or_resume`."""
        state = owned.state
        self.target = target
        self.oid = state.oid
        self.size = state.size
        self.fd = owned.fd
        self.have = Bitfield(state.chunks)
        self.candidates = Bitfield(state.chunks)  # noted by an earlier pull, not hashed yet
        self.will_sync = False  # set it before the first write of a file whose commit will be durable
        self._part_name = state.part
        self._state_name = state_name_of(state.part)
        self._state = replace(state, noted=b"", records=b"")
        self._state_fd = owned.state_fd
        self._directory_fd = os.dup(directory_fd)
        self._lock = threading.Lock()
        self._is_changed = False
        self._beat_due = 0.0
        self._behind = WriteBehind(self.fd)
        self._begin(manifest)

    def _begin(self, manifest: Manifest | None) -> None:
        """Sets the manifest and clears all records of parts."""
        self.manifest = manifest
        self.proofs = ChunkProofs(manifest) if manifest is not None else None
        self._begun = Bitfield(manifest.parts.count if manifest is not None else 0)
        """The parts that have a record in the sidecar."""
        self._records = bytearray()
        self._records_saved = 0

    def _proofs_known(self) -> ChunkProofs:
        assert self.proofs is not None, "without a manifest there are no parts"
        return self.proofs

    @classmethod
    def create_or_resume(
        cls,
        target: Path,
        manifest: Manifest | None,
        *,
        root: Root,
        oid: Oid | None = None,
        size: int | None = None,
        below: Directory | None = None,
        begun: Path | None = None,
    ) -> Self:
        """Takes over an abandoned partial of this target and blob, or creates a new one.

        A pull without a manifest skips partials that were filled under a manifest, since it cannot locate their holes.
        After a resume, `candidates` are the chunks to pass through `recheck`; `have` is empty until then.

        Args:
            manifest: None if no source has one. Then bytes are appended in order, and `oid` is required.
            size: the blob's size in bytes, if it is known without a manifest.
            below: the directory of the tree that the target is in.
            begun: a file beside the target with unverified first bytes. It becomes a new partial that has a manifest.

        Raises:
            SpaceError: the file system has too little space.
            PolicyError: the target is of a file type that is never replaced.
        """
        subject = manifest.oid if manifest is not None else oid
        assert subject is not None
        wanted = PartialState.of(
            subject, manifest.size if manifest is not None else size or 0, manifest, "", root.owner()
        )
        target = target.absolute()
        check_target(target)
        with map_os_errors(f"cannot write in {str(root.partials)!r}"):
            register_directory(root, target.parent)
        with map_os_errors(f"cannot write beside {str(target)!r}"):
            if below is not None:
                directory_fd = below.open_parent(target)
            else:
                directory_fd = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                place = held_path(directory_fd, target.parent) / target.name
                owned = take_abandoned(place, directory_fd, wanted)
                if owned is None:
                    return cls._create(target, manifest, directory_fd, wanted, begun)
                return cls._resume(target, manifest, directory_fd, owned)
            finally:
                os.close(directory_fd)

    @classmethod
    def _create(
        cls,
        target: Path,
        manifest: Manifest | None,
        directory_fd: int,
        wanted: PartialState,
        begun: Path | None,
    ) -> Self:
        part, state_name = part_names(target, wanted.oid)
        state = replace(wanted, part=part)
        write_state(held_path(directory_fd, target.parent) / state_name, state)
        state_fd = os.open(state_name, os.O_RDWR | os.O_CLOEXEC, dir_fd=directory_fd)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        if begun is not None and manifest is not None and not isinstance(manifest, Growing):
            with suppress(FileNotFoundError):
                os.rename(begun, part, dst_dir_fd=directory_fd)
                flags &= ~os.O_EXCL
        fd = os.open(part, flags, 0o666, dir_fd=directory_fd)
        partial = cls(target, manifest, directory_fd, OwnedPartial(fd, state_fd, state))
        try:
            if manifest is not None and not flags & os.O_EXCL:
                size = np.uint64(os.fstat(fd).st_size)
                partial.candidates.add(0, int(manifest.offsets.searchsorted(size, side="right")) - 1)
            partial.allocate()
        except BaseException:
            partial.discard()
            raise
        return partial

    @classmethod
    def _resume(cls, target: Path, manifest: Manifest | None, directory_fd: int, owned: OwnedPartial) -> Self:
        partial = cls(target, manifest, directory_fd, owned)
        partial.candidates = owned.state.bits()
        partial._read_records(owned.state.records)
        try:
            partial.allocate()
        except BaseException:
            partial.close()
            raise
        return partial

    def allocate(self) -> None:
        """Allocates the missing blocks. Without a manifest nothing is allocated, and the file grows.

        Raises:
            SpaceError: the file system has too little space.
        """
        if self.manifest is None:
            return
        if os.fstat(self.fd).st_size > self.size:
            os.ftruncate(self.fd, self.size)
        holes = _holes(self.manifest)
        hole_bytes = sum(self.manifest.run_extent(*run)[1] for run in holes.runs())
        self.check_room(self.size - hole_bytes - os.fstat(self.fd).st_blocks * 512)
        if not holes.count:
            _fallocate(self.fd, 0, self.size)
            return
        os.ftruncate(self.fd, self.size)
        for run in runs_of(~holes.bits):
            _fallocate(self.fd, *self.manifest.run_extent(*run))
        holes.bits &= ~self.have.bits
        self.candidates.bits |= holes.bits  # unwritten holes already have the right content
        self.candidates.count = int(np.count_nonzero(self.candidates.bits))

    def check_room(self, missing: int) -> None:
        """Raises SpaceError if `missing` more bytes do not fit."""
        free = os.fstatvfs(self.fd)
        available = free.f_bavail * free.f_frsize
        if missing > 0 and missing + min(RESERVE_BYTES, available // 20) > available:
            raise SpaceError(
                f"no space for {str(self.target)!r}: {missing} bytes are needed, {available} are free",
                hint="free some space and run the same command again: it resumes",
            )

    def _read_records(self, records: bytes) -> None:
        """Loads an earlier pull's records of parts, up to the first invalid record."""
        parts = None if self.manifest is None else self.manifest.parts
        if isinstance(self.manifest, Growing):
            for run, record in decode_records(records):
                if run.first < run.end <= self.manifest.chunk_count:
                    self.manifest.restore(run, record)  # the bytes are checked before they count
                    self._records += encode_record(run, record)
            self._records_saved = len(self._records)
            return
        if parts is None or parts.are_chunks:
            return
        for run, proof in decode_records(records):
            if not 0 < run.count <= run.end <= parts.count:
                break
            stretch, *others = parts.within_chunks(*run)
            if others or (proof and not self._proofs_known().put(stretch.chunk, proof)):
                break
            self._begun.add(*run)
            self._records += encode_record(run, proof)
        self._records_saved = len(self._records)

    @property
    def path(self) -> Path:
        """Where the bytes are now."""
        return self.target.parent / self._part_name

    @property
    def is_complete(self) -> bool:
        """Whether every chunk is verified and written."""
        return self.manifest is not None and self.have.is_full

    @property
    def bytes_kept(self) -> int:
        """The bytes that a later pull can reuse. Without a manifest, the whole file may be a valid prefix."""
        if self.manifest is None:
            return os.fstat(self.fd).st_size
        noted = self._noted()
        begun = sum(self.manifest.parts.extent(*run)[1] for run in self.begun())
        return int(self.manifest.lengths[noted.bits].sum(dtype=np.uint64)) + begun

    # Resuming.

    def recheck(self, *, should_stop: Callable[[], bool] | None = None) -> Iterator[tuple[Run, bool]]:
        """Hashes the candidates, in order, from any thread; yields (run, is_good) and marks the good ones.

        Raises:
            CancelledByUserError: `should_stop` answered True.
        """
        assert self.manifest is not None
        reader = ChunkReader(self.fd, self.manifest)
        for run in self.candidates.runs():
            for part, is_good in reader.check(run, should_stop=should_stop):
                with self._lock:
                    self.candidates.remove(*part)
                    self._is_changed = True
                    if is_good:
                        self.have.add(*part)
                yield part, is_good

    def begun(self) -> list[Run]:
        """Parts of chunks that are neither held nor candidates: to pass through `recheck_parts`."""
        if self.manifest is None or not self._begun.count:
            return []
        left = self._begun.copy()
        for run in self._noted().runs():
            left.remove(*self.manifest.parts.of_chunks(*run))
        return left.runs()

    def recheck_parts(self, runs: Iterable[Run]) -> Iterator[tuple[Run, bool]]:
        """Hashes parts against the proofs of their chunks, from any thread; yields (run, is_good)."""
        assert self.manifest is not None
        parts, proofs = self.manifest.parts, self._proofs_known()
        for stretch in (each for run in runs for each in parts.within_chunks(*run)):
            offset, length = parts.extent(stretch.first, stretch.count)
            try:
                is_good = bool(proofs.verifies(stretch, memoryview(os.pread(self.fd, length, offset))))
            except OSError:
                is_good = False
            if not is_good:
                with self._lock:
                    self._begun.remove(stretch.first, stretch.count)
            yield Run(stretch.first, stretch.count), is_good

    def rehash_prefix(self, progress: Callable[[int], None] | None = None) -> tuple[hashlib._Hash, int]:
        """Returns the SHA-256 and length of the bytes appended so far, for a pull without a manifest.

        Args:
            progress: called with bytes hashed; it may raise to stop the hashing.
        """
        hasher, offset = hashlib.sha256(), 0
        while block := self._read_or_cut(1 << 20, offset):
            hasher.update(block)
            offset += len(block)
            self._beat()
            if progress is not None:
                progress(len(block))
        return hasher, offset

    def recheck_prefix(self, progress: Callable[[int], None]) -> tuple[hashlib._Hash, int]:
        """As `rehash_prefix`, for a file that no oid will prove. Keeps the blocks that match their `note_block`."""
        hasher, offset = hashlib.sha256(), 0
        with map_os_errors(f"cannot continue with {str(self.path)!r}"):
            state, size = read_state(self.target.parent / self._state_name), os.fstat(self.fd).st_size
            for run, digest in decode_records(b"" if state is None else state.records):
                longer = hasher.copy()
                longer.update(block := self._read_or_cut(min(run.count, size - offset), offset))
                if longer.digest() != digest:
                    break
                hasher, offset = longer, offset + len(block)
                self._records_saved += len(encode_record(run, digest))
                self._beat()
                progress(len(block))
            os.ftruncate(self.fd, offset)
        return hasher, offset

    def note_block(self, length: int, digest: bytes) -> None:
        """Saves the length of the next appended block, and the SHA-256 of the file up to its end."""
        record = encode_record(Run(0, length), digest)
        with map_os_errors(f"cannot save the progress of {str(self.target)!r}"):
            append_records(self._state_fd, 0, self._records_saved, record)
        self._records_saved += len(record)

    def _read_or_cut(self, length: int, offset: int) -> bytes:
        """The next block of the appended bytes. The file ends before a block that the disk has lost."""
        with suppress(OSError):
            return os.pread(self.fd, length, offset)
        with map_os_errors(f"cannot continue with {str(self.path)!r}"):
            os.ftruncate(self.fd, offset)
        return b""

    def rebase(self, manifest: Manifest, *, noted: Bitfield | None = None) -> Bitfield:
        """Switches to another manifest of the same blob, and keeps the verified bytes.

        A chunk that is in both manifests is kept. A chunk that verified bytes cover completely is hashed in place.

        Args:
            noted: chunks that were verified when the partial last used this manifest. They are hashed again.

        Returns:
            The chunks of the new manifest that are held.
        """
        assert manifest.oid == self.oid
        if self.manifest is not None and self.manifest.id == manifest.id:
            return self.have.copy()
        self._claim_deferred()  # another manifest's bytes could be made to fit the checksums
        with map_os_errors(f"cannot continue with {str(self.path)!r}"):
            fresh = PartialState.of(self.oid, manifest.size, manifest, self._part_name, self._state.owner)
            kept = Bitfield(manifest.chunk_count)
            reader = ChunkReader(self.fd, manifest)
            for run in self._covered_runs(manifest, noted):
                for part, is_good in reader.check(run):
                    if is_good:
                        kept.add(*part)
            overwrite(self._state_fd, replace(fresh, noted=kept.to_bytes()))
            with self._lock:
                self._state, self.size = fresh, manifest.size
                self._begin(manifest)
                self.have, self.candidates = kept, Bitfield(manifest.chunk_count)
                self._is_changed = False
            self.allocate()
        return kept.copy()

    def go_back(self, manifest: Manifest, noted: Bitfield) -> None:
        """Restores an earlier manifest and the chunks verified under it, for the next pull to resume."""
        self._state = PartialState.of(self.oid, manifest.size, manifest, self._part_name, self._state.owner)
        self.size = manifest.size
        self._begin(manifest)
        self.have, self.candidates = Bitfield(manifest.chunk_count), noted.copy()

    def _covered_runs(self, new: Manifest, noted: Bitfield | None) -> list[Run]:
        """The chunks of `new` that are in `noted`, or are covered by verified chunks and parts."""
        old = self.manifest
        if old is None:
            return [Run(0, new.chunk_count)]
        have = old.parts.from_chunks(self.have).bits | self._begun.bits
        offsets = old.parts.offsets
        end = np.uint64(min(old.size, new.size))
        starts, ends = new.offsets[:-1], new.offsets[1:]
        firsts = np.searchsorted(offsets[1:], starts, "right")
        lasts = np.searchsorted(offsets, np.minimum(ends, end), "left")
        held = np.concatenate((np.zeros(1, np.int64), np.cumsum(have, dtype=np.int64)))
        firsts = np.minimum(firsts, lasts)
        is_covered = (held[lasts] - held[firsts] == lasts - firsts) & (ends <= end)
        return runs_of(is_covered if noted is None else is_covered | noted.bits)

    # Writing.

    def write(self, offset: int, buffer: bytes | bytearray | memoryview) -> None:
        """Writes verified bytes. `mark` their chunks afterwards.

        Raises:
            SpaceError: the disk or a quota is full; what was marked stays for a resume.
        """
        try:
            # A growing blob was allocated in full, because its holes were not known in advance.
            is_freed = isinstance(self.manifest, Growing) and is_hole(buffer)
            if not (is_freed and _fallocate(self.fd, offset, len(buffer), mode=_PUNCH_HOLE)):
                write_all(self.fd, buffer, offset)
                if self.will_sync:
                    self._behind.wrote(offset, len(buffer))
        except OSError:  # the message is built only now: this runs a thousand times a second
            with map_os_errors(f"cannot write {str(self.path)!r}"):
                raise
        if self.manifest is None:
            self._beat()

    def append(self, offset: int, block: memoryview) -> None:
        """As `write`, at the end of a file without a manifest. A sparse file stays sparse."""
        if is_hole(block):
            os.ftruncate(self.fd, offset + len(block))
        else:
            self.write(offset, block)

    def check_written(self) -> None:
        """Raises SpaceError or StoreError if the disk has lost writes. A failed proof is then no source's fault."""
        with map_os_errors(f"cannot write {str(self.path)!r}"):
            self._behind.flush()

    def record_pieces(self, run: Run, buffer: memoryview, claims: Sequence[bytes] | None) -> None:
        """Records pieces of a growing blob. No other thread may record or write until they are written.

        Args:
            claims: None for pieces that we read from the origin, and have not hashed.

        Raises:
            TemporaryError: a piece has arrived before with other bytes, so the run must not be written.
        """
        growing = self.manifest
        assert isinstance(growing, Growing)
        if claims is None:
            if growing.defer(run, buffer):
                return
            claims = list(map(growing.own_claim, growing.digests_of(run, buffer)))
        self._claim_deferred(run)
        for piece, claim in enumerate(claims, run.first):
            if not growing.accept(piece, claim):
                raise TemporaryError(f"piece {piece} of {self.oid} has conflicting claims")

    def _claim_deferred(self, run: Run | None = None) -> None:
        """Hashes the deferred pieces of a growing blob, before their bytes are replaced."""
        if isinstance(self.manifest, Growing):
            self.manifest.claim_deferred(run or Run(0, self.manifest.chunk_count), self._read)

    def _read(self, length: int, offset: int) -> bytes:
        with map_os_errors(f"cannot read {str(self.path)!r}"):
            return os.pread(self.fd, length, offset)

    def _beat(self) -> None:
        """Shows other machines that the pull is alive. Without a manifest, no driver calls `flush`."""
        if (now := time.monotonic()) >= self._beat_due:
            self._beat_due = now + BEAT_S
            with suppress(OSError):
                os.utime(self._state_fd)

    def mark(self, first: int, count: int) -> int:
        """Notes that chunks are verified and written; returns how many of them are new."""
        with self._lock:
            self._is_changed = True
            if isinstance(self.manifest, Growing) and not self.have.has_all(first, count):
                for run, record in self.manifest.records(Run(first, count)):
                    self._records += encode_record(run, record)
            return self.have.add(first, count)

    def mark_parts(self, stretch: Stretch) -> None:
        """Notes that parts of a chunk, whose proof is known, are verified and written."""
        assert self.manifest is not None
        run, proof = Run(stretch.first, stretch.count), self._proofs_known().get(stretch.chunk)
        assert proof is not None
        with self._lock:
            if not self._begun.has_all(*run):
                is_noted = self._begun.has_any(*self.manifest.parts.of_chunks(stretch.chunk, 1))
                self._begun.add(*run)
                self._records += encode_record(run, b"" if is_noted else proof)

    def flush(self) -> None:
        """Saves what is marked, and the heartbeat; the driver calls it every 200 ms or so.

        Raises:
            BusyError: another machine considered this process dead and took the partial over.
        """
        with self._lock:
            bits = self._noted() if self._is_changed else None
            self._is_changed = False
            saved, self._records_saved = self._records_saved, len(self._records)
            records = bytes(self._records[saved:])
        with map_os_errors(f"cannot save the progress of {str(self.target)!r}"):
            if not self._is_ours():
                raise BusyError(f"another megalfs took over the pull of {str(self.target)!r}")
            if records:
                append_records(self._state_fd, self._state.chunks, saved, records)
            if bits is None:
                os.utime(self._state_fd)
            else:
                save_bits(self._state_fd, bits)

    def _noted(self) -> Bitfield:
        """The chunks that the next pull should recheck: verified chunks and unchecked candidates."""
        noted = self.have.copy()
        noted.bits |= self.candidates.bits
        noted.count = int(np.count_nonzero(noted.bits))
        return noted

    def _is_ours(self) -> bool:
        try:
            found = os.stat(self._state_name, dir_fd=self._directory_fd, follow_symlinks=False)
        except FileNotFoundError:
            return False
        return found.st_ino == os.fstat(self._state_fd).st_ino

    # Ending.

    def commit(
        self,
        *,
        replace: bool,
        executable: bool = False,
        durable: bool = True,
        named: Callable[[], None] = lambda: None,
        fds: Sequence[int] = (),
    ) -> Stamp:
        """Renames the complete file to its target. The caller has verified the SHA-256.

        Args:
            replace: replace an existing regular file.
            executable: set the x bit wherever the r bit is set.
            durable: bytes and name survive a power cut from now on (fdatasync and fsync of the directory).
            named: called after the rename. On a busy disk, removing the sidecar may take seconds more.
            fds: other open descriptors of the file, as for `rename_new`.

        Returns:
            The stamp of the renamed file.

        Raises:
            PolicyError: the target exists and must not be replaced.
        """
        check_target(self.target, dir_fd=self._directory_fd)
        with map_os_errors(f"cannot finish {str(self.target)!r}"):
            if executable:
                make_executable(self.fd)
            # NFS reports a full quota only when it sends the bytes, and a rename waits for that anyway.
            is_nfs = is_on_nfs(self.fd, os.fstat(self.fd).st_dev)
            if durable or is_nfs:
                self._behind.finish()
            mark_written(self.fd, Stamp.of_fd(self.fd))
            moved = (self.fd, *fds) if is_nfs or is_on_fuse(self.fd) else ()
            give_name(self._part_name, self.target, replace=replace, dir_fd=self._directory_fd, fds=moved)
            if durable:
                fsync_dir(held_path(self._directory_fd, self.target.parent))
            stamp = Stamp.of_fd(self.fd)
            named()
            self._close(self._state_name)
        return stamp

    def discard(self) -> None:
        """Removes the partial and its sidecar."""
        self._close(self._part_name, self._state_name)

    def close(self) -> None:
        """Saves the progress and closes the files. Any process may then resume, including this one."""
        if self.fd < 0:
            return
        self._behind.close()
        with suppress(OSError):
            if self._is_ours():
                no_owner = replace(self._state.owner, pid=0)
                noted, records = self._noted().to_bytes(), bytes(self._records)
                overwrite(
                    self._state_fd,
                    replace(self._state, owner=no_owner, noted=noted, records=records),
                )
        self._close()

    def _close(self, *removed: str) -> None:
        """Closes the files, and then removes some. rclone would bring back a file that is removed while it is open."""
        self._behind.close()
        files, directory_fd = (self._state_fd, self.fd), self._directory_fd
        self.fd = self._state_fd = self._directory_fd = -1
        with ExitStack() as stack:  # all steps run, in reverse order, even if one fails
            stack.callback(os.close, directory_fd)
            for name in reversed(removed):
                stack.callback(_remove, name, directory_fd)
            for fd in files:
                stack.callback(os.close, fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()


def _remove(name: str, dir_fd: int) -> None:
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=dir_fd)


def _holes(manifest: Manifest) -> Bitfield:
    """The all-zero chunks of maximum length. A long run of zeros is cut into such chunks."""
    import megalfs_ext

    found = Bitfield(manifest.chunk_count)
    if manifest.chunk_count:
        length = int(manifest.lengths.max())
        digest = megalfs_ext.blake3_many(bytes(length), np.array([length], np.uint64))
        is_zero = (manifest.blake3 == np.frombuffer(digest, np.uint8)).all(axis=1)
        found.bits[:] = is_zero & (manifest.lengths == length)
        found.count = int(np.count_nonzero(found.bits))
    return found


def _fallocate(fd: int, offset: int, size: int, *, mode: int = 0) -> bool:
    """Allocates without glibc's emulation, which writes every block if the file system cannot allocate.

    Returns:
        Whether the file system performed the call.
    """
    from ctypes import c_int64

    code = call_libc("fallocate", fd, mode, c_int64(offset), c_int64(size))
    if not code:
        return True
    if code not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
        raise OSError(code, os.strerror(code))
    if os.fstat(fd).st_size < offset + size:
        os.ftruncate(fd, offset + size)
    return False


def register_directory(root: Root, directory: Path) -> None:
    """Records that `directory` may contain partials."""
    name = hashlib.sha256(os.fsencode(directory)).hexdigest()[:16]
    path = root.partials / name
    if not on_disk.exists(path):
        write_atomic(path, os.fsencode(directory))
    with suppress(OSError):
        hide_from_git(directory)
