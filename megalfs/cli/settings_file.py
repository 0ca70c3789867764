"""Changes keys of a settings file, and keeps everything else in it: other keys, comments, order and line ends."""

import fcntl
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit import TOMLDocument
from tomlkit.items import Array

from megalfs import on_disk
from megalfs.config import KEYS
from megalfs.config.keys import split_entries
from megalfs.config.loading import CONFIG_BYTES_MAX
from megalfs.engine.disk.files import nonce, write_file
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.syncs import fsync_dir
from megalfs.errors import ConfigError
from megalfs.syntax.text import decode_text
from megalfs.syntax.toml import parse_toml

type Value = str | bool | int | Sequence[str]


def change_settings(path: Path, values: Mapping[str, Value | None]) -> None:
    """Sets these keys in one step; None removes a key. Creates the file if it is missing.

    Raises:
        ConfigError: a value is invalid, or the file is not TOML. Nothing has changed.
    """
    with editing(path) as file:
        for name, value in values.items():
            file.put(name, value)


class SettingsFile:
    """The keys of one file, as they are written there."""

    def __init__(self, document: TOMLDocument) -> None:
        self._document = document

    def has(self, name: str) -> bool:
        """Whether the file sets this key."""
        return name in self._document

    def entries(self, name: str) -> list[str]:
        """The entries of a list."""
        value = self._document.get(name, [])
        if not isinstance(value, str | list):
            raise ConfigError(f"{name}: a list is expected, not {str(value)[:80]!r}")
        return split_entries(value) if isinstance(value, str) else list(map(str, value))

    def put(self, name: str, value: Value | None) -> None:
        """Sets or removes a key. Raises ConfigError for an invalid value."""
        if value is None:
            self._document.pop(name, None)
            return
        parsed, old = read_value(name, value), self._document.get(name)
        if KEYS[name].is_list:
            value = split_entries(value) if isinstance(value, str) else value
            assert isinstance(value, Sequence)
            if isinstance(old, Array) and _edit_list(old, value):
                return
            value = list(value)
        elif isinstance(parsed, bool) or (type(parsed) is int and str(parsed) == value):
            value = parsed
        self._document[name] = value


def _edit_list(old: Array, new: Sequence[str]) -> bool:
    """Removes and appends entries, so that the others keep their comments. False if that cannot give `new`."""
    kept = [each for each in old if each in new]
    if kept != list(new[: len(kept)]):
        return False
    for index in reversed(range(len(old))):
        if old[index] not in new:
            del old[index]
    old.extend(new[len(kept) :])
    return True


def read_value(name: str, value: Value) -> Any:
    """Parses the value of a setting. Raises ConfigError."""
    parsed = KEYS[name].read(value, where=name)
    if name == "keep":
        from megalfs.keep.configured import configured_names

        return configured_names(parsed)
    return parsed


@contextmanager
def editing(path: Path) -> Iterator[SettingsFile]:
    """Opens a settings file, and replaces it at the end if it has changed. Other editors of this host wait."""
    path = path.resolve()  # a symlink, such as one into a repository of dotfiles, stays
    with map_os_errors(f"cannot change {str(path)!r}"):
        path.parent.mkdir(parents=True, exist_ok=True)
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            with suppress(OSError):  # some network file systems have no locks
                fcntl.flock(directory, fcntl.LOCK_EX)
            content = _content(path)
            text = _text(path, content)
            document = tomlkit.parse(text)
            yield SettingsFile(document)
            if (new := document.as_string()) != text:
                parse_toml(new, name=str(path))
                # A node takes an empty file for one that an editor is still saving.
                _replace(path, (new or "\n").replace("\n", "\r\n" if b"\r" in content else "\n").encode())
        finally:
            os.close(directory)


def _content(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(CONFIG_BYTES_MAX + 1)
    except FileNotFoundError:
        return b""


def _text(path: Path, content: bytes) -> str:
    if len(content) > CONFIG_BYTES_MAX:
        raise ConfigError(f"{path}: larger than {CONFIG_BYTES_MAX} bytes")
    text = decode_text(content, name=str(path))
    parse_toml(text, name=str(path))
    return text


def _replace(path: Path, content: bytes) -> None:
    """Keeps the file's owner and mode: the node of another user may have to read it."""
    beside = path.with_name(f".{path.name}.{nonce()}.tmp")
    old = path.stat() if on_disk.exists(path) else None
    try:
        write_file(beside, content, mode=0o600 if old else 0o644, durable=True)
        if old:
            with suppress(PermissionError):
                os.chown(beside, old.st_uid, old.st_gid)
            beside.chmod(stat.S_IMODE(old.st_mode))
        beside.replace(path)
    finally:
        beside.unlink(missing_ok=True)
    fsync_dir(path.parent)
