"""The rule for a pulled file that came from another source. Many downloads have the same name.

A single file does not replace it, unless the user has named that path or has forced it. Any other pull says what it
replaces. So does a pull that finds no source noted.
"""

import hashlib
import logging
import os
from collections.abc import Sequence
from pathlib import Path

from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.store.path_marks import BY_ADDRESS
from megalfs.errors import PolicyError

log = logging.getLogger(__name__)


def source_at(address: str) -> str:
    """The mark of an address. It is hashed, since a query may hold a key."""
    return f"{BY_ADDRESS}{hashlib.sha256(os.fsencode(address)).hexdigest()[:16]}"


def replace_others(paths: Sequence[Path], shown: str, *, may_replace: bool) -> None:
    """Tells the user that a pull from `shown` replaces these files, or raises PolicyError."""
    if not paths:
        return
    first = escape_for_terminal(str(paths[0]))
    more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
    if not may_replace:
        raise PolicyError(
            f"'{first}'{more} came from another source than {shown}",
            hint="--force replaces it, -o DEST writes elsewhere",
        )
    log.warning("%s replaces '%s'%s, which came from another source", shown, first, more)
