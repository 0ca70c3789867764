"""The manifests of a kept version's weights. Each lies beside its file, under a hidden name.

A server is often another user than the node, and a pod sees only its volume. Neither can open the root, and
`megalfs.load` must still verify what it reads.
"""

import logging
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.files import write_if_changed
from megalfs.engine.disk.own_opens import note_open
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.takeover import MANIFEST_SUFFIX
from megalfs.engine.formats import safetensors
from megalfs.engine.formats.ids import Oid
from megalfs.errors import IntegrityError, MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

CHUNKS_PATH = "/v1/local/chunks"


class WantedChunks(Struct, frozen=True, kw_only=True):
    """Asks the machine's node for a run of chunks that are damaged in a file. `ids` has the 32 bytes of each."""

    path: Annotated[str, Meta(pattern="^/[^\0]*$")]
    oid: str
    first: Annotated[int, Meta(ge=0, lt=1 << 32)]
    ids: Annotated[bytes, Meta(min_length=32)]


def manifest_beside(path: Path) -> Manifest | None:
    """None if there is none, or if it is damaged. The root may still have the manifest then."""
    with suppress(OSError, MegalfsError):
        return Manifest.decode(_beside(path).read_bytes())
    return None


def proven_manifest(store: Store | None, path: Path, oid: Oid) -> Manifest:
    """The manifest of a file that should hold a blob. The file is hashed unless the store leaves no doubt.

    Raises:
        IntegrityError: the hashed file has other bytes.
    """
    if store is not None:
        known = [each for each in store.index.manifests.of(oid) if not each.is_refuted]
        if known and (known[0].is_computed or len(known) == 1):
            with suppress(MegalfsError):  # the manifest's own file is damaged
                return store.manifests.load(known[0].id, oid)
    from megalfs.engine.publish.ingest import hash_path

    hashed, _ = hash_path(real_path(path), None, None)
    if hashed.oid != oid:
        raise IntegrityError(
            f"{str(path)!r} does not have the SHA-256 {oid}", hint="pull or publish it again"
        )
    return Manifest.decode(hashed.encode())


def write_manifests(store: Store, files: Iterable[tuple[Path, str, Oid]]) -> None:
    """Writes those of safetensors files and their indexes. Each file comes with the name under which it is known."""
    for path, name, oid in files:
        try:
            if name.endswith(".safetensors.index.json") or (
                name.endswith(".safetensors") and _has_header(path)
            ):
                mode = stat.S_IMODE(path.stat().st_mode) & 0o444
                note_open(real_path(_beside(path)))  # the node's own opens are no loads
                write_if_changed(_beside(path), proven_manifest(store, path, oid).encode(), mode=mode)
        except (OSError, MegalfsError) as error:  # other loaders can use the version all the same
            log.warning("megalfs.load needs this node's root to verify %s: %s", path, error)


def _has_header(path: Path) -> bool:
    note_open(real_path(path))
    with path.open("rb") as file:
        return safetensors.is_safetensors(file.read(safetensors.PROBE_BYTES))


def _beside(path: Path) -> Path:
    return path.with_name(f".{path.name}{MANIFEST_SUFFIX}")
