"""The users that may push to this node's LFS server. Each has a token, and only its hash is stored."""

import base64
import hashlib
import hmac
import json
import re
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import NotFoundError, StoreError, UsageError

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.store.root import Root

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}\Z")
TOKEN_BYTES = 24


def basic_login(header: str) -> tuple[str, str]:
    """Name and password of an `Authorization: Basic` header; empty ones for any other."""
    scheme, _, text = header.partition(" ")
    if scheme.lower() != "basic":
        return "", ""
    with suppress(ValueError):
        name, _, password = base64.b64decode(text.strip(), validate=True).decode("utf-8").partition(":")
        return name, password
    return "", ""


class Users:
    """The file `lfs/users.json` of a root. It is read on every use, so a revocation takes effect at once."""

    def __init__(self, root: Root) -> None:
        self._path = _users_path(root)

    def add(self, name: str) -> str:
        """Creates a token for a name, and revokes the previous one.

        Raises:
            UsageError: the name is invalid.
        """
        if not _NAME.match(name):
            raise UsageError(f"not a name of letters, digits, '.', '_', '@' and '-': {name[:80]!r}")
        token = secrets.token_hex(TOKEN_BYTES)
        self._write({**self._read(), name: _hash(token)})
        return token

    def remove(self, name: str) -> None:
        """Revokes the token of a name; raises NotFoundError."""
        users = self._read()
        if name not in users:
            raise NotFoundError(f"there is no token for {name[:80]!r}")
        del users[name]
        self._write(users)

    def names(self) -> list[str]:
        """The names that have a token."""
        return sorted(self._read())

    def is_token_of(self, name: str, token: str) -> bool:
        """Whether this is the name's token."""
        return hmac.compare_digest(self._read().get(name, ""), _hash(token))

    def _read(self) -> dict[str, str]:
        try:
            document = json.loads(self._path.read_bytes())
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            raise StoreError(f"cannot read {str(self._path)!r}: {error}") from error
        return {str(name): str(digest) for name, digest in document.items()}

    def _write(self, users: dict[str, str]) -> None:
        with map_os_errors(f"cannot write {str(self._path)!r}"):
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            write_atomic(self._path, json.dumps(users, indent=1).encode(), durable=True)


def _users_path(root: Root) -> Path:
    return root.path / "lfs" / "users.json"


def _hash(token: str) -> str:
    # A token is long and random, so salting or stretching would not make it harder to guess.
    return hashlib.sha256(b"megalfs:lfs-token:v1\0" + token.encode()).hexdigest()
