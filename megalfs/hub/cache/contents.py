"""Lists the files of a model on this disk with the ETags that they should have, and checks them without the Hub.

In a cache, the ETag comes from the commit's stored list, or else from the name of the blob. In a download directory, it
comes from the notes of the Hub's clients or of `megalfs pull`.
"""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.foreign import has_notes, repo_folder
from megalfs.engine.disk.paths import is_folder, real_path
from megalfs.engine.disk.stamp import ChangedError, open_regular
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.verify import hash_fd
from megalfs.hub.cache.cache import LOCAL_TREES, SMALL_BYTES_MAX, local_files, stored_files
from megalfs.hub.cache.directory import NOTES, pulled_files
from megalfs.hub.cache.found import LISTS_NAME
from megalfs.hub.cache.notes import noted_etag, noted_files
from megalfs.hub.core.values import GIT_BYTES_MAX, is_commit, is_sha1

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Place

_ETAG = re.compile(r"(?:[0-9a-f]{40}|[0-9a-f]{64})\Z")
_LITTER = re.compile(r"(?:^|/)(?:\.|__pycache__/|Thumbs\.db\Z|desktop\.ini\Z)")


class ModelFile(Struct, frozen=True):
    """A file of a model on this disk. It may be a broken link, or missing."""

    path: Path
    real: Path  # the path without symlinks
    name: str  # its path in the repository; "" for a blob that no snapshot shows
    etags: tuple[str, ...]  # the file is good if it has any of them; empty if none is known
    commit: str = ""

    @property
    def oid(self) -> Oid | None:
        """The SHA-256 that a large file should have."""
        return Oid.parse(self.etags[0]) if self.etags and not is_sha1(self.etags[0]) else None

    def size(self) -> int:
        """Its size now, or 0 if it cannot be reached."""
        with suppress(OSError):
            return self.real.stat().st_size
        return 0


def model_folder(path: Path) -> Path | None:
    """The repository's directory or the download directory that is, or contains, an absolute path."""
    downloads = (each for each in (path, *path.parents) if has_notes(each) or is_folder(each / NOTES))
    return repo_folder(path / "blobs") or next(downloads, None)


def files_of(folder: Path, store: Store | None) -> list[ModelFile]:
    """The files of a `model_folder`. Files that were never downloaded are not listed."""
    if repo_folder(folder / "blobs") != folder:
        return _downloaded(folder, store)
    snapshots = (each for each in _entries(folder / "snapshots") if is_commit(each.name))
    files = [file for snapshot in snapshots for file in _shown(snapshot, store)]
    shown = {file.real for file in files}
    blobs = (ModelFile(each, real_path(each), "", (each.name,)) for each in _entries(folder / "blobs"))
    return files + [blob for blob in blobs if _ETAG.match(blob.path.name) and blob.real not in shown]


def _entries(directory: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(directory.iterdir(), key=str)
    return []


def _shown(snapshot: Path, store: Store | None) -> Iterator[ModelFile]:
    """The files of a snapshot, without those that are known to be its user's additions."""
    folder, commit = snapshot.parents[1], snapshot.name
    complete = stored_files(folder, commit)
    large = None if store is None else stored_files(store.root.host / LISTS_NAME / folder.name, commit)
    listed = {file.path: file.etag for file in complete or large or ()}
    unhashed = {file.path for file in complete or () if file.is_xet_only}
    closed: list[OSError] = []
    walk = os.walk(snapshot, onerror=closed.append)
    for path in map(Path, sorted(f"{below}/{name}" for below, _, names in walk for name in names)):
        name = str(path).removeprefix(f"{snapshot}/")
        etag = listed.get(name) or _linked_etag(path)
        if etag or not (complete or _LITTER.search(name)):
            yield ModelFile(
                path, real_path(path), name, (etag,) if etag and name not in unhashed else (), commit
            )
    for path in (Path(error.filename) for error in closed):  # stands for the files in it
        yield ModelFile(path, path, path.relative_to(snapshot).as_posix(), (), commit)


def _linked_etag(path: Path) -> str:
    with suppress(OSError):
        goal = path.readlink()
        if goal.parent.name == "blobs" and _ETAG.match(goal.name):
            return goal.name
    return ""


def _downloaded(directory: Path, store: Store | None) -> list[ModelFile]:
    """The noted files, and unknown large files beside them."""
    etags: dict[str, list[str]] = {}
    for file in pulled_files(directory):
        etags.setdefault(file.path, []).append(file.etag)
    for etag, path in noted_files(directory):
        etags.setdefault(path.relative_to(directory).as_posix(), []).append(etag)
    beside = [path for folder in {(directory / name).parent for name in etags} for path in _entries(folder)]
    real = real_path(directory)
    # A pull does not note the files that it only finds.
    for path, oid in () if store is None else store.index.below(real):
        etags.setdefault(path.relative_to(real).as_posix(), []).append(str(oid))
    for path in beside:
        with suppress(OSError):
            if (
                on_disk.is_file(path)
                and path.stat().st_size > SMALL_BYTES_MAX
                and not path.name.startswith(".")
            ):
                etags.setdefault(path.relative_to(directory).as_posix(), [])
    for tree in _entries(directory / LOCAL_TREES):
        listed = local_files(directory, tree.stem) or ()
        etags |= {file.path: [] for file in listed if file.is_xet_only and file.path in etags}
    return [
        ModelFile(directory / name, real_path(directory / name), name, tuple(filter(_ETAG.match, known)))
        for name, known in sorted(etags.items())
    ]


def actual_etag(file: ModelFile, progress: Callable[[int], None]) -> str | None:
    """Hashes a file, and returns the one of its `etags` that it has. None if it is missing or has other bytes.

    Raises:
        PermissionError: this user may not read it.
    """
    try:
        with os.fdopen(open_regular(file.real), "rb") as opened:
            fd = opened.fileno()
            header = b"blob %d\0" % (size := os.fstat(fd).st_size)
            for is_git in dict.fromkeys(map(is_sha1, file.etags)):
                hasher = hashlib.sha1(header, usedforsecurity=False) if is_git else hashlib.sha256()
                hash_fd(fd, hasher.update, progress)
                if hasher.hexdigest() in file.etags:
                    return hasher.hexdigest()
            if size <= GIT_BYTES_MAX:  # a repository may use SHA-256 for its git ids
                git_id = hashlib.sha256(header + os.pread(fd, size, 0)).hexdigest()
                return git_id if git_id in file.etags else None
    except PermissionError:
        raise
    except OSError, ChangedError:
        pass
    return None


def is_updated(path: Path, oid: Oid) -> bool:
    """Whether `hf download --local-dir` has replaced a blob with another version. A large file is not read."""
    etag = noted_etag(path) or ""
    if not _ETAG.match(etag) or etag == str(oid):
        return False
    file = ModelFile(path, real_path(path), "", (str(oid), etag))
    if not is_sha1(etag) and file.size() > GIT_BYTES_MAX:
        return True
    with suppress(PermissionError):
        return actual_etag(file, lambda _: None) == etag
    return False


def record_damage(store: Store, files: Iterable[ModelFile]) -> None:
    """Marks the bad files that the index knows. Nodes then stop serving them, and a pull replaces them."""
    bad = {file.real for file in files}
    names = {path.name for path in bad}

    def is_bad(place: Place) -> bool:  # its directory may have been moved and linked back since
        return place.path.name in names and real_path(place.path) in bad

    list(
        store.checks.verify_all(
            replace(blob, places=tuple(filter(is_bad, blob.places))) for blob in store.blobs()
        )
    )
