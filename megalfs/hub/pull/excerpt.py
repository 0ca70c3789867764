"""Builds a safetensors file from some tensors of another one, and fetches only those tensors.

The new file's header names the original, so a repeated command recognises a finished file. The file is written in
order, so an interrupted command can resume.
"""

import asyncio
import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.takeover import remove_overtaken
from megalfs.engine.disk.target import among_other_pulls, check_target, in_the_way
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import StopSignal, in_daemon_thread
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.store.path_marks import note_writing
from megalfs.engine.store.reasons import CLOSED, NO_SHARE, gated
from megalfs.engine.store.verify import stamp_holding
from megalfs.engine.writing.partial import Partial
from megalfs.hub.core.excerpt import Excerpt

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.pull.blob.ranges import Ranges
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.originals import Originals


class ExcerptPull:
    """Builds one excerpt. Reports its progress in the same way as `Pull`."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        access: NodeAccess,
        ranges: Ranges,
        excerpt: Excerpt,
        target: Path,
        *,
        originals: Originals,
        is_private: bool,
        named: Callable[[Oid], None],
    ) -> None:
        """
        Args:
            is_private: only this user's own nodes may read the file.
            named: called with the oid of the new file.
        """
        self.notes: list[str] = []
        self.bytes_kept = 0
        self._store = store
        self._settings = settings
        self._access = access
        self._ranges = ranges
        self._excerpt = excerpt
        self.target = target
        self._originals = originals
        self._is_private = is_private
        self._named = named
        self._written = 0
        self._stop = StopSignal()

    def tally(self) -> Tally:
        """The byte counts so far."""
        return self._ranges.tally

    def snapshot(self) -> Snapshot:
        """The current progress."""
        tally = self._ranges.tally
        return Snapshot(
            name=self.target.name,
            phase="fetching",
            bytes_total=self._excerpt.size,
            bytes_verified=self._written,
            bytes_fetched=tally.bytes_fetched,
            bytes_wire=tally.bytes_wire,
            bytes_reused=tally.bytes_reused,
            bytes_origin=tally.bytes_origin,
            peer_count=len(tally.by_peer),
        )

    async def run(self) -> Path:
        """Returns the target once the file is there; raises MegalfsError."""
        work = asyncio.ensure_future(in_daemon_thread(self._make))
        try:
            await asyncio.shield(work)
        finally:
            self._stop.set()
            self._ranges.cut()
            await asyncio.gather(work, return_exceptions=True)
            self._ranges.close()
        return self.target

    def check(self) -> None:
        """Raises PolicyError if a file is in the way. Blocks."""
        if not self._originals.may_replace(self.target) and not self.looks_equal():
            raise in_the_way(self.target)

    def _make(self) -> None:
        store, target, excerpt = self._store, self.target, self._excerpt
        name = Oid(hashlib.sha256(excerpt.header).digest())  # it names the original, and the tensors
        if self.looks_equal() and (found := store.at(target)) is not None:  # an earlier run has built it
            self._named(found.oid)
            self._written = found.size
            self._ranges.tally.bytes_reused = excerpt.size
            remove_overtaken([(target, name)], store.root.owner())
            return
        self.check()
        note_writing(store.root, target)
        tally = self._ranges.tally  # the search for the header has read more than the new file gets of it
        tally.bytes_reused = min(tally.bytes_reused, len(excerpt.header))
        partial = Partial.create_or_resume(target, None, root=store.root, oid=name, size=excerpt.size)
        partial.will_sync = self._settings.durable
        try:
            hasher, self._written = partial.recheck_prefix(self._stop.go_on)
            for block in self._blocks(self._written):
                self._stop.go_on()
                hasher.update(block)
                partial.note_block(len(block), hasher.digest())
                partial.write(self._written, block)
                self._written += len(block)
            oid = Oid(hasher.digest())
            wanted = gated() if self._is_private else CLOSED  # the model may turn private later
            [reasons] = self._access.for_all(
                [(oid, wanted if self._settings.share else wanted | NO_SHARE, None)]
            )
            stamp = among_other_pulls(target, lambda: self._give_name(partial, oid))
            store.records.adopt_bare(target, oid, reasons, stamp=stamp)
            self._named(oid)
            remove_overtaken([(target, name)], store.root.owner())
        finally:
            self.bytes_kept = self._written
            partial.close()

    def looks_equal(self) -> bool:
        """Whether the target has this excerpt's size and header. Only the finished excerpt can prove the rest."""
        header = self._excerpt.header
        with suppress(OSError), self.target.open("rb") as file:
            return os.fstat(file.fileno()).st_size == self._excerpt.size and file.read(len(header)) == header
        return False

    def _give_name(self, partial: Partial, oid: Oid) -> Stamp:
        """Renames the finished file to its target; an identical file from another pull stays there."""
        # Asked first, since another pull may put its file there at any time.
        may_replace = check_target(self.target) and self._originals.may_replace(self.target)
        found = stamp_holding(self.target, oid, size=self._excerpt.size, progress=self._stop.go_on)
        if found is None:
            self._originals.prepare_write(self.target, oid)
            return partial.commit(replace=may_replace, durable=self._settings.durable)
        partial.discard()
        return found

    def _blocks(self, skipped: int) -> Iterator[bytes]:
        """Yields the new file, without its first `skipped` bytes."""
        header = self._excerpt.header
        if skipped < len(header):
            yield header[skipped:]
        skipped = max(0, skipped - len(header))
        for offset, length in self._excerpt.extents:
            if skipped < length:
                yield from self._ranges.blocks(offset + skipped, length - skipped)
            skipped = max(0, skipped - length)
