"""Reads the arguments of the Python API: lists, keys, durations, paths, roots and settings."""

import os
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs.config import KEYS, Settings, load, root_path
from megalfs.config.units import parse_duration
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.joining import follow_settings, require_settings
from megalfs.engine.store.root import Root
from megalfs.errors import ConfigError, UsageError

if TYPE_CHECKING:
    from megalfs.syntax.node_key import NodeKey

Texts = str | Iterable[str]


def listed(given: Texts | None) -> tuple[str, ...]:
    """Also accepts objects that stand for their text, such as a Path, or the key and the peers of a link."""
    if given is None:
        return ()
    if isinstance(given, str) or not isinstance(given, Iterable):
        return (str(given),)
    return tuple(map(str, given))


def listed_keys(given: Texts | None) -> tuple[str, ...]:
    """As `listed`, but refuses None: a key from an unset variable must not make a file public."""
    if given is None:
        raise ConfigError("a key is None", hint="pass a key, or leave the argument out")
    return listed(given)


def settings_with(**given: object) -> Settings:
    """This user's settings, overridden by the given values."""
    flags = {name: read_setting(name, value) for name, value in given.items() if value is not None}
    return load(flags=flags, environ=os.environ)


def read_setting(name: str, value: object) -> Any:
    """Parses a setting's value, in any form that a settings file accepts."""
    return KEYS[name].read(value, where=name)


def seconds_of(value: float | str) -> float:
    """Reads seconds, or a string such as "5m"."""
    return parse_duration(value) if isinstance(value, str) else float(value)


def open_store(root: str | os.PathLike[str] | None, *, publishes: bool = False) -> Store:
    """Opens the store of the given root, or of the environment's. A root that is missing is created."""
    with ExitStack() as stack:
        store = stack.enter_context(store_of(Root.open(root_of(root), create=True)))
        if publishes:
            require_settings(store, settings_with())
        stack.pop_all()
    return store


def store_of(root: Root) -> Store:
    """Opens the store of a root, as a member's if the settings name a cluster secret."""
    settings, store = settings_with(), Store(root)
    follow_settings(store, settings)
    return store


def root_of(root: str | os.PathLike[str] | None) -> Path:
    """The given root, or that of the environment."""
    return root_path(os.environ) if root is None else path_of(root)


def path_of(path: str | os.PathLike[str]) -> Path:
    """Expands `~`, as the shell does for a command, unless the path exists as it is written."""
    expanded = os.path.expanduser(path)  # noqa: PTH111 - that of Path raises for an unknown user
    return Path(path if expanded == os.fspath(path) or os.path.lexists(path) else expanded)


def named_keys(texts: Sequence[str], root: str | os.PathLike[str] | None) -> list[str]:
    """Replaces the names of `megalfs name set` by their keys."""
    if all(text == "all" or str(text).startswith(("did:", "12D3KooW")) for text in texts):
        return list(texts)
    from megalfs.forge.repos.table import Repos

    with closing(Repos(Root.open(root_of(root), create=True))) as repos:
        return [str(repos.nodes.names().get(text, text)) for text in texts]


def readers_of(reader: Sequence[str], root: str | os.PathLike[str] | None) -> list[NodeKey] | None:
    """Reads `reader=`. The result is None if it names no key, and empty for "all"."""
    texts = named_keys(reader, root)
    if "all" not in texts:
        return list(read_setting("allow_keys", texts)) or None
    if len(texts) > 1:
        raise UsageError("reader='all' makes it public; leave the keys out")
    return []
