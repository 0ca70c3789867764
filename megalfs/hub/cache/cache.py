"""The cache in which the Hugging Face Hub's clients look before they download.

    models--org--name/blobs/<etag>                      the bytes, or a symlink to them
                      snapshots/<commit>/<path>         a relative symlink to the blob; without symlinks, the bytes
                      refs/<branch>                     the commit that a branch was last
                      trees/<commit>.json               all files of the commit: huggingface_hub 2 and later
    blobs/<xx>/<hash>                                   bytes that repositories share, written by these clients only

Clients never download a file that is whole in the cache. megalfs writes regular files as blobs, as the clients do for
downloads by plain HTTP. Without symlinks, it puts them into the snapshot, as the clients do.

Limits:

- Without reflinks, a load or a pull copies a file from git or wget into the cache. `megalfs keep` makes no copy.
- With `HF_HUB_DISABLE_SYMLINKS`, each commit has its own copies. A client beside a pull can leave another in
  `blobs/`. Let one of them finish first.
- An old client's download of a commit that renames a large file looks incomplete. During an outage, a pull takes
  the earlier commit. Name the commit.
"""

import hashlib
import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.files import drop_link, nonce, write_atomic
from megalfs.engine.disk.foreign import expanded, hf_home, other_caches, own_cache
from megalfs.engine.disk.os_errors import UNSUPPORTED, map_os_errors
from megalfs.engine.disk.paths import has_bytes, real_path
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.takeover import is_temporary
from megalfs.engine.disk.target import make_parent
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import path_fault
from megalfs.errors import MegalfsError
from megalfs.hub.core.values import (
    MASK,
    CachedCommit,
    HfFile,
    HfRepo,
    is_commit,
    is_provisional,
    may_be_git_sha256,
)

LOCAL_TREES = ".cache/huggingface/trees"  # in a directory that `hf download --local-dir` filled
TREE_VERSION = 1  # `format_version` of huggingface_hub/_tree_cache.py
SMALL_BYTES_MAX = 10_000_000  # the Hub keeps no larger file in git itself
HASHED_MAX = 32_768  # files without a symlink or a list, whose ids are remembered
_SHA256 = re.compile(r"[0-9a-f]{64}\Z")
_OF_FILE_MANAGER = re.compile(r"\._.*|\.DS_Store|Thumbs\.db|desktop\.ini")

_TRUE = frozenset({"1", "ON", "YES", "TRUE"})  # ENV_VARS_TRUE_VALUES of huggingface_hub/constants.py


class _TreeFile(Struct, omit_defaults=True):
    """A file of a commit, in the clients' format."""

    size: int
    blob_id: str
    lfs_sha256: str | None = None
    lfs_size: int | None = None
    xet_hash: str | None = None


class _Tree(Struct):
    files: dict[str, _TreeFile]
    format_version: int = TREE_VERSION


class HfCache(Struct, frozen=True):
    """One cache. The user's symlinks to whole directories are followed. Symlinks in an untrusted path are not."""

    directory: Path
    may_link: bool = True  # False if the user has turned symlinks off
    others: tuple[Path, ...] = ()  # the user's other caches, which are only read

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Self:
        """The cache of clients with this environment."""
        directory, others = own_cache(environ), other_caches(environ)
        return cls(directory, may_link=not is_set(environ, "HF_HUB_DISABLE_SYMLINKS"), others=others)

    def has_symlinks(self, repo: HfRepo) -> bool:
        """Whether new files of a repository get symlinks. It writes a probe, so call it only before a write."""
        with suppress(MegalfsError, OSError):  # the write will report the error
            return self.may_link and _allows_symlinks(blobs := self._make(repo, "blobs"), blobs.stat().st_dev)
        return True

    def blob(self, repo: HfRepo, file: HfFile) -> Path:
        """The path of a file's blob, which need not exist."""
        return self.directory.joinpath(repo.folder, "blobs", file.etag)

    def snapshot(self, repo: HfRepo, commit: str) -> Path:
        """The directory that shows a commit's files under their names."""
        return self.directory.joinpath(repo.folder, "snapshots", commit)

    def find(self, repo: HfRepo, commit: str, file: HfFile) -> Path | None:
        """The regular file that seems to hold a file's bytes. Symlinks are followed, and only the size is checked."""
        folder = f"{self.directory}/{repo.folder}"  # pathlib is slow, and this runs often for each file
        blob = f"{folder}/blobs/{file.etag}"
        places = [blob] if file.fault() else [blob, f"{folder}/snapshots/{commit}/{file.path}"]
        with suppress(OSError):  # the model was moved to another disk without the shared blobs
            goal = os.readlink(blob)  # noqa: PTH115
            places.append(os.path.normpath(Path(folder, "blobs", goal)))
        for place in places:
            with suppress(OSError, ValueError):
                found = os.stat(place)  # noqa: PTH116
                if stat.S_ISREG(found.st_mode) and found.st_size == file.size:
                    return real_path(place)
        return None

    def stray(self, repo: HfRepo, commit: str, file: HfFile) -> Path | None:
        """The real path of the file that a snapshot shows to clients, unless that is the blob.

        A cache without symlinks has such files. An editor also makes one when it replaces a symlink.
        """
        with suppress(OSError, ValueError):
            place = real_path(self.snapshot(repo, commit) / file.path)
            # Another pull may have just made the symlink that `realpath` did not see.
            if stat.S_ISREG(place.lstat().st_mode) and place != real_path(self.blob(repo, file)):
                return place
        return None

    def has_bytes(self, repo: HfRepo, file: HfFile) -> bool:
        """Whether a file's blob has any bytes, right or wrong. A power cut may leave an empty one."""
        with suppress(OSError):
            return self.blob(repo, file).stat().st_size > 0
        return False

    def is_in_place(self, found: Path, repo: HfRepo, commit: str, file: HfFile) -> bool:
        """Whether the blob's path or the snapshot's path leads to `found`."""
        places = (self.blob(repo, file), self.snapshot(repo, commit) / file.path)
        return found in map(real_path, places)

    def make_blob(self, repo: HfRepo, file: HfFile) -> Path:
        """As `blob`, but also creates the directory and removes a dangling symlink.

        Raises:
            MegalfsError: the directory is not writable.
        """
        with suppress(MegalfsError):
            self._make(repo, "snapshots")  # `hf cache ls` reports a repository without it as corrupt
        blob = make_parent(self._make(repo, "blobs"), file.etag)
        if on_disk.is_symlink(blob) and not on_disk.exists(blob):
            drop_link(blob)
        return blob

    def close_to_others(self, repo: HfRepo) -> None:
        """Makes a repository's directory private. A group that may write there shares the cache, and keeps its access.

        Raises:
            MegalfsError: the directory is open, and belongs to another user.
        """
        folder = self._make(repo, "")
        with map_os_errors(f"cannot close {str(folder)!r} to other users"):
            mode = stat.S_IMODE(folder.stat().st_mode)
            if others := mode & (0o007 if mode & stat.S_IWGRP else 0o077):
                folder.chmod(mode & ~others)

    def begin_snapshot(self, repo: HfRepo, commit: str) -> None:
        """Makes a snapshot's directory. `hf cache rm` needs it to remove an interrupted download."""
        with suppress(MegalfsError):
            self._make(repo, f"snapshots/{commit}")

    def begin_blob(self, repo: HfRepo, commit: str, file: HfFile) -> Path:
        """As `make_blob`, for a download that may be interrupted."""
        self.begin_snapshot(repo, commit)
        return self.make_blob(repo, file)

    def make_shown(self, repo: HfRepo, commit: str, file: HfFile) -> Path:
        """The path for writing a file into a snapshot, in place of a symlink.

        Raises:
            MegalfsError: the path is refused, or leads through a symlink.
        """
        return make_parent(self._make(repo, f"snapshots/{commit}"), file.path)

    def show(self, repo: HfRepo, commit: str, file: HfFile) -> Path:
        """Links an existing blob into the snapshot of a commit. Returns its path there. Does nothing without symlinks.

        Raises:
            MegalfsError: the path is refused, or a symlink leads elsewhere.
        """
        shown, blob = self.snapshot(repo, commit) / file.path, self.blob(repo, file)
        if on_disk.exists(shown) or not self.may_link:
            return shown
        link = self.make_shown(repo, commit, file)
        goal = os.path.relpath(blob, shown.parent)
        if real_path(link.parent / goal) != real_path(blob):
            goal = str(blob)  # the snapshots were moved without the blobs
        with map_os_errors(f"cannot make {str(link)!r}"):
            if on_disk.is_symlink(link) and not on_disk.exists(
                link
            ):  # a client may be about to open a link that works
                drop_link(link)
            try:
                link.symlink_to(goal)
            except OSError as error:
                if not isinstance(error, FileExistsError) and self.has_symlinks(repo):
                    raise
        return shown

    def commit(self, repo: HfRepo, revision: str) -> str | None:
        """The commit of a branch or tag at its last download."""
        if is_commit(revision):
            return revision
        if path_fault(revision) is not None:
            return None
        try:
            found = (self.directory / repo.folder / "refs" / revision).read_text(encoding="ascii").strip()
        except OSError, UnicodeDecodeError:
            return None
        return found if is_commit(found) else None

    def loadable_commit(self, repo: HfRepo, revision: str) -> str | None:
        """As `commit`, if its snapshot has all listed files. A client also moves a ref when it reads only config.json.

        Old clients store no list. Their snapshot needs at least one large file.
        It also needs every large file that the snapshots with a list have.
        """
        if (commit := self.commit(repo, revision)) is None:
            return None
        if files := self.files(repo, commit):
            return commit if all(self.find(repo, commit, file) for file in files) else None
        snapshot = self.snapshot(repo, commit)
        for other in on_disk.glob(snapshot.parent, "*"):
            large = (file.path for file in self.files(repo, other.name) or () if file.oid)
            if any(os.path.lexists(other / path) and not os.path.lexists(snapshot / path) for path in large):
                return None
        return commit if any(file.oid for file in self._shown(repo, commit)) else None

    def set_ref(self, repo: HfRepo, revision: str, commit: str) -> None:
        """Records the commit of a branch or tag, for offline clients."""
        if self.commit(repo, revision) == commit:
            return
        path = make_parent(self._make(repo, "refs"), revision)
        with map_os_errors(f"cannot write {str(path)!r}"):
            # The umask decides, as for clients. Old ones write into the ref, also in a cache that a group shares.
            write_atomic(path, commit.encode(), mode=0o666, durable=True)

    def files(self, repo: HfRepo, commit: str) -> list[HfFile] | None:
        """The stored list of a commit; None if there is none."""
        return _read_tree(self._tree(repo, commit))

    def listing(self, repo: HfRepo, revision: str) -> CachedCommit | None:
        """The commit of a revision, with its stored list or else the files of its snapshot."""
        if (commit := self.commit(repo, revision)) is None:
            return None
        files = self.files(repo, commit) or [
            replace(each, xet_hash=MASK) for each in self._shown(repo, commit)
        ]
        return CachedCommit(commit, files) if files else None

    def _shown(self, repo: HfRepo, commit: str) -> list[HfFile]:
        """The files in a commit's snapshot. The commit may have more."""
        snapshot, found = self.snapshot(repo, commit), []
        for directory, _, names in os.walk(snapshot):
            for path in (Path(directory, name) for name in sorted(names) if not is_temporary(name)):
                with suppress(OSError):
                    if not _OF_FILE_MANAGER.fullmatch(path.name) or on_disk.is_symlink(path):
                        found.append(_shown_file(path, path.relative_to(snapshot).as_posix(), commit))
        return found

    def set_files(self, repo: HfRepo, commit: str, files: Sequence[HfFile]) -> None:
        """Stores the file list of a commit, so that offline clients know whether a file is missing."""
        if is_provisional(files) or has_bytes(self._tree(repo, commit)):
            return
        noted = {
            file.path: _TreeFile(file.size, file.git_id, xet_hash=file.xet_hash or None)
            if file.oid is None
            else _TreeFile(file.size, file.git_id, str(file.oid), file.size)
            for file in sorted(files, key=lambda each: each.path)
        }
        path = make_parent(self._make(repo, "trees"), f"{commit}.json")
        with map_os_errors(f"cannot write {str(path)!r}"):
            content = msgspec.json.format(msgspec.json.encode(_Tree(noted)), indent=1)
            write_atomic(path, content, mode=0o644, durable=True)

    def _tree(self, repo: HfRepo, commit: str) -> Path:
        return self.directory / repo.folder / "trees" / f"{commit}.json"

    def _make(self, repo: HfRepo, name: str) -> Path:
        """Creates a directory of a repository, and returns its real path."""
        place = self.directory / repo.folder / name
        with map_os_errors(f"cannot make {str(place)!r}"):
            place.mkdir(parents=True, exist_ok=True)
        return real_path(place)


class Unlinked(Struct, frozen=True):
    """A regular file in a snapshot, as a cache without symlinks has them.

    Attributes:
        listed: its entry in the stored list of the commit, if there is a list.
    """

    path: Path
    size: int
    listed: HfFile | None


def unlinked_in(folder: Path, lists: HfCache | None = None) -> Iterator[Unlinked]:
    """The regular files in the snapshots of a repository's directory.

    Args:
        lists: supplies the list of a commit if the directory has none.
    """
    folders = [folder] if lists is None else [folder, lists.directory / folder.name]
    with suppress(OSError):
        for snapshot in sorted((folder / "snapshots").iterdir()):
            if entries := list(_regular_files(snapshot)):
                trees = (stored_files(each, snapshot.name) for each in folders)
                listed = {file.path: file for file in next(filter(None, trees), ())}
                for entry in entries:
                    with suppress(OSError):
                        name = entry.path.removeprefix(f"{snapshot}/")
                        yield Unlinked(Path(entry), entry.stat().st_size, listed.get(name))


def small_unlinked_in(folder: Path) -> dict[str, list[Path]]:
    """The small files of `unlinked_in`, by git id. An edit may have made an id wrong."""
    found: dict[str, list[Path]] = {}
    for each in unlinked_in(folder):
        if each.size <= SMALL_BYTES_MAX:
            with suppress(OSError):
                found.setdefault((each.listed or _shown_file(each.path, "")).etag, []).append(each.path)
    return found


def _regular_files(directory: Path) -> Iterator[os.DirEntry[str]]:
    """The regular files below a directory. Symlinks are skipped without a `stat`."""
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from _regular_files(Path(entry.path))
            elif entry.is_file(follow_symlinks=False) and not is_temporary(entry.name):
                yield entry


def stored_files(folder: Path, commit: str) -> list[HfFile] | None:
    """The list of a commit in a repository's directory; None if there is none."""
    return _read_tree(folder / "trees" / f"{commit}.json")


def local_files(directory: Path, commit: str) -> list[HfFile] | None:
    """The list of a commit that `hf download --local-dir` has stored in a directory; None if there is none."""
    return _read_tree(directory / LOCAL_TREES / f"{commit}.json")


def _read_tree(path: Path) -> list[HfFile] | None:
    try:
        found = msgspec.json.decode(path.read_bytes(), type=_Tree)
        return [_file_of(name, each) for name, each in found.files.items()]
    except OSError, msgspec.MsgspecError, MegalfsError:
        return None


@lru_cache(maxsize=1024)
def _allows_symlinks(directory: Path, _device: int) -> bool:
    """Raises OSError if the directory is not writable."""
    probe = directory / f".{nonce()}.tmp"
    try:
        probe.symlink_to("..")
        probe.readlink()  # sshfs makes such a link, but refuses to follow it
    except OSError as error:
        if error.errno in UNSUPPORTED:
            return False
        raise
    finally:
        with suppress(OSError):
            probe.unlink()
    return True


def token_path(environ: Mapping[str, str]) -> Path:
    """The file in which clients with this environment keep their active token."""
    path = environ.get("HF_TOKEN_PATH")
    return expanded(path, environ) if path else hf_home(environ) / "token"


def is_offline(environ: Mapping[str, str]) -> bool:
    """Whether clients with this environment are offline."""
    return is_set(environ, "HF_HUB_OFFLINE") or (
        not environ.get("HF_HUB_OFFLINE") and is_set(environ, "TRANSFORMERS_OFFLINE")
    )


def is_set(environ: Mapping[str, str], name: str) -> bool:
    """Whether clients read a variable as true."""
    return environ.get(name, "").upper() in _TRUE


def _shown_file(path: Path, name: str, commit: str = "") -> HfFile:
    """Describes a file of a snapshot. The name of its symlink target is its ETag. Raises OSError."""
    stamp, etag = Stamp.of(path.stat()), path.readlink().name if on_disk.is_symlink(path) else ""
    size = stamp.size
    if _SHA256.match(etag) and not (may_be_git_sha256(commit, size) and _has_git_id(path, stamp, etag)):
        return HfFile(name, size, "", Oid.parse(etag))
    if is_commit(etag):
        return HfFile(name, size, etag)
    return replace(_hashed(str(path), stamp), path=name)


@lru_cache(maxsize=HASHED_MAX)
def _has_git_id(path: Path, stamp: Stamp, git_id: str) -> bool:
    return HfFile("", stamp.size, git_id).has_content(path.read_bytes())


@lru_cache(maxsize=HASHED_MAX)
def _hashed(path: str, stamp: Stamp) -> HfFile:
    """The id of a file in a cache without symlinks. While the Hub is away, each request of a client needs it."""
    with Path(path).open("rb") as file:
        if stamp.size > SMALL_BYTES_MAX:
            return HfFile("", stamp.size, "", Oid(hashlib.file_digest(file, "sha256").digest()))
        content = b"blob %d\0" % stamp.size + file.read()
    return HfFile("", stamp.size, hashlib.sha1(content, usedforsecurity=False).hexdigest())


def _file_of(path: str, noted: _TreeFile) -> HfFile:
    oid = None if noted.lfs_sha256 is None else Oid.parse(noted.lfs_sha256)
    size = noted.size if noted.lfs_size is None else noted.lfs_size
    return HfFile(path, size, noted.blob_id, oid, noted.xet_hash or "")
