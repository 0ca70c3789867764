"""The git-lfs process that has started this agent."""

import os

from megalfs.engine.disk.machine import read_text, start_time


def session_name() -> str:
    """A unique id that all agents of one git-lfs run share. It has the start time, since pids are reused."""
    return f"{GIT_LFS_PID} {start_time(GIT_LFS_PID)}"


def git_lfs_pid() -> int:
    """The pid of the git-lfs that started us, or else of our parent. Some systems have `sh` in between."""
    pid = parent = os.getppid()
    for _ in range(3):
        name, _, fields = read_text(f"/proc/{pid}/stat").partition("(")[2].rpartition(")")
        if "git-lfs" in name:
            return pid
        if not fields:
            break
        pid = int(fields.split()[1])
    return parent


GIT_LFS_PID = git_lfs_pid()  # forks inherit it


def tell(text: str, storage: str = "") -> None:
    """Writes to the stderr of git-lfs itself. Our stderr is a pipe that git-lfs reads only for debugging.

    Args:
        storage: git-lfs's. git would write over our text in a plain file, so the text then waits there for `tell_left`.
    """
    import stat

    pid = GIT_LFS_PID
    flags = [line[6:] for line in read_text(f"/proc/{pid}/fdinfo/2").splitlines() if line[:6] == "flags:"]
    path = f"/proc/{pid}/fd/2"
    try:
        found, mode = os.stat(path), os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY
        if stat.S_ISREG(found.st_mode) and not (flags and int(flags[0], 8) & os.O_APPEND):
            if not storage:
                return
            path, mode = _left_at(storage, found), mode | os.O_CREAT
        with open(os.open(path, mode, 0o600), "wb", buffering=0) as file:
            file.write(text.encode())
    except OSError:
        pass


def tell_left(storage: str) -> None:
    """Prints what `tell` has left. The pre-push hook runs this; it shares git's position in the file."""
    try:
        path = _left_at(storage, os.fstat(2))
        os.write(2, read_text(path).encode())
        os.unlink(path)
    except OSError:
        pass


def _left_at(storage: str, stderr: os.stat_result) -> str:
    return f"{storage}/megalfs/notes-{stderr.st_ino}.out"  # the node sweeps old files with this suffix
