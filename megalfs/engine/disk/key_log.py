"""A map from hashes to short words in one append-only file, for facts that are too many for a file each.

    <newline>KEY WORD;

The last entry of a key counts, and an empty word removes the key. The processes of one host append without a lock.
Readers skip an entry that a crash has cut short.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from megalfs.engine.disk.files import leave_to_owner, map_os_errors, sync_later
from megalfs.engine.disk.stamp import Stamp

LOGS_MAX = 16  # in memory
_ENTRY = re.compile(rb"\n([0-9a-f]+) ([0-9a-z]*);")


class KeyLog:
    """Thread-safe. Methods block."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._words: dict[str, str] = {}
        self._stamp: Stamp | None = None
        self._last = 0, b""  # the offset and the bytes of the last entry that was read

    def read(self) -> Mapping[str, str]:
        """The current entries. Other threads may change the result. Raises MegalfsError if they are unreadable."""
        with self._lock, map_os_errors(f"cannot read {str(self._path)!r}"):
            try:
                if (stamp := Stamp.of(self._path.stat())) != self._stamp:
                    self._read_news()
                    self._stamp = stamp
            except (FileNotFoundError, NotADirectoryError):
                self._words, self._stamp, self._last = {}, None, (0, b"")
        return self._words

    def put(self, key: str, word: str) -> None:
        """Appends an entry, unless it would change nothing. Raises OSError or MegalfsError."""
        entry = f"\n{key} {word};".encode()
        assert _ENTRY.fullmatch(entry)
        if self.read().get(key, "") != word:
            fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            with os.fdopen(fd, "ab") as file:
                leave_to_owner(fd, self._path.parent)
                file.write(entry)
            sync_later(self._path)

    def _read_news(self) -> None:
        start, last = self._last
        with self._path.open("rb") as file:
            file.seek(start)
            if not (news := file.read()).startswith(last):  # the file was replaced
                start, self._words, self._last = file.seek(0), {}, (0, b"")
                news = file.read()
        for entry in _ENTRY.finditer(news):
            if entry[2]:
                self._words[entry[1].decode()] = entry[2].decode()
            else:
                self._words.pop(entry[1].decode(), None)
            self._last = start + entry.start(), entry[0]


@lru_cache(maxsize=LOGS_MAX)
def key_log(directory: Path, name: str) -> KeyLog:
    """The log with this name. A process reads each entry once."""
    return KeyLog(directory / name)
