"""The names on Bitcoin up to some block, in SQLite. The file can be deleted; it is then rebuilt from the chain."""

from collections.abc import Iterable
from pathlib import Path
from typing import cast

from megalfs.engine.store.repo_db import RepoDb
from megalfs.forge.bitcoin.core import BitcoinBlock, NameRequest, RegisteredName, apply_block

BLOCKS_KEPT = 1000
_SCHEMA = """
    CREATE TABLE blocks (height INTEGER PRIMARY KEY, hash TEXT NOT NULL) STRICT;
    CREATE TABLE reservations (text TEXT PRIMARY KEY, height INTEGER NOT NULL) STRICT;
    CREATE TABLE names (
        service TEXT NOT NULL, name TEXT NOT NULL, key TEXT NOT NULL, height INTEGER NOT NULL,
        PRIMARY KEY (service, name)) STRICT;
"""

Tip = tuple[int, str]
"""The height and hash of a block."""


class RegistryTable:
    """A node and commands may follow the chain at once. So a change applies only if the tip is still as expected."""

    def __init__(self, path: Path) -> None:
        self._db = RepoDb(path, [_SCHEMA])

    def close(self) -> None:
        """Closes the file."""
        self._db.close()

    def tip(self) -> Tip | None:
        """The last block that was applied."""
        rows = self._db.rows("SELECT height, hash FROM blocks ORDER BY height DESC LIMIT 1")
        return cast("Tip", rows[0]) if rows else None

    def blocks(self) -> list[Tip]:
        """The blocks whose hashes are kept, the oldest first."""
        return cast("list[Tip]", self._db.rows("SELECT height, hash FROM blocks ORDER BY height"))

    def append(self, tip: Tip | None, blocks: Iterable[BitcoinBlock]) -> None:
        """Applies the blocks that follow `tip`."""
        with self._db.writing() as db:
            for block in blocks if self.tip() == tip else ():
                apply_block(self, block.height, block.texts)
                db.execute("INSERT INTO blocks VALUES (?, ?)", (block.height, block.hash))
                db.execute("DELETE FROM blocks WHERE height <= ?", (block.height - BLOCKS_KEPT,))

    def undo(self, tip: Tip, count: int = 1) -> None:
        """Takes back the last blocks. After the oldest hash that is kept, the table is empty and starts again."""
        with self._db.writing() as db:
            if self.tip() == tip:
                db.execute("DELETE FROM blocks WHERE height > ?", (tip[0] - count,))
                first = tip[0] - count + 1 if self.tip() else 0
                db.execute("DELETE FROM reservations WHERE height >= ?", (first,))
                db.execute("DELETE FROM names WHERE height >= ?", (first,))

    def find(self, service: str, name: str) -> RegisteredName | None:
        """The owner of a name, however recent."""
        query = "SELECT key, height, (SELECT max(height) FROM blocks) - height + 1 FROM names"
        rows = self._db.rows(f"{query} WHERE service = ? AND name = ?", service, name)
        return RegisteredName(service, name, *cast("tuple[str, int, int]", rows[0])) if rows else None

    def reserved_at(self, reservation: str) -> int | None:
        """The first block with a reservation."""
        rows = self._db.rows("SELECT height FROM reservations WHERE text = ?", reservation)
        return cast("int", rows[0][0]) if rows else None

    def put_reservation(self, reservation: str, height: int) -> None:
        """As `NameLedger`."""
        self._db.rows("INSERT OR IGNORE INTO reservations VALUES (?, ?)", reservation, height)

    def put_name(self, request: NameRequest, height: int) -> None:
        """As `NameLedger`."""
        values = (request.service, request.name, request.key_hash, height)
        self._db.rows("INSERT OR IGNORE INTO names VALUES (?, ?, ?, ?)", *values)
