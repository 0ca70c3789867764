"""Leaves one copy of a file in the cache when both the node and its client have downloaded it there.

The client renames its copy to the blob's name. The node holds a second link to its own, proven copy, and puts that one
back. If the name is taken, ext4 first writes the client's copy to the disk, and the client waits for that. So the node
frees the name of a large file just before it sends the last bytes. A name that a snapshot links to stays, since a
program may be about to open it.

Limits:

- A node downloads a file twice if a client resumes it while `keep` fetches it, or starts while Hub errors hold up
  `keep`. Start the client after `megalfs keep` has returned.
- If a node stops while a client reads the download of `keep`, or that download fails twice, the sent bytes count as
  wrong. Delete the client's unfinished file.
"""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.renames import exchange
from megalfs.hub.cache.found import KEPT_SUFFIX
from megalfs.hub.cache.links import links_to

SETTLE_S = 20.0  # a client renames its copy into the cache within this time
FREE_S = 2.0  # the longest time without a file at the blob's name
LOOK_S = 0.01
LOOK_S_MAX = 4.0  # a client with another cache brings no copy, and may fetch thousands of files
LAG_BYTES = 32 << 20  # a client's copy is at most this far behind the bytes that were sent


class KeptCopy:
    """The node's copy of one blob, while one client may replace it.

    Attributes:
        is_sent: the owner sets it after the last byte.
        is_named: `settle` sets it once the blob's name has a file again.
    """

    def __init__(self, blob: Path, shown: Path) -> None:
        """
        Args:
            shown: the file's path in its snapshot. A client without symlinks moves its copy there.
        """
        self._blob = blob
        self._shown = shown
        self._kept = blob.with_name(f".{blob.name}.{os.urandom(4).hex()}{KEPT_SUFFIX}")
        self._has_client = False  # a client has almost finished a large copy in this cache
        self._is_linked = False  # a snapshot had a symlink to the blob at `hold`
        self._is_free = False
        self.is_sent = asyncio.Event()
        self.is_named = asyncio.Event()

    def hold(self, fd: int) -> bool:
        """Makes the second link, if the blob is the open file. Then `settle` must follow. Blocks."""
        try:
            if on_disk.is_symlink(self._blob):
                return False  # clients do not overwrite shared blobs
            if not os.path.samestat(found := self._blob.lstat(), os.fstat(fd)):
                return False  # the cached file may be damaged, so the client's copy must stay
            os.link(self._blob, self._kept, follow_symlinks=False)
        except OSError:
            return False
        if (size_min := found.st_size - LAG_BYTES) > 0:
            with suppress(OSError):
                copies = on_disk.glob(self._blob.parent, f"{self._blob.name}*.incomplete")
                self._has_client = any(each.stat().st_size >= size_min for each in copies)
        self._is_linked = self._has_client and any(links_to(self._blob, self._blob.parents[1]))
        return True

    def free(self) -> None:
        """Frees the blob's name, if a client is about to take it and no other reader has found it."""
        if self._is_linked or on_disk.is_symlink(self._shown):
            return
        with suppress(OSError):
            if self._has_client and os.path.samestat(self._blob.lstat(), self._kept.lstat()):
                self._blob.unlink()
                self._is_free = True

    async def settle(self) -> None:
        """Waits for the client's copy, and replaces it. The client may have another cache, or may leave."""
        try:
            if not (self._is_free and await self._put_back_within(FREE_S)):
                self._name()
                await self.is_sent.wait()
                await self._put_back_within(SETTLE_S)
        finally:
            self._name()
            with suppress(OSError):
                self._kept.unlink(missing_ok=True)

    async def _put_back_within(self, timeout_s: float) -> bool:
        until, pause_s = asyncio.get_running_loop().time() + timeout_s, LOOK_S
        with suppress(OSError):
            while asyncio.get_running_loop().time() < until:
                if await asyncio.to_thread(self._put_back):
                    return True
                if self._is_free and on_disk.is_symlink(
                    self._shown
                ):  # its reader saw the blob just before `free`
                    break
                await asyncio.sleep(pause_s)
                # On NFS, a late replacement would break another host's read of the client's copy.
                pause_s = LOOK_S if self._has_client else min(2 * pause_s, LOOK_S_MAX)
        return False

    def _put_back(self) -> bool:
        """Replaces another file of the same size at the blob's name. False if there is none. Blocks."""
        if self._is_free and not os.path.lexists(self._blob):
            return False
        found, ours = self._blob.lstat(), self._kept.lstat()
        if found.st_ino == ours.st_ino or found.st_size != ours.st_size:
            return False
        if not exchange(self._kept, self._blob):
            self._kept.replace(self._blob)
        self._is_free = False
        self._kept.unlink(missing_ok=True)
        return True

    def _name(self) -> None:
        """Gives the node's copy the blob's name again, unless the client's copy has arrived."""
        if self._is_free:
            self._is_free = False
            with suppress(OSError):
                if on_disk.is_symlink(self._shown) or not on_disk.exists(self._shown):
                    os.link(self._kept, self._blob)
        self.is_named.set()
