"""Process setup for servers: the limit on open files, and guarding and reloading the settings."""

import os
import resource
import signal
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.config import config_files
from megalfs.config.loading import unknown_variable_warnings
from megalfs.config.settings import CLOSING
from megalfs.engine.disk.json_files import Json, read_json, write_json
from megalfs.errors import ConfigError, MegalfsError

if TYPE_CHECKING:
    import asyncio

    from megalfs.cli.context import Context
    from megalfs.config import Settings
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.root import Root

FILES_MAX = 65536
GUARDED = ("allow_keys", "cluster_secret", "keep")  # their defaults open the node, and delete its models
_SOURCES = "settings-sources.json"


def allow_many_files() -> None:
    """Raises the limit on open files. A shell's default of 1,024 limits a tracker to about 500 machines."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def check_settings_files(context: Context, root: Root) -> None:
    """Raises ConfigError if a guarded setting is lost, or a kept name is invalid. Warns of mistyped variables."""
    for line in unknown_variable_warnings(context.environ):
        context.ui.warn(line)
    _check_guarded(context, root)
    _check_kept_names(*context.settings_with_sources())


def _check_kept_names(settings: Settings, sources: dict[str, str]) -> None:
    if settings.keep:
        from megalfs.keep.configured import configured_names

        configured_names(settings.keep, f"{sources['keep']}: keep")


def forget_cluster_source(root: Root) -> None:
    """Lets a node start without `cluster_secret`, after the root has left its cluster."""
    if (last := read_json(root.host / _SOURCES) or {}).pop("cluster_secret", None):
        write_json(root.host / _SOURCES, last)


def _check_guarded(context: Context, root: Root) -> None:
    """Raises ConfigError if a guarded setting is unset as its file is missing or unread, or its variable empty."""
    sources, last = context.settings_with_sources()[1], read_json(root.host / _SOURCES) or {}
    for name, path in product(GUARDED, config_files(context.environ)):
        if sources[name] == "default" and last.get(name) == str(path) and not on_disk.exists(path):
            hint = "restore the file; to start with the defaults, create an empty one"
            raise ConfigError(f"{path}, which set {name}, is missing", hint=hint)
    read = set(map(str, config_files(context.environ)))
    for name in GUARDED:
        source = str(last.get(name, ""))
        if (
            sources[name] == "default"
            and source.startswith("/")
            and source not in read
            and on_disk.exists(Path(source))
        ):
            hint = f"use the same HOME and XDG_CONFIG_HOME as before, or set {name} here too"
            raise ConfigError(
                f"{source}, which set {name} for this root, is not among the settings files", hint=hint
            )
    for name in CLOSING:
        variable = f"MEGALFS_{name.upper()}"
        if sources[name] == "default" and last.get(name) == variable and variable in context.environ:
            raise ConfigError(f"{variable} is empty", hint="give it its value, or unset it to open the node")


def _record_sources(root: Root, settings: Settings, sources: dict[str, str]) -> None:
    guarded: dict[str, Json] = {
        name: sources[name] for name in (*GUARDED, *CLOSING) if getattr(settings, name)
    }
    with suppress(OSError, MegalfsError):
        if guarded != (read_json(root.host / _SOURCES) or {}):
            write_json(root.host / _SOURCES, guarded)


def obey_hangups(context: Context, stop: asyncio.Event, node: PeerNode, *, is_detached: bool) -> None:
    """At SIGHUP the settings are read again, as `systemctl reload` asks. A node ends when its terminal closes."""
    import asyncio

    from megalfs.engine.node.reload import readers, reload

    # Under nohup the node outlives its terminal.
    had_terminal = not is_detached and _has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN

    sources: dict[str, str] = {}
    with suppress(ConfigError):
        sources |= context.settings_with_sources()[1]
        _record_sources(node.store.root, node.settings, sources)

    def settings() -> Settings:
        read, new_sources = context.settings_with_sources()
        _check_kept_names(read, new_sources)
        for name in GUARDED:
            value = getattr(node.settings, name)
            if value and value != getattr(read, name) and _is_lost(sources.get(name, "")):
                text = f"{sources[name]}, which set {name}, is missing or empty"
                raise ConfigError(text, hint=f"restore the file, or write {name} = [] into it")
        sources.update(new_sources)
        _record_sources(node.store.root, read, sources)
        for options in node.seed_options:
            read = options.over(read)
        return read

    def obey() -> None:
        if had_terminal and not _has_terminal():
            stop.set()
        else:
            with suppress(MegalfsError):  # it is logged
                reload(node)

    readers[node] = settings
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, obey)


def _is_lost(source: str) -> bool:
    """Whether the source of a setting is a file that is now missing or empty, as while an editor saves it."""
    try:
        return "/" in source and not Path(source).stat().st_size
    except OSError:
        return True


def _has_terminal() -> bool:
    """Whether this process belongs to a terminal that is open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC))
    except OSError:
        return False
    return True
