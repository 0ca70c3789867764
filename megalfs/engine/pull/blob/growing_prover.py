"""Proves a growing blob and computes its manifest in the same pass, while the pieces arrive."""

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.publish.arriving import ArrivingFile
from megalfs.errors import CancelledByUserError, MegalfsError, StoreError

if TYPE_CHECKING:
    from megalfs.engine.chunk.growing import Growing
    from megalfs.engine.formats.manifest_fields import EncodedManifest


class WholeProof(Struct, frozen=True):
    """The state of a proof that covers all bytes or none; the fields are those of `core.proof.Proof`."""

    proven_from: int
    is_proven: bool = False
    is_condemned: bool = False


class GrowingProver:
    """Has the interface of `Prover`. `computed` is the blob's manifest once it is proven."""

    def __init__(self, growing: Growing, fileno: Callable[[], int], settled: Callable[[], None]) -> None:
        self.proof = WholeProof(growing.size)
        self.error: StoreError | None = None
        self.computed: EncodedManifest | None = None
        self._growing = growing
        self._fileno = fileno
        self._settled = settled
        self._have = Bitfield(growing.chunk_count)
        self._next = 0  # the first missing piece
        self._file = ArrivingFile(growing.size)
        self._thread = threading.Thread(target=self._run, name="megalfs-prover", daemon=True)

    def start(self) -> None:
        """Starts the thread."""
        self._thread.start()

    def on_disk(self, first: int, count: int, *, is_last: bool) -> None:  # noqa: ARG002 - as `Prover`
        """Reports written pieces. Called on the event loop."""
        self._have.add(first, count)
        self._next = self._have.next_missing(self._next)
        self._file.advance(int(self._growing.offsets[self._next]))

    def close(self) -> None:
        """Stops the thread and waits for it, since its descriptor is about to be closed."""
        self._file.fail(CancelledByUserError("stopped", exit_code=143))
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        try:
            manifest = self._file.hash(self._fileno())
        except CancelledByUserError:
            return
        except (OSError, MegalfsError) as error:
            self.error = StoreError(f"cannot read back what was written: {error}")
        else:
            if manifest.oid == self._growing.oid:
                self.computed, self.proof = manifest, WholeProof(0, is_proven=True)
            else:
                self.proof = WholeProof(manifest.size, is_condemned=True)
        self._settled()
