"""The file of one pull, from its partial to its final name.

Chunks that were verified under a manifest stay in the partial until the file is complete or that manifest is refuted.
This holds whatever else the pull tries, and however it ends.
"""

import os
from collections.abc import Callable, Sequence, Set
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from megalfs import on_disk
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.foreign import is_in_cache
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.target import among_other_pulls
from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.pull.blob.attempt import Attempt
from megalfs.engine.pull.blob.growing_prover import GrowingProver
from megalfs.engine.pull.blob.stream import PlainPull
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.path_marks import mark_pulled, note_found, unmark_pulled
from megalfs.engine.store.verify import stamp_holding
from megalfs.engine.writing.partial import Partial
from megalfs.errors import PolicyError

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.node.access import Arrival
    from megalfs.engine.protocol.signing import ManifestSignature
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import ForeignOwner


class Placement:
    """Owns the partial across attempts. Methods that touch the disk block.

    Attributes:
        bytes_kept: bytes that a failed pull leaves beside the target, for a later pull.
        stop: interrupts hashing when the pull ends.
    """

    def __init__(
        self,
        store: Store,
        settings: Settings,
        foreign_owner: Callable[[], ForeignOwner | None],
        request: PullRequest,
        arrival: Arrival,
        refuted: Set[ManifestId],
        named: Callable[[], None],
    ) -> None:
        self._named = named
        self._arrival = arrival
        self._store = store
        self._settings = settings
        self._foreign_owner = foreign_owner
        self._request = request
        self._refuted = refuted
        self._verified: dict[ManifestId, tuple[Manifest, Bitfield]] = {}
        self._is_done = False
        self._plain: Partial | None = None
        self.partial: Partial | None = None
        self.bytes_kept = 0
        self.stop = StopSignal()

    def open(self, manifest: Manifest) -> Partial:
        """The partial under this manifest: new, resumed, or carried over from the last attempt."""
        if self.partial is None:
            self.partial = self._open_partial(manifest)
        else:
            _, noted = self._verified.get(manifest.id, (None, None))
            self.partial.rebase(manifest, noted=noted)
        return self.partial

    def open_plain(self) -> Partial:
        """A separate partial for a stream without a manifest. `close_plain` ends it."""
        if self.fullest() is None:
            self.discard()
        self._plain = self._open_partial(None)
        return self._plain

    def _open_partial(self, manifest: Manifest | None) -> Partial:
        request = self._request
        self._arrival.begin()
        partial = Partial.create_or_resume(
            request.target,
            manifest,
            root=self._store.root,
            oid=request.oid,
            size=request.size,
            below=request.below,
            begun=request.begun,
        )
        partial.will_sync = self._settings.durable and request.syncs
        return partial

    def remember(self, manifest: Manifest, partial: Partial) -> None:
        """Records which chunks are verified under this manifest."""
        self._verified[manifest.id] = manifest, partial.have.copy()

    def fullest(self) -> Manifest | None:
        """The unrefuted manifest with the most verified bytes."""
        sizes = [
            (int(manifest.lengths[have.bits].sum(dtype=np.uint64)), manifest)
            for manifest, have in self._verified.values()
            if have.count and manifest.id not in self._refuted
        ]
        return max(sizes, key=lambda pair: pair[0], default=(0, None))[1]

    def discard(self) -> None:
        """Deletes the partial."""
        if self.partial is not None:
            self.partial.discard()
            self.partial = None

    def commit(self, attempt: Attempt, signatures: Sequence[ManifestSignature]) -> None:
        """Renames and records the file of a proven attempt."""
        reasons = self._arrival.settle()
        with attempt.source.reading() as fd:
            stamp = self._give_name(attempt.partial, fd)
        store, target = self._store, self._recorded_path()
        own = Stamp.of_fd(attempt.source.fileno())
        attempt.source.settle(stamp if own.ino == stamp.ino else own)
        if isinstance(attempt.prover, GrowingProver):
            assert attempt.prover.computed is not None
            store.records.adopt(target, attempt.prover.computed, reasons, stamp=stamp, is_computed=True)
        else:
            store.records.adopt(target, attempt.manifest, reasons, stamp=stamp, signatures=signatures)
        self._unmark()
        self.partial = None

    def commit_plain(self, plain: PlainPull) -> None:
        """Renames and records the file of a proven stream."""
        assert plain.computed is not None
        reasons = self._arrival.settle()
        stamp = self._give_name(plain.partial)
        records = self._store.records
        records.adopt(self._recorded_path(), plain.computed, reasons, stamp=stamp, is_computed=True)
        self._unmark()
        self._is_done = True

    def _give_name(self, partial: Partial, *fds: int) -> Stamp:
        """Renames the proven file to its target; an identical file from another pull stays there."""
        target = self._request.target
        if is_in_cache(target) and not on_disk.exists(
            target
        ):  # or other pulls would take it for a client's file
            mark_pulled(self._store.root, target, self._request.oid)
        owner = self._foreign_owner()
        if owner and is_in_cache(target) and self._settings.durable and not partial.will_sync:
            owner.mark_unsynced(target, partial.fd)
        return among_other_pulls(target, lambda: self._rename(partial, fds))

    def _unmark(self) -> None:
        self._arrival.forget_lists()
        if is_in_cache(self._request.target):
            unmark_pulled(self._store.root, self._request.target)

    def _real_path(self) -> Path:
        """The target. In the Hub's cache, a client may have put a symlink to its own download there."""
        target = self._request.target
        return (
            Path(os.path.realpath(target)) if is_in_cache(target) and on_disk.is_symlink(target) else target
        )

    def _recorded_path(self) -> Path:
        """As `_real_path`, for the index. A client's file stays the user's."""
        if (path := self._real_path()) != self._request.target:
            note_found(self._store.root, path)
        return path

    def _rename(self, partial: Partial, fds: Sequence[int]) -> Stamp:
        request = self._request

        def commit(*, replace: bool) -> Stamp:
            return partial.commit(
                replace=replace,
                executable=request.is_executable,
                durable=partial.will_sync,
                named=self._named,
                fds=fds,
            )

        try:
            return commit(replace=False)
        except PolicyError:
            if (found := self._same_there()) is not None:
                partial.discard()
                return found
            if not request.may_replace():
                raise
        return commit(replace=True)

    def _same_there(self) -> Stamp | None:
        """The target's stamp, if it already holds this blob. A file that is known to differ is not read."""
        request = self._request
        known = self._store.at(request.target)
        if known is not None and known.oid != request.oid:
            return None
        return stamp_holding(self._real_path(), request.oid, size=request.size, progress=self.stop.go_on)

    @property
    def is_open(self) -> bool:
        """Whether `close` has work to do."""
        return self.partial is not None or self._plain is not None

    def close_plain(self) -> None:
        """Ends the partial of a stream."""
        plain, self._plain = self._plain, None
        if plain is not None:
            self._put_away(plain)

    def close(self) -> None:
        """Ends all partials."""
        self.close_plain()
        if self.partial is not None:
            self._put_away(self.partial)
        if not self.bytes_kept and not os.path.lexists(self._request.target):
            self._arrival.forget_lists()

    def _put_away(self, partial: Partial) -> None:
        """Closes a partial, unless it became the file. Deletes it if a later pull could not use it."""
        if partial.fd < 0:
            return
        fullest = None if self._is_done else self.fullest()
        if partial.manifest is not None and fullest is not None and fullest.id != partial.manifest.id:
            partial.go_back(fullest, self._verified[fullest.id][1])  # later attempts had fewer bytes
        is_refuted = partial.manifest is not None and partial.manifest.id in self._refuted
        kept = 0 if self._is_done or is_refuted else partial.bytes_kept
        if not kept or (partial.manifest is None and fullest is not None):
            partial.discard()
            return
        self.bytes_kept = kept
        partial.close()
