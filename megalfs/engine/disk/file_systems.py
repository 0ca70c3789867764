"""Tells which kind of file system has a path, and makes a network file system ask its server.

If a file system gives all files one executable mode, `publish` marks every file of a directory as executable. If
its times have whole seconds, `publish` waits up to three seconds for a file that has just changed. An edit that
keeps the size is then missed within two seconds of the file's pull. rclone 1.60 changes a file's time on each read
until it has uploaded the file, which then counts as changed; 1.73 does not.
"""

import os
import sys
from pathlib import Path

from megalfs.engine.disk.libc import AT_FDCWD, call_libc
from megalfs.engine.disk.os_errors import DISK_FAILURES

# The statfs(2) f_type of file systems that several machines mount at once: first from linux/magic.h, then from other
# modules. FUSE is listed because sshfs, GlusterFS, virtiofs and the FUSE clients of parallel file systems all report
# that type.
NETWORK_MAGIC = {
    0x6969: "nfs", 0x517B: "smb", 0xFF534D42: "cifs", 0xFE534D42: "smb2", 0x564C: "ncp", 0x73757245: "coda",
    0x5346414F: "afs", 0x6B414653: "kafs", 0x00C36400: "ceph", 0x7461636F: "ocfs2", 0x01161970: "gfs2",
    0x01021997: "9p", 0x65735546: "fuse", 0x786F4256: "vboxsf", 0x20030528: "orangefs",
    0x0BD00BD0: "lustre", 0x47504653: "gpfs", 0x19830326: "beegfs", 0xAAD7AAEA: "panfs", 0x61636673: "acfs",
    0xBEEFDEAD: "snfs", 0x013111A8: "ibrix", 0xBACBACBC: "vmhgfs", 0x7C7C6673: "prl_fs", 0xA501FCF5: "vxfs",
}  # fmt: skip
# Those that only one machine mounts. Every other type counts as shared, since vendors keep adding their own.
_LOCAL_MAGIC = {
    0xEF53: "ext4", 0x58465342: "xfs", 0x9123683E: "btrfs", 0x2FC12FC1: "zfs", 0xF2F52010: "f2fs",
    0xCA451A4E: "bcachefs", 0x01021994: "tmpfs", 0x858458F6: "ramfs", 0x958458F6: "hugetlbfs", 0x794C7630: "overlay",
    0x61756673: "aufs", 0xF15F: "ecryptfs", 0x4D44: "vfat", 0x2011BAB0: "exfat", 0x5346544E: "ntfs",
    0x7366746E: "ntfs3", 0x3153464A: "jfs", 0x52654973: "reiserfs", 0x3434: "nilfs", 0x482B: "hfsplus",
    0x73717368: "squashfs", 0xE0F5E1E2: "erofs", 0x9660: "iso9660", 0x15013346: "udf", 0x24051905: "ubifs",
    0x72B6: "jffs2", 0x53464846: "wslfs", 0x00C0FFEE: "hostfs", 0x9FA0: "proc", 0x62656572: "sysfs",
}  # fmt: skip
_STATX_FORCE_SYNC, _STATX_BASIC_STATS = 0x2000, 0x7FF


def refresh_attributes(path: Path | str, dir_fd: int | None = None) -> None:
    """Makes the kernel ask the server of a network or FUSE mount for a file's times. Ignores errors."""
    import ctypes

    answer = ctypes.create_string_buffer(256)  # struct statx
    start = AT_FDCWD if dir_fd is None else dir_fd
    call_libc("statx", start, os.fsencode(path), _STATX_FORCE_SYNC, _STATX_BASIC_STATS, answer)


def is_network_file_system(path: Path) -> bool:
    """Whether other machines may mount the same files. A local `statfs` needs no I/O, so a failure means a server."""
    code, kind = _statfs(path)
    return code in DISK_FAILURES or (kind is not None and kind not in _LOCAL_MAGIC)


def is_of_unknown_kind(path: Path) -> bool:
    """Whether a file system is known neither as local nor as shared."""
    return (kind := file_system_of(path)) is not None and kind not in _LOCAL_MAGIC | NETWORK_MAGIC


def is_on_fuse(fd: int) -> bool:
    """Whether an open file is on a FUSE mount."""
    return NETWORK_MAGIC.get(file_system_of(fd) or 0) == "fuse"


def file_system_of(place: Path | str | int) -> int | None:
    """The statfs f_type of a path or a descriptor, if the system tells it."""
    return _statfs(place)[1]


def _statfs(place: Path | str | int) -> tuple[int, int | None]:
    """The errno and the f_type."""
    import ctypes

    answer = ctypes.create_string_buffer(256)  # struct statfs is 120 bytes; f_type is its first word
    name, subject = ("fstatfs", place) if isinstance(place, int) else ("statfs", os.fsencode(place))
    if code := call_libc(name, subject, answer):
        return code, None
    return 0, int.from_bytes(answer.raw[: ctypes.sizeof(ctypes.c_long)], sys.byteorder) & 0xFFFFFFFF
