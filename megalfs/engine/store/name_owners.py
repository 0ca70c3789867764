"""Remembers which key owns a name on this machine, as ssh remembers the key of a host.

A key becomes the owner when the user accepts it, or when it is the only cluster member that has signed the name. The
owner of a name also owns its channels. Each name has one file, so the first of two processes wins without a lock.
"""

import hashlib
import time
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries
from megalfs.engine.protocol.names import main_name, owner_command
from megalfs.errors import StoreError, UsageError
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.store.root import Root

STILL_NS = 10**10  # within this time, a second change might leave the directory's date as it is
_key_of = lru_cache(4096)(NodeKey.parse)  # base58 is slow


class NameOwner(Struct, frozen=True):
    """The key that a name follows. `is_member` means that membership chose it, and not the user."""

    name: str
    did: str
    is_member: bool = False

    @classmethod
    def of(cls, name: str, key: NodeKey, *, is_member: bool = False) -> NameOwner:
        """The owner of a name, or of the name that a channel belongs to."""
        return cls(main_name(name), str(key), is_member)

    @property
    def key(self) -> NodeKey:
        """The parsed key."""
        return _key_of(self.did)


class NameOwners:
    """The owners in one root. Methods block, and raise MegalfsError."""

    def __init__(self, root: Root) -> None:
        self._directory = root.host / "name-owners"
        self._last: tuple[int, list[NameOwner]] | None = None  # the result of `all`, with its version

    def of(self, name: str) -> NameOwner | None:
        """The owner of a name. A damaged file is an error, since any other key could take the name otherwise."""
        path = self._path(name)
        try:
            return _read(path)
        except (msgspec.MsgspecError, UsageError) as error:
            raise StoreError(f"{str(path)!r} is damaged", hint=owner_command(name, "KEY")) from error

    def all(self) -> list[NameOwner]:
        """Every owner whose file is intact, by name."""
        version, found = self.version(), []
        if (last := self._last) is not None and last[0] == version:
            return last[1]
        is_still = version < time.time_ns() - STILL_NS
        with map_os_errors(f"cannot read {str(self._directory)!r}"):
            paths = entries(self._directory)
        for path in paths:
            try:
                found.append(_read(path))
            except msgspec.MsgspecError, UsageError:  # `of` reports it
                continue
        owners = sorted(filter(None, found), key=lambda each: each.name)
        self._last = (version, owners) if is_still else None
        return owners

    def version(self) -> int:
        """A number that changes with the owners."""
        with suppress(OSError):
            return self._directory.stat().st_mtime_ns
        return 0

    def put_first(self, owner: NameOwner) -> NameOwner:
        """Stores an owner unless the name has one. Returns the one that counts."""
        with map_os_errors(f"cannot write to {str(self._directory)!r}"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            is_first = write_new(self._path(owner.name), msgspec.json.encode(owner))
        return owner if is_first else self.of(owner.name) or owner

    def put(self, owner: NameOwner) -> None:
        """Stores an owner, and replaces an earlier one."""
        with map_os_errors(f"cannot write to {str(self._directory)!r}"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            write_atomic(self._path(owner.name), msgspec.json.encode(owner), durable=True)

    def forget(self, name: str) -> bool:
        """Removes a name's owner. Returns whether it had one."""
        with map_os_errors(f"cannot write to {str(self._directory)!r}"):
            try:
                self._path(name).unlink()
            except FileNotFoundError:
                return False
        return True

    def forget_elected(self, name: str, key: NodeKey, *, since: float) -> None:
        """Removes an owner if membership has chosen it since a time, in seconds since 1970."""
        with map_os_errors(f"cannot read {str(path := self._path(name))!r}"):
            if self.of(name) == NameOwner.of(name, key, is_member=True) and path.stat().st_mtime >= since:
                self.forget(name)

    def _path(self, name: str) -> Path:
        return self._directory / hashlib.sha256(main_name(name).encode()).hexdigest()


def _read(path: Path) -> NameOwner | None:
    with map_os_errors(f"cannot read {str(path)!r}"):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
    owner = msgspec.json.decode(content, type=NameOwner)
    _key_of(owner.did)
    return owner
