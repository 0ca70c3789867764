"""Measures the disk of a directory of models, which kept names and stored versions share."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.mounts import using
from megalfs.engine.protocol.health import KEPT_VERSIONS, Disk


def stats_below(path: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """The files at a path or below it."""
    if on_disk.is_dir(path):
        for folder, _, names in os.walk(path):
            for file in map(Path(folder).joinpath, names):
                with suppress(FileNotFoundError):  # it has just been removed
                    yield file, file.lstat()
    elif on_disk.exists(path):
        yield path, path.lstat()


def disk_of(directory: Path, *, counts: bool = True) -> Disk:
    """The disk of a directory of models.

    Args:
        counts: add up the disk usage of all kept versions' files; otherwise `ours` is 0.
    """
    return disk_and_stamp(directory, counts=counts)[0]


def disk_and_stamp(directory: Path, *, counts: bool = True) -> tuple[Disk, int]:
    """As `disk_of`, with a number that changes with any file of a kept version."""
    ours, stamp = {}, 0
    with using(directory):
        directory.mkdir(parents=True, exist_ok=True)
        found = os.statvfs(directory)
        if counts:
            for path, each in stats_below(directory / KEPT_VERSIONS):
                inode = each.st_dev, each.st_ino
                ours[inode] = each.st_blocks * 512
                stamp ^= hash((str(path), inode, each.st_size, each.st_mtime_ns, each.st_ctime_ns))
    total, free = found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize
    return Disk(path=str(directory), total=total, free=free, ours=sum(ours.values())), stamp
