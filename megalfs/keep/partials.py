"""Moves the partials of abandoned versions to the version that replaces them, so that its fetch resumes them."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.partial_state import PartialState, overwrite, read_state
from megalfs.engine.disk.takeover import PART_SUFFIX, STATE_SUFFIX, is_abandoned, part_names
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.keep.core.keep import Version
from megalfs.keep.versions import indexed_path

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store


def take_partials(
    store: Store, version: Version, abandoned: Sequence[Version], *, takes_changed: bool
) -> list[Path]:
    """Returns the new paths of the partials and their sidecars. A fetch renames those that it resumes.

    Args:
        takes_changed: also take the partial of a changed file. The fetch keeps the chunks that are equal in place.
    """
    begun = [(old, *each) for old in abandoned for each in _abandoned_partials(store, old)]
    if not begun:
        return []
    files = _files(store, version)
    targets = {oid: path for path, oid in files.items()}
    moved: list[Path] = []
    for old, sidecar, state in begun:
        target = targets.get(state.oid)
        if target is None and takes_changed and state.manifest is not None and state.size > BULK_BYTES_MAX:
            file = sidecar.with_name(sidecar.name[1:].rsplit(".", 3)[0])
            target = indexed_path(version) / file.relative_to(indexed_path(old))
        if target is not None and target in files and not store.holds(files[target], may_wait=False):
            with suppress(OSError):  # the file is then fetched from its start
                moved += _move(sidecar, state, target, files[target])
    return moved


def _files(store: Store, version: Version) -> dict[Path, Oid]:
    path, oid = indexed_path(version), Oid.parse(version.oid)
    if version.kind == "blob":
        return {path: oid}
    tree = Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX))
    return {path / entry.path: entry.oid for entry in tree.entries}


def _abandoned_partials(store: Store, version: Version) -> Iterator[tuple[Path, PartialState]]:
    path = indexed_path(version)
    with suppress(OSError):  # what cannot be read is fetched again
        if version.kind == "tree":
            sidecars = on_disk.rglob(path, f".*{STATE_SUFFIX}")
        else:
            sidecars = on_disk.glob(path.parent, f".{path.name}.*{STATE_SUFFIX}")
        for sidecar in sidecars:
            if (state := read_state(sidecar)) and is_abandoned(sidecar, state, store.root.owner()):
                yield sidecar, state


def _move(sidecar: Path, state: PartialState, target: Path, oid: Oid) -> list[Path]:
    part, new_sidecar = (target.parent / name for name in part_names(target, oid))
    target.parent.mkdir(parents=True, exist_ok=True)
    sidecar.with_suffix(PART_SUFFIX).rename(part)
    with sidecar.rename(new_sidecar).open("r+b") as file:
        overwrite(file.fileno(), replace(state, oid=oid, part=part.name))
    return [part, new_sidecar]
