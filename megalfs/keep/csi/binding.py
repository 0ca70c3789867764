"""Bind mounts of kept versions. Python's library has no call for them."""

import ctypes
import os
import re
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import ConfigError

MS_BIND, UMOUNT_NOFOLLOW = 0x1000, 8  # of <sys/mount.h>
_ESCAPE = re.compile(rb"\\([0-7]{3})")
_libc = ctypes.CDLL(None, use_errno=True)


def is_mounted(target: Path) -> bool:
    """Whether a path is a mount point. `Path.is_mount` misses a bind mount from the same disk."""
    points = (line.split()[4] for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    real = os.fsencode(target.resolve())
    return any(_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), point) == real for point in points)


def bind(source: Path, target: Path) -> None:
    """Shows a file or a directory at the target, read-only.

    The source must be on a read-only mount already. A remount of the target would not propagate to the host.
    """
    with map_os_errors(f"cannot mount {str(source)!r}"):
        if not os.statvfs(source).f_flag & os.ST_RDONLY:
            raise ConfigError(
                f"the plugin may write to {str(source)!r}, so pods could too",
                hint="mount the models with readOnly: true in its container",
            )
        if on_disk.is_dir(source):
            target.mkdir(exist_ok=True)
        else:
            target.touch()
        _check(_libc.mount(os.fsencode(source), os.fsencode(target), None, ctypes.c_ulong(MS_BIND), None))


def unbind(target: Path) -> None:
    """Removes a mount and its mount point, as far as they exist."""
    with map_os_errors(f"cannot unmount {str(target)!r}"):
        while is_mounted(target):
            _check(_libc.umount2(os.fsencode(target), UMOUNT_NOFOLLOW))
        if on_disk.is_dir(target):
            target.rmdir()
        else:
            target.unlink(missing_ok=True)


def _check(result: int) -> None:
    if result:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
