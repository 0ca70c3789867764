"""Remembers the names of other keys that a node has told this machine. Only those are passed on to strangers.

A name that came from a bucket may be a secret, although its files have no list of readers.
"""

import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.key_log import key_log
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.root import Root

_LOG = "open-names-1.log"


def note_open(root: Root, records: Iterable[SignedName]) -> None:
    """Call it with the records that other nodes have sent. Blocks."""
    with suppress(OSError, MegalfsError):  # on a full or read-only disk, the name is not passed on
        for signed in records:
            key_log(root.host, _LOG).put(_key(signed), "1")


def is_open(root: Root, signed: SignedName) -> bool:
    """Whether `note_open` has got a record of this key and name. Blocks."""
    return _key(signed) in key_log(root.host, _LOG).read()


def _key(signed: SignedName) -> str:
    return hashlib.sha256(signed.key.raw + signed.record.name.encode()).hexdigest()[:32]
