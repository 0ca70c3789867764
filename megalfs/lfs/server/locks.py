"""Locks of the LFS server: one row per locked path of a repository, in a database of its own.

https://github.com/git-lfs/git-lfs/blob/main/docs/api/locking.md
"""

import secrets
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from msgspec import Struct

from megalfs.engine.disk.database import open_database
from megalfs.errors import NotAuthorisedError, NotFoundError, StoreError, UsageError

PATH_BYTES_MAX = 4096
LIMIT_MAX = 1000
BUSY_S = 5.0
_TABLE = """
create table if not exists locks (
    id text primary key, repository text not null, path text not null, owner text not null,
    locked_at text not null, unique (repository, path)
)
"""


class Lock(Struct, frozen=True):
    """One locked path."""

    id: str
    path: str
    owner: str
    locked_at: str

    def to_json(self) -> dict[str, object]:
        """As the API shows it."""
        return {"id": self.id, "path": self.path, "locked_at": self.locked_at, "owner": {"name": self.owner}}


class LockedError(Exception):
    """The path is already locked."""

    def __init__(self, lock: Lock) -> None:
        super().__init__(f"locked by {lock.owner}")
        self.lock = lock


class Locks:
    """The locks of every repository of one node. Methods block."""

    def __init__(self, path: Path, id_of: Callable[[str], object | None] = lambda _: None) -> None:
        """`id_of` identifies the shared repository behind a name. All its names have the same locks."""
        self._path = path
        self._id_of = id_of

    def create(self, repository: str, path: str, owner: str) -> Lock:
        """Locks a path.

        Raises:
            LockedError: it is locked.
            UsageError: not a path of a work tree.
        """
        is_plain = not {"", ".", ".."} & set(path.split("/")) and "\0" not in path
        if not is_plain or len(path.encode("utf-8", "replace")) > PATH_BYTES_MAX:
            raise UsageError(f"not a path of a work tree: {path[:80]!r}")
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        lock = Lock(secrets.token_hex(16), path, owner, now)
        with self._database() as database:
            if found := self._select(database, repository, path=path):
                raise LockedError(found[0])
            database.execute(
                "insert into locks (id, repository, path, owner, locked_at) values (?, ?, ?, ?, ?)",
                (lock.id, repository, path, owner, now),
            )
        return lock

    def find(
        self, repository: str, *, path: str = "", lock_id: str = "", cursor: str = "", limit: int = LIMIT_MAX
    ) -> tuple[list[Lock], str]:
        """Locks in order of their paths from `cursor` on, and the cursor of the next ones."""
        limit = min(max(limit, 1), LIMIT_MAX)
        with self._database() as database:
            found = self._select(
                database, repository, path=path, lock_id=lock_id, cursor=cursor, limit=limit + 1
            )
        return found[:limit], found[limit].path if len(found) > limit else ""

    def remove(self, repository: str, lock_id: str, owner: str, *, force: bool) -> Lock:
        """Removes a lock.

        Raises:
            NotFoundError: there is no such lock.
            NotAuthorisedError: another user owns the lock, and `force` is not set.
        """
        with self._database() as database:
            found = self._select(database, repository, lock_id=lock_id)
            if not found:
                raise NotFoundError(f"no lock {lock_id[:80]!r}")
            if found[0].owner != owner and not force:
                raise NotAuthorisedError(
                    f"{found[0].owner} locked {found[0].path!r}", hint="--force unlocks it"
                )
            database.execute("delete from locks where id = ?", (lock_id,))
        return found[0]

    @contextmanager
    def _database(self) -> Iterator[sqlite3.Connection]:
        try:
            with closing(open_database(self._path, busy_s=BUSY_S)) as database, database:
                database.execute("begin immediate")
                database.execute(_TABLE)
                yield database
        except sqlite3.OperationalError as error:
            raise StoreError(f"cannot use {str(self._path)!r}: {error}") from error

    def _names(self, database: sqlite3.Connection, repository: str) -> list[str]:
        """The names under which a repository may have locks. Clones still use its former names."""
        if (own := self._id_of(repository)) is None:
            return [repository]
        others = database.execute(
            "select distinct repository from locks where repository != ?", (repository,)
        )
        return [repository, *(name for (name,) in others if self._id_of(name) == own)]

    def _select(
        self,
        database: sqlite3.Connection,
        repository: str,
        *,
        path: str = "",
        lock_id: str = "",
        cursor: str = "",
        limit: int = 1,
    ) -> list[Lock]:
        names = self._names(database, repository)
        marks, operator = ", ".join("?" * len(names)), "=" if path else ">="
        rows = database.execute(
            f"select id, path, owner, locked_at from locks where repository in ({marks}) and path {operator} ?"  # noqa: S608
            " and (? = '' or id = ?) and path >= ? order by path limit ?",
            (*names, path, lock_id, lock_id, cursor, limit),
        )
        return [Lock(*row) for row in rows]
