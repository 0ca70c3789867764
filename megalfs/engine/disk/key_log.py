"""A map from hashes to short words in one append-only file, for facts that are too many for a file each.

    <newline>KEY WORD;

The last entry of a key counts, and an empty word removes the key. The processes of one host append without a lock.
Readers skip an entry that a crash has cut short.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path

from megalfs.engine.disk.files import leave_to_owner, map_os_errors, sync_later, write_atomic, write_new
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.stamp import Stamp

LOGS_MAX = 16  # in memory
_ENTRY = re.compile(rb"\n([0-9a-f]+) ([0-9a-z]*);")


class KeyLog:
    """Thread-safe. Methods block."""

    def __init__(self, path: Path, *, is_remote: bool = False) -> None:
        """`is_remote`: another host appends to the log, and NFS may have cached its size."""
        self.path = path
        self._is_remote = is_remote
        self._lock = threading.Lock()
        self._words: dict[str, str] = {}
        self._stamp: Stamp | None = None
        self._last = 0, b""  # the offset and the bytes of the last entry that was read

    def read(self) -> Mapping[str, str]:
        """The current entries. Other threads may change the result. Raises MegalfsError if they are unreadable."""
        with self._lock, map_os_errors(f"cannot read {str(self.path)!r}"):
            try:
                found = self.path.stat()
                if (
                    stamp := Stamp.of(refreshed(self.path, found) if self._is_remote else found)
                ) != self._stamp:
                    if self._stamp is not None and stamp.ino != self._stamp.ino:  # it was compacted
                        self._words, self._last = {}, (0, b"")
                    self._read_news()
                    self._stamp = stamp
            except (FileNotFoundError, NotADirectoryError):
                self._words, self._stamp, self._last = {}, None, (0, b"")
        return self._words

    def put(self, key: str, word: str) -> None:
        """Appends an entry, unless it would change nothing. Raises OSError or MegalfsError."""
        assert _ENTRY.fullmatch(_encoded([(key, word)]))
        if self.read().get(key, "") != word:
            self.put_all([(key, word)])

    def put_all(self, words: Iterable[tuple[str, str]]) -> None:
        """Appends entries without reading the log. Raises OSError."""
        self._append(_encoded(words))

    def create(self, words: Iterable[tuple[str, str]]) -> None:
        """Writes the first entries, unless the log exists. Raises OSError."""
        write_new(self.path, _encoded(words), durable=False)
        sync_later(self.path)

    def compact(self, is_needed: Callable[[str, str], bool]) -> None:
        """Keeps the current entries that are needed. An entry that is appended at the last moment may be lost."""
        with self.path.open("rb") as old:
            old.seek(0, os.SEEK_END)
            words = [each for each in dict(self.read()).items() if is_needed(*each)]
            write_atomic(self.path, _encoded(words), durable=True)
            self._append(old.read())

    def _append(self, encoded: bytes) -> None:
        if encoded:
            fd = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            with os.fdopen(fd, "ab") as file:
                leave_to_owner(fd, self.path.parent)
                file.write(encoded)
            sync_later(self.path)

    def _read_news(self) -> None:
        start, last = self._last
        with self.path.open("rb") as file:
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


def _encoded(words: Iterable[tuple[str, str]]) -> bytes:
    return "".join(f"\n{key} {word};" for key, word in words).encode()


@lru_cache(maxsize=LOGS_MAX)
def key_log(directory: Path, name: str) -> KeyLog:
    """The log with this name. A process reads each entry once."""
    return KeyLog(directory / name)
