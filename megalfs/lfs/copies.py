"""Keeps the LFS objects of copies, which are other users' repositories that this node stores.

The git history alone does not contain a model. After each new repository state, the node reads the pointers at the
branch tips. It pulls the missing objects as it would for a git-lfs agent, and then seeds them. It releases objects that
the tips no longer reference, so a copy has only one version of the large files.
"""

import asyncio
import logging
import math
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.quota import FREE_SHARE_MIN
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks
from megalfs.errors import MegalfsError, NotFoundError, PolicyError, SpaceError
from megalfs.forge.for_lfs import RepoQueue
from megalfs.forge.repos.shared_objects import SharedLfs
from megalfs.git.lfs.pointers import pointers_of
from megalfs.git.lfs.transfer import Transfer

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.engine.formats.pointer import Pointer
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.for_lfs import Repo, RepoId, SharedRepos
    from megalfs.git.lfs.objects import Objects
    from megalfs.lfs.transfers.downloads import Downloads

log = logging.getLogger(__name__)


class LocalObjects(Struct, frozen=True):
    """The locally stored large files of one copy."""

    count: int
    size: int


class CopyLfs:
    """The large files of the copies of one node."""

    def __init__(
        self,
        store: Store,
        settings: Callable[[], Settings],
        now: Callable[[], float],
        repos: SharedRepos,
        downloads: Downloads,
        objects: Objects,
    ) -> None:
        self._store = store
        self._settings = settings
        self._repos = repos
        self._downloads = downloads
        self._objects = objects
        # holds all copies at startup, and later those with a new state
        self.queue = RepoQueue(settings(), now, "large files", self._keep)
        self._tasks = Tasks()

    def start(self) -> None:
        """Starts processing `queue`."""
        self._tasks.keep_running(self.queue.run)

    async def close(self) -> None:
        """Stops the running work. Partials are kept."""
        await self._tasks.close()

    async def _keep(self, repo: RepoId) -> None:
        try:
            await self.keep(repo, is_asked=await asyncio.to_thread(self._repos.keeps_lfs, repo))
        except SpaceError as error:
            log.info("%s", error)  # tried again at the next state, or on request

    async def keep(self, repo: RepoId, *, is_asked: bool) -> LocalObjects:
        """Pulls every object that the branches of a copy reference.

        Raises:
            PolicyError: the repository is not a copy of another user's.
            SpaceError: the objects exceed the limit for automatic syncs, or the free space.
            MegalfsError: no source has one of the objects.
        """
        row = await asyncio.to_thread(self._repos.find, repo)
        if row is None or not row.path:
            raise NotFoundError(f"no copy of {repo} is here")
        if not row.is_external:
            raise PolicyError(f"{row.name!r} is shared from here: git-lfs stores its large files")
        await asyncio.to_thread(SharedLfs(self._store, self._repos, self._objects).follow_history, row)
        refs = await asyncio.to_thread(self._repos.refs, repo)
        wanted = await asyncio.to_thread(tip_pointers, Path(row.path), refs)
        missing = [each for each in wanted if not self._store.holds(each.oid)]
        self._check_room(row, wanted, missing, is_asked=is_asked)
        await self._fetch_all(row, missing)
        await asyncio.to_thread(self._release_unused, repo, wanted)
        size = sum(each.size for each in wanted)
        if missing:
            log.info("%s: %d large files are stored, %d bytes", row.name, len(wanted), size)
        return LocalObjects(len(wanted), size)

    def _check_room(
        self, row: Repo, wanted: list[Pointer], missing: list[Pointer], *, is_asked: bool
    ) -> None:
        """Checks the size limit and the free space for an automatic sync.

        A sync that the user requested may fill the disk, like any pull.
        """
        size, more = sum(each.size for each in wanted), sum(each.size for each in missing)
        if is_asked or not more:
            return
        hint = f"megalfs repo sync {row.id} --lfs"
        if size > self._settings().sync_lfs_bytes_max:
            raise SpaceError(
                f"the large files of {row.name!r} have {size} bytes, more than sync_lfs_bytes_max: {hint}"
            )
        disk = os.statvfs(self._objects.directory)
        if not leaves_room(more, free=disk.f_bavail * disk.f_frsize, total=disk.f_blocks * disk.f_frsize):
            raise SpaceError(
                f"the large files of {row.name!r} ({more} more bytes) would nearly fill the disk: {hint}"
            )

    async def _fetch_all(self, row: Repo, pointers: list[Pointer]) -> None:
        """Pulls the objects, continuing past unavailable ones; raises the last failure."""
        url = f"p2p://{row.creator.peer_id}/{row.id}.git"
        failure: MegalfsError | None = None
        for pointer in pointers:
            transfer = Transfer.from_remote(pointer.oid, pointer.size, self._objects.directory, url)
            try:
                await self._downloads.hold(transfer)
            except SpaceError:
                raise
            except MegalfsError as error:
                failure = error
            else:
                await asyncio.to_thread(self._repos.put_large_file, row.id, pointer.oid)
        if failure is not None:
            raise failure

    def _release_unused(self, repo: RepoId, wanted: list[Pointer]) -> None:
        """Releases objects that were fetched for this copy and that no copy references any more. Blocks."""
        unused = self._repos.large_files(repo) - {each.oid for each in wanted}
        for other, oid in used_by_copies(self._repos, unused):  # those copies take them over
            self._repos.put_large_file(other, oid)
        for oid in self._repos.forget_large_files(repo, unused):
            self._objects.release(oid)


def used_by_copies(
    repos: SharedRepos, oids: set[Oid], bytes_max: float = math.inf
) -> list[tuple[RepoId, Oid]]:
    """The copies whose branches reference some objects. Blocks.

    Args:
        bytes_max: a copy whose objects exceed this size is skipped, unless the user asked to keep them.
    """
    found = []
    for repo in repos.all() if oids else ():
        if repo.is_external and repo.path:
            with suppress(MegalfsError):
                wanted = tip_pointers(Path(repo.path), repos.refs(repo.id))
                if sum(each.size for each in wanted) <= bytes_max or repos.keeps_lfs(repo.id):
                    found += [(repo.id, each.oid) for each in wanted if each.oid in oids]
    return found


def leaves_room(size: int, *, free: int, total: int) -> bool:
    """Whether a twentieth of the disk stays free after writing `size`. All values are bytes."""
    return free - size >= total // FREE_SHARE_MIN


def tip_pointers(git_dir: Path, refs: Mapping[str, str]) -> list[Pointer]:
    """The pointers of git-lfs in the trees of all branches, each object once.

    Raises:
        StoreError: git failed.
    """
    tips = sorted({oid for name, oid in refs.items() if name.startswith("refs/heads/")})
    if not tips:
        return []
    return pointers_of(git_dir, tips)
