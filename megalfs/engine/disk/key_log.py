"""A map from hashes to words in one append-only file, for facts that are too many for a file each.

    <newline>KEY WORD;

The last entry of a key counts, and an empty word removes the key. Only the processes of one host append. Readers skip
an entry that a crash has cut short. Several maps can share a file, if the keys of each begin with their own prefix.
"""

import re
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path

from megalfs.engine.disk.appending import appending
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.syncs import sync_later

LOGS_MAX = 32  # in memory
MARK_BYTES = 64  # of the last entry, to notice that the file was replaced


class KeyLog:
    """Thread-safe. Methods block."""

    def __init__(self, path: Path, *, prefix: str = "", is_remote: bool = False) -> None:
        """
        Args:
            prefix: a regular expression for what precedes the hex digits of a key. Other entries are skipped.
            is_remote: another host appends to the log, and NFS may have cached its size.
        """
        self._entry = re.compile(rb"\n(%b[0-9a-f]+) ([^\n\0;]*);" % prefix.encode())
        self.path = path
        self._is_remote = is_remote
        self._lock = threading.Lock()
        self._words: dict[str, str] = {}
        self._stamp: Stamp | None = None
        self._last = 0, b""  # the offset and the first bytes of the last entry that was read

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
            except FileNotFoundError, NotADirectoryError:
                self._words, self._stamp, self._last = {}, None, (0, b"")
        return self._words

    def put(self, key: str, word: str) -> None:
        """Appends an entry, unless it would change nothing. Raises OSError or MegalfsError."""
        assert self._entry.fullmatch(encode_entries([(key, word)]))
        if self.read().get(key, "") != word:
            self.put_all([(key, word)])

    def put_all(self, words: Iterable[tuple[str, str]]) -> None:
        """Appends entries without reading the log. Raises OSError."""
        if encoded := encode_entries(words):
            with appending(self.path) as file:
                file.write(encoded)
            sync_later(self.path)

    def compact(self, is_needed: Callable[[str, str], bool]) -> None:
        """Keeps the current entries that are needed. The prefix must match all keys of the file."""
        with appending(self.path):
            words = [each for each in dict(self.read()).items() if is_needed(*each)]
            write_atomic(self.path, encode_entries(words), durable=True)

    def _read_news(self) -> None:
        start, last = self._last
        with self.path.open("rb") as file:
            file.seek(start)
            if not (news := file.read()).startswith(last):  # the file was replaced
                start, self._words, self._last = file.seek(0), {}, (0, b"")
                news = file.read()
        for entry in self._entry.finditer(news):
            if entry[2]:
                self._words[entry[1].decode()] = entry[2].decode(errors="replace")
            else:
                self._words.pop(entry[1].decode(), None)
        if (at := news.rfind(b"\n")) >= 0:
            self._last = start + at, news[at : at + MARK_BYTES]


def encode_entries(words: Iterable[tuple[str, str]]) -> bytes:
    """The bytes of entries, as a log has them."""
    return "".join(f"\n{key} {word};" for key, word in words).encode()


@lru_cache(maxsize=LOGS_MAX)
def key_log(directory: Path, name: str, prefix: str = "") -> KeyLog:
    """The log with this name. A process reads each entry once."""
    return KeyLog(directory / name, prefix=prefix)
