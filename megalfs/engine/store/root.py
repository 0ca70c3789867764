"""A root is the directory with one host's key, token, index and sidecars.

A root belongs to one host. 64 machines that mount one home directory must not share a key, a database and a socket. A
root is shared unless its file system is known to be local, or if another machine uses it. Each host's files are
then in `hosts/<machine-id>/`. A shared root keeps its index and socket in a local directory of this user.

A reinstalled machine that kept its disk, or a container with a new id, takes over the whole root. It uses the id of the
machine that created the root, so that process records stay comparable.

    root.json                     version, `path` and machine at its creation, and another machine that uses it `now`
    manifests/<oid>/<manifest id> from `publish` and `pull`; `.sig` beside it; shared by all hosts
    blobs/<oid>                   small blobs that have no file of their own (trees); shared by all hosts
    key.pem token node.json       per host; also pull-*.json and tracker-*.json for running processes
    node.spare                    per host: the record of a stopped node; a start on a full disk reuses its room
    node-PID-ADDRESS.json         per host: a further node of the process in node.json
    settings-sources.json         per host: the files that last set `keep` and `allow_keys`
    places/<oid>.json names/      per host: the files of each blob, signed names and the highest seq seen
    places/small-1.log            per host: files and manifests of all small blobs
    format-3 partials partials-2  per host: these files mark the format of its records; see upgrade.py
    arriving/ last-reasons-1.log  per host: the access lists of unfinished pulls, and of blobs whose files are gone
    paths-1.log                   per host: who wrote each path, and for which version; see path_table.py
    hub-answers-1.log             per host: which of the files that were there before megalfs are public
    pushed-1.log                  per host: the objects that must stay, since they were pushed to or from its node
    hub-lists/                    per host: the large files of each Hub commit that a client has loaded
    index.sqlite                  per host, local; may be deleted and rebuilt at any time

A copy at another path still names the original's files: `rm` refuses those, and its node must not keep names. After
a move from NFS to a local disk, the key and the records count only if the machine-id is the same. After the reverse
move they stay in the root, unused.
"""

import atexit
import json
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Self

from msgspec import Struct

from megalfs import on_disk
from megalfs.config.paths import ANOTHER_ROOT
from megalfs.engine.disk.file_systems import is_network_file_system, is_of_unknown_kind
from megalfs.engine.disk.files import nonce, write_atomic, write_new
from megalfs.engine.disk.json_files import Json, read_json, write_json
from megalfs.engine.disk.libc import call_libc
from megalfs.engine.disk.machine import machine_id
from megalfs.engine.disk.modes import leave_to_owner
from megalfs.engine.disk.os_errors import DISK_FAILURES, map_os_errors, mapped_error
from megalfs.engine.disk.owner import Owner
from megalfs.engine.disk.paths import entries, real_path
from megalfs.engine.store.identity import MOVED, Identity
from megalfs.engine.store.processes import Processes, is_in_use, machine_beside
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    PolicyError,
    StoreError,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from megalfs.engine.formats.ids import Oid

ROOT_VERSION = 3  # a root that several hosts share keeps its version; see upgrade.py
_LOCAL_BASES = ("/var/tmp", "/tmp")  # noqa: S108 - owner and mode of what is made there are checked
_HOST_LINK = "host"  # in a local directory: a symlink whose text says which host of which root uses it
PROBE_BYTES = 64 << 10
REPOS_NAME = "repos.sqlite"  # in the host's directory; see repos.py


class Root(Struct, frozen=True):
    """The directories of one root, as this host sees them."""

    path: Path
    host: Path
    local: Path
    machine: str

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        create: bool,
        machine: str | None = None,
        is_network: bool | None = None,
        local_base: Path | None = None,
    ) -> Self:
        """Opens the root at `path`.

        Args:
            machine: instead of this machine's id (tests).
            is_network: instead of asking statfs (tests, and file systems that hide what they are).
            local_base: instead of /var/tmp/megalfs-UID, where the index lives when `path` is shared.

        Raises:
            NotFoundError: there is no root and `create` is false.
            PolicyError: the directory is of a newer version.
            StoreError, UsageError: it cannot be used.
        """
        path = path.absolute()
        machine = machine or machine_id()
        try:
            with map_os_errors(f"cannot use the root {str(path)!r}"):
                return cls._open(path, machine, is_network, local_base, create=create)
        except MegalfsError as error:
            error.hint = f"{error.hint}; or {ANOTHER_ROOT}" if error.hint else ANOTHER_ROOT
            raise

    @classmethod
    def _open(
        cls, path: Path, machine: str, is_network: bool | None, local_base: Path | None, *, create: bool
    ) -> Self:
        is_damaged = on_disk.is_dir(path / "manifests")
        maker = _read_marker(path, machine)
        if maker is None and (create or is_damaged):
            maker = _make(path, machine, may_be_shared=is_damaged or is_network)
        if maker is None:
            raise NotFoundError(
                f"no megalfs root at {str(path)!r}", hint="megalfs publish, seed or auth init creates one"
            )
        network = is_network_file_system(path) if is_network is None else is_network
        if not network and maker != machine and not on_disk.exists(path / "hosts" / machine):
            if (beside := machine_beside(path)) is not None:
                maker = machine = beside
            else:
                maker = _take_over(path, maker, machine)
        was_on_network = not on_disk.exists(path / "places") and on_disk.exists(path / "hosts" / machine)
        # Releases up to 0.2.0 took such a file system for a local one. The root's maker goes on with its records.
        was_local = network and on_disk.exists(path / "places") and is_of_unknown_kind(path)
        if (
            (_read_marker(path) == machine)
            if was_local
            else (not network and maker == machine and not was_on_network)
        ):
            root = cls(path, path, path, _read_marker(path) or machine)
        else:
            host = path / "hosts" / machine
            local = (
                _local_directory(path, host, local_base) if local_base else next(_private(path, host), host)
            )
            root = cls(path, host, local, machine)
        if not root.is_read_only:
            root._make_directories()
        if os.geteuid() == 0 and path.stat().st_uid:
            atexit.unregister(_leave_all_to_owner)
            atexit.register(_leave_all_to_owner, path)
        return root

    def other_hosts(self) -> list[Path]:
        """The directories of the other hosts of a shared root, as far as they can be listed."""
        with suppress(OSError):
            return [each for each in entries(self.path / "hosts") if each != self.host]
        return []

    def other_local_directories(self) -> Iterator[Path]:
        """Fallback directories for the index if `local` fails. They are private to this machine and user."""
        return (directory for directory in _private(self.path, self.host) if directory != self.local)

    def local_directory_in(self, base: Path) -> Path:
        """This host's private directory in `base`. It is made again if it was removed."""
        return _local_directory(self.path, self.host, base)

    def _make_directories(self) -> None:
        if self.host != self.path:
            (self.path / "hosts").mkdir(mode=0o700, exist_ok=True)
            self.host.mkdir(mode=0o700, exist_ok=True)
        for directory in (self.manifests, self.blobs, self.places, self.names, self.partials):
            directory.mkdir(mode=0o700, exist_ok=True)

    @property
    def is_read_only(self) -> bool:
        """Whether the root is read-only for this host, such as a snapshot or a read-only mount."""
        if os.access(self.host, os.W_OK):  # one call is usually enough, and each query of the index asks
            return False
        if call_libc("access", os.fsencode(self.host), os.W_OK) in {0, *DISK_FAILURES}:
            return False  # `os.access` hides that the disk has failed
        return on_disk.exists(self.host) or not os.access(self.path, os.W_OK)

    def check_writable(self) -> None:
        """Raises NotAuthorisedError for a root that can only be read."""
        if self.is_read_only:
            raise NotAuthorisedError(f"the root {str(self.path)!r} is read-only", hint=ANOTHER_ROOT)

    def check_room(self) -> None:
        """Raises SpaceError if the root cannot take a few records. Only a write reveals a full quota."""
        from tempfile import TemporaryFile

        with (
            map_os_errors(f"cannot write to the root {str(self.path)!r}"),
            TemporaryFile(dir=self.host) as probe,
        ):
            probe.write(bytes(PROBE_BYTES))

    @property
    def is_shared(self) -> bool:
        """Whether other hosts may use the same directory."""
        return self.host != self.path

    @property
    def manifests(self) -> Path:
        """One directory per blob, one file per manifest."""
        return self.path / "manifests"

    @property
    def blobs(self) -> Path:
        """Small blobs that megalfs created itself."""
        return self.path / "blobs"

    @property
    def places(self) -> Path:
        """The records of each blob's files. Paths, devices and inodes are valid on one host only."""
        return self.host / "places"

    @property
    def names(self) -> Path:
        """Signed name records."""
        return self.host / "names"

    @property
    def partials(self) -> Path:
        """One file for each directory that a partial was made in, so that `gc` finds them."""
        return self.host / "partials-3"

    @property
    def format_file(self) -> Path:
        """This file exists once the host's records have the present format."""
        return self.host / "format-3"

    @property
    def is_current(self) -> bool:
        """Whether `upgrade.py` has nothing to do."""
        return os.access(self.format_file, os.F_OK)

    def set_version(self, version: int) -> None:
        """Changes the version in `root.json`."""
        if (document := read_json(self.path / "root.json")) and document.get("version") != version:
            _replace_marker(self.path, {"path": str(real_path(self.path))} | document | {"version": version})

    def copied_from(self) -> tuple[Path, int] | None:
        """The root that this one is a copy of, if that still exists, and the time of the copy in nanoseconds."""
        marker = self.path / "root.json"
        with suppress(OSError):
            made_at = Path(str((read_json(marker) or {}).get("path", self.path)))
            if is_root(made_at) and not made_at.samefile(self.path):
                return made_at, marker.stat().st_ctime_ns
        return None

    @property
    def groups(self) -> Path:
        """One file for each group of small files that is being written."""
        return self.host / "groups"

    @property
    def switches(self) -> Path:
        """One file for each directory whose files are getting their new names."""
        return self.host / "switches"

    @property
    def index(self) -> Path:
        """The SQLite file."""
        return self.local / "index.sqlite"

    @property
    def identity(self) -> Identity:
        """This host's key and token."""
        return Identity(self.host, is_read_only=lambda: self.is_read_only)

    @property
    def processes(self) -> Processes:
        """The node, pulls and trackers that run on this host."""
        return Processes(
            self.host, self.machine, is_shared=self.is_shared, is_read_only=lambda: self.is_read_only
        )

    def has_blob_at(self, path: Path) -> bool:
        """Whether a file is in `blobs`. Behind a symlink, the index may have either path of that directory."""
        return len(path.name) == 64 and (path.parent == self.blobs or path.parent == real_path(self.blobs))

    def blob_path(self, oid: Oid) -> Path:
        """The path of a blob that is not a user's file, such as a tree."""
        return self.blobs / str(oid)

    def owner(self) -> Owner:
        """This process, as sidecars name it."""
        return Owner.here(self.machine)

    def check(self) -> None:
        """Checks that the root still exists and is writable.

        Raises:
            StoreError: the root was unmounted or made read-only. It is never recreated under the mount point.
        """
        with map_os_errors(f"the root {str(self.path)!r} is gone or read-only"):
            if _read_marker(self.path) is None:
                raise StoreError(f"the root {str(self.path)!r} is gone")
            if not os.access(self.host, os.W_OK):
                raise StoreError(f"the root {str(self.path)!r} cannot be written")


def is_root(directory: Path) -> bool:
    """Whether a directory is a megalfs root, and so may contain keys."""
    return on_disk.is_file(directory / "root.json") and on_disk.is_dir(directory / "manifests")


def _read_marker(path: Path, machine: str | None = None) -> str | None:
    """The machine that made the root, or None when there is no root here.

    Args:
        machine: returned instead when this is the one that uses the root now.
    """
    document = read_json(path / "root.json")
    if document is None:
        return None
    version, maker = document.get("version"), document.get("machine")
    if version not in range(1, ROOT_VERSION + 1) or not isinstance(maker, str):
        raise PolicyError(
            f"the root {str(path)!r} has version {version!r}, this megalfs reads {ROOT_VERSION}",
            hint="a newer megalfs wrote it: install that version again",
        )
    return machine if machine is not None and document.get("now") == machine else maker


def _take_over(path: Path, maker: str, machine: str) -> str:
    """Assigns a root on a local disk to this machine. Returns the machine that owns it afterwards.

    The previous machine keeps the root while its node runs, since two containers may share one directory.
    Every machine may use the records of a read-only root, since no node can start on it.
    """
    if not os.access(path, os.W_OK):
        return machine
    if is_in_use(path):
        return maker
    _replace_marker(
        path, (read_json(path / "root.json") or {"version": 1}) | {"machine": maker, "now": machine}
    )
    if on_disk.exists(path / "key.pem"):
        (path / MOVED).touch(mode=0o600)
    return machine


def _replace_marker(path: Path, document: dict[str, Json]) -> None:
    marker, beside = path / "root.json", path / f".root.json.{nonce()}.tmp"
    made = marker.stat()
    write_json(beside, document, durable=True)
    with suppress(OSError):  # the other hosts find their indexes by this time
        os.utime(beside, ns=(made.st_atime_ns, made.st_mtime_ns))
    beside.replace(marker)


def _make(path: Path, machine: str, *, may_be_shared: bool | None) -> str:
    marker = path / "root.json"
    is_new = not on_disk.exists(path)
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if is_new:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            leave_to_owner(fd, path.parent)
        finally:
            os.close(fd)
    version = 1 if may_be_shared or is_network_file_system(path) else ROOT_VERSION
    content = (
        f"{json.dumps({'version': version, 'machine': machine, 'path': str(real_path(path))})}\n".encode()
    )
    if not write_new(marker, content) and _read_marker(path) is None:  # else another process was first
        with marker.open("rb"):  # it can be read, so it is damaged
            pass
        if on_disk.exists(path / "hosts" / machine):
            return ""  # another machine created the root, and will repair the marker
        write_atomic(marker, content)
    return _read_marker(path) or machine


def _leave_all_to_owner(root: Path) -> None:
    """Applies `leave_to_owner` to the whole root. `write_atomic` does not cover directories and databases."""
    for _, _, names, folder in os.fwalk(root):
        leave_to_owner(folder, root)
        for name in names:
            with suppress(OSError):  # a link, a socket, or it is gone
                # Open first, since the directory's owner could swap the file between the check and the chown.
                fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder)
                try:
                    leave_to_owner(fd, root)
                finally:
                    os.close(fd)


def _private(path: Path, host: Path) -> Iterator[Path]:
    """The usable private directories for the index of the root at `path`."""
    for base in _LOCAL_BASES:
        try:
            yield _local_directory(path, host, Path(f"{base}/megalfs-{os.getuid()}"))
        except PolicyError:
            continue
        except OSError as error:
            # If only the root has failed, other processes go on using this base.
            if error.errno in DISK_FAILURES and Path(error.filename or base).is_relative_to(path):
                raise mapped_error(error, f"cannot use the root {str(path)!r}") from error


def _local_directory(path: Path, host: Path, base: Path) -> Path:
    """A directory that is private to this machine and user, one for each host of a root.

    A root that was removed and recreated gets a new directory. Existing indexes are named after the root's path as
    typed, and an upgrade must find them to see whether they are open. So the first host takes that name, and marks the
    directory as its own.
    """
    import hashlib

    made_at = str((path / "root.json").stat().st_mtime_ns)
    usual, own = (
        base / hashlib.sha256(os.fsencode(each / made_at)).hexdigest()[:16]
        for each in (path, real_path(path) / "hosts" / host.relative_to(path).name)
    )
    _make_private(base)
    if on_disk.exists(own):
        return _make_private(own)
    is_new = not os.path.lexists(usual / "index.sqlite")
    for other in sorted(base.iterdir()) if is_new else ():
        if _host_of(other) == own.name:
            return _make_private(other)
    if is_new or on_disk.exists(host):  # a new host has no access lists for the files of an existing index
        _make_private(usual)
        with suppress(OSError):  # it is marked already, or the disk is full
            (usual / _HOST_LINK).symlink_to(own.name)
        if _host_of(usual) in {own.name, None}:
            return usual
    return _make_private(own)


def _host_of(local: Path) -> str | None:
    with suppress(OSError):
        return (local / _HOST_LINK).readlink().name
    return None


def _make_private(directory: Path) -> Path:
    """Makes a directory, and checks its owner and mode. In /var/tmp, another user may have created it."""
    with suppress(FileExistsError):
        directory.mkdir(mode=0o700)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or stat.S_IMODE(found.st_mode) & 0o077:
        raise PolicyError(
            f"not a private directory of this user: {str(directory)!r}", hint="it must be yours, mode 0700"
        )
    return directory
