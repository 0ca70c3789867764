"""The records of the node, pulls and trackers that run on a root. Other processes find them there.

A record counts while its process locks the byte of the host's directory that the record names. A process id would not
do, since each container has its own. It decides only for a record without a lock: the file system may have none.
"""

import fcntl
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.byte_locks import is_locked, lock_bytes, unlock, unlock_bytes
from megalfs.engine.disk.json_files import Json, overwrite_json, read_json, write_json
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.owner import Owner
from megalfs.errors import (
    BusyError,
    SpaceError,
)

_REMOVING_BYTE = 0  # of the host's directory; each process locks one of the later bytes
LOCK = "node.lock"
_recording = threading.RLock()  # the nodes of one process run in separate threads
_held: dict[Path, int] = {}  # the locks that this process holds
_signs: dict[
    tuple[Path, str], tuple[int, int]
] = {}  # the descriptor and byte of a record, by its host and role
_NODES = "nodes"  # the nodes of one process share a byte


def _leave_to_parent() -> None:
    """A forked worker that outlives a killed node must not hold its locks."""
    for fd in (*_held.values(), *(fd for fd, _ in _signs.values())):
        with suppress(OSError):
            os.close(fd)
    _held.clear()
    _signs.clear()


os.register_at_fork(after_in_child=_leave_to_parent)


class RunningNode(Struct, frozen=True):
    """The node that runs on a root, as `node.json` tells other processes."""

    owner: Owner
    http_port: int
    quic_port: int
    listen: str
    reached: tuple[str, ...] = ()  # addresses at which peers have reached it, nearest first


class Processes:
    """The process records in a host's directory. `Root.processes` makes one."""

    def __init__(
        self, host: Path, machine: str, *, is_shared: bool, is_read_only: Callable[[], bool]
    ) -> None:
        self._host = host
        self._machine = machine
        self._is_shared = is_shared
        self._is_read_only = is_read_only

    def write_node(
        self, *, listen: str, http_port: int, quic_port: int = 0, reached: tuple[str, ...] = ()
    ) -> None:
        """Tells other processes where this one listens, and where others reach it.

        Raises:
            BusyError: another live process runs a node on this root.
        """
        with _recording:
            running = self.read_node()
            if running is not None and running.owner != Owner.here(self._machine):
                raise BusyError(
                    f"a node runs on this root already (pid {running.owner.pid})", hint="megalfs node stop"
                )
            if not self._is_shared and not _hold(self._host):
                raise BusyError(
                    "a node of another container runs on this root already", hint="stop that first"
                )
            path = self._node if running is None or running.listen == listen else self._further_node(listen)
            record = self._record(_NODES, listen, http_port, quic_port, reached)
            try:
                _write_record(path, record)
            except SpaceError as error:
                try:
                    if not on_disk.exists(path):
                        self._spare.replace(path)
                    overwrite_json(path, record)
                except OSError:
                    raise error from None

    def _record(
        self, role: str, listen: str, http_port: int, quic_port: int = 0, reached: tuple[str, ...] = ()
    ) -> dict[str, Json]:
        ports: dict[str, Json] = {"listen": listen, "http_port": http_port, "quic_port": quic_port}
        place: dict[str, Json] = {"lock": self._lock(role), "network": _network()}
        return {"owner": Owner.here(self._machine).to_json(), **place, **ports, "reached": list(reached)}

    def _lock(self, role: str) -> int:
        """Locks a random byte until `_unlock`, and returns its offset. 0 if that fails."""
        if (self._host, role) not in _signs:
            try:
                fd = os.open(self._host, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            except OSError:
                return 0
            try:
                lock_bytes(fd, offset := 1 + int.from_bytes(os.urandom(6)))
            except OSError:
                offset = 0
            _signs[self._host, role] = fd, offset
        return _signs[self._host, role][1]

    def _unlock(self, role: str) -> None:
        if (sign := _signs.pop((self._host, role), None)) is not None:
            with suppress(OSError):
                unlock_bytes(sign[0])
            os.close(sign[0])

    def _write_own(self, kind: str, listen: str, http_port: int) -> Path:
        path = self._host / f"{kind}-{os.getpid()}-{os.urandom(4).hex()}.json"
        _write_record(path, self._record(path.name, listen, http_port))
        return path

    def clear(self, record: Path) -> None:
        """Removes the record of this process's pull or tracker."""
        self._unlock(record.name)
        record.unlink(missing_ok=True)

    def write_pull(self, *, listen: str, http_port: int) -> Path:
        """Records where other processes can query this pull's progress. Call `clear` when it ends."""
        return self._write_own("pull", listen, http_port)

    def read_pulls(self) -> list[RunningNode]:
        """The pulls that run on this root. Records of killed pulls are removed."""
        return self._read_all("pull-*.json")

    def write_tracker(self, *, listen: str, http_port: int) -> Path:
        """As `write_pull`, for a tracker. Several may run beside the node."""
        return self._write_own("tracker", listen, http_port)

    def read_trackers(self) -> list[RunningNode]:
        """The trackers that run on this root."""
        return self._read_all("tracker-*.json")

    def _read_all(self, pattern: str) -> list[RunningNode]:
        found = []
        for path in sorted(on_disk.glob(self._host, pattern)):
            running = self._read_running(path)
            if running is not None:
                found.append(running)
            elif not self._is_read_only():
                path.unlink(missing_ok=True)
        return found

    @contextmanager
    def removing(self) -> Iterator[None]:
        """Context in which files are gone although they are still recorded. It needs no room on the disk."""
        with ExitStack() as stack:
            with suppress(OSError):
                fd = os.open(self._host, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                stack.callback(os.close, fd)
                lock_bytes(fd, _REMOVING_BYTE)
                stack.callback(unlock_bytes, fd)
            yield

    def is_removing(self) -> bool:
        """Whether any thread or process is inside `removing`."""
        return is_locked(str(self._host), _REMOVING_BYTE)

    def read_node(self) -> RunningNode | None:
        """The node that runs on this root, or None. The record of a killed node is ignored."""
        return self._read_running(self._node)

    def read_nodes(self) -> list[RunningNode]:
        """As `read_node`, followed by the further nodes that its process runs on this root."""
        with _recording:
            return list(filter(None, [self.read_node(), *self._read_all("node-*.json")]))

    def _read_running(self, path: Path) -> RunningNode | None:
        document = read_json(path)
        if document is None:
            return None
        owner = Owner.from_json(document.get("owner"))
        listen, http, quic = (document.get(name) for name in ("listen", "http_port", "quic_port"))
        if owner is None or not (isinstance(listen, str) and isinstance(http, int) and isinstance(quic, int)):
            return None
        reached = document.get("reached")
        elsewhere = tuple(map(str, reached)) if isinstance(reached, list) else ()
        return (
            RunningNode(owner, http, quic, listen, elsewhere)
            if _is_alive(path.parent, document, owner, self._machine)
            else None
        )

    def clear_node(self, listen: str | None = None) -> None:
        """Forgets this process's node at `listen`, or the one in `node.json`. The process's next node replaces it."""
        with _recording:
            own = [each.listen for each in self.read_nodes() if each.owner == Owner.here(self._machine)]
            if own and listen not in {None, own[0]}:
                self._further_node(str(listen)).unlink(missing_ok=True)
            elif len(own) > 1:
                self._further_node(own[1]).replace(self._node)
            else:
                if own:
                    try:
                        self._node.replace(self._spare)
                    except OSError:  # a full directory may take no new name
                        self._node.unlink(missing_ok=True)
                self._unlock(_NODES)
                if (lock := _held.pop(self._host, None)) is not None:
                    unlock(lock)
                    os.close(lock)

    def _further_node(self, listen: str) -> Path:
        return self._host / f"node-{os.getpid()}-{listen.encode().hex()}.json"

    @property
    def _node(self) -> Path:
        return self._host / "node.json"

    @property
    def _spare(self) -> Path:
        return self._host / "node.spare"


def _write_record(path: Path, record: dict[str, Json]) -> None:
    with map_os_errors(f"cannot write {str(path)!r}"):
        write_json(path, record)


def _is_alive(host: Path, record: dict[str, Json], owner: Owner, machine: str) -> bool:
    if (lock := record.get("lock")) and isinstance(lock, int):
        return owner.machine == machine and is_locked(str(host), lock)
    return owner.is_alive(Owner.here(machine)) is True


def _network() -> int:
    """The network namespace of this process."""
    with suppress(OSError):
        return Path("/proc/self/ns/net").stat().st_ino
    return 0


def machine_beside(path: Path) -> str | None:
    """The machine id of a root's node that runs in another container, or on the host, with our network."""
    record = read_json(path / "node.json") or {}
    if (owner := Owner.from_json(record.get("owner"))) is None or record.get("network") != _network():
        return None
    is_apart = owner.pid_namespace != Owner.here(owner.machine).pid_namespace
    return owner.machine if is_apart and _is_alive(path, record, owner, owner.machine) else None


def is_in_use(path: Path) -> bool:
    """Whether a node with another machine id runs on a root, as far as this process can tell."""
    document = read_json(path / "node.json")
    owner = None if document is None else Owner.from_json(document.get("owner"))
    if owner is None:
        return False
    here = Owner.here(owner.machine)
    if owner.boot != here.boot:  # it ran before this boot, or on the disk's previous machine
        return False
    if owner.pid_namespace == here.pid_namespace:
        return owner.is_alive(here) is True
    lock = path / LOCK
    return not on_disk.exists(lock) or not _hold(path, tries=True)


def _hold(host: Path, *, tries: bool = False) -> bool:
    """Locks a root for this process's node. False if another process has the lock. Only for local disks.

    Args:
        tries: only test whether the lock is free.
    """
    if host in _held:
        return True
    fd = os.open(host / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        return False
    except OSError:  # a file system without locks
        os.close(fd)
        return True
    if tries:
        unlock(fd)
        os.close(fd)
    else:
        _held[host] = fd
    return True
