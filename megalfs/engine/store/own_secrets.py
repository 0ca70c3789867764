"""Recognises megalfs's own secrets by their content, so that no copy or symlink of one is published."""

import os
import re
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.json_files import read_json, write_json
from megalfs.engine.protocol.ticket import TICKET_BYTES_MAX, TICKET_SCHEME
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.config import Settings
    from megalfs.engine.disk.stamp import Stamp
    from megalfs.engine.store.root import Root

SMALL_BYTES_MAX = TICKET_BYTES_MAX  # as much as `cluster join` reads; large files must not be read twice
SECRET_BYTES_MAX = 1 << 16
WORD_BYTES_MIN = 16  # a shorter token could be in any file
_NOTE = "secret-files.json"
_TICKET = re.compile(TICKET_SCHEME.encode() + rb"[0-9a-fA-F]{64}")
_KEY = re.compile(
    rb"-----BEGIN PRIVATE KEY-----\s+MC4CAQAwBQYDK2VwBCIEI"
)  # Ed25519, as in each root's key.pem
_WRITTEN = re.compile(r"((cluster|operator)-secret(-\d+)?|token)\Z")  # by megalfs, for any root


def files_in(settings: Settings) -> frozenset[str]:
    """The secret files that some settings name."""
    paths = settings.cluster_secret, settings.operator_secret, settings.read_token, settings.tls_key
    return frozenset(str(Path(each).absolute()) for each in paths if each)


def files_of(root: Root) -> frozenset[str]:
    """The secret files of a root, and of all settings that it was used with."""
    return frozenset(
        [str(root.host / "key.pem"), str(root.host / "token"), *(read_json(root.host / _NOTE) or ())]
    )


def note_files(root: Root, paths: Iterable[str]) -> None:
    """Adds to `files_of`, if the root can be written."""
    if not (wanted := frozenset(paths)) or wanted <= files_of(root):
        return
    with suppress(OSError, MegalfsError):
        write_json(
            root.host / _NOTE, dict.fromkeys(sorted(wanted.union(read_json(root.host / _NOTE) or ())), True)
        )


def note_secret_files(root: Root, settings: Settings) -> None:
    """Remembers the settings' secret files, for commands that lack those settings."""
    note_files(root, files_in(settings))


class OwnSecrets:
    """Judges files during one command."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._paths = paths

    @cached_property
    def _contents(self) -> frozenset[bytes]:
        return frozenset(filter(None, map(_content, self._paths)))

    @cached_property
    def _sizes(self) -> frozenset[int]:
        return frozenset(map(len, self._contents))

    def are_in(self, path: str, stamp: Stamp) -> bool:
        """Whether a regular file has a ticket, any root's key, or a secret or token of ours."""
        is_small = WORD_BYTES_MIN <= stamp.size <= SMALL_BYTES_MAX
        return (is_small or stamp.size in self._sizes) and _has_secret(path, stamp, self._contents)


@lru_cache(1 << 16)  # a publication scans several times
def _has_secret(path: str, _: Stamp, secrets: frozenset[bytes]) -> bool:
    content = _content(path)
    if content in secrets:
        return True
    content = content.replace(b"\0", b"")  # this makes ASCII of UTF-16, which PowerShell writes
    if _TICKET.search(content) or _KEY.search(content):
        return True
    is_written = _WRITTEN.match(path.rpartition("/")[2]) and re.fullmatch(rb"([0-9a-f]{64}\s*)+", content)
    return bool(is_written) or any(word in content for word in _words(secrets))


@lru_cache(4)
def _words(secrets: frozenset[bytes]) -> list[bytes]:
    """Each secret of a file with several, or the whole of a key in PEM form."""
    words = (word for each in secrets for word in ([each.strip()] if b"-----" in each else each.split()))
    return [word for word in words if len(word) >= WORD_BYTES_MIN]


def _content(path: str) -> bytes:
    with suppress(OSError):  # what cannot be read cannot be published
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            return os.read(descriptor, SECRET_BYTES_MAX)
        finally:
            os.close(descriptor)
    return b""
