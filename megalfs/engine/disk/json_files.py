"""Reads and writes the small JSON files of a root."""

import contextlib
import json
import os
from pathlib import Path
from typing import cast

from megalfs.engine.disk.files import write_all, write_atomic
from megalfs.engine.disk.os_errors import optional_file

type Json = dict[str, Json] | list[Json] | str | int | float | bool | None
SIDECAR_BYTES_MAX = 64 << 20  # the JSON beside a blob lists its places; 64 MiB is 300,000 of them


def write_json(path: Path, document: dict[str, Json], *, durable: bool = False) -> None:
    """Writes a small JSON sidecar atomically. Non-UTF-8 names survive as escaped lone surrogates.

    The JSON is not indented. Indenting selects the slow pure Python encoder, which accounted for 10 % of the time per
    small file.
    """
    write_atomic(path, (json.dumps(document) + "\n").encode("ascii"), durable=durable)


def overwrite_json(path: Path, document: dict[str, Json]) -> None:
    """Writes into the block that a small JSON file already has, as a full disk allows. This is not atomic."""
    fd = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        write_all(fd, json.dumps(document).encode("ascii").ljust(os.fstat(fd).st_size), 0)
    finally:
        os.close(fd)


def read_json(path: Path) -> dict[str, Json] | None:
    """The JSON object in `path`; None if the file is missing or damaged. Raises as `optional_file` does."""
    with optional_file(path), contextlib.suppress(ValueError, RecursionError):
        if path.stat().st_size <= SIDECAR_BYTES_MAX:
            document = json.loads(path.read_bytes())
            return cast("dict[str, Json]", document) if isinstance(document, dict) else None
    return None
