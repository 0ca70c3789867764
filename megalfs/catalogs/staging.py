"""Brings the files of a listing to this disk, and finds their oids. No file has its name before all are here.

    the file is                 so it comes from
    on this disk                there
    smaller than 4 MiB          its source
    known by its oid            the members that have it; or else a swarm with its source as an origin
    known to the cluster        the same, once a member has read it; meanwhile from that member (`early.py`)
    unknown                     its source, under a lease

A file that this node has not read itself must contain a *sample*: up to 64 KiB that it has read at the source, with its
own login. That catches a login which may only list, a repeated ETag, and a manifest that names another private file.
Files that have passed this check in an earlier pull share one sample, which checks the login.

A file whose answers lack its listed ETag or size is *loosened*: it loses its id, and comes from one answer. That costs
a copy for each member, so a large file is loosened only after a second listing has had its chance.

A staged file is hidden beside its destination, and is served to the cluster. The pull then gives it a hard link.

Without hard links and reflinks, as on exFAT, a pull needs twice the model's size until it ends.
"""

import asyncio
import hashlib
import logging
import os
import secrets
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import batched, islice
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.catalogs.aliases import AliasLogs, Asking, Reads, service_of
from megalfs.catalogs.core.listing import foreign_id as id_of
from megalfs.catalogs.early import EarlyCopy
from megalfs.catalogs.first_answer import FirstAnswer
from megalfs.catalogs.reading import Read, listed_size, read_whole
from megalfs.catalogs.short_reads import ShortReads
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import Stamp, stamp_of
from megalfs.engine.disk.takeover import STAGED_SUFFIX, is_own_file
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.retries import LONG, NONE
from megalfs.engine.net.tasks import Tasks, to_the_end, wait_at_most
from megalfs.engine.net.threads import StopSignal, each_in_daemon_thread, in_daemon_thread
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import NoRangeError, Origin, OtherVersionError, UnpackedError
from megalfs.engine.node.unnamed import UnnamedFile
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.blob.sources import BlobSources
from megalfs.engine.pull.request import Located, PullRequest
from megalfs.engine.pull.small.batch import Batch, Group, Stored
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import CLUSTER, NO_SHARE
from megalfs.engine.store.state import FileState
from megalfs.engine.writing.partial import register_directory
from megalfs.engine.writing.write_group import NewFile
from megalfs.errors import (
    CancelledByUserError,
    IntegrityError,
    MegalfsError,
    NotFoundError,
    OriginRefusedError,
    SpaceError,
    TemporaryError,
)
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

    from megalfs.catalogs.core.leases import Known
    from megalfs.catalogs.core.listing import Entry, Listing
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.net.web.routes import LinkHeaders
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

SAMPLE_BYTES, SAMPLE_SHARE = 64 << 10, 512  # so the samples of eight members add at most 1.6 %
SAMPLE_BLOCKS = 3  # a reader's first blocks have up to 56 KiB together
SMALL_BYTES = 4 << 20  # a lease would take longer than such a file
SMALL_AT_ONCE = 16
GROUP_FILES = 2048  # removed in one transaction
DATA_SET_FILES_MIN, SHORT_AT_ONCE = 256, 48  # with fewer files, the connections cost more than they save
FILES_AT_ONCE = 4
RUN_FILES_MAX, RUN_BYTES_MAX = 16, 1 << 20  # one thread reads so many small files in a row
EARLY_BYTES_MIN = 32 << 20
LEASE_BEAT_S = 1.0
HEAD_START_S = 10.0  # a shorter file leaves its source once, however slowly the members meet
MEMBERS_S, STALL_S = (
    5.0,
    15.0,
)  # the waits for members that are gone or silent, before the source takes their place
LEAVE_S = 1.0
VERSION_CHECK_S = 2.0  # a pull that has stalled this long asks whether the source still has its version


class Shelf(Struct, frozen=True):
    """Where the staged files of one address are. Other pulls may use the same directory."""

    directory: Path
    tag: str

    @classmethod
    def of(cls, directory: Path, address: str) -> Shelf:
        """The same for each pull of an address, so that it resumes."""
        return cls(real_path(directory), hashlib.sha256(os.fsencode(address)).hexdigest()[:8])

    def path(self, name: str) -> Path:
        """The staged file for an oid or a foreign id."""
        return self.directory / f".{self.tag}.{name[:32]}{STAGED_SUFFIX}"

    def files(self) -> list[Path]:
        """All files on it, with the partials of the swarm. Blocks."""
        with suppress(OSError):
            names = os.listdir(self.directory)  # noqa: PTH208 - it may have 100,000 files
            return [
                self.directory / n
                for n in names
                if is_own_file(n) and n.lstrip(".").startswith(f"{self.tag}.")
            ]
        return []

    def clear(self, store: Store) -> None:
        """Removes all files on it, also those of earlier versions. Blocks."""
        remove_staged(store, self.files())


def remove_staged(store: Store, paths: Sequence[Path]) -> None:
    """Removes staged files, and forgets the blobs that have no other file. Blocks."""
    for batch in batched(paths, GROUP_FILES, strict=False):
        with suppress(MegalfsError, OSError), store.index.writing():
            _remove(store, batch)


def _remove(store: Store, paths: Sequence[Path]) -> None:
    before = set(map(stamp_of, paths))
    for path in paths:
        path.unlink(missing_ok=True)
    oids = store.index.drop_places(list(map(os.fsencode, paths)))
    moves = []
    for raw, _, path, *fields, doubt in store.index.files(oids):
        if path is None:
            store.records.forget(Oid(raw))
        elif not doubt and (stamp := Stamp(*fields)) in before:
            # This hard link has a new ctime now, and would be hashed again.
            with suppress(OSError):
                if stamp.is_untouched(now := Stamp.of(os.lstat(path))):
                    moves.append((path, path, now))
    store.index.move_places(moves)


class _Sample(Struct, frozen=True):
    """The hash of some bytes at the source. All samples of a large data set would not fit into memory."""

    offset: int
    size: int
    digest: bytes


class _File(Struct, eq=False):
    """An entry on its way. `oid` is unproven until it `is_here`."""

    entry: Entry
    oid: Oid | None
    sample: _Sample | None = None
    is_here: bool = False
    size: int = 0
    work: Read | Pull | None = None
    early: EarlyCopy | None = None


class Staging:
    """Stages the listings of one address, one after another. Use it on the event loop.

    Attributes:
        is_lenient: a run has ended with OtherVersionError, so later ones loosen such a file.
        has_fetched: this disk lacked a file of the last run.
    """

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        link: Callable[[Entry], tuple[str, LinkHeaders]],
        source: str,
        first: FirstAnswer | None = None,
    ) -> None:
        """`link` is as `Catalog.link`. `source` names the source in the figures."""
        self.is_lenient = self.has_fetched = False
        self._link = link
        self._first = first or FirstAnswer()
        self._node = node
        self._options = options
        self._source = source
        self._sources = options.sources | node.settings.sources
        self._uses_lan = node.settings.discover and not (self._sources.peers or self._sources.trackers)
        self._reasons = CLUSTER if node.settings.share else CLUSTER | NO_SHARE
        self._logs = AliasLogs(node.store.root)
        self._asking: Asking | None = None
        self._shelf = Shelf(Path(), "")
        self._stop = StopSignal()
        self._slots = {kind: asyncio.Semaphore(FILES_AT_ONCE) for kind in (Read, Pull)}
        self._turns = defaultdict[bytes, asyncio.Lock](asyncio.Lock)
        self._copying = asyncio.Lock()
        self._early: _File | None = None  # its early bytes count as progress
        self._brought: set[bytes] = set()
        self._stopped: dict[_File, int] = {}  # the bytes that an unfinished file has left on the disk
        self._running: set[_File] = set()
        self._tally = Tally()  # of the work that has ended
        self._bytes_total = self._bytes_here = 0

    # --- figures -------------------------------------------------------------------------------------------------

    def tally(self) -> Tally:
        """The byte counts so far, without samples."""
        return Tally.sum([self._tally, *(self._tally_of(each.work) for each in self._running if each.work)])

    def snapshot(self) -> Snapshot:
        """The progress of the latest listing."""
        tally, running = self.tally(), [(each, each.work) for each in self._running if each.work]
        done = sum(
            w.resumed + w.fetched if isinstance(w, Read) else w.snapshot().bytes_verified for _, w in running
        )
        done += sum(self._stopped.values())
        if self._early is not None and self._early.early is not None and self._early.work is None:
            done += self._early.early.arrived
        return Snapshot.of(
            tally,
            "fetching" if self._bytes_total or running else "finding",
            total=max(self._bytes_total, self._bytes_here + done),
            verified=self._bytes_here + done,
            name=min((each.entry.path for each, _ in running), default=""),
            peer_count=max(
                (1 if isinstance(w, Read) else w.snapshot().peer_count for _, w in running), default=0
            ),
        )

    def _tally_of(self, work: Read | Pull) -> Tally:
        if isinstance(work, Pull):
            return work.tally()
        return Tally.sum([self._from_source(work.fetched), Tally(bytes_reused=work.resumed)])

    def _from_source(self, size: int) -> Tally:
        return Tally(by_peer={self._source: size} if size else {}, bytes_origin=size)

    # --- the whole listing -----------------------------------------------------------------------------------------

    def presumed(self, entry: Entry) -> Oid | None:
        """The oid of an entry, as far as this machine knows it. Blocks."""
        return self._presumed(entry, self._logs.reads())

    def _presumed(self, entry: Entry, reads: Reads) -> Oid | None:
        if entry.oid is not None or entry.foreign_id is None:
            return entry.oid
        own = reads(entry.foreign_id)
        return own or (self._logs.heard(entry.foreign_id) if self._node.settings.aliases else None)

    def held(self, listing: Listing) -> list[TreeEntry]:
        """The files that this disk has, without a request to their source. Blocks."""
        found = ((each, self.presumed(each)) for each in listing.entries)
        return [
            TreeEntry(each.path, False, oid, each.size or 0)
            for each, oid in found
            if oid and self._holds(oid)
        ]

    async def run(self, listing: Listing, shelf: Shelf) -> list[TreeEntry]:
        """Returns once this disk has each file, in the listing's order.

        Raises:
            MegalfsError: the files that are staged stay, and the next run resumes.
        """
        try:
            return await self._run(listing, shelf)
        except OtherVersionError:
            self.is_lenient = True
            raise

    def _loosen(self, file: _File, error: OtherVersionError) -> None:
        """Raises the error again if one answer would not help, or a new listing may."""
        entry, is_unpacked = file.entry, isinstance(error, UnpackedError)
        has_version = entry.foreign_id is not None
        if not (has_version and (is_unpacked or self.is_lenient or _is_small(entry))):
            raise error
        log.info("%s; reading it from one answer", error)
        file.entry = replace(entry, foreign_id=None, etag="", size=None if is_unpacked else entry.size)
        file.oid = file.sample = None

    async def _run(self, listing: Listing, shelf: Shelf) -> list[TreeEntry]:
        self._shelf, self._stop, self._stopped = shelf, StopSignal(), {}
        self._bytes_total, self._bytes_here = sum(each.size or 0 for each in listing.entries), 0
        files = await in_daemon_thread(self._examine, listing)
        missing = [each for each in files if not each.is_here]
        if missing:
            await self._stop.run(self._prepare, missing)
        small = [each for each in missing if _is_small(each.entry)]
        tasks = Tasks()
        try:
            await self._read_small(small, listing.contents)
            large = [each for each in missing if not _is_small(each.entry)]
            if (asking := self._asking_for(large)) is not None:
                tasks.start(asking.run())
            await _all_or_none([tasks.start(self._bring(each)) for each in large])
        finally:
            await to_the_end(tasks.close())
            if (
                self._asking is not None
            ):  # others wait for the last report, and for the leases of a failed pull
                with suppress(TimeoutError):
                    async with asyncio.timeout(LEAVE_S):
                        await self._asking.round()
        await asyncio.to_thread(
            self._note_checked, [each for each in missing if each.entry.oid or each.sample]
        )
        self.has_fetched = any(each.entry.size != 0 for each in missing)
        return [
            TreeEntry(each.entry.path, False, each.oid, each.size) for each in files if each.oid is not None
        ]

    async def wait_until_shared(self) -> None:
        """Returns when no member lacks a file that this node has read. Otherwise it would leave the source twice."""
        while (asking := self._asking) is not None and asking.lessee.has_read:
            pause_s = await asking.round()
            if not asking.is_awaited:
                return
            await asyncio.sleep(pause_s)

    def _asking_for(self, files: Sequence[_File]) -> Asking | None:
        node = self._node
        is_needed = any(each.entry.foreign_id or each.oid for each in files)
        if self._asking is None and is_needed and node.settings.aliases and not node.cluster.is_alone:
            self._asking = Asking(node, self._sources, uses_lan=self._uses_lan)
        return self._asking

    def _examine(self, listing: Listing) -> list[_File]:
        """Takes the samples, and finds the files that this disk has. It writes nothing. Blocks."""
        reads = self._logs.reads()
        files = [_File(entry, self._presumed(entry, reads)) for entry in listing.entries]
        listed = [each for each in files if each.entry.path not in listing.contents]
        listed = [
            each for each in listed if each.entry.size != 0 and (each.entry.oid or each.entry.foreign_id)
        ]
        checked = [each for each in listed if self._was_checked(each, reads)]
        states = self._node.store.states(each.oid for each in checked if each.oid)
        checked = [
            each
            for each in checked
            if each.oid and (states.get(each.oid) is FileState.WHOLE or self._holds(each.oid))
        ]
        if checked:
            self._check(one := secrets.choice(checked))
            for file in checked if one.is_here else ():
                file.is_here, file.size = True, file.entry.size or file.size
        others = [each for each in listed if not each.is_here and (each.oid or not _is_small(each.entry))]
        each_in_daemon_thread(self._check, others, at_once=SMALL_AT_ONCE)
        self._note_checked(each for each in others if each.is_here)
        self._bytes_here = sum(each.size for each in files if each.is_here)
        return files

    def _check(self, file: _File) -> None:
        """Takes the sample of a file that this disk has, or that a member may send. Blocks."""
        self._stop.go_on()
        if (file.entry.oid or file.entry.foreign_id) is None:  # it has just been loosened
            return
        is_held = file.oid is not None and self._holds(file.oid)
        if is_held or not _is_small(file.entry):
            try:
                file.sample = self._sample(file)
            except MegalfsError as error:
                if self._first.is_open:  # the link is spent, or its server takes one request at a time
                    file.oid = None
                elif isinstance(error, OtherVersionError):
                    self._loosen(file, error)
                else:
                    raise
                return
            self._first.close()
        file.is_here = is_held and self._has_sample(file)

    def _check_id(self, entry: Entry) -> bytes:
        """Names one version at one source. An oid alone would let a manifest name another source's file."""
        return id_of(
            "checked", entry.foreign_id.hex() if entry.foreign_id else self._link(entry)[0], entry.size or 0
        )

    def _was_checked(self, file: _File, reads: Reads) -> bool:
        entry = file.entry
        if file.oid is None or entry.size is None:
            return False
        is_own = entry.foreign_id is not None and reads(entry.foreign_id) == file.oid
        return is_own or reads(self._check_id(entry)) == file.oid

    def _note_checked(self, files: Iterable[_File]) -> None:
        """Notes the files that have passed a sample, or whose listed oid the source has sent. Blocks."""
        self._logs.put_own((self._check_id(each.entry), each.oid) for each in files if each.oid is not None)

    def _holds(self, oid: Oid) -> bool:
        store, found = self._node.store, self._node.found
        if store.holds(oid, may_wait=False) or store.checks.recheck(oid, progress=self._stop.go_on):
            return True
        return found is not None and found.take_up(oid, self._stop.go_on)

    def _prepare(self, missing: Sequence[_File]) -> None:
        directory = self._shelf.directory
        with map_os_errors(f"cannot write in {str(directory)!r}"):
            existing = next(each for each in (directory, *directory.parents) if on_disk.is_dir(each))
            disk, begun = os.statvfs(existing), 0
            for path in self._shelf.files():
                with suppress(FileNotFoundError):
                    begun += 0 if self._node.store.oid_at(path) else path.lstat().st_blocks * 512
            sizes = {each.oid or each: each.entry.size or 0 for each in missing}
            if (needed := sum(sizes.values()) - begun) > (free := disk.f_bavail * disk.f_frsize):
                raise SpaceError(
                    f"no space in {str(directory)!r}: {needed} bytes are needed, {free} are free",
                    hint="free some space; or pull --in-place first removes the files that an update replaces",
                )
            directory.mkdir(parents=True, exist_ok=True)
            register_directory(self._node.store.root, directory)

    # --- samples ---------------------------------------------------------------------------------------------------

    def reader(self, entry: Entry, *, may_skip: bool = True, is_download: bool = False) -> Reader:
        """A reader of exactly the listed version of an entry. Blocks."""
        url, headers = self._link(entry)
        first = self._first.take() if is_download else None
        origin = first[0] if first else Origin(url, proxies=self._options.proxies, headers=headers)
        if entry.foreign_id is not None:
            origin.demand_one_version(entry.etag)
        limiter, has_id = self._node.limits.down(Tier.ORIGIN), (entry.oid or entry.foreign_id) is not None
        patience = NONE if self._first.is_open else LONG
        reader = Reader(origin, entry.size, limiter, patience=patience, may_skip=may_skip, may_resume=has_id)
        if first is not None:
            reader.begin_with(first[1])
        return reader

    def _sample(self, file: _File) -> _Sample:
        """A server without ranges can show only the start of a file. Blocks."""
        entry = file.entry
        if entry.has_ranges and entry.size is not None:
            size = min(SAMPLE_BYTES, entry.size // (1 if _is_small(entry) else SAMPLE_SHARE))
            offset = secrets.randbelow(entry.size - size + 1)
            try:
                content = self.reader(entry, may_skip=False).read(offset, size)
                return _Sample(offset, size, hashlib.sha256(content).digest())
            except NoRangeError:  # a pull-through cache sends a blob whole while it lacks it
                file.entry = replace(entry, has_ranges=False)
        with closing(reader := self.reader(entry)), listed_size():
            content = b"".join(map(bytes, islice(reader.blocks(), SAMPLE_BLOCKS)))
        return _Sample(0, len(content), hashlib.sha256(content).digest())

    def _has_sample(self, file: _File) -> bool:
        """Whether the blob that is reported for a file has its size and its sample. Sets the size. Blocks."""
        assert file.oid is not None
        assert file.sample is not None
        try:
            with self._node.store.open(file.oid, may_wait=False) as blob:
                content, file.size = os.pread(blob.fileno(), file.sample.size, file.sample.offset), blob.size
        except MegalfsError, OSError:  # the file has just changed
            return False
        if file.entry.size in {None, file.size} and hashlib.sha256(content).digest() == file.sample.digest:
            return True
        if file.entry.oid is not None:
            raise _other_bytes(file.entry)
        file.oid = None
        return False

    # --- small files -----------------------------------------------------------------------------------------------

    async def _read_small(self, files: Sequence[_File], contents: Mapping[str, bytes]) -> None:
        errors, stop, threads = list[MegalfsError](), StopSignal(), asyncio.Semaphore(SMALL_AT_ONCE)
        has_limit = self._node.limits.down(Tier.ORIGIN).rate is not None
        short = ShortReads(self._link, is_used=len(files) >= DATA_SET_FILES_MIN and not has_limit)

        async def fetch(run: list[_File]) -> None:
            if errors:
                raise errors[0]
            known = await short.read(each.entry for each in run if each.entry.path not in contents)
            if len(known) == len(run):  # a thread would take longer than these hashes
                fetched = self._fetch_small(run, known, stop)
            else:
                async with threads:
                    fetched = await in_daemon_thread(self._fetch_small, run, {**contents, **known}, stop)
            for file, content in fetched:
                if content and file.entry.path not in contents:
                    self._tally.fetched(self._source, len(content), is_origin=True)
                    self._node.swarms.totals.from_origin(len(content))
                batch.put((file, content), len(content))

        async def stored(group: list[tuple[_File, bytes]], result: Stored) -> None:
            if result.error is not None:
                errors.append(result.error)
            else:
                aliases = [(f.entry.foreign_id, f.oid) for f, _ in group if f.entry.foreign_id and f.oid]
                await asyncio.to_thread(self._logs.put_own, aliases)
            self._bytes_here += sum(file.size for file, _ in group)

        node = self._node
        batch = Batch(node.store, node.settings, node.announcer, place=self._place_small, stored=stored)
        try:
            at_once = SHORT_AT_ONCE if short.is_used else SMALL_AT_ONCE
            await batch.fetch(_runs(files), fetch, at_once=at_once, ahead=at_once)
        finally:
            short.close()
            stop.set()
            await to_the_end(batch.flush())
        if errors:
            raise errors[0]

    def _fetch_small(
        self, run: Sequence[_File], contents: Mapping[str, bytes], stop: StopSignal
    ) -> list[tuple[_File, bytes]]:
        """Leaves out a file that turns out to be large. Blocks."""
        fetched = []
        for file in run:
            stop.go_on()
            content = contents.get(file.entry.path, None if file.entry.size else b"")
            while content is None and _is_small(file.entry):
                try:
                    content = read_whole(self.reader(file.entry, is_download=True), SMALL_BYTES)
                except OtherVersionError as error:
                    self._loosen(file, error)
            if content is not None:
                file.oid, file.size = Oid(hashlib.sha256(content).digest()), len(content)
                if file.entry.oid not in {None, file.oid}:
                    raise _other_bytes(file.entry)
                fetched.append((file, content))
        return fetched

    def _place_small(self, group: Sequence[tuple[_File, bytes]]) -> Group:
        store = self._node.store
        contents = {file.oid: content for file, content in group if file.oid is not None}
        paths = {oid: self._shelf.path(str(oid)) for oid in contents}
        reasons = given(self._reasons)(store.access, [(str(path), oid) for oid, path in paths.items()])
        files = [
            NewFile(path, oid, contents[oid], why, is_executable=False, may_replace=lambda: True)
            for (oid, path), why in zip(paths.items(), reasons, strict=True)
        ]
        return Group(files)

    # --- large files -----------------------------------------------------------------------------------------------

    async def _bring(self, file: _File) -> None:
        try:
            await self._bring_listed(file)
        except OtherVersionError as error:
            self._loosen(file, error)
            await self._read(file, None)
        self._bytes_here += file.size

    async def _bring_listed(self, file: _File) -> None:
        entry, asking = file.entry, self._asking
        if asking is None or entry.foreign_id is None or self._first.is_open:
            if not await self._pull(file, None):
                await self._read(file, None)
        else:
            async with self._turns[entry.foreign_id]:  # equal files of Xet V2 have one id
                file.oid = file.oid or (self.presumed(entry) if entry.foreign_id in self._brought else None)
                await self._bring_with(asking, entry.foreign_id, file)
                self._brought.add(entry.foreign_id)

    async def _bring_with(self, asking: Asking, foreign_id: bytes, file: _File) -> None:
        read: Oid | None = None
        try:
            while not file.is_here:
                is_asked = file.oid is None
                try:
                    if (
                        known := await self._alias(asking, foreign_id, file) if is_asked else None
                    ) is not None:
                        file.oid = Oid(known.oid)
                    is_pulled = await self._pull(file, known)
                finally:
                    if file.early is not None:
                        file.early.remove()
                    file.early = None
                if not is_pulled:
                    await self._read(file, foreign_id if is_asked and known is None else None)
                    read = file.oid if file.is_here else None
        finally:
            asking.end(foreign_id, read)

    async def _alias(self, asking: Asking, foreign_id: bytes, file: _File) -> Known | None:
        """As `Asking.alias`. Meanwhile, it copies the early bytes of one large file at a time."""

        async def copy(size: int) -> None:
            reader = await asking.reader(foreign_id)
            async with self._copying:
                path = self._shelf.path(f"e{secrets.token_hex(8)}")
                self._early, file.early = file, (early := EarlyCopy(path, size, lambda: bool(self._running)))
                await early.pace()
                await service_of(self._node).early.copy(foreign_id, reader, early)

        tasks = Tasks()
        if (size := file.entry.size or 0) >= EARLY_BYTES_MIN:
            tasks.start(copy(size))
        try:
            return await asking.alias(foreign_id)
        finally:
            await to_the_end(tasks.close())

    async def _pull(self, file: _File, known: Known | None) -> bool:
        """Takes a file by its oid. Returns False if it has none, or that was a wrong alias."""
        node, entry, oid = self._node, file.entry, file.oid
        if oid is None or entry.size is None:
            return False
        path = self._shelf.path(str(oid))
        if self._asking is not None:
            self._asking.lessee.lack(oid.raw)
        async with self._slots[Pull], node.swarms.turn(oid):
            try:
                if not await self._stop.run(self._holds, oid):
                    await self._swarm(file, oid, known)
                file.is_here = await self._stop.run(self._has_sample, file)
            except IntegrityError:
                await self._stop.run(remove_staged, node.store, [path])
                if entry.oid is not None:
                    raise
            finally:
                if self._asking is not None:
                    self._asking.end(oid.raw, None)
        if file.is_here and entry.foreign_id is not None:
            self._logs.put_heard(entry.foreign_id, oid, node.key.public)
        elif not file.is_here and entry.oid is None:
            log.warning("%s is not the file that its ETag stood for; reading it from its source", entry.path)
            await self._stop.run(remove_staged, node.store, [path])
        return file.is_here

    async def _swarm(self, file: _File, oid: Oid, known: Known | None) -> None:
        """Takes a file from the members that have it. Without any, one member begins, and the others wait a while."""
        asking, read = self._asking, None
        if asking is None:
            await self._run_pull(file, None, has_origin=True)
            return
        try:
            if await self._from_members(file, known):
                return
            with suppress(TimeoutError):  # the first member's swarm then passes the file on while it arrives
                async with asyncio.timeout(HEAD_START_S):
                    known = await asking.alias(oid.raw)
                if known is not None and await self._from_members(file, known):
                    return
            await self._run_pull(file, known, has_origin=True)
            read = oid
        finally:
            asking.end(oid.raw, read)

    async def _from_members(self, file: _File, known: Known | None) -> bool:
        """Pulls without the source, which a swarm would also read if it is faster than a busy member."""
        if (known is not None and known.port) or await _is_offered(self._node, self._request(file, None)):
            with suppress(NotFoundError, TemporaryError, TimeoutError):
                await self._unless_stalled(file, self._run_pull(file, known, has_origin=False))
                return True
        return False

    async def _unless_stalled(self, file: _File, work: Awaitable[None]) -> None:
        """Raises TimeoutError if no file advances. Members that have lost their seeder would wait for each other."""

        async def extend(deadline: asyncio.Timeout) -> None:
            while not deadline.expired():
                before = self.snapshot().bytes_verified
                await asyncio.sleep(LEASE_BEAT_S)
                is_whole = (
                    isinstance(file.work, Pull) and file.work.snapshot().bytes_verified == file.entry.size
                )
                if (is_whole or self.snapshot().bytes_verified != before) and not deadline.expired():
                    deadline.reschedule(asyncio.get_running_loop().time() + STALL_S)

        async with asyncio.timeout(STALL_S) as deadline:
            extending = asyncio.create_task(extend(deadline))
            try:
                await work
            finally:
                extending.cancel()

    async def _run_pull(self, file: _File, known: Known | None, *, has_origin: bool) -> None:
        request = self._request(file, known)
        if has_origin:
            url, headers = await in_daemon_thread(self._link, file.entry)
            sources = request.sources | self._sources
            request = replace(request, sources=sources, located=Located(origins={url: headers}))
        else:
            request = replace(request, wait_peers_s=MEMBERS_S, wait_lost_s=MEMBERS_S, wait_answered_s=0.0)
        pull = Pull(self._node, request)
        await self._work(file, pull, self._unless_overwritten(file.entry, pull))

    async def _unless_overwritten(self, entry: Entry, pull: Pull) -> None:
        """Runs a pull. Members would wait for each other's pieces of a version that its source no longer has."""
        if entry.foreign_id is None:
            await pull.run()
            return
        verified, running = -1, asyncio.ensure_future(pull.run())
        try:
            while not running.done():
                before, verified = verified, pull.snapshot().bytes_verified
                if before == verified != entry.size:
                    check = asyncio.ensure_future(in_daemon_thread(self._check_version, entry))
                    await asyncio.wait({running, check}, return_when=asyncio.FIRST_COMPLETED)
                    if not check.cancel() and not running.done():
                        check.result()
                await asyncio.wait({running}, timeout=VERSION_CHECK_S)
            if isinstance(running.exception(), OriginRefusedError):
                await in_daemon_thread(self._check_version, entry)
            running.result()
        finally:
            running.cancel()
            await to_the_end(asyncio.gather(running, return_exceptions=True))

    def _check_version(self, entry: Entry) -> None:
        """Raises OtherVersionError if the source has replaced a file. Blocks."""
        reader = self.reader(entry)
        reader.patience = NONE
        try:
            reader.read(0, 1)
        except OtherVersionError:
            raise
        except MegalfsError as error:  # the members may still have the file
            log.info("%s", error)

    def _request(self, file: _File, known: Known | None) -> PullRequest:
        assert file.oid is not None
        holders = (
            (HostPort(known.host, known.port),) if known is not None and known.host and known.port else ()
        )
        return PullRequest(
            oid=file.oid,
            target=self._shelf.path(str(file.oid)),
            name=file.entry.path.rpartition("/")[2],
            in_tree=file.entry.path,
            size=file.entry.size,
            sources=Sources(peers=holders) | replace(self._sources, origins=()),
            uses_lan=self._uses_lan,
            may_replace=lambda: True,
            wait_peers_s=self._options.wait_peers_s,
            wait_lost_s=self._options.wait_lost_s,
            is_shared=self._node.settings.share,
            reasons=self._reasons,
            is_secret=True,
            begun=file.early.path if file.early is not None else None,
        )

    async def _read(self, file: _File, lease: bytes | None) -> None:
        """Reads a file from its source. It returns without the file if another member has its lease after all."""
        node, entry, asking = self._node, file.entry, self._asking
        name = entry.foreign_id.hex() if entry.foreign_id else hashlib.sha256(entry.path.encode()).hexdigest()
        read = Read(
            entry, partial(self.reader, entry, is_download=True), path := self._shelf.path(f"r{name}")
        )

        def finish(manifest: EncodedManifest) -> Path:
            if entry.oid not in {None, manifest.oid}:
                raise _other_bytes(entry)
            return self._shelf.path(str(manifest.oid))

        def run() -> None:
            whole, manifest, stamp = read.run(finish)
            reasons = given(self._reasons)(node.store.access, [(str(whole), manifest.oid)])[0]
            node.store.records.adopt(whole, manifest, reasons, stamp=stamp, is_computed=True)
            self._logs.put_own([(entry.foreign_id, manifest.oid)] if entry.foreign_id else [])
            file.oid, file.size, file.is_here = manifest.oid, manifest.size, True

        async with self._slots[Read]:
            tasks, offer = Tasks(), ExitStack()
            try:
                if asking is not None and lease is not None:
                    unnamed = UnnamedFile(path, entry.size or 0, lambda: read.arrived)
                    offer.enter_context(service_of(node).early.offering(lease, unnamed))
                    asking.on_lost[lease] = read.stop.set
                    tasks.start(self._renew(asking, lease, read))
                await self._work(file, read, to_the_end(in_daemon_thread(run), hurry=read.stop.set))
            except CancelledByUserError:  # a stopped command cancels the task instead
                if asking is None or lease is None:
                    raise
                asking.end(lease, None)
            finally:
                offer.close()
                await tasks.close()
        node.announcer.wake()

    async def _renew(self, asking: Asking, foreign_id: bytes, read: Read) -> None:
        """Keeps a lease while bytes arrive, and while the whole file is hashed and synced."""
        try:
            while True:
                before = read.fetched
                await asyncio.sleep(LEASE_BEAT_S)
                if read.fetched != before or read.is_complete:
                    asking.lessee.progressed(foreign_id, self._node.now())
        finally:
            asking.on_lost.pop(foreign_id, None)

    async def _work(self, file: _File, work: Read | Pull, running: Awaitable[object]) -> None:
        file.work = work
        self._running.add(file)
        self._stopped.pop(file, None)
        try:
            await running
        except BaseException:
            self._stopped[file] = work.bytes_kept
            raise
        finally:
            self._running.discard(file)
            self._node.swarms.totals.from_origin(work.fetched if isinstance(work, Read) else 0)
            self._tally, file.work = Tally.sum([self._tally, tally := self._tally_of(work)]), None
            if file.early is not None and (size := min(file.early.arrived, tally.bytes_reused)):
                self._tally.bytes_reused -= size
                self._tally.fetched(file.early.source, size)


async def _is_offered(node: PeerNode, request: PullRequest) -> bool:
    """Whether a peer offers a blob. It waits for the first answers, as a pull with an origin does."""
    changed = asyncio.Event()
    sources = BlobSources(node, request, changed.set)
    sources.start(opens_sessions=False)
    try:
        while not sources.offers.offers() and (left_s := sources.patience_s()):
            await wait_at_most(left_s, changed)
            changed.clear()
        return bool(sources.offers.offers())
    finally:
        await to_the_end(sources.close())


def _is_small(entry: Entry) -> bool:
    return entry.size is not None and entry.size < SMALL_BYTES


def _other_bytes(entry: Entry) -> IntegrityError:
    return IntegrityError(f"the source has other bytes for {entry.path!r} than its SHA-256 {entry.oid} says")


def _runs(files: Sequence[_File]) -> Iterator[list[_File]]:
    """Divides small files among threads. A thread for each would take longer than its request."""
    count = min(RUN_FILES_MAX, 1 + len(files) // (4 * SMALL_AT_ONCE))
    run, size = list[_File](), 0
    for file in files:
        run.append(file)
        size += file.entry.size or 0
        if len(run) == count or size >= RUN_BYTES_MAX:
            yield run
            run, size = [], 0
    if run:
        yield run


async def _all_or_none(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Raises the first error at once. The caller cancels the other tasks."""
    for task in asyncio.as_completed(tasks):
        await task
