"""Reads the files that a client gets from memory, and stores them in the cache for later clients.

In a repository of 100 files or more, that includes LFS files below 4 MiB, which a client gets whole and proven.
`pull` and `keep` ask neighbours first for such a repository's public files outside LFS, and `keep` holds those in
memory.
"""

from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.pull.small.in_memory import FILE_BYTES_MAX
from megalfs.errors import MegalfsError
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.others import Others
from megalfs.hub.proxy.data_sets import DataSetFiles
from megalfs.hub.proxy.room import ClientRoom
from megalfs.hub.proxy.snapshots import show_new
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.cache.found import FoundModels


class SmallFiles:
    """The files that git holds, and the small LFS files of data sets."""

    def __init__(
        self, node: PeerNode, cache: HfCache, found: FoundModels, others: Others, room: ClientRoom
    ) -> None:
        self._node = node
        self._cache = cache
        self._others = others
        self._room = room
        self._data_sets = DataSetFiles(node, cache, found, room)

    async def close(self) -> None:
        """Stops the reads."""
        await self._data_sets.close()

    async def content(self, wanted: WantedFile, *, is_whole: bool) -> bytes | None:
        """The bytes of a file that git holds, or of a small LFS file among many. None for other files."""
        if wanted.file.oid is None:
            return await in_daemon_thread(self.read, wanted)
        if wanted.file.size <= FILE_BYTES_MAX and wanted.is_of_many:
            return await self._data_sets.read(wanted, may_fetch=is_whole)
        return None

    def read(self, wanted: WantedFile) -> bytes:
        """Reads a file that git holds, and stores it in the cache for later clients. Blocks.

        A file that is in the cache stays as it is: users edit files such as `config.json` there.
        """
        content = self._others.read_small(wanted, prefers_nodes=True).content
        wanted.check_size(len(content))
        cache, repo, commit, file = self._cache, wanted.repo, wanted.commit.id, wanted.file
        with suppress(MegalfsError, OSError):
            if cache.find(repo, commit, file) is None and not cache.has_bytes(repo, file):
                blob = cache.make_blob(repo, file)
                if self._room.admits_small([wanted], blob.parent):
                    durable = self._node.settings.durable and not wanted.is_of_many
                    write_atomic(blob, content, mode=0o644, durable=durable)
                    show_new(self._node.store, cache, wanted)
        return content
