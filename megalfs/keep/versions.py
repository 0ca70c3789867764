"""Versions of kept names on the disk: their records, symlinks, disk space and removal.

    /srv/models/llama -> .versions/llama/7b2311e531ee       relative: containers mount the directory elsewhere
    /srv/models/.versions/llama/133960a909eb                the previous version, while a program has it open

One rename changes the link, after `loads.py` has seen the end of all loads through it. Versions share identical
files, by hard links if the file system has no reflinks. So these files must not be written to.
Only recorded versions are ever removed.
"""

import fcntl
import logging
import os
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.files import nonce, write_atomic
from megalfs.engine.disk.models import judge_files
from megalfs.engine.disk.models_disk import stats_below
from megalfs.engine.disk.modes import read_only_mode
from megalfs.engine.disk.mounts import hang_error, hangs, is_gone, real_unless_hanging, using
from megalfs.engine.disk.open_files import is_any_open
from megalfs.engine.disk.os_errors import UNSUPPORTED, map_os_errors
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.quota import FREE_SHARE_MIN
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.disk.takeover import MANIFEST_SUFFIX, is_own_file, is_temporary
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.health import Disk
from megalfs.engine.publish.ingest import take_up
from megalfs.engine.publish.moves import follow_move, record_move
from megalfs.engine.store.batches import batches
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.path_marks import forget_versions
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.state import FileState, best_states
from megalfs.engine.writing.originals import Originals
from megalfs.engine.writing.removing import remove
from megalfs.errors import (
    BusyError,
    MegalfsError,
    NotFoundError,
    PolicyError,
    SpaceError,
    StoreError,
    UsageError,
)
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.keep.core.keep import HUB_NAMES, VERSIONS, Location, Subscription, Version, has_publisher
from megalfs.keep.core.serving import ServerMemory
from megalfs.keep.link_uses import read_link
from megalfs.keep.manifests import write_manifests

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root

log = logging.getLogger(__name__)

SAVED = ".saved"  # beside `VERSIONS`
SMALL_NEED_BYTES = 64 << 20  # may come from that reserve: a found model needs room for its small files only
type Inode = tuple[int, int]


class Hook(Struct, frozen=True):
    """A pending call of the configured program after a version switch. `at` is in seconds since 1970."""

    directory: str
    name: str
    path: str
    old: str
    at: float


class KeepRecords(Struct):
    """The state that survives a restart: subscriptions of users and jobs, local versions and pending hooks.

    `answered` has the time of the last answer from each source of updates, in seconds since 1970. `ordered`
    has the names that the operator's orders keep here. `freed_at` is as for `decide`, and `gc_seq` is the last order
    that has set it. `fixed` has the kept names that are labels, steps or digits.
    """

    subscriptions: list[Subscription] = field(default_factory=list, name="wishes")  # its name on disk
    versions: list[Version] = field(default_factory=list)
    hooks: list[Hook] = field(default_factory=list)
    answered: dict[str, int] = field(default_factory=dict)
    keep_dir: str = ""  # of the last run
    ordered: list[str] = field(default_factory=list)
    freed_at: float = 0.0
    gc_seq: int = 0
    fixed: set[str] = field(default_factory=set)
    departures: int = 0  # of the root, when these orders were taken
    servers: list[ServerMemory] = field(default_factory=list)

    @classmethod
    def read(cls, root: Root) -> KeepRecords:
        """Reads the records of a root. They are empty if no name was kept yet.

        Raises:
            StoreError: the records are damaged. The node needs them to decide which versions to remove.
        """
        path = root.host / "keep.json"
        try:
            return msgspec.json.decode(path.read_bytes(), type=cls)
        except FileNotFoundError:
            return cls()
        except (OSError, msgspec.MsgspecError) as error:
            raise StoreError(
                f"cannot read {str(path)!r}: {error}",
                hint="delete it, and subscribe again to the names that jobs need",
            ) from error

    def set_keep_dir(self, store: Store, keep_dir: str) -> None:
        """Follows a moved `keep_dir`, renames directories as `spelled_as` says, and joins records that become equal."""
        former, self.keep_dir = self.keep_dir, keep_dir
        is_moved = _record_moves(store, self.versions, former, keep_dir)
        spelled = cache(lambda each: keep_dir if is_moved and each == former else spelled_as(keep_dir, each))
        versions = [replace(each, directory=spelled(each.directory)) for each in self.versions]
        joined = {each.path: each for each in versions}
        joined |= {each.path: each for each in versions if each.is_whole}
        self.versions = list(joined.values())
        wishes = [replace(each, directory=spelled(each.directory)) for each in self.subscriptions]
        self.subscriptions = list({(each.location, each.who): each for each in wishes}.values())
        for at, hook in enumerate(self.hooks):
            now = spelled(hook.directory)
            path, old = (each.replace(hook.directory, now, 1) for each in (hook.path, hook.old))
            self.hooks[at] = replace(hook, directory=now, path=path, old=old)

    def encode(self) -> bytes:
        """Encodes the records for `write`."""
        return msgspec.json.encode(self)

    @staticmethod
    def write(root: Root, encoded: bytes) -> None:
        """Stores encoded records so that they survive a power cut."""
        path = root.host / "keep.json"
        with map_os_errors(f"cannot write {str(path)!r}"):
            write_atomic(path, encoded, durable=True)


def spelled_as(keep_dir: str, directory: str) -> str:
    """`keep_dir` if a directory is another path to it, else the directory."""
    if directory == keep_dir or real_unless_hanging(Path(directory)) == real_unless_hanging(Path(keep_dir)):
        return keep_dir
    return directory


def _record_moves(store: Store, versions: Collection[Version], former: str, keep_dir: str) -> bool:
    """Records the files of the former `keep_dir` in the present one. Returns False if they were not moved there."""
    pairs = [(old, replace(old, directory=keep_dir)) for old in versions if old.directory == former]
    if former == keep_dir or hangs(keep_dir) or not all(is_gone(old.path) for old, _ in pairs):
        return False
    known = {each.path for each in versions}
    moved = [(old, new) for old, new in pairs if new.path not in known and os.path.lexists(new.path)]
    for old, new in moved:
        with suppress(MegalfsError):  # the files are then hashed again
            record_move(store, indexed_path(old), indexed_path(new))
    return bool(moved)


def recorded_versions(root: Root) -> list[Version]:
    """The versions in a root's records. Damaged records give none; the node reports them."""
    with suppress(StoreError):
        return KeepRecords.read(root).versions
    return []


def version_with(root: Root, paths: Iterable[Path]) -> Version | None:
    """A kept version that is or contains one of the paths, and that its name still links to."""
    linked = (each for each in recorded_versions(root) if each.left_at is None)
    versions = {indexed_path(each): each for each in linked if not hangs(each.directory)}
    if not versions:
        return None
    for path in map(real_path, paths):
        if found := versions.keys() & {path, *path.parents}:
            return versions[found.pop()]
    return None


# The symlink of a name.


def without_rivals(links: Mapping[Location, Version | None]) -> dict[Location, Version | None]:
    """Two spellings of a directory share their symlinks. Leaves out those that want an older version than the other."""
    directories = {directory for directory, _ in links}
    if len(directories) <= 1:
        return dict(links)
    real = {each: real_unless_hanging(Path(each)) for each in directories}
    by_age = sorted(((at, each) for at, each in links.items() if each), key=lambda link: link[1].seq)
    newest = {(real[directory], name): each.oid for (directory, name), each in by_age}
    return {at: each for at, each in links.items() if newest.get((real[at[0]], at[1])) == (each and each.oid)}


def changed_links(
    links: Mapping[Location, Version | None],
) -> tuple[dict[Location, str], dict[Location, MegalfsError]]:
    """Compares the symlinks on disk with the wanted versions.

    Returns:
        The current target of each link that differs ("" for a missing link), and an error for each blocked path.
    """
    changed: dict[Location, str] = {}
    blocked: dict[Location, MegalfsError] = {}
    hanging = set(filter(hangs, {directory for directory, _ in links}))
    for location, version in links.items():
        if location[0] in hanging:
            blocked[location] = hang_error(location[0])
            continue
        if _is_unchanged(location, version):
            continue
        link = Path(*location)
        try:
            with map_os_errors(f"cannot use {str(link)!r}"):
                before = _leads_to(location)
        except MegalfsError as error:
            if version is not None:
                blocked[location] = error
            continue
        if before != _target_of(link, version):
            changed[location] = "" if before is None else os.path.normpath(link.parent / before)
    return changed, blocked


def _is_unchanged(location: Location, version: Version | None) -> bool:
    """A quick check for the usual case, without pathlib: it runs for every kept name every few seconds."""
    link = "/".join(location)
    try:
        target = read_link(link)
    except OSError:
        return version is None
    return version is not None and os.path.normpath(f"{link}/../{target}") == version.path


def _target_of(link: Path, version: Version | None) -> str | None:
    return None if version is None else os.path.relpath(version.path, link.parent)


def lead_to(
    location: Location, version: Version | None, must_wait: Callable[[], bool] = lambda: False
) -> bool:
    """Points a name's symlink to a version. With None, removes the symlink.

    Returns:
        False if it `must_wait`. That is asked right before the rename, and right after it: a busy disk can hold a
        rename up for long enough that a load begins meanwhile. The symlink then goes back.

    Raises:
        PolicyError: another file is at that path.
    """
    link = Path(*location)
    target = _target_of(link, version)
    with map_os_errors(f"cannot make {str(link)!r}"):
        if (before := _leads_to(location)) == target:
            return True
        if target is None:
            link.unlink()
            with suppress(OSError):  # an empty directory would block a shorter name
                for folder in _folders_of(location):
                    folder.rmdir()
            return True
        link.parent.mkdir(parents=True, exist_ok=True)
        beside = link.with_name(f".{link.name[:100]}.{nonce()}.tmp")
        try:
            beside.symlink_to(target)
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
            text = f"cannot make a symlink in {location[0]!r}: {os.strerror(error.errno).lower()}"
            raise StoreError(
                text, hint="keep needs a disk with symlinks; megalfs pull NAME -o DIR needs none"
            ) from error
        with suppress(OSError):  # it has not been used yet
            os.utime(beside, ns=(0, beside.lstat().st_mtime_ns), follow_symlinks=False)
        if must_wait():
            beside.unlink()
            return False
        beside.replace(link)
        if before is not None and must_wait():
            beside.symlink_to(before)
            beside.replace(link)
            return False
    return True


def _folders_of(location: Location) -> list[Path]:
    """The directories that a name with slashes needs, the innermost first."""
    return [Path(location[0], each) for each in Path(location[1]).parents[:-1]]


def _is_ours(link: Path) -> bool:
    return on_disk.is_symlink(link) and VERSIONS in Path(read_link(link)).parts


def _leads_to(location: Location) -> str | None:
    """The target of our symlink; None if the path does not exist."""
    link = Path(*location)
    if (outer := next(filter(_is_ours, _folders_of(location)), None)) is not None:
        text = f"{str(link)!r} would be inside {str(outer)!r}, which is another kept name"
        raise PolicyError(text, hint="keep one of them elsewhere, with --dir")
    if not os.path.lexists(link):
        return None
    if _is_ours(link):
        return read_link(link)
    raise PolicyError(
        f"{str(link)!r} exists, and is not a megalfs link", hint="move it away, or choose another keep_dir"
    )


# The files of a version.


def indexed_path(version: Version) -> Path:
    """The path by which the index knows a version. The directory of models may be behind a symlink."""
    return one_spelling(Path(version.path))


def is_whole(store: Store, version: Version) -> bool:
    """Whether every file of a version exists and is unchanged since it was verified.

    Raises:
        MegalfsError: that is unknown, because its disk, the index or the tree cannot be read now.
    """
    with using(version.path):
        if not on_disk.exists(Path(version.path)):
            return False
        if _has_all_files(store, version):
            return True
        with suppress(FileNotFoundError):  # it was removed meanwhile
            os.statvfs(version.path)  # raises if the disk fails; `stat` may come from the kernel's cache
    return False


def _has_all_files(store: Store, version: Version) -> bool:
    try:
        if indexed_path(version) != Path(version.path):
            follow_move(store, indexed_path(version))
        files = batches(_files(store, version), lambda file: file[1])
        return all(store.holds_all(dict(batch)) for batch in files)
    except ChangedError as error:
        if store.holds(Oid.parse(version.oid)):
            raise StoreError(f"cannot open the list of the files of {version.path}") from error
    except MegalfsError as error:
        if isinstance(error, BusyError | SpaceError | StoreError):
            raise
    return False


def hash_again(store: Store, version: Version, progress: Callable[[int], None]) -> bool:
    """Whether the files with new stamps still have their content, as after a move to another disk."""
    if not store.holds(Oid.parse(version.oid)) and version.kind == "tree":
        return False
    files = [(Path(os.fsdecode(path)), oid) for path, oid in _files(store, version)]
    with using(version.path):
        are_there = all(on_disk.exists(path) and not on_disk.is_symlink(path) for path, _ in files)
    why = given(store.access.for_files_of(Oid.parse(version.oid), PUBLIC))
    return are_there and all(take_up(store, path, oid, progress=progress, why=why) for path, oid in files)


def _files(store: Store, version: Version) -> Iterator[tuple[bytes, Oid]]:
    path, oid = str(indexed_path(version)), Oid.parse(version.oid)
    if version.kind == "blob":
        yield os.fsencode(path), oid
        return
    for entry in Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX)).entries:
        yield os.fsencode(f"{path}/{entry.path}"), entry.oid


def check_model(store: Store, version: Version, selects: Callable[[str], bool] | None) -> None:
    """Raises IncompleteError unless a version is a whole model, as far as the files that have arrived tell."""
    path = Path(version.path)
    if version.kind == "blob":
        name = version.name.rpartition("/")[2]
        verdict = judge_files({name: version.size}, lambda _: path, name.__eq__)
    else:
        tree = Tree.decode(store.read_bytes(Oid.parse(version.oid), bytes_max=TREE_BYTES_MAX))
        verdict = judge_files({each.path: each.size for each in tree.entries}, path.joinpath, selects)
    command = "publish --name" if has_publisher(version.name) else "pull"
    if has_publisher(version.name):
        verdict = verdict.as_published()
    for doubt in verdict.doubts[:1]:
        log.warning("%s: %s", version.name, doubt)
    verdict.check(f"the version {path.name}", f"{command} takes a part on purpose with --allow-incomplete")


def make_read_only(store: Store, version: Version) -> None:
    """Write-protects a version's files, since other versions and machines share them. Adds their manifests."""
    with map_os_errors(f"cannot set the modes of {version.path!r}"):
        listed = dict(_files(store, version))
        files = [
            (path, found)
            for path, found in stats_below(indexed_path(version))
            if stat.S_ISREG(found.st_mode) and bytes(path) in listed
        ]
        names = Counter(_inode(found) for _, found in files)
        for path, found in files:
            # A file with a hard link elsewhere is read-only already, and gets no further readers.
            if found.st_mode & 0o222 and found.st_nlink == names[_inode(found)]:
                path.chmod(read_only_mode(found.st_mode))
    add_manifests(store, version)


def add_manifests(store: Store, version: Version) -> None:
    """Lets all readers of a whole version's weights verify them."""
    with using(version.path):
        files = ((Path(os.fsdecode(path)), oid) for path, oid in _files(store, version))
        write_manifests(
            store, ((path, version.name if version.kind == "blob" else path.name, oid) for path, oid in files)
        )


# Removing a version.


def has_other_record(version: Version, others: Collection[Version]) -> bool:
    """Whether another record names the same files: through a symlink or a bind mount."""
    for other in others:
        if (other.name, other.oid) == (version.name, version.oid) and not hangs(other.directory):
            with suppress(OSError):  # a directory that is gone shares no files
                if Path(other.path).parent.samefile(Path(version.path).parent):
                    return True
    return False


def is_open(version: Version, others: Collection[Version]) -> bool:
    """Whether a program has opened or mapped a file that only this version has, or has locked the version."""
    with suppress(OSError), ExitStack() as stack:  # it is gone, or its file system has no locks
        stack.callback(os.close, fd := os.open(version.path, os.O_RDONLY | os.O_NONBLOCK))
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return is_any_open(own_files(version, others).values())


def own_files(version: Version, others: Collection[Version]) -> dict[Inode, Path]:
    """The files that a version shares with no other. They may have hard links elsewhere, as in the Hub's cache."""
    with using(version.path):
        files = list(stats_below(Path(version.path))) if on_disk.exists(Path(version.path)) else []
    shared: set[Inode] = set()
    if any(found.st_nlink > 1 for _, found in files):
        for other in others:
            with (
                suppress(MegalfsError),
                using(other.path),
            ):  # its disk fails, so it shares nothing with this one
                shared.update(_inode(found) for _, found in stats_below(Path(other.path)))
    return {_inode(found): path for path, found in files if _inode(found) not in shared}


def _inode(found: os.stat_result) -> Inode:
    return found.st_dev, found.st_ino


def remove_version(store: Store, version: Version) -> None:
    """Removes the files of a version. Other versions keep shared files. Can be repeated after a crash."""
    path = Path(version.path)
    # The version's pull has ended, but a cancelled one may have left partials that still name this process.
    below = (
        (each for each, _ in stats_below(path))
        if version.kind == "tree"
        else on_disk.glob(path.parent, f".{path.name}.*")
    )
    with map_os_errors(f"cannot remove {str(path)!r}"):
        for each in [each for each in below if is_own_file(each.name) or each.name.endswith(MANIFEST_SUFFIX)]:
            each.unlink(missing_ok=True)
        _save_originals(store, version)
        _drop_root_copies(store, version)
    with suppress(NotFoundError, UsageError):  # the store may have no record of it
        remove(store, indexed_path(version), HUB_CLIENTS, is_forced=True)
    forget_versions(store.root, indexed_path(version))
    with map_os_errors(f"cannot remove {str(path)!r}"):
        if on_disk.is_dir(path):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)  # the store may have no record of the file
        for folder in path.parents:
            if folder.name == VERSIONS:
                break
            with suppress(OSError):  # other versions of the name
                folder.rmdir()


def _save_originals(store: Store, version: Version) -> None:
    """Moves the files that programs have added to a version, or have changed in it, to `SAVED`."""
    top, originals = indexed_path(version), Originals(store)
    listed: dict[bytes, Oid] = {}
    with suppress(NotFoundError, ChangedError):  # without the tree, only the records of pulls tell
        listed = dict(_files(store, version))

    def is_original(path: Path) -> bool:
        if (oid := listed.get(bytes(path))) is None:
            return bool(listed) or on_disk.is_symlink(path) or not originals.is_pulled(path)
        is_same = store.oid_at(path) == oid or store.seems_unchanged(oid, path)
        return not (is_same or store.oid_among(path, {oid: None}))

    files = on_disk.rglob(top, "*") if on_disk.is_dir(top) else [top]
    found = [
        path
        for path in files
        if (on_disk.is_symlink(path) or on_disk.is_file(path)) and not is_temporary(path.name)
        if path.parent.name != "__pycache__" and is_original(path)
    ]
    saved = Path(version.directory, SAVED, version.name, f"{top.name}-{nonce()}")
    for path in found:
        (target := saved / (top.name if path == top else path.relative_to(top))).parent.mkdir(
            parents=True, exist_ok=True
        )
        shutil.move(path, target)
    if found:
        log.warning("the files that were added to %s, or changed there, are now in %s", version.path, saved)


def _drop_root_copies(store: Store, version: Version) -> None:
    """The root has copies of a Hub model's small files. They go with the last version, even if a cache has them too."""
    path = indexed_path(version)
    if not version.name.startswith(HUB_NAMES) or not (copies := set(store.in_root())):
        return
    arrived = copies.intersection(oid for _, oid in store.index.below(path))
    awaited = (copies - arrived) & _listed(store, version)
    for other in recorded_versions(store.root):
        if awaited and not other.is_whole and other.path != version.path:
            awaited -= _listed(store, other)
    for blob in store.blobs(arrived | awaited):
        kept = [each.path for each in blob.places if VERSIONS in each.path.parts]
        if not blob.directories and all(each.is_relative_to(path) for each in kept):
            store.records.drop_root_copy(blob.oid)
            if blob.oid in awaited and not blob.is_pinned and not any(store.index.each_place(blob.oid)):
                store.records.forget(blob.oid)  # `remove` forgets only those that have arrived


def _listed(store: Store, version: Version) -> set[Oid]:
    """The tree and the files of a version. The files are unknown until the tree is stored."""
    tree = Oid.parse(version.oid)
    if not store.holds(tree):
        return {tree}
    return {tree, *(oid for _, oid in _files(store, version))}


# Disk space.


class Need(Struct, frozen=True):
    """The space that files need, in bytes. A link to a found file counts for the quota, but takes no disk space."""

    disk: int = 0
    quota: int = 0


class SpaceLeft(Struct, frozen=True):
    """The space left for a directory of models, in bytes."""

    free: int
    quota: int | None

    def without(self, reserved: Need, *, taken: int) -> SpaceLeft:
        """The space left beside a running fetch, which has already written `taken` bytes."""
        quota = None if self.quota is None else self.quota - max(0, reserved.quota - taken)
        return SpaceLeft(self.free - max(0, reserved.disk - taken), quota)

    def shortfall(self, need: Need) -> Need:
        """The bytes that must be freed for the files to fit."""
        return Need(disk=need.disk - self.free, quota=0 if self.quota is None else need.quota - self.quota)

    def check(self, need: Need) -> None:
        """Raises SpaceError if the files do not fit."""
        for size, left, what, hint in (
            (need.disk, self.free, "free", "free some space, or move keep_dir; keep leaves 5 % unused"),
            (need.quota, self.quota, "left of keep_quota", "raise keep_quota, or keep fewer names"),
        ):
            if left is not None and size > left:
                raise SpaceError(f"no space: {_text(size)} needed, {_text(max(0, left))} {what}", hint=hint)


def worth_removing(
    unneeded: Collection[Version], versions: Iterable[Version], directory: str, shortfall: Need
) -> list[Version]:
    """The unneeded versions that make room in a directory. Whole ones stay if all together would free too little."""
    directories = {directory}
    if shortfall.quota <= 0:  # a version in another directory frees none of the quota
        for other in {each.directory for each in unneeded}:
            with suppress(OSError):  # a directory that is gone frees nothing
                if Path(other).stat().st_dev == Path(directory).stat().st_dev:
                    directories.add(other)
    chosen = [each for each in unneeded if each.directory in directories]
    if not chosen:
        return []
    staying = usage(each for each in versions if each.directory in directories and each not in chosen)
    freed = sum(size for inode, size in usage(chosen).items() if inode not in staying)
    return [
        each
        for each in chosen
        if freed >= max(shortfall.disk, shortfall.quota) or not (each.is_whole or each.is_damaged)
    ]


def usage(versions: Iterable[Version]) -> dict[Inode, int]:
    """The disk space of each file of some versions."""
    return {
        _inode(file): file.st_blocks * 512 for each in versions for _, file in stats_below(Path(each.path))
    }


def free_space(disk: Disk, *, quota: int | None) -> SpaceLeft:
    """The available space, minus a reserve of a twentieth of the disk."""
    left = None if quota is None else max(0, quota - disk.ours)
    small = min(disk.free // FREE_SHARE_MIN, SMALL_NEED_BYTES)
    return SpaceLeft(max(small, disk.free - disk.total // FREE_SHARE_MIN), left)


def missing_bytes(store: Store, version: Version, sizes: Mapping[Oid, int]) -> int:
    """The disk space that a version still needs, without files of other versions and data already pulled."""
    inside = os.fsencode(real_path(Path(version.directory, VERSIONS))) + b"/"
    missing = 0
    for batch in batches(sizes, lambda oid: oid):
        states = best_states(row for row in store.index.files(batch) if (row[2] or b"").startswith(inside))
        missing += sum(sizes[oid] for oid in batch if states.get(oid) is not FileState.WHOLE)
    path = indexed_path(version)
    begun = (
        [each for each, _ in stats_below(path)]
        if version.kind == "tree"
        else on_disk.glob(path.parent, f".{path.name}.*")
    )
    return max(0, missing - sum(_begun(store, each) for each in begun))


def _begun(store: Store, path: Path) -> int:
    """The disk usage of a partial. 0 for a finished file, which no longer counts as missing."""
    with suppress(FileNotFoundError):  # the fetch has just renamed it
        return 0 if store.at(path) is not None else path.lstat().st_blocks * 512
    return 0


def _text(size: int) -> str:
    """Formats a size in decimal units, such as `217 GB`."""
    for unit, power in (("TB", 4), ("GB", 3), ("MB", 2), ("kB", 1)):
        if size >= 1000**power:
            shown = size / 1000**power
            return f"{shown:.0f} {unit}" if shown >= 10 else f"{shown:.1f} {unit}"
    return f"{size} B"
