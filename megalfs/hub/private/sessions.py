"""Holds uploaded bytes until a commit names them. An idle session is removed, and a node's start removes all.

A Xet client refers to chunks that it has sent to the same URL before. So each session has its own URL.
"""

import asyncio
import os
import secrets
import shutil
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from functools import partial
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import UsageError
from megalfs.hub.private.parsing import XorbChunk, XorbRange, chunks_of, unpacked

IDLE_S = 900.0
AWAITED_S = 86400.0  # the files of one commit may take so long
PARSED_XORBS_MAX = 16
WRITE_BYTES = 1 << 20


class UploadSession:
    """The whole files and the xorbs of one client.

    Attributes:
        name: without a channel. Only its commits may use the session.
        recipes: the files that the client's shards describe, by claimed SHA-256.
    """

    def __init__(self, directory: Path, name: str, now: Callable[[], float]) -> None:
        self.directory = directory
        self.name = name
        self.recipes: dict[str, list[XorbRange]] = {}
        self._now = now
        self._used_at = now()

    def touch(self) -> None:
        """Keeps the session for another `IDLE_S`."""
        self._used_at = self._now()

    @property
    def idle_s(self) -> float:
        """The time since its client has used it."""
        return self._now() - self._used_at

    async def receive(self, file: str, blocks: AsyncIterator[bytes], bytes_max: int) -> None:
        """Stores a body under a name, once it is complete."""
        partial_file, pending, size = self.directory / f".{nonce()}", bytearray(), 0
        with map_os_errors("cannot store the upload"):
            for folder in (self.directory.parent, self.directory):
                await asyncio.to_thread(folder.mkdir, mode=0o700, parents=True, exist_ok=True)
            try:
                with await asyncio.to_thread(partial_file.open, "wb") as out:
                    async for block in blocks:
                        self.touch()
                        pending += block
                        if (size := size + len(block)) > bytes_max:
                            raise UsageError(f"the upload is too large: the limit is {bytes_max} bytes")
                        if len(pending) >= WRITE_BYTES:
                            await asyncio.to_thread(out.write, pending)
                            pending = bytearray()
                    await asyncio.to_thread(out.write, pending)
                await asyncio.to_thread(partial_file.replace, self.directory / file)
            finally:
                await asyncio.to_thread(partial_file.unlink, missing_ok=True)

    def give(self, oid: str, size: int | None, target: Path) -> bool:
        """Moves or assembles a file that claims an oid. False if there is none. Blocks."""
        if on_disk.exists(self.directory / oid):
            (self.directory / oid).rename(target)
        elif oid in self.recipes and size is not None:
            self._assemble(self.recipes[oid], size, target)
        return on_disk.exists(target)

    def _assemble(self, terms: Iterable[XorbRange], size: int, target: Path) -> None:
        known: dict[str, list[XorbChunk]] = {}
        with target.open("wb") as out:
            for term in terms:
                self.touch()
                if not on_disk.exists(path := self.directory / f"xorb-{term.xorb}"):
                    raise UsageError(
                        "the upload refers to chunks that this node has not got", hint="upload again"
                    )
                with path.open("rb") as xorb:
                    read = partial(os.pread, xorb.fileno())
                    if term.xorb not in known:
                        if len(known) == PARSED_XORBS_MAX:
                            del known[next(iter(known))]
                        known[term.xorb] = chunks_of(read)
                    for chunk in known[term.xorb][term.start : term.stop]:
                        if (size := size - chunk.size) < 0:
                            raise UsageError(f"{target.name!r} is longer than its commit says")
                        out.write(unpacked(read, chunk))


class UploadSessions:
    """The sessions of one node. Owned by the event loop."""

    def __init__(self, directory: Path, now: Callable[[], float]) -> None:
        self.directory = directory
        self._now = now
        self._all: dict[str, UploadSession] = {}

    def begin(self, name: str) -> UploadSession:
        """A new session. The name of its directory is its id."""
        session = UploadSession(self.directory / secrets.token_hex(16), name, self._now)
        self._all[session.directory.name] = session
        return session

    def get(self, key: str) -> UploadSession:
        """A session that a client goes on with. Raises UsageError."""
        if (session := self._all.get(key)) is None:
            raise UsageError(
                "the node has restarted, or the upload has paused for too long", hint="upload again"
            )
        session.touch()
        return session

    def of(self, name: str) -> list[UploadSession]:
        """The sessions of a name, newest first."""
        return [each for each in reversed(self._all.values()) if each.name == name]

    async def sweep(self, *, spared: Collection[str] = ()) -> None:
        """Removes the idle sessions. One that waits for its commit stays while others of its name receive."""
        busy = {each.name for each in self._all.values() if each.idle_s <= IDLE_S}
        for key, session in list(self._all.items()):
            is_awaited = session.name in busy and await asyncio.to_thread(_has_files, session)
            if session.name not in spared and session.idle_s > (AWAITED_S if is_awaited else IDLE_S):
                del self._all[key]
                await asyncio.to_thread(shutil.rmtree, session.directory, ignore_errors=True)


def _has_files(session: UploadSession) -> bool:
    return any(on_disk.glob(session.directory, "?" * 64))
