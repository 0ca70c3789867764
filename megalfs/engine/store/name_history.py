"""The history of names: every record that this root has seen, in one file per name. Their remarks lie beside it."""

import hashlib
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.disk.syncs import sync_later
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remarks import Remark, read_remark
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.protocol.statements import Statement
    from megalfs.engine.store.root import Root
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

HISTORY_BYTES_MAX = 256 << 10  # per name, about 400 versions; then the older half is dropped


def _history(root: Root, name: str) -> Path:
    return root.host / "name-history" / hashlib.sha256(name.encode()).hexdigest()


def has_history(root: Root, name: str) -> bool:
    """Whether the name has a history file."""
    return on_disk.exists(_history(root, name))


def has_named(root: Root, name: str, oid: Oid) -> bool:
    """Whether a stored record gives a name to a blob. It parses none, since each publication asks."""
    content = b""
    with optional_file(path := _history(root, name)):
        content = path.read_bytes()
    return f'"oid":"{oid}"'.encode() in content


def remember_name(root: Root, signed: SignedName) -> None:
    """Appends a record to its name's history."""
    _append(_history(root, signed.record.name), signed.encode())


def forget_key(root: Root, name: str, key: NodeKey) -> None:
    """Removes a key's records from a name's history."""
    if has_history(root, name):
        lines = (each.encode() + b"\n" for each in read_history(root, name) if each.key != key)
        with map_os_errors(f"cannot write {str(path := _history(root, name))!r}"):
            write_atomic(path, b"".join(lines), durable=True)


def remember_remarks(root: Root, name: str, remarks: Iterable[Statement[Remark]]) -> None:
    """Stores those remarks of a name that are new."""
    known = set(_lines(path := _history(root, name).with_suffix(".remarks")))
    for remark in remarks:
        if remark.content.name == name and remark.line not in known:
            _append(path, remark.line)


def read_remarks(root: Root, name: str, *, last: int = 0) -> list[Statement[Remark]]:
    """As `read_history`, for remarks."""
    found = []
    for line in _lines(_history(root, name).with_suffix(".remarks"))[-last:]:
        with suppress(MegalfsError):
            found.append(read_remark(line))
    return found


def remarks_on(root: Root, name: str, digits: str) -> list[Statement[Remark]]:
    """The remarks of the version whose oid begins with `digits`, newest first. It verifies only their lines."""
    path, found = _history(root, name), []
    remarks = _lines(path.with_suffix(".remarks"))
    for line in _lines(path) if remarks else ():
        if f'"oid":"{digits}'.encode() not in line:
            continue
        with suppress(MegalfsError):
            signed = SignedName.parse(line, name=name)
            said = [read_remark(each) for each in remarks if b'"seq":%d,' % signed.record.seq in each]
            # The machine that saves a checkpoint signs its remark, and the cluster's shared key its record.
            found += [each for each in said if each.key == signed.key or signed.record.is_shared]
    return sorted(dict.fromkeys(found), key=lambda each: -each.content.seq)


def stored_step(root: Root, name: str, digits: str) -> int | None:
    """The step of the training that made a version, if a remark says it."""
    steps = (each.content.step for each in remarks_on(root, name, digits))
    return next((step for step in steps if step is not None), None)


def _lines(path: Path) -> list[bytes]:
    with optional_file(path):
        return path.read_bytes().splitlines()
    return []


def _append(path: Path, line: bytes) -> None:
    with map_os_errors(f"cannot write {str(path)!r}"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with path.open("ab") as file:
            file.write(line + b"\n")
            size = file.tell()
        if size > HISTORY_BYTES_MAX:
            lines = path.read_bytes().splitlines(keepends=True)
            write_atomic(path, b"".join(lines[len(lines) // 2 :]), durable=True)
    sync_later(path)


def read_history(root: Root, name: str, *, last: int = 0) -> list[SignedName]:
    """The stored records of a name, or only the `last` ones, oldest first. Damaged records are skipped."""
    found = {}
    for line in _lines(_history(root, name))[-last:]:
        try:
            signed = SignedName.parse(line, name=name)
        except MegalfsError as error:  # a crash while it was written
            log.info("skipped a damaged line in the history of '%s': %s", escape_for_terminal(name), error)
        else:
            found[signed.signature] = signed
    return list(found.values())
