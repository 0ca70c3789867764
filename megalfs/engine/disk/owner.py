"""Identifies the process that wrote a file, and tells whether it still runs. File locks are unreliable here.

A pid is not enough: pids are reused, a home directory may be mounted on 64 machines, and two containers on one machine
may both have a pid 7. So an owner consists of machine, boot, pid namespace, pid and start time.
"""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Self

from msgspec import Struct
from msgspec.structs import asdict

from megalfs.engine.disk.file_systems import is_network_file_system
from megalfs.engine.disk.machine import start_time

if TYPE_CHECKING:
    from megalfs.engine.disk.json_files import Json


class Owner(Struct, frozen=True):
    """One running process of one machine."""

    machine: str
    boot: str
    pid_namespace: int
    pid: int
    started: int  # clock ticks since boot; 0 where it cannot be read

    @classmethod
    def here(cls, machine: str) -> Self:
        """This process."""
        return cls(machine, _boot_id(), _pid_namespace(), os.getpid(), start_time(os.getpid()))

    @classmethod
    def from_json(cls, document: Json) -> Self | None:
        """Reads what `to_json` wrote; None when it is anything else."""
        if not isinstance(document, dict):
            return None
        machine, boot = document.get("machine"), document.get("boot")
        namespace, pid, started = (document.get(name) for name in ("pid_namespace", "pid", "started"))
        if not (isinstance(machine, str) and isinstance(boot, str)):
            return None
        if not (isinstance(namespace, int) and isinstance(pid, int) and isinstance(started, int)):
            return None
        return cls(machine, boot, namespace, pid, started)

    def to_json(self) -> dict[str, Json]:
        """The fields by name."""
        return asdict(self)

    def is_alive(self, here: Owner, *, wrote: Path | None = None) -> bool | None:
        """Whether the process still runs; None when `here` cannot see it (another machine or container).

        Args:
            wrote: where the process left its record. On a network file system, another boot may be a running machine:
                hosts and containers that start from one image have the same machine id.
        """
        if self.machine != here.machine:
            return None
        if self.boot != here.boot:
            return None if self.pid > 0 and wrote is not None and is_network_file_system(wrote) else False
        if self.pid_namespace != here.pid_namespace:
            return None
        if self.pid <= 0:
            return False
        try:
            os.kill(self.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            pass  # it runs, as another user
        return start_time(self.pid) == self.started


def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return "linux"  # then only the pid decides, which errs towards "still alive"


def _pid_namespace() -> int:
    try:
        return Path("/proc/self/ns/pid").stat().st_ino
    except OSError:
        return 0
