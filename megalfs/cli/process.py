"""Process setup for servers: the limit on open files, and reloading the settings."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
from typing import TYPE_CHECKING

from megalfs.node.reload import reload

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.config import Settings
    from megalfs.node.node import PeerNode

FILES_MAX = 65536


def allow_many_files() -> None:
    """Raises the limit on open files. A shell's default of 1,024 limits a tracker to about 500 machines."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def obey_hangups(context: Context, stop: asyncio.Event, node: PeerNode) -> None:
    """At SIGHUP the settings are read again, as `systemctl reload` asks. A node ends when its terminal closes."""
    # Under nohup the node outlives its terminal.
    had_terminal = _has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN

    def settings() -> Settings:
        read = context.settings()
        for options in node.seed_options:
            read = options.over(read)
        return read

    def obey() -> None:
        if had_terminal and not _has_terminal():
            stop.set()
        else:
            reload(node, settings)

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, obey)


def _has_terminal() -> bool:
    """Whether this process belongs to a terminal that is open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC))
    except OSError:
        return False
    return True
