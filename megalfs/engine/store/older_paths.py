"""Converts what formats 1 and 2 knew about paths into the table of paths.

    pulled-1.log        per host: written files and replaced pointer files; 0.1.0 had no such log
    found-1.log         per host: found files
    pulled/, trees/     per host: a JSON file for each pulled path, and for each directory with versions
    hub-directories/    shared by all hosts: a file for each list of the Hub

Their names and keys are the table's hashes, or longer. The table is written whole, and the old notes stay until the
host has its new format. So a killed conversion can start again.
"""

import os
import shutil
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.json_files import read_json
from megalfs.engine.disk.key_log import KeyLog, encode_entries
from megalfs.engine.disk.paths import entries, real_path
from megalfs.engine.store.path_table import (
    FOUND_AT,
    KEY_DIGITS,
    LISTED,
    POINTER,
    POINTER_DETAIL,
    PULLED,
    TABLE_NAME,
    VERSIONS,
    WRITTEN,
    Listed,
    Pulled,
    Versions,
    Writing,
    unsigned,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from megalfs.engine.store.index import Index
    from megalfs.engine.store.root import Root

PULLED_LOG, FOUND_LOG = "pulled-1.log", "found-1.log"
_OF_HOST = (PULLED_LOG, FOUND_LOG, "pulled", "trees")
_LISTS = "hub-directories"


class _OlderList(Struct):
    directory: bytes
    commit: msgspec.Raw


def import_paths(root: Root, index: Index | None) -> None:
    """Writes this host's table, and a first one for each host that has not converted its notes yet.

    Such a host may never run again, and its pulls into shared directories still count. It replaces that table when it
    upgrades.

    Args:
        index: None if the host has no records.
    """
    table = root.host / TABLE_NAME
    if on_disk.exists(table) and not _has_notes(root.host):  # only the mark of the format was lost
        return
    for host in root.other_hosts():
        if _has_notes(host) and not on_disk.exists(host / TABLE_NAME):
            write_new(host / TABLE_NAME, encode_entries(chain(_written(host, ()), _versions(host, ()))))
    files = [] if index is None else [row for row in index.files() if row[2] is not None]
    if on_disk.exists(root.host / PULLED_LOG):
        written = _written(root.host, {POINTER.key(row[2], POINTER_DETAIL) for row in files})
    else:
        written = (
            (WRITTEN.key(row[2], row[0]), WRITTEN.encode(Writing(unsigned(row[6]), is_inherited=True)))
            for row in files
        )
    versions = _versions(root.host, () if index is None else index.directories())
    content = encode_entries(chain(written, _found(root.host), _pulled(root.host), versions, _lists(root)))
    write_atomic(table, content, durable=bool(content))


def remove_older_paths(root: Root) -> None:
    """Removes the converted notes. The shared ones go with the last host."""
    hosts = (each for each in (root.path, *root.other_hosts()) if on_disk.exists(each / root.places.name))
    is_last = all(on_disk.exists(host / root.format_file.name) for host in hosts)
    for path in (*(root.host / name for name in _OF_HOST), *([root.path / _LISTS] if is_last else [])):
        if on_disk.is_dir(path):
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


def _has_notes(host: Path) -> bool:
    return any(on_disk.exists(host / name) for name in _OF_HOST)


def _written(host: Path, pointer_keys: Collection[str]) -> Iterator[tuple[str, str]]:
    """Only its key tells the digits of a pointer's oid from those of a time."""
    for key, word in KeyLog(host / PULLED_LOG).read().items():
        if POINTER.prefix + key in pointer_keys:
            yield POINTER.prefix + key, POINTER.encode(word)
            continue
        with suppress(ValueError):  # the log is damaged
            mtime_ns = None if word == "unfinished" else unsigned(int(word.removeprefix("z"), 16))
            yield WRITTEN.prefix + key, WRITTEN.encode(Writing(mtime_ns, is_inherited=word.startswith("z")))


def _found(host: Path) -> Iterator[tuple[str, str]]:
    for key, inode in KeyLog(host / FOUND_LOG).read().items():
        yield FOUND_AT.prefix + key[:KEY_DIGITS], FOUND_AT.encode(inode)


def _pulled(host: Path) -> Iterator[tuple[str, str]]:
    for mark in filter(None, map(read_json, entries(host / "pulled"))):
        path = os.fsencode(str(mark.get("path")))
        yield PULLED.key(path), PULLED.encode(Pulled(path, str(mark.get("oid"))))


def _versions(host: Path, directories: Iterable[Path]) -> Iterator[tuple[str, str]]:
    """A note that followed its directory has the new path's hash as its name, but still the old path inside."""
    known = {_note_name(each): each for each in directories}
    for file in entries(host / "trees"):
        note = read_json(file) or {}
        if isinstance(trees := note.get("trees"), list):
            path = Path(str(note.get("path")))
            if _note_name(path) != file.name:
                path = known.get(file.name) or real_path(path)
            name, oids = os.fsencode(str(note.get("name"))), tuple(map(str, trees))
            yield (
                VERSIONS.key(path),
                VERSIONS.encode(Versions(bytes(path), name, oids, file.stat().st_mtime_ns)),
            )


def _note_name(directory: Path) -> str:
    return f"{VERSIONS.key(directory).removeprefix(VERSIONS.prefix)[:16]}.json"


def _lists(root: Root) -> Iterator[tuple[str, str]]:
    for file in entries(root.path / _LISTS):
        with suppress(
            FileNotFoundError, msgspec.MsgspecError
        ):  # another host has removed it, or it is damaged
            older, at_ns = msgspec.msgpack.decode(file.read_bytes(), type=_OlderList), file.stat().st_mtime_ns
            cell = Listed(older.directory, bytes(older.commit), at_ns, at_ns)
            yield LISTED.prefix + file.name[:KEY_DIGITS], LISTED.encode(cell)
