"""This machine's notes of the uploads that wait for their next commit."""

import hashlib
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.whole import series_among
from megalfs.engine.protocol.revisions import waiting_name
from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store

WAITING_S = 86400


class Unfinished(Struct, frozen=True):
    """The note of a version that waits.

    Attributes:
        base: the commit that the name had meanwhile.
        written: the paths that commits have named since.
    """

    name: str
    base: str
    oid: str
    written: frozenset[str]
    at: float


def has_expired(at: float) -> bool:
    """Whether an upload that began to wait at a time, in seconds since 1970, no longer blocks others."""
    return time.time() - at > WAITING_S  # noqa: TID251 - outlives this process


def drop_command(name: str) -> str:
    """The command that gives up a name's unfinished upload."""
    return f"megalfs unpublish --name {waiting_name(name)}"


def written_after(unfinished: Unfinished | None, named: set[str]) -> frozenset[str]:
    """The paths that count as written. A shard that comes twice shows that its series is being uploaded anew."""
    before = set() if unfinished is None else set(unfinished.written)
    for members in series_among(before | named).values():
        if before.intersection(members) & named:
            before.difference_update(members)
    return frozenset(before | named)


class UnfinishedUploads:
    """Methods block."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store, self._settings = store, settings
        self._notes = store.root.host / "hub-waiting"

    def of(self, name: str, oid: Oid) -> Unfinished | None:
        """The upload that waits for a name's next commit, if the channel `waiting` still has it as `oid`."""
        found = _read(self._note(name))
        return found if found and found.oid == str(oid) else None

    def put(self, name: str, base: str, oid: Oid, written: frozenset[str]) -> None:
        """Notes an upload that waits from now on."""
        note = Unfinished(name, base, str(oid), written, time.time())  # noqa: TID251 - outlives this process
        with map_os_errors("cannot note the upload"):
            self._notes.mkdir(mode=0o700, exist_ok=True)
            write_atomic(self._note(name), msgspec.json.encode(note), durable=True)

    def expired(self) -> list[str]:
        """The names whose uploads have waited for too long."""
        notes = filter(None, map(_read, on_disk.glob(self._notes, "*.json")))
        return [each.name for each in notes if has_expired(each.at)]

    def end(self, name: str) -> None:
        """Withdraws the channel of this machine's unfinished upload, if there is one."""
        if (note := _read(self._note(name))) is None:
            return
        signer = signer_for(self._settings)
        with suppress(NotFoundError):  # a person has withdrawn it
            current = signer.current(self._store, waiting_name(name))
            if note.oid == str(current.oid):  # another machine may use the channel by now
                signer.sign(self._store, current, is_withdrawn=True)
        self._note(name).unlink(missing_ok=True)

    def _note(self, name: str) -> Path:
        return self._notes / f"{hashlib.sha256(name.encode()).hexdigest()[:32]}.json"


def _read(note: Path) -> Unfinished | None:
    with suppress(OSError, msgspec.MsgspecError):  # without a note, nothing waits
        return msgspec.json.decode(note.read_bytes(), type=Unfinished)
    return None
