"""Small JSON files that cannot be rebuilt. Only their owner can read them, and a write survives a power cut."""

from pathlib import Path

import msgspec

from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import StoreError


def read_record[Shape](path: Path, shape: type[Shape]) -> Shape | None:
    """Returns None if the file does not exist. Raises StoreError if it is damaged."""
    with map_os_errors(f"cannot read {str(path)!r}"):
        try:
            return msgspec.json.decode(path.read_bytes(), type=shape)
        except FileNotFoundError:
            return None
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StoreError(f"{str(path)!r} is damaged: {error}") from error


def write_record(path: Path, value: object) -> None:
    """Replaces the file in one step."""
    with map_os_errors(f"cannot write {str(path)!r}"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(path, msgspec.json.encode(value), durable=True)


def create_record[Shape](path: Path, value: Shape) -> Shape:
    """Writes the file unless another process was first. Returns the value that it has."""
    with map_os_errors(f"cannot write {str(path)!r}"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_new(path, msgspec.json.encode(value))
    return read_record(path, type(value)) or value
