"""Identifies this machine and its processes. git-lfs's agent imports this file, so it needs only `os`."""

import os

_MACHINE_ID_FILES = ("/etc/machine-id", "/var/lib/dbus/machine-id")
_START_TIME_FIELD = 19  # field 22 of /proc/PID/stat, counted after the command's closing bracket
_TEXT_BYTES_MAX = 64 << 10


def read_text(path: str) -> str:
    """A small file; empty when it cannot be read."""
    try:
        with open(path, "rb") as file:  # noqa: PTH123 - pathlib is slow to import
            return file.read(_TEXT_BYTES_MAX).decode("utf-8", "replace")
    except OSError:
        return ""


def machine_id() -> str:
    """An id of this machine for megalfs only: 32 hex digits, derived, since machine-id itself is private."""
    import hashlib

    texts = (read_text(path).strip() for path in _MACHINE_ID_FILES)
    text = next(
        (each for each in texts if each and each.isascii()), os.uname().nodename
    )  # a container has none
    return hashlib.sha256(b"megalfs:machine:v1\0" + text.encode()).hexdigest()[:32]


def start_time(pid: int) -> int:
    """Start time of a process in clock ticks since boot; -1 for a zombie, 0 when it cannot be read."""
    # qemu-user shows a process an invented /proc/PID/stat of itself, but not of its main thread.
    fields = read_text(f"/proc/{pid}/task/{pid}/stat").rpartition(")")[2].split()
    if len(fields) <= _START_TIME_FIELD:
        return 0
    return -1 if fields[0] in ("Z", "X") else int(fields[_START_TIME_FIELD])
