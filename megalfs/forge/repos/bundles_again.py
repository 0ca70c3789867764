"""Rebuilds a damaged or missing bundle file from the repository copy that it was applied to.

git keeps a bundle's pack nearly unchanged. This module keeps the header before the pack.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.errors import IntegrityError, NotFoundError
from megalfs.forge.repos.core.refs import REFS_MAX, ObjectFormat, object_format
from megalfs.forge.repos.core.repo_state import BundleRef
from megalfs.git.gitcmd import only_writer, run_git

HEADER_BYTES_MAX = 16 << 20  # a header lists refs and prerequisite commits
_HEADERS = "megalfs-bundles"  # a directory in the copy, with the header of each applied bundle
_PACK_START_BYTES = 12  # magic, version, count
_BLOCK_BYTES = 1 << 20


def read_header(path: Path) -> bytes:
    """Reads the header before a bundle's pack.

    Raises:
        IntegrityError: it lists more refs than a repository may have. git would create a file for each.
    """
    with map_os_errors("cannot read a bundle"), path.open("rb") as file:
        header, end, _ = file.read(HEADER_BYTES_MAX).partition(b"\n\n")
    refs = sum(line[:1] not in b"#@-" for line in header.splitlines())
    if not end or refs > REFS_MAX:
        raise IntegrityError(f"the bundle has more than {REFS_MAX} refs")
    return header + end


def has_header(mirror: Path, bundle: Oid) -> bool:
    """Whether the bundle was applied to the copy."""
    return on_disk.is_file(mirror / _HEADERS / str(bundle))


def applied_bundles(mirror: Path) -> set[Oid]:
    """The bundles that were applied to the copy."""
    return {Oid.parse(path.name) for path in on_disk.glob(mirror / _HEADERS, "[0-9a-f]" * 64)}


def keep_header(mirror: Path, bundle: BundleRef, header: bytes) -> None:
    """Saves the header of an applied bundle for `remake_bundle`."""
    with map_os_errors("cannot store a bundle"):
        (mirror / _HEADERS).mkdir(exist_ok=True)
        write_atomic(mirror / _HEADERS / str(bundle.oid), header, durable=True)


def remake_bundle(mirror: Path, bundle: BundleRef, root: str, path: Path) -> None:
    """Rebuilds an applied bundle at `path`, byte for byte. Blocks.

    Args:
        root: any object name of the repository, to derive its object format.

    Raises:
        NotFoundError: the bundle was not applied to the copy, or the copy was repacked since.
        StoreError, SpaceError: the disk failed.
    """
    missing = f"the bundle {bundle.oid} is not here, and cannot be rebuilt"
    if not has_header(mirror, bundle.oid):
        raise NotFoundError(missing)
    with map_os_errors("cannot rebuild a bundle"), only_writer(mirror):
        header = (mirror / _HEADERS / str(bundle.oid)).read_bytes()
        beside = mirror / "objects" / "tmp_bundle"  # removed by the next writer if we are killed
        for index in on_disk.glob(mirror / "objects" / "pack", "*.idx"):
            digest = hashlib.sha256(header)
            with beside.open("wb") as file:
                file.write(header)
                for block in _pack_of_bundle(mirror, index, bundle.size - len(header), object_format(root)):
                    digest.update(block)
                    file.write(block)
            if Oid(digest.digest()) == bundle.oid:
                beside.replace(path)
                return
        beside.unlink(missing_ok=True)
    raise NotFoundError(missing)


def _pack_of_bundle(mirror: Path, index: Path, size: int, names: ObjectFormat) -> Iterator[bytes]:
    """Recovers a bundle's original pack of `size` bytes, if git made the pack of `index` from it.

    git appends the objects that a bundle relies on, and corrects the count and the checksum.
    """
    checksum = hashlib.new(names, usedforsecurity=False)
    pack, end = index.with_suffix(".pack"), size - checksum.digest_size
    if pack.stat().st_size < size:
        return
    listed = run_git(mirror, "show-index", stdin=index.read_bytes()).splitlines()
    offsets = [int(line.split(maxsplit=1)[0]) for line in listed]
    if pack.stat().st_size > size and end not in offsets:
        return
    with pack.open("rb") as file:
        block = file.read(_PACK_START_BYTES)[:-4] + sum(each < end for each in offsets).to_bytes(4, "big")
        while block:
            checksum.update(block)
            yield block
            block = file.read(min(_BLOCK_BYTES, end - file.tell()))
    yield checksum.digest()
