"""Checks a persona's `git push` before a commit leaves: git sends its ref updates ahead of the pack.

git does not record where a tag came from. So a cloned annotated tag counts as public only if the persona's node has
seen it in a signed state.
"""

import os
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import NoReturn

from megalfs.errors import MegalfsError
from megalfs.forge.personas import Persona

_UPDATE = re.compile(rb"[0-9a-f]{4}([0-9a-f]{40,64}) ([0-9a-f]{40,64}) ")


def guard_push(persona: Persona, git_dir: Path, refuse: Callable[[MegalfsError], NoReturn]) -> None:
    """Replaces stdin with a pipe that git's bytes reach only if the pushed commits are the persona's."""
    source = os.dup(0)
    readable, writable = os.pipe()
    os.dup2(readable, 0)
    os.close(readable)

    def forward() -> None:
        with suppress(OSError), os.fdopen(source, "rb") as git, os.fdopen(writable, "wb") as peer:
            packets = _commands(git)
            updates = [
                (found[1].decode(), found[2].decode()) for each in packets if (found := _UPDATE.match(each))
            ]
            old, new = ([oid for update in updates if (oid := update[side]).strip("0")] for side in (0, 1))
            try:
                persona.check_commits(git_dir, new, old)
            except MegalfsError as error:
                refuse(error)
            block = b"".join(packets)
            while block:
                peer.write(block)
                peer.flush()
                block = git.read1(1 << 17)

    threading.Thread(target=forward, daemon=True).start()


def _commands(git: BufferedReader) -> list[bytes]:
    """git's packets up to and including the first flush."""
    packets = []
    while (head := git.read(4)) not in {b"", b"0000"}:
        packets.append(head + git.read(int(head, 16) - 4))
    return [*packets, head]
