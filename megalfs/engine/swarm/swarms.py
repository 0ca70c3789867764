"""The swarms that a node takes part in, by manifest.

A seeding swarm is opened when a peer joins it and closed when it has been idle, or is unused among many.
A pull supplies its own driver, which stays here to seed.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Container, Iterator
from itertools import islice
from pathlib import Path
from random import Random
from weakref import WeakValueDictionary

from msgspec import Struct, field

from megalfs.config import Settings
from megalfs.engine.chunk.growing import Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.file_systems import is_on_fuse
from megalfs.engine.disk.mounts import forget_answers
from megalfs.engine.disk.nfs import is_on_nfs
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.protocol.messages import Join
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.catalogue import Catalogue
from megalfs.engine.store.foreign import FoundFiles
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.engine.swarm.bases import SwarmBases
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.driver import SwarmDriver
from megalfs.engine.swarm.peers import Peers
from megalfs.engine.swarm.questions import HeldManifest
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

IDLE_SWARM_S = 60.0
IDLE_BYTES_PER_S = 1000.0  # a rate decays to this value some seconds after the last byte
IDLE_CHECK_S = 1.0
LOST_CHECK_S = 15.0
# Each swarm holds a file open, and a directory may have thousands. Beyond this number, unused swarms close at once.
SWARMS_KEPT = 64
FIRST_REQUEST_S = 5.0  # a leecher has this long to ask a swarm that has begun to seed


class Totals(Struct):
    """Counters since the process started."""

    bytes_served_http: int = 0
    bulk_answers: int = 0
    bytes_sent: int = 0
    bytes_sent_wire: int = 0
    bytes_received: int = 0
    bytes_saved: int = 0
    bytes_origin: int = 0
    pieces_rejected: int = 0
    pull_failures: Counter[int] = field(default_factory=Counter)  # by exit code

    def from_origin(self, size: int) -> None:
        """Counts bytes that an origin has sent outside a swarm."""
        self.bytes_received += size
        self.bytes_origin += size

    def failed(self, code: int) -> None:
        """One more pull ended with this exit code."""
        self.pull_failures[code] += 1


class _Active(Struct, eq=False):
    driver: SwarmDriver
    source: OpenBlob
    is_pull: bool = True
    is_in_the_way: bool = False  # the open file would make `rm -r` fail, or keep its pages cached
    seeds_since: float = 0.0
    idle_since: float | None = None

    def is_sending(self, now: float) -> bool:
        """Whether a peer is fetching. Bitfields cannot tell: complete peers need not announce their last pieces."""
        return any(
            peer.uploading or peer.rate_out > IDLE_BYTES_PER_S for peer in self.driver.swarm.peers(now)
        )

    def begin_seeding(self, now: float) -> None:
        """Looks at the file system now, while it is known to answer."""
        self.is_pull, self.seeds_since = False, now
        fd, stamp = self.source.fd, self.source.stamp
        self.is_in_the_way = stamp is not None and (
            page_cache.drops or is_on_nfs(fd, stamp.dev) or is_on_fuse(fd)
        )

    def is_lost(self) -> bool:
        """Whether the file cannot be served now. A pull waits for its own disk."""
        if self.source.stamp is not None and self.source.hangs():
            return not self.is_pull
        try:
            self.source.check()
        except ChangedError:
            return True
        return False

    def is_idle(self, now: float) -> bool:
        """Whether the swarm has no peers. If its file is in the way, only peers that need it count."""
        return self.is_unused(now) if self.is_in_the_way else not (self.is_pull or self.driver.session_count)

    def is_unused(self, now: float) -> bool:
        """Whether no peer needs this swarm now. A peer that needs it later joins again."""
        if self.is_pull:
            return False
        return not self.driver.has_leechers or (
            now - self.seeds_since > FIRST_REQUEST_S and not self.is_sending(now)
        )


class Swarms:
    """Opens and closes a node's swarms, and counts their traffic."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        peers: Peers,
        *,
        labels: Labels,
        rng: Random,
        may_read: Callable[[NodeKey | None, Oid], bool],
        may_be_base: Callable[[NodeKey, Oid, bool], bool],
        found: Callable[[], FoundFiles | None],
        doubt: Callable[[], None],
    ) -> None:
        """
        Args:
            may_read, may_be_base: see these methods of `NodeAccess`.
            found: the files in the caches of other programs, which may serve as bases.
            doubt: called when a file is found to have changed.
        """
        self.labels = labels
        self.totals = Totals()
        self.catalogue = Catalogue(store, found)
        self._store = store
        self._settings = settings
        self._peers = peers
        self._rng = rng
        self.has_news = asyncio.Event()  # wakes the announcer when a swarm is added
        self._active: dict[ManifestId, _Active] = {}
        self._leaving: list[Oid] = []
        self._turns: WeakValueDictionary[Oid | ManifestId, asyncio.Lock] = WeakValueDictionary()
        self._loop = asyncio.get_running_loop()
        self._may_read = may_read
        self._may_be_base = may_be_base
        self._doubt = doubt

    def make_rng(self) -> Random:
        """A generator for one swarm, seeded from ours."""
        return Random(self._rng.getrandbits(64))  # noqa: S311 - schedules, not secrets

    def bases(self, manifest: Manifest) -> SwarmBases:
        """Creates the table of delta bases for a new swarm."""
        return SwarmBases(self.catalogue, manifest, self._peers, self._may_be_base)

    # --- lookup --------------------------------------------------------------------------------------

    def driver(self, manifest_id: ManifestId) -> SwarmDriver | None:
        """The swarm that runs here under this manifest. Safe to call from lane threads."""
        active = self._active.get(manifest_id)
        return None if active is None else active.driver

    def drivers(self) -> list[SwarmDriver]:
        """Every swarm that runs here."""
        return [active.driver for active in list(self._active.values())]  # copied: threads call this

    def drivers_of(self, oid: Oid) -> list[SwarmDriver]:
        """The swarms of a blob that have verified pieces. Excludes growing ones, which have only claims."""
        return [
            driver
            for driver in self.drivers()
            if driver.manifest.oid == oid and not isinstance(driver.manifest, Growing)
        ]

    @property
    def is_only_holder(self) -> bool:
        """Whether nodes that pull a growing blob lack something that only this one has."""
        growing = [driver.swarm for driver in self.drivers() if isinstance(driver.manifest, Growing)]
        return any(swarm.leechers and not swarm.availability().copies_min for swarm in growing)

    def source(self, manifest_id: ManifestId) -> OpenBlob | None:
        """Where the pieces of a running swarm are read from."""
        active = self._active.get(manifest_id)
        return None if active is None else active.source

    # --- opening and closing -------------------------------------------------------------------------

    def turn(self, pulled: Oid | ManifestId) -> asyncio.Lock:
        """The lock under which this node's pulls of one blob, or under one manifest, run one after another."""
        return self._turns.setdefault(pulled, asyncio.Lock())

    def add_pull(self, driver: SwarmDriver, source: OpenBlob) -> None:
        """Registers the swarm of a pull, which must hold the manifest's `turn`: an existing swarm is closed."""
        self.remove(driver.manifest.id)
        self._make_room()
        self._active[driver.manifest.id] = _Active(driver, source)
        self.has_news.set()

    def keep_seeding(self, manifest_id: ManifestId) -> None:
        """Turns the swarm of a successful pull into a seeding swarm, which is closed when idle."""
        if (active := self._active.get(manifest_id)) is not None:
            active.begin_seeding(self._loop.time())
            active.driver.origins.drop_all()

    def open(self, join: Join) -> SwarmDriver | None:
        """Opens a seeding swarm for a stored blob, if the peer names a known or a growing manifest of it."""
        known = self._store.manifests.of(join.oid)
        if not known:
            return None
        try:
            source = self._store.open(join.oid, may_wait=False)
            if join.manifest in known:
                manifest = self._store.manifests.load(join.manifest, join.oid)
            elif growing := Growing.named(join.manifest, join.oid, source.size, self._peers.key):
                manifest = growing
            else:
                source.close()
                return None
        except MegalfsError as error:
            log.info("cannot serve %s: %s", join.oid, error)
            return None
        driver = SwarmDriver(
            self._peers,
            manifest,
            have=Bitfield.full(manifest.parts.count),
            source=source,
            bases=self.bases(manifest),
            may_read=self._may_read,
            labels=self.labels,
            params=SwarmParams(upload_slots=self._settings.upload_slots),
            rng=self._rng,
            withdrawn=self.withdrawn,
            exchanges=self._settings.discover,
        )
        self._make_room()
        active = self._active[manifest.id] = _Active(driver, source)
        active.begin_seeding(self._loop.time())
        return driver

    def _make_room(self) -> None:
        """Closes the oldest unused swarms until one more fits."""
        now, excess = self._loop.time(), max(0, len(self._active) + 1 - SWARMS_KEPT)
        unused = (manifest_id for manifest_id, active in self._active.items() if active.is_unused(now))
        for manifest_id in list(islice(unused, excess)):
            self.remove(manifest_id)

    def remove(self, manifest_id: ManifestId) -> None:
        """Leaves a swarm."""
        active = self._active.pop(manifest_id, None)
        if active is not None:
            gone = active.driver.totals
            self.totals.bytes_sent += gone.bytes_sent
            self.totals.bytes_sent_wire += gone.bytes_sent_wire
            self.totals.bytes_received += gone.bytes_fetched
            self.totals.bytes_saved += gone.bytes_saved
            self.totals.bytes_origin += gone.bytes_origin
            self.totals.pieces_rejected += sum(gone.rejected.values())
            active.driver.close()
            active.source.close()

    def close_lost(self, oid: Oid | None = None) -> None:
        """Closes the swarms whose file was changed or deleted, or hangs: those of one blob, or all."""
        for active in list(self._active.values()):
            if oid in {None, active.driver.manifest.oid} and active.is_lost():
                self.withdrawn(active.driver.manifest)

    async def close_idle(self) -> None:
        """Periodically closes swarms that have lost their file or have no peers. Runs until cancelled."""
        checked_at = self._loop.time()
        while True:
            await asyncio.sleep(IDLE_CHECK_S)
            forget_answers()
            now = self._loop.time()
            if now - checked_at >= LOST_CHECK_S:
                checked_at = now
                self.close_lost()
            for manifest_id, active in list(self._active.items()):
                if not active.is_idle(now):
                    active.idle_since = None
                elif active.idle_since is None:
                    active.idle_since = now
                elif now - active.idle_since > IDLE_SWARM_S or (
                    active.is_in_the_way and not active.driver.has_leechers
                ):
                    self.remove(manifest_id)

    def is_sending_below(self, directory: Path) -> bool:
        """Whether a peer is waiting for bytes of a file below a path."""
        below = (each for each in self._active.values() if each.source.path.is_relative_to(directory))
        return any(peer.uploading for each in below for peer in each.driver.swarm.peers(self._loop.time()))

    def let_go_below(self, directory: Path, inodes: Container[tuple[int, int]]) -> None:
        """Closes the files at or below a path that no peer is fetching, also if they were opened by another name.

        A later check for open files then finds only other programs.

        Args:
            inodes: the device and inode of those files.
        """
        now = self._loop.time()
        for manifest_id, active in list(self._active.items()):
            active.driver.bases.let_go_below(directory)
            stamp = active.source.stamp
            is_linked = stamp is not None and (stamp.dev, stamp.ino) in inodes
            if active.is_pull or not (is_linked or active.source.path.is_relative_to(directory)):
                continue
            if not active.is_sending(now):
                self.remove(manifest_id)

    def close(self) -> None:
        """Leaves all swarms."""
        for manifest_id in list(self._active):
            self.remove(manifest_id)

    def withdrawn(self, manifest: Manifest) -> None:
        """The file behind a swarm changed: peers come back when it is served again."""
        self.remove(manifest.id)
        self._doubt()

    # --- what is offered -------------------------------------------------------------------------------

    @contextlib.contextmanager
    def leaving(self, oid: Oid) -> Iterator[None]:
        """Offers a blob as incomplete while a prune may remove it, so that another node's prune does not count it."""
        self._leaving.append(oid)
        try:
            yield
        finally:
            self.close_lost(oid)
            self._leaving.remove(oid)

    def offers(self, oid: Oid) -> list[HeldManifest]:
        """The manifests under which this node has pieces of a blob."""
        held: tuple[ManifestId, ...] = ()
        # Only opening the file reveals that it was removed. A peer would otherwise wait for a missing file.
        with (
            contextlib.suppress(NotFoundError, ChangedError),
            self._store.open(oid, may_wait=False) as opened,
        ):
            blob = self._store.find(opened.oid)
            held = blob.manifests if blob is not None else ()
        entries = [
            self._offer(self._store.manifests.load(manifest_id, oid), is_complete=True)
            for manifest_id in held
        ]
        return entries + [
            self._offer(driver.manifest, is_complete=driver.swarm.is_complete)
            for driver in self.drivers()
            if driver.manifest.oid == oid and driver.manifest.id not in held
        ]

    def _offer(self, manifest: Manifest, *, is_complete: bool) -> HeldManifest:
        return HeldManifest(
            manifest=str(manifest.id),
            size=manifest.size,
            has_states=manifest.has_states,
            is_complete=is_complete and manifest.oid not in self._leaving,
            signatures=self.signatures(manifest.id, manifest.oid),
        )

    def signatures(self, manifest_id: ManifestId, oid: Oid) -> list[str]:
        """The signatures of a manifest, in the text form of a header."""
        return [str(signature) for signature in self._store.manifests.signatures(manifest_id, oid)]

    # --- figures -----------------------------------------------------------------------------------------

    def bytes_received(self) -> int:
        """Verified bytes from peers and origins since start."""
        return self.totals.bytes_received + sum(driver.totals.bytes_fetched for driver in self.drivers())

    def bytes_saved(self) -> int:
        """How many of `bytes_received` did not have to cross the links."""
        return self.totals.bytes_saved + sum(driver.totals.bytes_saved for driver in self.drivers())

    def bytes_sent(self) -> int:
        """Bytes of pieces sent to peers since start."""
        return self.totals.bytes_sent + sum(driver.totals.bytes_sent for driver in self.drivers())

    def bytes_sent_wire(self) -> int:
        """The size of `bytes_sent` on the wire."""
        return self.totals.bytes_sent_wire + sum(driver.totals.bytes_sent_wire for driver in self.drivers())
