"""The signed name records that the index knows."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.index_file import IndexFile

# The table is ordered by key, then name. The query visits the few keys and seeks the name under each.
_RECORDS_OF = """
WITH RECURSIVE keys (key) AS (
  SELECT min(key) FROM names
  UNION ALL SELECT (SELECT min(names.key) FROM names WHERE names.key > keys.key) FROM keys WHERE keys.key IS NOT NULL
) SELECT record FROM keys JOIN names USING (key) WHERE name = ? ORDER BY key
"""


class NameTable:
    """The newest record of each key and name. Write inside `Index.change`."""

    def __init__(self, file: IndexFile) -> None:
        self._file = file

    def get(self, key: bytes, name: str) -> tuple[int, bytes] | None:
        """Seq and bytes of a signed name record."""
        rows = self._file.ask("SELECT seq, record FROM names WHERE key = ? AND name = ?", (key, name))
        return (rows[0][0], rows[0][1]) if rows else None

    def all(self) -> list[bytes]:
        """Every name record."""
        return [row[0] for row in self._file.ask("SELECT record FROM names ORDER BY name, key", ())]

    def records_of(self, name: str) -> list[bytes]:
        """The records of one name, one for each key that signed it."""
        return [row[0] for row in self._file.ask(_RECORDS_OF, (name,))]

    def pointing_to(self, oid: Oid, *, count_max: int) -> list[bytes]:
        """The records that name a blob. Reads all records."""
        query = "SELECT record FROM names WHERE instr(record, ?) LIMIT ?"
        return [row[0] for row in self._file.ask(query, (oid.raw.hex().encode(), count_max))]

    def remove(self, key: bytes, name: str) -> None:
        """Undoes `put`."""
        self._file.execute("DELETE FROM names WHERE key = ? AND name = ?", (key, name))

    def put(self, key: bytes, name: str, seq: int, record: bytes) -> None:
        """Stores a name record, replacing the previous one."""
        self._file.execute("INSERT OR REPLACE INTO names VALUES (?, ?, ?, ?)", (key, name, seq, record))
