"""The room that a user's or a group's disk quota leaves, which `statvfs` does not show.

The program `quota` reads it, on local disks and on NFS. Without that program, a disk counts as having no quota.
"""

import os
import re
import shutil
import stat
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from megalfs.engine.disk.mounts import first_mount

FREE_SHARE_MIN = 20  # a twentieth of a disk is left to its user
ANSWER_S = 1.0  # a firewall may drop the requests to an NFS server's rquotad
NO_QUOTA_S = 600.0  # a disk without a quota, or without an answer, is not asked again for this long
# A heading, the column names, and a row: the used KiB, the soft limit, the hard limit, and five other numbers.
_ROW = re.compile(r"\(([ug]id [0-9]+)\): *\n.*\n.* ([0-9]+)\*? +([0-9]+) +([0-9]+)(?: +-?[0-9]+\*?){5} *\n")


class Room(NamedTuple):
    """The bytes that a user can still write.

    Attributes:
        soft: without exceeding a soft limit. That is allowed for some days, and then all writes fail.
        hard: until a write fails now.
    """

    soft: int
    hard: int

    def plus(self, size: int) -> Room:
        """The room after `size` bytes are freed."""
        return Room(self.soft + size, self.hard + size)


class Quotas:
    """Remembers the last answers. Thread-safe; `room` blocks."""

    def __init__(self) -> None:
        self._answers: dict[int, tuple[float, dict[str, Room]]] = {}  # by device, with their time

    def room(self, directory: Path, *, age_s_max: float = 0.0) -> Room:
        """The room for new files in a directory: the least that its disk and its quotas leave."""
        found, free = directory.stat(), shutil.disk_usage(directory).free
        at, quotas = self._answers.get(found.st_dev, (None, {}))
        if at is None or time.monotonic() - at >= (age_s_max if quotas else NO_QUOTA_S):
            quotas = parse(_ask(found.st_dev))
            self._answers[found.st_dev] = time.monotonic(), quotas
        group = found.st_gid if found.st_mode & stat.S_ISGID else os.getegid()
        rooms = [quotas.get(each, Room(free, free)) for each in (f"uid {os.geteuid()}", f"gid {group}")]
        return Room(min(free, *(each.soft for each in rooms)), min(free, *(each.hard for each in rooms)))


def parse(output: str) -> dict[str, Room]:
    """The quotas in the output of `quota`, by keys such as `uid 1000`. A limit of 0 is no limit."""
    quotas = {}
    for owner, used, soft, hard in _ROW.findall(output):
        if left := [max(0, int(limit) - int(used)) << 10 for limit in (soft, hard) if int(limit)]:
            quotas[owner] = Room(min(left), left[-1] if int(hard) else 1 << 63)
    return quotas


def _ask(device: int) -> str:
    """The output of `quota` for this user and its groups. Empty after any failure."""
    program = shutil.which("quota", path=os.defpath)  # a cluster may have its own script of this name
    if program is None or (mount := first_mount(device)) is None:
        return ""
    with suppress(OSError, subprocess.TimeoutExpired):
        done = subprocess.run(
            [program, "--user", "--group", "--verbose", "--no-wrap", "--raw-grace", "-f", mount],
            env={"LC_ALL": "C"},
            input=b"",
            capture_output=True,
            timeout=ANSWER_S,
            check=False,  # it exits with 1 if a limit is exceeded
        )
        return os.fsdecode(done.stdout)
    return ""
