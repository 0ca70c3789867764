"""The key of one host, and the token that its local programs send to the node."""

import base64
import errno
import os
import re
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import (
    BusyError,
    PolicyError,
    StoreError,
    UsageError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.syntax.node_key import NodeKey

MOVED = "moved"  # this file exists until we have checked whether another machine has the same key
KEY_BYTES = 32
TOKEN_BYTES = 32
# An Ed25519 key in PKCS#8 is this prefix plus the 32-byte seed (RFC 8410). So openssl reads key.pem, and we need no
# library to write it.
_PKCS8_PREFIX = bytes.fromhex("302e020100300506032b657004220420")
_PEM = re.compile(r"-----BEGIN PRIVATE KEY-----\s+([A-Za-z0-9+/=\s]+)-----END PRIVATE KEY-----\s*\Z")


class Identity:
    """The secrets in a host's directory. `Root.identity` makes one."""

    def __init__(self, host: Path, *, is_read_only: Callable[[], bool]) -> None:
        self._host = host
        self._is_read_only = is_read_only

    def load_key(self) -> SigningKey | None:
        """The key of this host, or None before `create_key`.

        Raises:
            PolicyError: others can read the file.
            StoreError: it does not hold an Ed25519 key.
        """
        path = self._host / "key.pem"
        with map_os_errors(f"cannot read the key {str(path)!r}"):
            try:
                text = path.read_text(encoding="ascii", errors="replace")
            except FileNotFoundError:
                return None
            _check_private(path)
        return _key_of(_seed_of(text, path))

    def create_key(self) -> SigningKey:
        """Makes the key of this host.

        Raises:
            BusyError: there is one already; a key is never replaced.
        """
        path = self._host / "key.pem"
        seed = os.urandom(KEY_BYTES)
        body = base64.b64encode(_PKCS8_PREFIX + seed).decode()
        pem = f"-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n".encode()
        with map_os_errors(f"cannot write the key {str(path)!r}"):
            if not write_new(path, pem):
                raise BusyError(f"there is a key already: {str(path)!r}", hint="megalfs auth show prints it")
        return _key_of(seed)

    def load_or_create_key(self) -> SigningKey:
        """The key of this host, made when there is none; two processes at once get the same one."""
        key = self.load_key()
        if key is None:
            with suppress(BusyError):
                return self.create_key()
            key = self.load_key()
        assert key is not None
        return key

    def public_key(self) -> NodeKey:
        """This host's public key. The key is created if missing; later calls read it without cryptography."""
        from megalfs.syntax.node_key import NodeKey

        path = self._host / "key.pub"
        with suppress(OSError, UnicodeDecodeError, UsageError):
            secret = (self._host / "key.pem").stat()  # a restored key keeps its mtime
            if path.stat().st_mtime_ns >= max(secret.st_mtime_ns, secret.st_ctime_ns):
                return NodeKey.parse(path.read_text(encoding="ascii").strip())
        public = self.load_or_create_key().public
        if self._is_read_only():
            return public
        with suppress(OSError):  # it is only a cache, and the disk may be full
            write_atomic(path, f"{public}\n".encode("ascii"))
        return public

    def token(self) -> str:
        """The secret that local programs send to the node (64 hex digits), made on first use."""
        path = self._host / "token"
        with map_os_errors(f"cannot use the token {str(path)!r}"):
            if not on_disk.exists(path):
                write_new(path, os.urandom(TOKEN_BYTES).hex().encode() + b"\n")
            _check_private(path)
            token = path.read_text(encoding="ascii", errors="replace").strip()
        if not re.fullmatch(r"[0-9a-f]{64}", token):
            raise StoreError(
                f"damaged token file: {str(path)!r}", hint="delete it; the next start makes a new one"
            )
        return token

    @property
    def has_moved(self) -> bool:
        """Whether another machine may have the same key: the root was taken over and not checked since."""
        return on_disk.exists(self._host / MOVED)

    def keep_key(self) -> None:
        """Records that no other machine has this key."""
        (self._host / MOVED).unlink(missing_ok=True)

    def renew_key(self) -> SigningKey:
        """Creates a new key for this host. The old key file is kept, with the current time in its name."""
        path = self._host / "key.pem"
        with map_os_errors(f"cannot replace the key {str(path)!r}"):
            if on_disk.exists(path):
                path.replace(path.with_name(f"key-{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}.pem"))
            (self._host / "key.pub").unlink(missing_ok=True)
            self.keep_key()
        return self.create_key()

    def earlier_keys(self) -> set[NodeKey]:
        """The keys that `renew_key` has replaced."""
        keys = set()
        for path in on_disk.glob(self._host, "key-*.pem"):
            with suppress(OSError, ValueError, StoreError):
                keys.add(_key_of(_seed_of(path.read_text(encoding="ascii"), path)).public)
        return keys


def _check_private(path: Path) -> None:
    """Takes back a group's access: for `fsGroup`, the kubelet grants it at each mount."""
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o070 and not mode & 0o007:
        try:
            path.chmod(mode & 0o700)
            return
        except OSError as error:
            if error.errno == errno.EROFS:
                return
    if mode & 0o077:
        raise PolicyError(f"others can read {str(path)!r} (mode {mode:04o})", hint=f"chmod 600 {path}")


def _seed_of(text: str, path: Path) -> bytes:
    found = _PEM.search(text)
    raw = base64.b64decode(found[1]) if found else b""
    if len(raw) != len(_PKCS8_PREFIX) + KEY_BYTES or not raw.startswith(_PKCS8_PREFIX):
        raise StoreError(f"not an Ed25519 private key: {str(path)!r}")
    return raw[len(_PKCS8_PREFIX) :]


def _key_of(seed: bytes) -> SigningKey:
    from megalfs.engine.protocol.signing import SigningKey

    return SigningKey(seed)
